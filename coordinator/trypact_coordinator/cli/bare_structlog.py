"""Imports structlog without its optional libraries, which a coordinator never uses."""

import importlib
import sys

# structlog imports them if they are installed, for coloured tracebacks and for its deprecated
# thread-local context. Together they take about 5 MiB.
_OPTIONAL_LIBRARIES = ("rich", "greenlet")


def import_bare_structlog() -> None:
    """Import structlog as if these libraries were missing. Other modules can still import them."""
    hidden = [name for name in _OPTIONAL_LIBRARIES if name not in sys.modules]
    # Python raises ModuleNotFoundError for a name whose entry is None.
    sys.modules.update(dict.fromkeys(hidden))  # type: ignore[arg-type]
    try:
        importlib.import_module("structlog")
    finally:
        for name in hidden:
            del sys.modules[name]
