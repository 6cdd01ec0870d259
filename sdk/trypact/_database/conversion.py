"""Converts a SQL table that 0.9.0 has written, from Python or in the script of the routines.

A conversion renames a column that every statement about the rows names. A process of 0.9.0 then
fails instead of misreading a row, and so does a later process before the conversion. The name of
that column is also the only record of the progress:

1. The column gets an interim name, which no version can use, and the new columns are added.
2. The rows are converted in ranges of the key. Converting a range again changes nothing.
3. The column gets its new name.

MySQL and MariaDB commit each step and each range, so a killed conversion is simply run again. The
other databases convert the table in the caller's transaction, and PostgreSQL as one range.
"""

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator, Mapping, Sequence
from importlib import import_module
from importlib.util import find_spec
from textwrap import indent
from typing import Any

lazy from sqlalchemy import Column, MetaData, Table, text

from trypact.errors import WrongTable
lazy from trypact._database.compiled import table_name
lazy from trypact._database.connection import SqlConnection

BATCH_ROWS = 10_000
# A change that no reader needs is made only in this many rows, so that it cannot prolong the stop.
TIDIED_ROWS = 100_000
# The key of a conversion in the `info` of its renamed column. It is not in the table's `info`,
# which Alembic would copy into the source of a migration.
_INFO = "trypact_conversion"
# The key, in the same `info`, of the conversions of all tables that may share the database.
_NEIGHBOURS_INFO = "trypact_neighbours"


class Conversion(ABC):
    """The conversion of one kind of table. A dialect is "postgresql", "mysql" or "sqlite"."""

    # The table's name in the script, and the argument of `convert_tables` for another name.
    default_name: str
    argument: str
    # The indexed column that divides the rows into ranges, and its type in MySQL.
    key: str
    mysql_key_type: str
    # The rows after this value of the key are converted.
    start: str | int
    # The names of the renamed column before, during and after the conversion.
    former_column: str
    interim_column: str
    new_column: str

    @abstractmethod
    def added_columns(self, dialect: str) -> Mapping[str, str]:
        """Return the definition of each new column, by its name."""

    @abstractmethod
    def statements(self, dialect: str, table: str, after: str, last: str) -> Sequence[str]:
        """Return the statements that convert the keys between two expressions, with `last`."""

    def tidying(self, table: str, after: str, last: str) -> Sequence[str]:
        """Return statements for the first `TIDIED_ROWS` converted rows, which no reader needs."""
        return ()

    def convert_range(self, connection: SqlConnection, table: str, after: Any, last: Any) -> None:
        """Convert the rows whose keys follow `after`, up to and including `last`."""
        for sql in self.statements(connection.backend.dialect, table, ":after", ":last"):
            # The colon after a JSON key is escaped, because SQLAlchemy would take it for a
            # parameter.
            connection.execute(text(sql.replace('":', r'"\:')), {"after": after, "last": last})

    def is_due(self, columns: Collection[str]) -> bool:
        """Return whether a table with these columns is unconverted, or converted only in part."""
        is_earlier = self.former_column in columns or self.interim_column in columns
        return is_earlier and self.key in columns


class UnconvertedTable(WrongTable):
    """A table has rows in the form of 0.9.0."""

    def __init__(self, table: str, column: str) -> None:
        super().__init__(table, column)
        message = (
            f"the table {table} has rows of trypact 0.9.0 or earlier; stop the processes that use "
            "this database, and convert it with the script of `trypact fence sql`, with Django's "
            "`migrate`, or with `trypact.fence.convert_tables(connection)`"
        )
        self.args = (message,)


def convertible(table: Table, conversion: Conversion, neighbours: Sequence[Conversion]) -> Table:
    """Tell `create_tables` how an earlier form of a table is converted; return the table."""
    _renamed(table, conversion).info.update({_INFO: conversion, _NEIGHBOURS_INFO: neighbours})
    return table


def _renamed(table: Table, conversion: Conversion) -> Column[Any]:
    return next(column for column in table.c if column.name == conversion.new_column)


def extend_alembic() -> None:
    """Make Alembic propose the conversion of each `convertible` table, if Alembic is installed.

    An application may import Alembic only after it has defined its tables.
    """
    if find_spec("alembic"):
        import_module("trypact._database.autogenerate")


def conversion_of(table: Table) -> Conversion | None:
    """Return the conversion that `convertible` has given to a table."""
    return next((column.info[_INFO] for column in table.c if _INFO in column.info), None)


# ---------------------------------------------------------------- from Python


def columns_after_startup(
    connection: SqlConnection, table: Table, present: Collection[str]
) -> Collection[str]:
    """Convert a table if that needs no explicit step, and return its columns.

    On a server, raises UnconvertedTable if this table or another one of 0.9.0 has rows. Instances
    of that release may be using the database, and would fail if only an empty table was converted.
    """
    conversion = conversion_of(table)
    if not (conversion and conversion.is_due(present)):
        return present
    if connection.backend.has_server:
        _reject_earlier_rows(connection, table, conversion)
        for other in _renamed(table, conversion).info[_NEIGHBOURS_INFO]:
            neighbour = Table(other.default_name, MetaData(), schema=table.schema)
            _reject_earlier_rows(connection, neighbour, other)
    convert(connection, table, conversion)
    return _columns(connection, table)


def _reject_earlier_rows(connection: SqlConnection, table: Table, conversion: Conversion) -> None:
    name = table_name(table, connection.dialect, connection.schemas)
    is_due = conversion.is_due(_columns(connection, table))
    if is_due and connection.send(f"SELECT 1 FROM {name} LIMIT 1").rows:
        raise UnconvertedTable(table.name, conversion.new_column)


def convert(connection: SqlConnection, table: Table, conversion: Conversion) -> None:
    """Convert a table, unless it is missing or converted. Raises the errors of the database."""
    present = _columns(connection, table)
    if not conversion.is_due(present):
        return
    name = table_name(table, connection.dialect, connection.schemas)
    if conversion.former_column in present:
        connection.send(_rename(name, conversion.former_column, conversion.interim_column))
    for column, definition in conversion.added_columns(connection.backend.dialect).items():
        if column not in present:
            connection.send(f"ALTER TABLE {name} ADD COLUMN {column} {definition}")
    select_last = text(_select_range_end(conversion, connection.backend.dialect, name, ":after"))
    after = conversion.start
    while (last := connection.execute(select_last, {"after": after}).rows[0][0]) is not None:
        conversion.convert_range(connection, name, after, last)
        if connection.backend.commits_ddl:
            connection.send("COMMIT")
        after = last
    first_rows = {"after": conversion.start}
    for sql in conversion.tidying(name, ":after", ":last"):
        select_last = text(_select_last(conversion, name, ":after", TIDIED_ROWS))
        ((last,),) = connection.execute(select_last, first_rows).rows
        connection.execute(text(sql), {**first_rows, "last": last})
    connection.send(_rename(name, conversion.interim_column, conversion.new_column))


def _columns(connection: SqlConnection, table: Table) -> set[str]:
    dialect = connection.backend.dialect
    schema = dict(connection.schemas).get(table.schema, table.schema)
    qualified = table_name(table, connection.dialect, connection.schemas)
    values = {"name": qualified if dialect == "postgresql" else table.name, "schema": schema}
    query = text(_select_columns(dialect, ":name", ":schema" if schema else ""))
    return {column for (column,) in connection.execute(query, values).rows}


def _select_columns(dialect: str, name: str, schema: str = "") -> str:
    """Return the query for the columns of a table, which has no rows if the table is missing."""
    if dialect == "postgresql":
        return f"SELECT attname::text FROM pg_attribute WHERE attrelid = to_regclass({name})"
    if dialect == "sqlite":
        return f"SELECT name FROM pragma_table_info({name}, {schema or 'NULL'})"
    return (
        "SELECT column_name FROM information_schema.columns\n"
        f"  WHERE table_schema = {schema or 'DATABASE()'} AND table_name = {name}"
    )


def _select_range_end(conversion: Conversion, dialect: str, table: str, after: str) -> str:
    """Return the query for the last key of the next range; NULL if no row is left."""
    if dialect != "postgresql":
        return _select_last(conversion, table, after, BATCH_ROWS)
    # Without statistics, PostgreSQL would read the whole table to find the end of each batch.
    return f"SELECT MAX({conversion.key}) FROM {table} WHERE {conversion.key} > {after}"


def _select_last(conversion: Conversion, table: str, after: str, rows: int) -> str:
    key = conversion.key
    keys = f"SELECT {key} FROM {table} WHERE {key} > {after} ORDER BY {key} LIMIT {rows}"
    return f"SELECT MAX(batch.{key}) FROM (\n  {keys}) batch"


def _rename(table: str, before: str, after: str) -> str:
    return f"ALTER TABLE {table} RENAME COLUMN {before} TO {after}"


# ---------------------------------------------------------------- in the script


def script_of(conversion: Conversion, dialect: str) -> str:
    """Return the part of the routines' script that does the work of `convert`."""
    body = indent("\n".join(_steps(conversion, dialect)), "  ")
    start = repr(conversion.start)
    if dialect == "postgresql":
        # The type is named, because the column's %TYPE would fail if the table is missing.
        key_type = "text" if isinstance(conversion.start, str) else "bigint"
        declared = f"  after_key {key_type} := {start};\n  last_key {key_type};"
        return f"DO $$\nDECLARE\n{declared}\nBEGIN\n{body}\nEND $$;\n"
    declared = f"  DECLARE after_key, last_key {conversion.mysql_key_type} DEFAULT {start};"
    return (
        "DROP PROCEDURE IF EXISTS _trypact_convert $$\n"
        f"CREATE PROCEDURE _trypact_convert() SQL SECURITY INVOKER\n"
        f"BEGIN\n{declared}\n{body}\nEND $$\n"
        "CALL _trypact_convert() $$\n"
        "DROP PROCEDURE _trypact_convert $$\n"
    )


def _steps(conversion: Conversion, dialect: str) -> Iterator[str]:
    table, interim = conversion.default_name, conversion.interim_column
    is_mysql = dialect == "mysql"

    def only_if(column: str, test: str, statements: str) -> str:
        columns = indent(_select_columns(dialect, f"'{table}'"), "  ")
        return f"IF '{column}' {test} (\n{columns}\n) THEN\n{indent(statements, '  ')}\nEND IF;"

    def assign(variable: str, value: str) -> str:
        return f"SET {variable} = {value}" if is_mysql else f"{variable} := {value}"

    def find_range_end(after: str) -> str:
        return assign("last_key", f"({_select_range_end(conversion, dialect, table, after)})")

    start = repr(conversion.start)
    find_tidied = assign("last_key", f"({_select_last(conversion, table, start, TIDIED_ROWS)})")
    batch = [
        *conversion.statements(dialect, table, "after_key", "last_key"),
        *(["COMMIT"] if is_mysql else []),
        assign("after_key", "last_key"),
        find_range_end("after_key"),
    ]
    loop, end = ("DO", "WHILE") if is_mysql else ("LOOP", "LOOP")
    steps = [
        *(
            only_if(column, "NOT IN", f"ALTER TABLE {table} ADD COLUMN {column} {definition};")
            for column, definition in conversion.added_columns(dialect).items()
        ),
        f"{find_range_end(start)};",
        f"WHILE last_key IS NOT NULL {loop}",
        *(indent(f"{statement};", "  ") for statement in batch),
        f"END {end};",
        *(
            f"{find_tidied};\n{statement};"
            for statement in conversion.tidying(table, start, "last_key")
        ),
        f"{_rename(table, interim, conversion.new_column)};",
    ]
    former = conversion.former_column
    yield only_if(former, "IN", f"{_rename(table, former, interim)};")
    yield only_if(interim, "IN", "\n".join(steps))
