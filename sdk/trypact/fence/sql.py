"""The fence in a SQL database, and its form for SQLAlchemy."""

import logging
import math
import threading
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager

from sqlalchemy import MetaData, Table

from trypact._database.errors import ErrorClass, driver_message, is_lock_wait, is_outage
from trypact._database.handlers.guard import SqlDatabase, SqlTransaction
from trypact._database.handlers.sqlalchemy import AsyncSource, SqlAlchemyDatabase, SyncSource
from trypact._database.time_limits import TimeLimits, time_limits
from trypact.clock import now_us
from trypact.fence import rules
from trypact.fence.batch import run_batch
from trypact.fence.engines import require_file
from trypact.fence.local import LocalFence, Sleep
from trypact.fence.one_round_trip import PARAMETER_STYLES, OneRoundTrip
from trypact.fence.protocols import (
    RUN_INDIVIDUALLY,
    BatchCall,
    BatchHandler,
    CallResult,
    StatementCall,
)
from trypact.fence.rows import FenceTable
from trypact.fence.table import fence_table

logger = logging.getLogger("trypact.fence")

# A failed group runs again in so many parts. Halves would send each statement more often.
_PARTS = 4


class SqlFence(LocalFence):
    """A fence in a SQL database, through any library.

    Args:
        database: the database.
        table: the fence's table.
        now: returns microseconds since 1970-01-01T00:00Z.
        sleep: waits before a transaction is retried; by default it blocks the thread.
    """

    def __init__(
        self,
        database: SqlDatabase,
        table: Table,
        *,
        now: Callable[[], int],
        sleep: Sleep | None = None,
    ) -> None:
        self._rows = FenceTable(database, table)
        # `Event.wait` sleeps, since the event is never set.
        super().__init__(self._rows, now=now, sleep=sleep or threading.Event().wait)
        self.table = table
        self.database = database
        self._one_round_trip = OneRoundTrip(self._rows)
        # Read before the first group of statements.
        self._isolation_level: str | None = None

    def create_tables(self) -> None:
        """Create the fence's table, or add the columns that an earlier version lacks."""
        self.database.create_table(self.table)

    @property
    def dialect(self) -> str:
        """The database: "sqlite", "postgresql", "mysql" or "mariadb"."""
        return self.database.dialect.name

    @property
    def groups_statements(self) -> bool:
        """Whether `run_statements` can answer calls.

        A group runs without a BEGIN, so it would miss a stricter isolation level, and the
        application's hooks at the start of a transaction.
        """
        database = self.database
        return (
            self.dialect == "postgresql"
            and database.dialect.paramstyle in PARAMETER_STYLES
            and self._isolation_level in (None, "read committed")
            and not database.has_begin_hooks
        )

    def run_statements(self, calls: Sequence[StatementCall], /) -> Sequence[CallResult]:
        """Answer calls of statement handlers in one round trip and one commit, in the given order.

        The calls are of different branches. The result of a call that is a duplicate, is late or
        fails is RUN_INDIVIDUALLY, and the other calls then commit in smaller groups. After a lock
        timeout or an outage, it is the result of the whole group. Does not raise.
        """
        if not calls:
            return []
        try:
            if self.groups_statements and self._isolation_level is None:
                self._isolation_level = self.run_with_retries(self._read_isolation_level)
            now = self.now()
            if self.groups_statements and not any(rules.try_too_late(c.call, now) for c in calls):
                return self._one_round_trip.run(calls, now)
        except Exception as error:
            if is_lock_wait(error):
                calls[0].call.report_lock_wait(of_batch=len(calls) > 1)
            logger.info("a group of %d statements failed: %s", len(calls), driver_message(error))
            if is_outage(error) or self.store.classify_error(error) is not ErrorClass.NONE:
                return [RUN_INDIVIDUALLY] * len(calls)
        if len(calls) == 1:
            return [RUN_INDIVIDUALLY]
        size = math.ceil(len(calls) / _PARTS)
        parts = (calls[start : start + size] for start in range(0, len(calls), size))
        return [result for part in parts for result in self.run_statements(part)]

    def _read_isolation_level(self) -> str:
        with self._rows.transaction(time_limits(), read_only=True) as transaction:
            return str(transaction.send("SHOW transaction_isolation").rows[0][0])


class BatchingSqlFence(SqlFence):
    """A fence in a SQL database whose calls can share a local transaction."""

    def run_many(self, calls: Sequence[BatchCall], handler: BatchHandler, /) -> list[CallResult]:
        """Answer many calls in one local transaction, as described at `BatchFence.run_many`."""
        return run_batch(self, self._rows, calls, handler)


class SqlAlchemyFence(BatchingSqlFence):
    """A fence in the database of a SQLAlchemy engine.

    Args:
        engine: a sync engine of SQLite (a file; see `sqlite_engine`), PostgreSQL, MySQL or MariaDB.
            Each call uses one of its connections while the handler runs. Or the application's
            `sessionmaker` or scoped session with such an engine; handlers then receive one of its
            sessions, unless they are annotated with `Connection`.
        table: the result of `fence_table`, if the service's migrations create it.
        now: returns microseconds since 1970-01-01T00:00Z.

    Raises ValueError for another database, and for an engine in AUTOCOMMIT. With SQLite in memory,
    each call fails.

    >>> fence = SqlAlchemyFence(sqlite_engine("inventory.db"))
    >>> fence.create_tables()
    >>> inventory = Participant("inventory", fence=fence)
    """

    def __init__(
        self,
        engine: SyncSource,
        *,
        table: Table | None = None,
        now: Callable[[], int] = now_us,
    ) -> None:
        database, table = database_and_table(engine, table)
        if database.dialect.is_async:
            raise ValueError("engine: allowed: a sync Engine; for others see AsyncSqlAlchemyFence")
        super().__init__(database, table, now=now)


class _DurableDatabase(SqlAlchemyDatabase):
    """Rejects SQLite in memory only at a call, because an application's other tests may use it."""

    def begin(  # type: ignore[override]
        self, limits: TimeLimits, **options: bool
    ) -> AbstractContextManager[SqlTransaction]:
        if self.dialect.name == "sqlite":
            require_file(self.engine.url)
        return super().begin(limits, **options)


def database_and_table(
    engine: "SyncSource | AsyncSource", table: Table | None
) -> tuple[SqlAlchemyDatabase, Table]:
    """Prepare an engine for a fence. Raises ValueError for one that a fence cannot use."""
    database = _DurableDatabase(engine)
    return database, fence_table(MetaData()) if table is None else table
