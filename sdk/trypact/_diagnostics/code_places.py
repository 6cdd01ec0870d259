"""Finds the place in the application's code at which a handler has failed."""

import inspect
import sys
import traceback
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import PurePath
from types import FrameType
from typing import NamedTuple

_LIBRARY_FOLDERS = frozenset({"site-packages", "dist-packages"})
# Causes can form a cycle.
_CAUSES_MAX = 32


class Place(NamedTuple):
    """A line of code; without a file if it is unknown."""

    module: str = ""
    # From the top-level package on, as in "shop/wallet.py".
    file: str = ""
    line: int = 0
    function: str = ""


UNKNOWN_PLACE = Place()
_has_calling_place = ContextVar("trypact_has_calling_place", default=True)


@contextmanager
def without_calling_place() -> Iterator[None]:
    """Give no place to the declarations of a block, because they come from a file."""
    with _has_calling_place.set(False):
        yield


def calling_place() -> Place:
    """Return the line that has called the SDK."""
    if not _has_calling_place.get():
        return UNKNOWN_PLACE
    for frame, line in traceback.walk_stack(inspect.currentframe()):
        if _package_of(_module_of(frame)) != "trypact":
            return _place_of(frame, line)
    return UNKNOWN_PLACE


def raising_place(error: BaseException, own_modules: Collection[str]) -> Place | None:
    """Return the innermost frame of the application in an exception, or else in its causes.

    Args:
        error: the exception.
        own_modules: their packages belong to the application, even if they are installed.
    """
    own_packages = {_package_of(module) for module in own_modules if module}
    for _ in range(_CAUSES_MAX):
        for frame, line in reversed(list(traceback.walk_tb(error.__traceback__))):
            if _is_of_application(frame, own_packages):
                return _place_of(frame, line)
        if error.__cause__ is None:
            break
        error = error.__cause__
    return None


def _is_of_application(frame: FrameType, own_packages: Collection[str]) -> bool:
    package = _package_of(_module_of(frame))
    # Generated code, such as the constructor of a dataclass, has a name like "<string>".
    if package == "trypact" or frame.f_code.co_filename.startswith("<"):
        return False
    if package in own_packages:
        return True
    # The frames of Cython have relative paths, so only their modules show that they are installed.
    path = frame.f_globals.get("__file__")
    if not path or package in sys.stdlib_module_names:
        return False
    return _LIBRARY_FOLDERS.isdisjoint(PurePath(path).parts)


def _place_of(frame: FrameType, line: int | None) -> Place:
    module = _module_of(frame)
    path = PurePath(frame.f_code.co_filename)
    depth = module.count(".") + 1 + (path.stem == "__init__")
    file = PurePath(*path.parts[-depth:]).as_posix()
    return Place(module, file, line or 0, frame.f_code.co_qualname)


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", ""))


def _package_of(module: str) -> str:
    return module.partition(".")[0]
