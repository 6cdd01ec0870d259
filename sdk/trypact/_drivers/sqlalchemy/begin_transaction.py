"""Begins a transaction of SQLAlchemy in each kind of database."""

from collections.abc import Callable
from contextlib import ExitStack

from sqlalchemy import Connection

from trypact._database.dialects.backend import SET_READ_COMMITTED, Backend
from trypact._database.dialects.postgresql import is_in_transaction
from trypact._database.errors import error_code
from trypact._drivers.sqlalchemy import sqlite
from trypact._drivers.sqlalchemy.connections import send

_TRANSACTION_IN_PROGRESS = 1568


class BeginSteps:
    """The steps that begin a transaction. Unlike a `Backend`, they need SQLAlchemy."""

    def set_read_committed(self, connection: Connection) -> None:
        """Give this isolation level to the next transaction, in which no handler may run.

        At REPEATABLE READ, MySQL also locks the gaps between rows, so a relay would deadlock with
        the transactions that add messages. PostgreSQL would abort one of two relays. The level is
        set before the engine's listeners of "begin", because a query would fix it.
        """

    def is_autocommit(self, connection: Connection) -> bool:
        """Whether the driver commits each statement, although SQLAlchemy has begun."""
        return False

    def begin_writing(self, connection: Connection) -> Callable[[], None] | None:
        """Begin a durable transaction. If writers queue, return a function that ends its turn."""
        connection.begin()
        return None


class _PostgreSql(BeginSteps):
    def set_read_committed(self, connection: Connection) -> None:
        # A listener of the pool may have begun a transaction. It keeps its level, because ending it
        # would undo settings such as SET LOCAL ROLE.
        if not is_in_transaction(connection.connection.driver_connection):
            send(connection, SET_READ_COMMITTED)

    def is_autocommit(self, connection: Connection) -> bool:
        pooled = connection.connection
        autocommit = getattr(pooled.dbapi_connection, "autocommit", False)
        return autocommit and not is_in_transaction(pooled.driver_connection)


class _MySql(BeginSteps):
    def set_read_committed(self, connection: Connection) -> None:
        try:
            send(connection, SET_READ_COMMITTED)
        except Exception as error:
            # A listener of the pool may have begun a transaction.
            if error_code(error) != _TRANSACTION_IN_PROGRESS:
                raise
            send(connection, "COMMIT")
            send(connection, SET_READ_COMMITTED)

    def is_autocommit(self, connection: Connection) -> bool:
        driver = connection.connection.driver_connection
        # The lowest bit shows a transaction that a listener has begun.
        has_begun = getattr(driver, "server_status", 0) & 1
        return not has_begun and bool(getattr(driver, "get_autocommit", bool)())


class _Sqlite(BeginSteps):
    def begin_writing(self, connection: Connection) -> Callable[[], None]:
        turn = ExitStack()
        turn.enter_context(sqlite.begin_writing(connection))
        return turn.close


_BACKENDS = {"postgresql": _PostgreSql(), "mysql": _MySql(), "sqlite": _Sqlite()}


def begin_steps(backend: Backend) -> BeginSteps:
    """Return the steps for a kind of database."""
    return _BACKENDS[backend.dialect]
