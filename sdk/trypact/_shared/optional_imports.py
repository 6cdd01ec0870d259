"""Lazy imports of exported names, and the error for an optional library that is missing."""

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from importlib import import_module
from typing import Any

# A library -> the extra that installs it.
_EXTRAS = {
    "aio_pika": "rabbitmq",
    "confluent_kafka": "kafka",
    "django": "django",
    "nats": "nats",
    "opentelemetry": "otel",
    "psycopg": "psycopg",
    "pymongo": "mongodb",
    "pymysql": "mysql",
    "redis": "redis",
    "rocketmq": "rocketmq",
    "sqlalchemy": "sqlalchemy",
    "sqlglot": "sqlalchemy",
}


def lazy_exports(package: str, names: Mapping[str, list[str]]) -> Callable[[str], Any]:
    """Return a module `__getattr__` (PEP 562) that imports names on first access.

    It also takes over the package's `__all__`, and omits the names whose library is missing or too
    old, so that `import *` needs no extra. Type checkers still read the whole list in the source.

    Args:
        package: the name of the package.
        names: a submodule -> the names that it defines. Its own name stands for the submodule.
            A module outside of the package has its relative name, which begins with two dots.
    """
    exported = vars(sys.modules[package]).pop("__all__")
    modules = {name: module for module in names for name in names[module]}

    def is_available(name: str) -> bool:
        with suppress(ImportError):
            return hasattr(sys.modules[package], name)
        return False

    def get_attribute(name: str) -> Any:
        if name == "__all__":
            return list(filter(is_available, exported))
        module = modules.get(name)
        if module is None:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        with requires_extra(f"{package}.{name}"):
            loaded = import_module(module if module.startswith(".") else f".{module}", package)
        value = loaded if name == module else getattr(loaded, name)
        # The next access finds the attribute without this function.
        setattr(sys.modules[package], name, value)
        return value

    return get_attribute


@contextmanager
def requires_extra(what: str, extra: str = "") -> Iterator[None]:
    """Turn a ModuleNotFoundError of the block into one that names the extra to install.

    Args:
        what: the imported name, for the error.
        extra: the extra to install; derived from the missing library if not given.
    """
    try:
        yield
    except ModuleNotFoundError as missing:
        library = (missing.name or "").partition(".")[0]
        extra = extra or _EXTRAS.get(library, "")
        if not extra:
            raise
        message = f"{what} needs {library}; {install_hint(extra)}"
        raise ModuleNotFoundError(message, name=missing.name) from missing


def install_hint(extra: str) -> str:
    """Return how to install an extra. It names a path, because trypact is not on PyPI."""
    return f'in a clone of trypact, run: pip install ".[{extra}]"'
