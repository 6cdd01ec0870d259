"""The journal on Vitess."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from itertools import accumulate, batched
from typing import Any

from msgspec.structs import astuple

from trypact_coordinator.audit import AuditEntry, AuditRow
from trypact_coordinator.core.errors import HeldElsewhere, JournalUnavailable, OwnershipLost
from trypact_coordinator.core.transaction import Transaction
from trypact_coordinator.journal.mysql.journal import MysqlJournal
from trypact_coordinator.journal.mysql.vitess.database import VitessDatabase
from trypact_coordinator.journal.mysql.vitess.writer import VitessWriter, missing_marks
from trypact_coordinator.journal.outcome import OutcomeRow, outcome_rows
from trypact_coordinator.journal.row import Row
from trypact_coordinator.journal.sql_journal import Pool
from trypact_coordinator.ports import WriteStatus

# A statement may delete 10,000 rows. A transaction can have 16 labels and about 500 attachments.
_XIDS_IN_DELETE = {"prune": 512, "prune_attachments": 16}
_RECONNECT_POLL_S = 0.05


class VitessJournal(MysqlJournal):
    """A MysqlJournal at `vitess://user:password@host:port/keyspace`."""

    _writer: VitessWriter
    _database_type = VitessDatabase
    _writer_type = VitessWriter

    # ------------------------------------------------------------ writing

    async def _compare_and_write(
        self, rows: Sequence[Row]
    ) -> tuple[dict[str, WriteStatus], int, list[AuditRow]]:
        await self._writer.advance_marks()
        return await super()._compare_and_write(rows)

    async def _add_audit(self, entries: Sequence[AuditEntry]) -> list[AuditRow]:
        if entries:
            # Without two-phase commit, an entry could be stored without its record, and again by
            # the retry.
            await self._writer.run_named("commit_in_two_phases")
        return await super()._add_audit(entries)

    async def _replace_with_outcomes(self, closed: Sequence[OutcomeRow]) -> None:
        outcomes = [astuple(row) for row in outcome_rows(closed)]
        xids = [row.xid for row in closed]
        attached = [xid for (xid,) in await self.fetch("xids_with_attachments", {"xids": xids})]
        deletes = [
            (query, {"xids": list(part)})
            for query, keys in (("prune", xids), ("prune_attachments", attached))
            for part in batched(keys, _XIDS_IN_DELETE[query], strict=False)
        ]
        await self.commit([("save_outcomes", {"outcomes": outcomes}), *deletes])

    # ------------------------------------------------------------ heartbeats
    # Heartbeats need only the keyspace of the leases. Otherwise a failover or a resharding would
    # stop the heartbeats of each coordinator that has a batch, and an idle one would end its lease.

    async def _require_last_flushed(self) -> None:
        """Do nothing, because each batch detects lost commits by the marks on the shards."""

    @asynccontextmanager
    async def renewing(self) -> AsyncIterator[None]:
        # A batch that reconnects may then keep the writer while it waits for a shard. So the
        # heartbeat waits only until the history is checked, or the writer is free.
        while self._write_lock.locked() and not self._is_checked:  # noqa: ASYNC110 - two conditions
            await asyncio.sleep(_RECONNECT_POLL_S)
        async with super().renewing():
            yield

    # ------------------------------------------------------------ reading

    async def load(self, xid: str) -> Transaction | None:
        held = set(self._held_shards)
        rows = await self.fetch("stored", {"xid": xid})
        if rows and (shard := rows[0][3]) is not None:
            for holder, address in await self.fetch("holder", {"shard": shard}):
                if holder != self._writer.epoch:
                    raise HeldElsewhere(address or "")
            if shard not in held:
                # The row is read again, because the first read may precede the former holder's last
                # commits.
                rows = await self.fetch("stored", {"xid": xid})
        await self._require_marks()
        return await self._loaded(*rows[0][:3]) if rows else None

    async def _require_marks(self) -> None:
        """Report a loss and raise JournalUnavailable if a read may have used a restored shard."""
        writer = self._writer
        expected = writer.expected_marks(await self.fetch("saved_marks", {}))
        if missing_marks(expected, await self.fetch("stored_marks", {})):
            try:
                # The check is repeated under the lease, so that the loss is reported only once.
                await self._when_unlocked(lambda: writer.with_lease(writer.advance_marks))
            except OwnershipLost as error:
                # The read only fails, because the next heartbeat will notice the lost lease and end
                # the term.
                raise JournalUnavailable(str(error)) from error

    async def _read_flushed(self, query: str, parameters: dict[str, Any]) -> Sequence[Any]:
        """Read rows after a check of the marks, because fence cleanup relies on these rows."""

        async def read() -> Sequence[Any]:
            await self._writer.advance_marks()
            return await self._writer.run_named(query, **parameters)

        await self.fetch(query, parameters)
        return await self._when_unlocked(lambda: self._writer.with_lease(read))

    async def fetch(self, query: str, parameters: dict[str, Any]) -> Sequence[Any]:
        if query == "closed_before":
            # Vitess has no window functions across shards.
            sizes = await self._read(self._sql["closed_sizes"], parameters, Pool.MAINTENANCE)
            starts = zip(sizes, accumulate((size for _, size in sizes), initial=0), strict=False)
            xids = [xid for (xid, _), start in starts if start < parameters["bytes_max"]]
            parameters = {**parameters, "xids": xids}
        return await super().fetch(query, parameters)
