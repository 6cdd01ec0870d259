"""The base class of the fences in SQL databases."""

import logging
from collections.abc import Callable, Sequence

from sqlalchemy import Table

from trypact._database.adapters.guard import SqlConnection, SqlDatabase
from trypact._database.dialects import backend_of
from trypact._database.time_limits import time_limits
from trypact.call import IncomingCall
from trypact.fence.fence import Fence
from trypact.fence.rules import RUN_INDIVIDUALLY, CallResult
from trypact.fence.sql.one_round_trip import fits_one_round_trip, run_in_one_round_trip
from trypact.fence.sql.rows import FenceTable
from trypact.fence.store import HandleT, ResultT, Work

logger = logging.getLogger("trypact.fence")


class SqlFence(Fence[HandleT]):
    """A fence in a SQL database, through any library.

    Args:
        database: the database.
        table: the fence's table.
        now: returns microseconds since 1970-01-01T00:00Z.
    """

    shares_commits = True

    def __init__(self, database: SqlDatabase, table: Table, *, now: Callable[[], int]) -> None:
        self._rows = FenceTable[HandleT](database, table)
        super().__init__(self._rows, now=now)
        self.table = table
        self.database = database
        self.dialect = database.dialect.name
        self.schemas = database.schemas
        self.pool = database.pool
        self.has_short_lock_waits = backend_of(self.dialect).has_short_lock_waits
        self.is_async = database.dialect.is_async
        # The first batch of statements checks the isolation level.
        self.groups_statements = backend_of(self.dialect).has_server
        self._has_checked_level = False

    def create_tables(self) -> None:
        """Create the fence's table, or add the columns that an earlier version lacks."""
        self.database.create_table(self.table)

    def read(self, query: Callable[[SqlConnection], ResultT]) -> ResultT:
        """Run a query in a local transaction that writes nothing. Raises FenceUnavailable."""

        def attempt() -> ResultT:
            with self._rows.transaction(time_limits(), read_only=True) as transaction:
                return query(transaction)

        return self._retry(attempt)

    def run(self, calls: Sequence[IncomingCall], work: Work[HandleT]) -> list[CallResult]:
        """Answer calls as `Fence.run` describes. Statements share no commit at a strict level."""
        try:
            if work.is_batch and work.is_statement:
                if not self._is_read_committed():
                    return [RUN_INDIVIDUALLY] * len(calls)
                if work.lone_statement and fits_one_round_trip(self.database):
                    with work.lone_statement as statement:
                        return [run_in_one_round_trip(self._rows, calls[0], statement, self.now())]
        except Exception as error:
            return self._failed_batch(calls, work, error)
        return super().run(calls, work)

    def _is_read_committed(self) -> bool:
        """At a stricter level, the calls of a group would share a snapshot and its gap locks."""
        if self.groups_statements and not self._has_checked_level:
            with self._rows.transaction(time_limits(), read_only=True) as transaction:
                level = (
                    transaction.send(transaction.backend.show_isolation)
                    .rows[0][-1]
                    .upper()
                    .replace("-", " ")
                )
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
