"""Access to private attributes of the libraries whose versions the user selects.

`tests/system/repo_rules/private_names.toml` lists all private names that trypact uses.
"""

import gc
import logging
import sys
import threading
from functools import cache
from types import FrameType
from typing import Any

logger = logging.getLogger("trypact")
_reading_frames = threading.Lock()
_REMEDY = "upgrade trypact, or use an earlier version of that library"


def private_attribute(owner: object, name: str, consequence: str) -> Any:
    """Return an attribute. If it is missing, log the consequence once and return None.

    A check that protects the application's rows must use `require_private` instead.
    """
    try:
        return getattr(owner, name)
    except AttributeError:
        _warn(_name_of(owner), name, consequence)
        return None


def require_private(owner: object, name: str, purpose: str) -> Any:
    """Return an attribute that a check needs. Raises RuntimeError if it is missing."""
    try:
        return getattr(owner, name)
    except AttributeError:
        raise RuntimeError(
            f"{_name_of(owner)} has no attribute {name}, which trypact needs to {purpose}; "
            f"{_REMEDY}"
        ) from None


def frame_of(thread: int) -> FrameType | None:
    """Return the innermost frame of a thread."""
    # A garbage collection within this call can deadlock the process (CPython issue 106883).
    with _reading_frames:
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            return sys._current_frames().get(thread)  # noqa: SLF001 (a documented function)
        finally:
            if was_enabled:
                gc.enable()


def _name_of(owner: object) -> str:
    kind = type(owner)
    return getattr(owner, "__name__", f"{kind.__module__}.{kind.__name__}")


@cache
def _warn(owner: str, name: str, consequence: str) -> None:
    logger.warning("%s has no attribute %s, so %s; %s", owner, name, consequence, _REMEDY)
