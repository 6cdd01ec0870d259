"""The base class of the fences in SQL databases."""

import logging
import math
import time
from collections.abc import Callable, Sequence
from typing import cast

from sqlalchemy import Table

from trypact._database.adapters.guard import SqlConnection, SqlDatabase
from trypact._database.adapters.turns import TransactionScope
from trypact._database.dialects import backend_of
from trypact._database.time_limits import time_limits
from trypact.call import IncomingCall
from trypact.fence.fence import Fence
from trypact.fence.rules import RUN_INDIVIDUALLY, CallResult, Claim, HandlerResult
from trypact.fence.sql.claim import SqlRows
from trypact.fence.sql.in_turn import CallsInTurn
from trypact.fence.sql.one_round_trip import fits_one_round_trip, run_in_one_round_trip
from trypact.fence.sql.rows import FenceTable
from trypact.fence.store import HandleT, LocalTransaction, ResultT, Work

logger = logging.getLogger("trypact.fence")

# The catalog is read again after this time, because a migration may have added a trigger.
SCOPE_AGE_MAX_S = 10.0


class SqlFence(Fence[HandleT]):
    """A fence in a SQL database, through any library.

    Args:
        database: the database.
        table: the fence's table.
        now: returns microseconds since 1970-01-01T00:00Z.
    """

    runs_batch_handlers = True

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
        self.groups_calls = backend_of(self.dialect).has_server
        self._has_checked_level = False
        self._scope = TransactionScope()
        self._scope_read_at = -math.inf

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
        """Answer calls as `Fence.run` describes. Only batch handlers share at any level."""
        try:
            if work.is_batch and (work.is_statement or work.in_turn):
                self.check_isolation()
                if not self.groups_calls:
                    return [RUN_INDIVIDUALLY] * len(calls)
                if work.lone_statement and fits_one_round_trip(self.database):
                    with work.lone_statement as statement:
                        return [run_in_one_round_trip(self._rows, calls[0], statement, self.now())]
        except Exception as error:
            return self._failed_batch(calls, work, error)
        return super().run(calls, work)

    def _run_handler(
        self, transaction: LocalTransaction[HandleT], claims: Sequence[Claim], work: Work[HandleT]
    ) -> Sequence[HandlerResult]:
        if not work.in_turn:
            return super()._run_handler(transaction, claims, work)
        rows = cast("SqlRows[HandleT]", transaction)
        if time.monotonic() - self._scope_read_at >= SCOPE_AGE_MAX_S:
            self._scope = TransactionScope.read(rows.transaction)
            self._scope_read_at = time.monotonic()
        return CallsInTurn(rows, work, self._scope).run(claims)

    def check_isolation(self) -> None:
        """Require READ COMMITTED. At a stricter level, a group shares a snapshot and gap locks."""
        if self._has_checked_level or not self.groups_calls:
            return
        shown = self.read(lambda connection: connection.send(connection.backend.show_isolation))
        level = shown.rows[0][-1].upper().replace("-", " ")
        if level != "READ COMMITTED" and self.groups_calls:
            self.groups_calls = False
            logger.warning(
                "statements and handlers with shares_commit share no commits at the isolation "
                "level %s, so they need several times more CPU; set the fence's connections to "
                "READ COMMITTED, as in create_engine(url, isolation_level='READ COMMITTED')",
                level,
            )
        self._has_checked_level = True
