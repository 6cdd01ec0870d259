"""The writer on Vitess, whose marks show that a single shard has lost commits.

Each coordinator has at least one mark on every shard, and each of its batches writes the number of
its commit to all of them. Its heartbeats save the last acknowledged number beside the leases. A
batch first compares the marks of all coordinators with these numbers, so it decides nothing on a
shard that was restored from an older copy.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any, cast

from trypact_coordinator.core.errors import JournalUnavailable, OwnershipLost
from trypact_coordinator.journal.clustered.database import Connection, InvalidRecord, Row
from trypact_coordinator.journal.location import Location
from trypact_coordinator.journal.mysql.vitess.database import VitessConnection
from trypact_coordinator.journal.mysql.vitess.layout import MARKS, require_layout
from trypact_coordinator.journal.mysql.writer import MysqlWriter
from trypact_coordinator.ports import Term


class _ShardIsBehind(Exception):
    """A shard lacks a mark. The loss is reported after the rollback."""


class VitessWriter(MysqlWriter):
    """A MysqlWriter whose batches go to other servers than its lease."""

    # Vitess ignores `wait_timeout`, so a paused coordinator would keep its lease locked for 30 s.
    settings = b"SET workload = 'oltp', transaction_timeout = 10000, innodb_lock_wait_timeout = 1"
    # The numbers of the last commit that has written the marks, of the last such commit that has
    # succeeded, and of the last one that is saved beside the leases.
    _written_mark = _acknowledged_mark = _saved_mark = 0

    async def open(
        self,
        owner: str,
        address: str,
        term_id: str,
        check_records: Callable[[bool], Awaitable[None]],
    ) -> Term:
        term = await super().open(owner, address, term_id, check_records)
        try:
            await self.with_lease(self._insert_marks)
            await self.run_with_lease("begin_marks", {})
            await self.run(self.settings, None)
        except BaseException as error:
            await self.close()
            if isinstance(error, InvalidRecord):
                raise JournalUnavailable(
                    f"each shard of the journal needs semisynchronous replication: {error}"
                ) from error
            raise
        return term

    @asynccontextmanager
    async def _starting(self, connection: Connection) -> AsyncIterator[Location]:
        await connection.run_named("wait_for_locks")
        async with super()._starting(connection) as location:
            await cast("VitessConnection", connection).create_marks()
            await require_layout(connection)
            if lost := await self._lost_terms() or await self._lost_marks():
                with suppress(OwnershipLost):
                    await self.report_loss(lost)
            self._acknowledged_mark = self._saved_mark = 0
            yield location

    async def _insert_marks(self) -> None:
        # This commit also proves that the shards can prepare the commit of an audit entry.
        await self.run_named("commit_in_two_phases")
        await self.run_named("insert_marks", marks=[(xid, self.epoch, 0) for xid in MARKS])

    async def with_lease[ResultT](self, work: Callable[[], Awaitable[ResultT]]) -> ResultT:
        try:
            result = await super().with_lease(work)
        except _ShardIsBehind as error:
            await self.report_loss(str(error))
        if self._written_mark == self.commits:
            self._acknowledged_mark = self.commits
        return result

    async def advance_marks(self) -> None:
        """Check that no shard has lost commits, and write the marks, within `with_lease`."""
        if lost := await self._lost_marks():
            raise _ShardIsBehind(lost)
        self._written_mark = self.commits
        await self.run_named("advance_marks", number=self.commits)

    async def _lost_marks(self) -> str:
        """Describe an acknowledged commit that a shard lacks; "" if there is none."""
        *_, saved, marks = await self.connection.results(self._database.sql["read_marks"], {})
        found = {epoch: number for epoch, count, number in marks if count == len(MARKS)}
        for epoch, number in saved:
            expected = max(number, self._acknowledged_mark if epoch == self.epoch else 0)
            # A coordinator that starts may have deleted the number since it was read.
            if found.get(epoch, -1) < expected and await self.run_named("is_marked", epoch=epoch):
                return f"one of its shards lacks commit {expected} of epoch {epoch}"
        return ""

    async def _lost_terms(self) -> str:
        """Describe a term that only the shards have; "" if there is none."""
        ((epoch,),) = await self.run_named("newest_marked_epoch")
        is_lost = await self.run_named("advance_epoch", epoch=epoch)
        return f"the keyspace of its leases lacks epoch {epoch}" if is_lost else ""

    async def _save_loss(self, parameters: Mapping[str, Any]) -> None:
        # No coordinator would resume an open transaction whose row in `shards` is missing.
        if shards := await self.run_named("open_shards"):
            await self.run_named("restore_shards", shards=[(shard, 0) for (shard,) in shards])
        await super()._save_loss(parameters)

    async def take_over_shards(self, limit: int | None) -> None:
        # After a resharding, the wait for the marks could miss a shard.
        await require_layout(self.connection)
        await super().take_over_shards(limit)

    async def renew(self, number: int, health: bytes) -> Sequence[Row]:
        await self._save_mark()
        return await super().renew(number, health)

    async def _save_mark(self) -> None:
        if (number := self._acknowledged_mark) > self._saved_mark:
            await self._run_beside_batches("save_mark", lease_epoch=self.epoch, number=number)
            self._saved_mark = number

    async def close(self) -> None:
        try:
            with suppress(JournalUnavailable):
                await self._save_mark()
        finally:
            await super().close()
