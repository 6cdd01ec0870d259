"""Finds statements that work on SQLite, but not on PostgreSQL or MySQL."""

import re
from collections.abc import Iterable
from typing import Any

from sqlalchemy import Column, Engine, Table, create_engine, event
from sqlalchemy.engine import ExceptionContext

_MYSQL = create_engine("mysql+pymysql://").dialect
_TOO_LONG = "value too long"
# SQLAlchemy writes an assignment as `column=`, and a read as `table.column`.
_READS_ASSIGNED_COLUMN = re.compile(
    r"UPDATE (\w+) SET(?: .*,)? (\w+)=.*, \w+=.*\b\1\.\2\b.* WHERE "
)


def check_portability(engine: Engine, tables: Iterable[Table]) -> list[str]:
    """Return a list that receives an error for each statement that is not portable.

    A value that exceeds its column is also rejected, as on the other databases.
    """
    errors: list[str] = []

    @event.listens_for(engine, "before_cursor_execute", named=True)
    def check_assignments(statement: str, **_: Any) -> None:
        if _READS_ASSIGNED_COLUMN.match(statement):
            errors.append(f"on MySQL, an assignment would read a new value: {statement}")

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
    if column.type.compile(_MYSQL) in ("TEXT", "BLOB"):
        return f"length(CAST(NEW.`{column.name}` AS BLOB)) > 65535"
    length = getattr(column.type, "length", None)
    return f"length(NEW.`{column.name}`) > {length}" if length else ""
