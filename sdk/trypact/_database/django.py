"""The connections of Django, for modules that must work without importing it."""

import sys
from collections.abc import Callable
from typing import TYPE_CHECKING

from sqlalchemy import Dialect

from trypact._database.compiled import dialect_named

if TYPE_CHECKING:
    from django.db.backends.base.base import BaseDatabaseWrapper


def is_django_connection(value: object) -> bool:
    """Whether a value is `django.db.connection` or one of `django.db.connections`."""
    base = sys.modules.get("django.db.backends.base.base")
    utils = sys.modules.get("django.utils.connection")
    if base is None or utils is None:
        return False
    return isinstance(value, base.BaseDatabaseWrapper | utils.ConnectionProxy)


def dialect_of(connection: "BaseDatabaseWrapper") -> Dialect:
    """Return the SQLAlchemy dialect of a Django connection. Raises ValueError for Oracle."""
    drivers = {"postgresql": "psycopg2", "mysql": "mysqldb", "sqlite": "pysqlite"}
    if connection.vendor not in drivers:
        raise ValueError(
            f"the database vendor must be one of {', '.join(drivers)}, got {connection.vendor}"
        )
    is_psycopg = connection.Database.__name__ == "psycopg"
    return dialect_named(connection.vendor, "psycopg" if is_psycopg else drivers[connection.vendor])


def notify_after_commit(connection: "BaseDatabaseWrapper", callback: Callable[[], object]) -> None:
    """Call `callback` after the commit of the open `atomic()` block."""
    from django.db import transaction

    transaction.on_commit(callback, using=connection.alias)
