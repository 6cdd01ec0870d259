"""Runs the SDK's SQLAlchemy statements on a connection of Django.

SQLAlchemy only builds the SQL here. Django executes it, so the statements are part of the open
`transaction.atomic()` block and of Django's own bookkeeping.
"""

import sys
from collections.abc import Callable
from typing import Any

from sqlalchemy import Dialect, Table
from sqlalchemy.schema import CreateColumn, CreateIndex, CreateTable

from trypact._database.compiled import compiled, dialect_named
from trypact._database.queries import Query, Result, result_of
from trypact.errors import WrongTable


def is_django_connection(value: object) -> bool:
    """Whether a value is `django.db.connection` or one of `django.db.connections`."""
    base = sys.modules.get("django.db.backends.base.base")
    utils = sys.modules.get("django.utils.connection")
    if base is None or utils is None:
        return False
    return isinstance(value, base.BaseDatabaseWrapper | utils.ConnectionProxy)


def dialect_of(connection: Any) -> Dialect:
    """Return the SQLAlchemy dialect of a Django connection. Raises ValueError for Oracle."""
    drivers = {"postgresql": "psycopg2", "mysql": "mysqldb", "sqlite": "pysqlite"}
    if connection.vendor not in drivers:
        raise ValueError(f"{connection.vendor} is not supported; allowed: {', '.join(drivers)}")
    is_psycopg = connection.Database.__name__ == "psycopg"
    return dialect_named(connection.vendor, "psycopg" if is_psycopg else drivers[connection.vendor])


def execute(connection: Any, query: Query) -> Result:
    """Execute a SQLAlchemy statement in the connection's open transaction.

    Raises the errors of `django.db`.
    """
    statement = compiled(query.statement, dialect_of(connection), (), tuple(query.values))
    with connection.cursor() as cursor:
        cursor.execute(*statement.bind(query.values))
        return result_of(cursor)


def create_table(connection: Any, table: Table) -> None:
    """Create a table unless it exists, and add missing columns and indexes.

    Raises WrongTable if another table has its name, and the errors of `django.db`.
    """
    dialect = dialect_of(connection)
    name = dialect.identifier_preparer.format_table(table)
    introspection = connection.introspection
    with atomic(connection), connection.cursor() as cursor:
        if table.name not in introspection.table_names(cursor):
            statements: list[Any] = [CreateTable(table), *map(CreateIndex, table.indexes)]
        else:
            present = {c.name for c in introspection.get_table_description(cursor, table.name)}
            indexes = introspection.get_constraints(cursor, table.name)
            for column in (each for each in table.columns if each.name not in present):
                if not column.nullable and column.server_default is None:
                    raise WrongTable(table.name, column.name)
                definition = CreateColumn(column).compile(dialect=dialect)
                cursor.execute(f"ALTER TABLE {name} ADD COLUMN {definition}")
            statements = [CreateIndex(i) for i in table.indexes if i.name not in indexes]
        for statement in statements:
            cursor.execute(str(statement.compile(dialect=dialect)))


def atomic(connection: Any) -> Any:
    """Return `transaction.atomic()` for a connection."""
    from django.db import transaction

    return transaction.atomic(using=connection.alias)


def notify_after_commit(connection: Any, callback: Callable[[], object]) -> None:
    """Call `callback` after the commit of the open `atomic()` block."""
    from django.db import transaction

    transaction.on_commit(callback, using=connection.alias)
