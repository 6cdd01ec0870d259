"""The fence in a SQL database, and its form for SQLAlchemy."""

import logging
import threading
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager

from sqlalchemy import MetaData, Table

from trypact._database.errors import driver_message, is_lock_wait
from trypact._database.handlers.guard import SqlDatabase, SqlTransaction
from trypact._database.handlers.sqlalchemy import AsyncSource, SqlAlchemyDatabase, SyncSource
from trypact._database.time_limits import TimeLimits, time_limits
from trypact.clock import now_us
from trypact.fence import rules
from trypact.fence.batch import run_batch
from trypact.fence.engines import require_file
from trypact.fence.local import LocalFence, Sleep
from trypact.fence.one_round_trip import fits_one_round_trip, run_in_one_round_trip
from trypact.fence.protocols import (
    RUN_INDIVIDUALLY,
    BatchCall,
    BatchHandler,
    CallResult,
    StatementCall,
)
from trypact.fence.rows import FenceTable
from trypact.fence.statement_group import StatementGroup
from trypact.fence.table import fence_table

logger = logging.getLogger("trypact.fence")

# MySQL and MariaDB differ in the variable's name.
_MYSQL_LEVEL = "SHOW VARIABLES WHERE Variable_name IN ('transaction_isolation', 'tx_isolation')"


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
        self.schemas = database.schemas
        # Whether `run_statements` can answer calls. The first group checks the isolation level.
        self.groups_statements = self.dialect != "sqlite"
        self._has_checked_level = False

    def create_tables(self) -> None:
        """Create the fence's table, or add the columns that an earlier version lacks."""
        self.database.create_table(self.table)

    @property
    def dialect(self) -> str:
        """The database: "sqlite", "postgresql", "mysql" or "mariadb"."""
        return self.database.dialect.name

    def run_statements(self, calls: Sequence[StatementCall | None], /) -> list[CallResult]:
        """Answer calls of statement handlers, each of a different branch, with one commit.

        The result is RUN_INDIVIDUALLY for None, and for a call that is a duplicate, is late or
        fails. After a lock timeout, a deadlock or an outage, it is for all calls. Does not raise.
        """
        valid, answers = [one for one in calls if one], {}
        group = {rules.key_of(one.call): one for one in valid}
        try:
            if 0 < len(group) == len(valid) and self._is_read_committed():
                if len(calls) == 1 and fits_one_round_trip(self._rows, valid[0]):
                    return [run_in_one_round_trip(self._rows, valid[0], self.now())]
                answers = StatementGroup(self._rows, self.now).run(group)
        except Exception as error:
            if is_lock_wait(error):
                valid[0].call.report_lock_wait(of_batch=len(valid) > 1)
            logger.info("a group of %d statements failed: %s", len(valid), driver_message(error))
        found = (answers.get(rules.key_of(one.call)) if one else None for one in calls)
        return [RUN_INDIVIDUALLY if answer is None else answer for answer in found]

    def _is_read_committed(self) -> bool:
        """At a stricter level, the calls of a group would share a snapshot and its gap locks."""
        if self.groups_statements and not self._has_checked_level:
            show = "SHOW transaction_isolation" if self.dialect == "postgresql" else _MYSQL_LEVEL
            with self._rows.transaction(time_limits(), read_only=True) as transaction:
                level = transaction.send(show).rows[0][-1].upper().replace("-", " ")
            if level != "READ COMMITTED" and self.groups_statements:
                self.groups_statements = False
                logger.warning(
                    "statement handlers share no commits at the isolation level %s, so they need "
                    "several times more CPU; set the fence's connections to READ COMMITTED, as in "
                    "create_engine(url, isolation_level='READ COMMITTED')",
                    level,
                )
            self._has_checked_level = True
        return self.groups_statements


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
