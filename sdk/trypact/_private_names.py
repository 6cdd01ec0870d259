"""Access to private attributes of the libraries whose versions the user selects.

`tests/repo_rules/private_names.toml` lists all private names that trypact uses.
"""

import logging
from functools import cache
from typing import Any

logger = logging.getLogger("trypact")


def private_attribute(owner: object, name: str, consequence: str) -> Any:
    """Return an attribute. If it is missing, log the consequence once and return None."""
    try:
        return getattr(owner, name)
    except AttributeError:
        kind = type(owner)
        _warn(getattr(owner, "__name__", f"{kind.__module__}.{kind.__name__}"), name, consequence)
        return None


@cache
def _warn(owner: str, name: str, consequence: str) -> None:
    logger.warning(
        "%s has no attribute %s, so %s; upgrade trypact, or use an earlier version of that library",
        owner,
        name,
        consequence,
    )
