"""The parts of a Journal that are the same for every database with the same named queries.

An unreadable row is logged and left out of pages, so it does not stop the sweeper or a search.
`load` raises UnreadableRow for it.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from trypact_coordinator.audit import AuditEntry
from trypact_coordinator.core.transaction import State, Transaction
from trypact_coordinator.journal.codec import decode
from trypact_coordinator.journal.named_queries import Statement
from trypact_coordinator.journal.outcome import PAGE_BYTES_MAX
from trypact_coordinator.journal.row import decision_status, decode_or_log
from trypact_coordinator.journal.sql_audit import SqlAudit
from trypact_coordinator.journal.sql_objects import SqlObjects
from trypact_coordinator.journal.transaction_query import Dialect, IndexHint, to_sql, write_cursor
from trypact_coordinator.ports import (
    ROWS_IN_TURN,
    Backlog,
    DecisionStatus,
    DueTransaction,
    OpenCount,
    Page,
    Query,
)


class SqlJournal(ABC):
    """The reading methods of a Journal, with its audit log and its objects.

    Args:
        sql: the database's named queries.
        dialect: the database's syntax for search conditions.
        find_variants: the placeholders of the query `find` for each index hint.
    """

    def __init__(
        self,
        sql: Mapping[str, str],
        dialect: Dialect,
        find_variants: Mapping[IndexHint, Mapping[str, str]],
    ) -> None:
        self._sql = sql
        self._dialect = dialect
        self._find_variants = find_variants
        # The shards whose transactions this coordinator drives, where a journal has several.
        self._held_shards: list[int] = []
        self.audit = SqlAudit(self)
        self.objects = SqlObjects(self)

    @abstractmethod
    async def _read(self, sql: str, parameters: dict[str, Any]) -> Sequence[Any]:
        """Return the rows of a query. Raises JournalUnavailable."""

    @abstractmethod
    async def commit(self, statements: Sequence[Statement], audit: AuditEntry | None = None) -> int:
        """Run statements under the lease, as `NamedQueries.commit` specifies."""

    async def fetch(self, query: str, parameters: dict[str, Any]) -> Sequence[Any]:
        return await self._read(self._sql[query], parameters)

    async def load(self, xid: str) -> Transaction | None:
        rows = await self.fetch("load", {"xid": xid})
        return decode(*rows[0]) if rows else None

    async def existing_xids(self, xids: Sequence[str]) -> frozenset[str]:
        parameters = {"xids": msgspec.json.encode(xids).decode()}
        rows = await self.fetch("existing_xids", parameters)
        return frozenset(row[0] for row in rows)

    async def decisions(self, xids: Sequence[str]) -> Mapping[str, DecisionStatus]:
        rows = await self._read_flushed("decisions", {"xids": msgspec.json.encode(xids).decode()})
        return {xid: decision_status(state, is_closed) for xid, state, is_closed in rows}

    async def _read_flushed(self, query: str, parameters: dict[str, Any]) -> Sequence[Any]:
        """Return rows that survive a crash of the database."""
        return await self.fetch(query, parameters)

    async def _closed_before(self, before: int, limit: int) -> Sequence[tuple[str, bytes, bytes]]:
        """Return a page of closed transactions, oldest first, as (xid, spec, progress)."""
        parameters = {"before": before, "limit": limit, "bytes_max": PAGE_BYTES_MAX}
        return await self.fetch("closed_before", parameters)

    async def in_flight(self, shard: int, after: str, limit: int) -> Sequence[Transaction]:
        found: list[Transaction] = []
        while len(found) < limit:
            missing = limit - len(found)
            rows = await self.fetch("in_flight", {"shard": shard, "after": after, "limit": missing})
            found += [tx for row in rows if (tx := decode_or_log(*row)) is not None]
            if len(rows) < missing:
                break
            after = rows[-1][0]
        return found

    async def due(self, now: int, after: tuple[int, str], limit: int) -> Sequence[DueTransaction]:
        found: list[DueTransaction] = []
        # The index also contains the transactions in flight, with due_at = 0. A cursor before them
        # would read all of them.
        after = max(after, (1, ""))
        while len(found) < limit:
            missing = limit - len(found)
            due_at, xid = after
            rows = await self.fetch(
                "due",
                {
                    "shards": self._held_shards,
                    "now": now,
                    "after_due_at": due_at,
                    "after_xid": xid,
                    "limit": missing,
                },
            )
            found += [
                DueTransaction(row[3], tx)
                for row in rows
                if (tx := decode_or_log(*row[:3])) is not None
            ]
            if len(rows) < missing:
                break
            after = (rows[-1][3], rows[-1][0])
        return found

    async def find(self, query: Query, cursor: str, limit: int) -> Page:
        where = to_sql(query, cursor, self._dialect)
        variant = self._find_variants[where.index_hint]
        sql = self._sql["find"].format(conditions=where.conditions, **variant)
        # One row more than the page shows whether there is a next page.
        parameters = {
            **where.parameters,
            "held_shards": self._held_shards,
            "limit": limit + 1,
        }
        rows = await self._read(sql, parameters)
        page = rows[:limit]
        transactions = []
        for number, row in enumerate(page, 1):
            transactions.append(decode_or_log(*row[:3]))
            if number % ROWS_IN_TURN == 0:
                await asyncio.sleep(0)
        last = page[-1] if len(rows) > limit else None
        return Page(
            tuple(tx for tx in transactions if tx is not None),
            write_cursor(last[3], last[0]) if last else "",
        )

    async def backlog(self) -> Backlog:
        rows = await self.fetch("count_open", {})
        ((stuck,),) = await self.fetch("count_stuck", {})
        return Backlog(tuple(OpenCount(State(state), *rest) for state, *rest in rows), stuck)
