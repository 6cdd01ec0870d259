"""Opens a participant's own database: SQLite by default; PostgreSQL, MySQL or MariaDB by its URL.

MySQL evaluates the assignments of an UPDATE from left to right, with the new values of earlier
columns. So no assignment in this package reads a column that its statement has assigned before.
"""

import asyncio
import os
from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, datetime
from typing import Any
from weakref import WeakKeyDictionary

from sqlalchemy import (
    BigInteger,
    Column,
    Connection,
    CursorResult,
    DateTime,
    Engine,
    Executable,
    Integer,
    LargeBinary,
    MetaData,
    Row,
    String,
    Table,
    Text,
    create_engine,
    event,
    func,
    insert,
    update,
)
from sqlalchemy.dialects import mysql
from sqlalchemy.engine import URL, make_url
from sqlalchemy.engine.mock import MockConnection
from sqlalchemy.exc import ArgumentError, NoSuchModuleError
from trypact import Call, Refuse
from trypact.contrib.services import hide_secrets, url_problem
from trypact.fence import postgresql_engine, sqlite_engine

from trypact_shop.contracts.errors import Invalid
from trypact_shop.runtime.persistence.bulk_insert import insert_all

# Delay in seconds before a call is retried that another transaction excludes.
BUSY_RETRY_S = 0.05
# Under load, a batch handler collects calls for at most this many seconds.
BATCH_DELAY_S = 0.05

# An auto-incremented id; SQLite increments only INTEGER keys.
COUNTED = BigInteger().with_variant(Integer, "sqlite")
# SQLAlchemy's names for MySQL and MariaDB. This package treats both alike.
MYSQL = ("mysql", "mariadb")
# MySQL's TEXT and BLOB hold only 64 KiB.
LONG_BYTES = LargeBinary().with_variant(mysql.MEDIUMBLOB(), *MYSQL)
LONG_TEXT = Text().with_variant(mysql.MEDIUMTEXT(), *MYSQL)

# For each engine for MySQL, the second engine that serves its reads.
_READERS: WeakKeyDictionary[Engine, Engine] = WeakKeyDictionary()

_URL_FORMS = (
    "sqlite:///FILE, postgresql://USER@HOST/NAME, mysql://USER@HOST/NAME or "
    "mariadb://USER@HOST/NAME"
)


def time_column(name: str) -> Column[datetime]:
    """Return a column whose default is the time at which its row is inserted."""
    return Column(name, DateTime(timezone=True), nullable=False, server_default=func.now())


def branch_columns() -> list[Column[str]]:
    """Return the columns that name the transaction and the branch that have written a row."""
    return [
        Column(name, String(128), nullable=False, server_default="")
        for name in ("xid", "branch_id")
    ]


def branch_of(call: Call[Any]) -> dict[str, str]:
    """Return the values of `branch_columns` for a call."""
    return {"xid": call.xid, "branch_id": call.branch_id}


def open_database(url: str, tables: MetaData) -> Engine:
    """Return an engine whose database has the given tables.

    Raises Invalid for an URL of no supported database, and SQLAlchemyError when the database
    cannot be reached or written.
    """
    parsed = _parsed(url)
    try:
        if parsed.get_backend_name() == "sqlite":
            engine = sqlite_engine(parsed)
        elif parsed.get_backend_name() in MYSQL:
            engine = _mysql_engine(parsed)
        else:
            engine = postgresql_engine(parsed)
    except (ValueError, NoSuchModuleError, ImportError) as error:
        raise Invalid("database", f"is not a usable URL ({error}); use {_URL_FORMS}") from error
    with engine.begin() as connection:
        create_tables(connection, tables)
    return engine


def create_tables(
    connection: Connection | MockConnection, tables: MetaData, *, checkfirst: bool = True
) -> None:
    """Create tables whose texts are compared alike on all databases."""
    if (name := connection.dialect.name) in MYSQL:
        # The default collations ignore case, and utf8mb4_bin ignores trailing spaces.
        is_mariadb = getattr(connection.dialect, "is_mariadb", False)
        collation = "utf8mb4_nopad_bin" if is_mariadb else "utf8mb4_0900_bin"
        for table in tables.tables.values():
            table.dialect_options[name].update(
                engine="InnoDB", charset="utf8mb4", collate=collation
            )
    tables.create_all(connection, checkfirst=checkfirst)


def _mysql_engine(url: URL, isolation_level: str = "READ COMMITTED") -> Engine:
    """Return an engine, by default with PostgreSQL's isolation level, which needs fewer locks."""
    if url.drivername in MYSQL:
        # This dialect detects MariaDB, whereas that of MariaDB rejects MySQL.
        url = url.set(drivername="mysql+pymysql")
    return create_engine(
        url,
        isolation_level=isolation_level,
        connect_args={
            # DATETIME has no time zone, so NOW() must be in UTC. The default lock wait of 50 s
            # would outlast the request.
            "init_command": "SET time_zone = '+00:00', innodb_lock_wait_timeout = 4",
            # PyMySQL would send a string in Latin-1, although the server has hashed it in UTF-8.
            "password": os.fsencode(url.password or ""),
        },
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
    if engine.dialect.name in MYSQL:
        # Changing the mode of a pooled connection takes round trips, whose errors SQLAlchemy does
        # not wrap, so the services would take an outage for a bug.
        if engine not in _READERS:
            reader = _READERS[engine] = _mysql_engine(engine.url, "AUTOCOMMIT")
            event.listen(engine, "engine_disposed", lambda _: reader.dispose())
        return _READERS[engine]
    if engine.dialect.name != "sqlite":
        return engine.execution_options(isolation_level="AUTOCOMMIT")
    return create_engine(engine.url, hide_parameters=True)


class SqlServicer:
    """The base class of the gRPC services that have a database."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._reading = reading(engine)

    def _rows(self, query: Executable) -> Sequence[Row[*tuple[Any, ...]]]:
        with self._reading.connect() as connection:
            return connection.execute(query).all()


async def in_thread[ResultT](
    engine: Engine, change: Callable[..., ResultT], *arguments: Any, **more: Any
) -> ResultT:
    """Run a function of a connection in a local transaction, on a thread."""

    def run() -> ResultT:
        with engine.begin() as connection:
            return change(connection, *arguments, **more)

    return await asyncio.to_thread(run)


def time_s(time: datetime) -> int:
    """Return seconds since 1970; SQLite and MySQL return times in UTC without a time zone."""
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
        raise Refuse("reservation_lost", f"{what} was changed after its Try")


def listed(ids: Iterable[int]) -> str:
    """Return the distinct ids of a batch for a message: "7", or "7, 8"."""
    return ", ".join(map(str, sorted(set(ids))))


def _parsed(url: str) -> URL:
    if problem := url_problem(url):
        raise Invalid("database", f"{problem}; use {_URL_FORMS}")
    try:
        parsed = make_url(url)
    except ArgumentError:
        raise Invalid(
            "database", f"must be a URL, got {hide_secrets(url)!r}; use {_URL_FORMS}"
        ) from None
    if parsed.get_backend_name() not in ("sqlite", "postgres", "postgresql", *MYSQL):
        raise Invalid(
            "database", f"type {parsed.get_backend_name()} is not supported; use {_URL_FORMS}"
        )
    return parsed
