"""Enforces the column lengths of PostgreSQL and MariaDB on SQLite, which ignores them."""

from collections.abc import Iterable
from typing import Any

from sqlalchemy import Column, Engine, Table, create_engine, event
from sqlalchemy.engine import ExceptionContext

_MARIADB = create_engine("mariadb+pymysql://").dialect
_TOO_LONG = "value too long"


def enforce_lengths(engine: Engine, tables: Iterable[Table]) -> list[str]:
    """Reject values that exceed their column. Return a list that receives these errors."""
    errors: list[str] = []

    @event.listens_for(engine, "handle_error")
    def record(context: ExceptionContext) -> None:
        if _TOO_LONG in (error := str(context.original_exception)):
            errors.append(error)

    with engine.begin() as connection:
        for column in (column for table in tables for column in table.columns):
            if condition := _too_long(column):
                for change in ("INSERT", f"UPDATE OF `{column.name}`"):
                    connection.exec_driver_sql(
                        f'CREATE TRIGGER "{column} {change}" BEFORE {change} ON {column.table}'
                        f" WHEN {condition} BEGIN SELECT RAISE(ABORT, '{_TOO_LONG}: {column}'); END"
                    )
    return errors


def _too_long(column: Column[Any]) -> str:
    """Return the SQL condition for an overflow; empty for a column without a length."""
    if column.type.compile(_MARIADB) in ("TEXT", "BLOB"):
        return f"length(CAST(NEW.`{column.name}` AS BLOB)) > 65535"
    length = getattr(column.type, "length", None)
    return f"length(NEW.`{column.name}`) > {length}" if length else ""
