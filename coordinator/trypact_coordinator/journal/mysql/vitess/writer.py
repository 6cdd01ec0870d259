"""The writer on Vitess, whose marks show that a single shard has lost commits.

Each coordinator has at least one mark on every shard, and each of its batches writes the number of
its commit to all of them. Its heartbeats save the last acknowledged number beside the leases. A
batch first compares the marks of all coordinators with these numbers, so it decides nothing on a
shard that was restored from an older copy.

A term's marks are the rows of one slot. A later term reuses the slot once the term has neither a
lease nor shards, so the table grows only with the number of simultaneous coordinators.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from itertools import count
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
    _slot = 0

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
        except BaseException:
            await self.close()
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

    async def _join(self, member: Mapping[str, Any], shards: Sequence[int]) -> None:
        await super()._join(member, shards)
        # This commit has locked the term, so no other start chooses a slot meanwhile.
        used = {slot for (slot,) in await self.run_named("used_slots")}
        self._slot = next(slot for slot in count() if slot not in used)
        await self.run_named("reserve_slot", slot=self._slot)

    async def _insert_marks(self) -> None:
        # This commit also proves that the shards can prepare the commit of an audit entry.
        await self.run_named("commit_in_two_phases")
        marks = [(self._slot, xid, self.epoch, 0) for xid in MARKS]
        await self.run_named("insert_marks", marks=marks)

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
        try:
            await self.run_named("advance_marks", slot=self._slot, number=self.commits)
        except InvalidRecord as error:
            # Another coordinator has taken the marks over; the records are not at fault.
            raise OwnershipLost from error

    async def _lost_marks(self) -> str:
        """Describe an acknowledged commit that a shard lacks; "" if there is none."""
        query = b";".join(self._database.sql[name] for name in ("saved_marks", "stored_marks"))
        *_, saved, stored = await self.connection.results(query, {})
        for epoch, number in missing_marks(self.expected_marks(saved), stored):
            # Coordinators that start may have reused the slot since the number was read.
            if await self.run_named("is_marked", epoch=epoch):
                return f"one of its shards lacks commit {number} of epoch {epoch}"
        return ""

    def expected_marks(self, saved: Sequence[Row]) -> dict[int, int]:
        """Return the last acknowledged commit of each epoch, from the rows of `saved_marks`."""
        return {
            epoch: max(number, self._acknowledged_mark if epoch == self.epoch else 0)
            for epoch, number in saved
        }

    async def _lost_terms(self) -> str:
        """Describe a term that only the shards have; "" if there is none."""
        ((epoch,),) = await self.run_named("newest_marked_epoch")
        is_lost = await self.run_named("lacks_epoch", epoch=epoch)
        return f"the keyspace of its leases lacks epoch {epoch}" if is_lost else ""

    async def _save_loss(self, parameters: Mapping[str, Any]) -> None:
        """Save the loss and its repairs in one commit, because the repairs remove its evidence."""
        # The scan may take longer than a transaction of the writer is allowed to.
        async with await self._database.connect("trypact loss") as reader:
            ((epoch,),) = await reader.run_named("newest_marked_epoch")
            shards = [(shard, 0) for (shard,) in await reader.run_named("open_shards")]

        async def save() -> None:
            await self.run_named("report_loss", **parameters)
            await self.run_named("advance_lost_epoch", epoch=epoch)
            # No coordinator would resume an open transaction whose row in `shards` is missing.
            if shards:
                await self.run_named("restore_shards", shards=shards)

        await self.connection.atomically(save)

    async def take_over_shards(self, limit: int | None) -> None:
        # After a resharding, the wait for the marks could miss a shard.
        await require_layout(self.connection)
        await super().take_over_shards(limit)

    async def _take_free_shards(self, limit: int | None) -> None:
        await super()._take_free_shards(limit)
        # An interrupted takeover may have changed the holders, but not the marks on every server.
        # Vitess could then run a prepared commit of the former holder again; see `advance_marks`.
        if ended := [epoch for (epoch,) in await self.run_named("ended_marks")]:
            await self.run_named("take_over_marks", epochs=ended)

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


def missing_marks(expected: Mapping[int, int], stored: Sequence[Row]) -> list[tuple[int, int]]:
    """Return the expected (epoch, number) that the rows of `stored_marks` lack on any shard."""
    found = {epoch: number for epoch, marks, number in stored if marks == len(MARKS)}
    return [(epoch, number) for epoch, number in expected.items() if found.get(epoch, -1) < number]
