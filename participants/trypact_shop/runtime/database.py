"""Opens a participant's own database: SQLite by default, PostgreSQL or MariaDB by its URL."""

import asyncio
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, TypeVar

from sqlalchemy import (
    BigInteger,
    Connection,
    CursorResult,
    Engine,
    Integer,
    LargeBinary,
    MetaData,
    Table,
    Text,
    create_engine,
    insert,
    inspect,
    update,
)
from sqlalchemy.dialects import mysql
from sqlalchemy.engine import URL, make_url
from sqlalchemy.engine.mock import MockConnection
from sqlalchemy.exc import ArgumentError, NoSuchModuleError
from trypact import Refuse
from trypact.fence import postgresql_engine, sqlite_engine

from trypact_shop.contracts.errors import Invalid
from trypact_shop.runtime.bulk_insert import insert_all

ResultT = TypeVar("ResultT")

# Delay in seconds before a call is retried that another transaction excludes.
BUSY_RETRY_S = 0.05

# An auto-incremented id; SQLite increments only INTEGER keys.
COUNTED = BigInteger().with_variant(Integer, "sqlite")
# MariaDB's TEXT and BLOB hold only 64 KiB.
LONG_BYTES = LargeBinary().with_variant(mysql.MEDIUMBLOB(), "mariadb")
LONG_TEXT = Text().with_variant(mysql.MEDIUMTEXT(), "mariadb")

_ALLOWED = "sqlite:///FILE, postgresql://USER@HOST/NAME or mariadb://USER@HOST/NAME"
# MariaDB's default collations ignore case and trailing spaces.
_MARIADB_TABLE = {
    "mariadb_engine": "InnoDB",
    "mariadb_charset": "utf8mb4",
    "mariadb_collate": "utf8mb4_nopad_bin",
}
# By default MariaDB's UPDATE evaluates assignments one after another, with the new values of the
# columns before.
_STANDARD_UPDATES = "SET sql_mode = CONCAT(@@sql_mode, ',SIMULTANEOUS_ASSIGNMENT')"


def open_database(url: str, tables: MetaData) -> Engine:
    """Return an engine whose database has the given tables.

    Raises Invalid for an URL of no supported database or tables of an earlier version, and
    SQLAlchemyError when the database
    cannot be reached or written.
    """
    parsed = _parsed(url)
    try:
        if parsed.get_backend_name() == "sqlite":
            engine = sqlite_engine(parsed)
        elif parsed.get_backend_name() == "mariadb":
            engine = _mariadb_engine(parsed)
        else:
            engine = postgresql_engine(parsed)
    except (ValueError, NoSuchModuleError, ImportError) as error:
        raise Invalid("database", str(error), _ALLOWED) from error
    create_tables(engine, tables)
    _require_columns(engine, tables)
    return engine


def _require_columns(engine: Engine, tables: MetaData) -> None:
    """Raise Invalid if an earlier version has created the tables."""
    for (_, name), found in inspect(engine).get_multi_columns().items():
        if name not in tables.tables:
            continue
        missing = {each.name for each in tables.tables[name].columns} - {
            each["name"] for each in found
        }
        if missing:
            raise Invalid(
                "database",
                f"its table {name} is of an earlier version, without {', '.join(sorted(missing))}",
                "a new database, or an empty data folder",
            )


def create_tables(
    engine: Engine | MockConnection, tables: MetaData, *, checkfirst: bool = True
) -> None:
    """Create tables whose texts are compared alike on all databases."""
    for table in tables.tables.values():
        table.kwargs.update(_MARIADB_TABLE)
    tables.create_all(engine, checkfirst=checkfirst)


def _mariadb_engine(url: URL) -> Engine:
    """Return an engine with PostgreSQL's isolation level, which needs fewer locks."""
    if url.drivername == "mariadb":
        url = url.set(drivername="mariadb+pymysql")
    return create_engine(
        url,
        isolation_level="READ COMMITTED",
        connect_args={"init_command": _STANDARD_UPDATES},
        pool_size=8,
        max_overflow=8,
        pool_pre_ping=True,
        hide_parameters=True,
    )


def reading(engine: Engine) -> Engine:
    """Return an engine for reads of the same database.

    On SQLite the participant's transactions take the write lock at their start; reads do not need
    it. On the other databases reads run in autocommit mode.
    """
    if engine.dialect.name != "sqlite":
        return engine.execution_options(isolation_level="AUTOCOMMIT")
    return create_engine(engine.url, hide_parameters=True)


async def in_thread(
    engine: Engine, change: Callable[..., ResultT], *arguments: Any, **more: Any
) -> ResultT:
    """Run a function of a connection in a local transaction, on a thread."""

    def run() -> ResultT:
        with engine.begin() as connection:
            return change(connection, *arguments, **more)

    return await asyncio.to_thread(run)


def time_s(time: datetime) -> int:
    """Return seconds since 1970; SQLite returns times in UTC without a time zone."""
    return int((time if time.tzinfo else time.replace(tzinfo=UTC)).timestamp())


def insert_numbered(connection: Connection, table: Table, **values: Any) -> int:
    """Insert a row and return its auto-incremented id."""
    key = connection.execute(insert(table).values(values)).inserted_primary_key
    return int(key[0])  # type: ignore[index]


def save(connection: Connection, table: Table, row: dict[str, Any]) -> None:
    """Insert a row, or update the one with its primary key. Concurrent calls do not conflict."""
    insert_all(connection, table, [row], skip_existing=True)
    key = (column == row[column.name] for column in table.primary_key)
    values = {name: value for name, value in row.items() if not table.c[name].primary_key}
    connection.execute(update(table).where(*key).values(values))


def must_change(result: CursorResult[Any], rows: int, what: str) -> None:
    """Raise Refuse unless a Confirm or Cancel changed what its Try had reserved.

    A mismatch means that the rows were changed by hand. The branch is then stuck with this reason
    until an operator resolves it.
    """
    if result.rowcount != rows:
        raise Refuse(f"reservation_lost: {what} was changed after its Try")


def _parsed(url: str) -> URL:
    try:
        parsed = make_url(url)
    except ArgumentError as error:
        raise Invalid("database", f"{url!r} is not an URL", _ALLOWED) from error
    if parsed.get_backend_name() not in ("sqlite", "postgres", "postgresql", "mariadb"):
        raise Invalid("database", f"{parsed.get_backend_name()} is not supported", _ALLOWED)
    return parsed
