"""The public modules of the SDK, which have a page in the reference, and their names."""

import importlib
from functools import cache

from tests.support.repository import ROOT


def documented_modules() -> list[str]:
    return sorted(page.stem for page in (ROOT / "docs/reference/sdk").glob("*.md"))


@cache
def exported(module: str) -> list[str]:
    """Return the `__all__` of a documented module, or else the public names that it defines."""
    if module not in documented_modules():
        return []
    imported = importlib.import_module(module)
    defined = [
        name
        for name, value in vars(imported).items()
        if not name.startswith("_") and getattr(value, "__module__", "") == module
    ]
    return getattr(imported, "__all__", defined)
