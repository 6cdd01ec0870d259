"""A program that imports every module of the SDK, and prints what has changed in other libraries.

Without an argument, it prints the other modules that the SDK imports. With these names as its
arguments, it imports them first, so that it can compare them before and after.
"""

import atexit
import importlib
import logging
import os
import pkgutil
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from importlib.util import find_spec

import django
from django.apps import apps
from django.conf import settings
from django.dispatch import Signal
from django.utils import translation
from sqlalchemy.event import registry


def import_sdk() -> None:
    apps.set_installed_apps(["trypact.django"])
    package = find_spec("trypact")
    assert package is not None
    for module in pkgutil.walk_packages(package.submodule_search_locations, "trypact."):
        importlib.import_module(module.name)


def other_modules() -> list[str]:
    return [name for name in sys.modules if not name.startswith(("trypact", "__"))]


def attributes(names: list[str]) -> Iterator[tuple[str, object]]:
    """Yield the functions and classes of modules, the members of these classes, and receivers."""
    for name in names:
        for key, value in list(getattr(sys.modules[name], "__dict__", {}).items()):
            if issubclass(type(value), Signal):
                yield f"the receivers of {name}.{key}", len(value.receivers)
            elif callable(value):
                yield f"{name}.{key}", id(value)
            if issubclass(type(value), type) and value.__module__ == name:
                for member, each in list(vars(value).items()):
                    if callable(each) or isinstance(each, property | classmethod):
                        yield f"{name}.{key}.{member}", id(each)


def state(names: list[str]) -> dict[str, object]:
    loggers = {"": logging.root, **logging.root.manager.loggerDict}
    return {
        **dict(attributes(names)),
        **{f"the handler of {each.name}": signal.getsignal(each) for each in signal.Signals},
        **{
            f"the logger {name!r}": (each.level, [*each.filters], [*each.handlers])
            for name, each in loggers.items()
            if isinstance(each, logging.Logger) and (each.filters or each.handlers or each.level)
        },
        "the listeners of SQLAlchemy": len(registry._key_to_collection),
        "the callbacks of atexit": atexit._ncallbacks(),
        "the threads": threading.active_count(),
        "the environment": dict(os.environ),
    }


def print_changes(names: list[str]) -> None:
    for name in names:
        # Some names exist only in `sys.modules`.
        with suppress(ImportError):
            importlib.import_module(name)
    os.register_at_fork = lambda **hooks: print("a hook for fork", hooks)
    names = other_modules()
    before = state(names)
    import_sdk()
    after = state(names)
    for key in sorted(before.keys() | after.keys()):
        if before.get(key) != after.get(key):
            print(key)


if __name__ == "__main__":
    settings.configure(INSTALLED_APPS=[])
    django.setup()
    # Django connects receivers at its first translation, which any model causes.
    translation.gettext("ready")
    if sys.argv[1:]:
        print_changes(sys.argv[1:])
    else:
        import_sdk()
        print(*other_modules())
