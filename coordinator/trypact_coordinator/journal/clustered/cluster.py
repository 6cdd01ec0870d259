"""The leases and shards of the coordinators that share a journal."""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from msgspec import msgpack
from msgspec.structs import replace

from trypact_coordinator.core.errors import JournalUnavailable, RowLocked
from trypact_coordinator.journal.clustered.journal import ClusteredJournal
from trypact_coordinator.journal.clustered.writer import Writer
from trypact_coordinator.journal.sql_objects import decode_object
from trypact_coordinator.ports import Health, Heartbeat, Instance, InstanceChanges, Member


class SqlCluster(ABC):
    """The common part of a Cluster in the tables `coordinators`, `heartbeats` and `shards`.

    Args:
        journal: runs the queries.
        writer: the journal's writer, which has the lease.
        held_shards: the journal's list of this coordinator's shards, which is kept up to date.
    """

    def __init__(self, journal: ClusteredJournal, writer: Writer, held_shards: list[int]) -> None:
        self._connected_writer = journal.connected_writer
        self._renewing = journal.renewing
        self._run_with_lease = journal.run_with_lease
        self._fetch = journal.fetch
        self._writer = writer
        self._held_shards = held_shards

    @abstractmethod
    async def _delete_empty_shards(self) -> Sequence[int]:
        """Delete the shards that were taken over and have no open transaction; return them."""

    async def renew(self, health: Health | None = None) -> Sequence[Member]:
        writer = self._writer
        async with self._renewing():
            last, number = writer.batch, writer.latest_batch + 1
            rows = await writer.renew(number, msgpack.encode(health or Health()))
            members = [_member(row) for row in rows]
            own = next((m for m in members if m.epoch == writer.epoch and m.has_lease), None)
            if own and own.heartbeat == number:
                writer.on_heartbeats(number, members)
                return members
        # A restore in one commit does not close the connection, so no reconnect detects it.
        async with self._connected_writer():
            if own and own.heartbeat < last:
                await writer.report_loss(f"it lacks the durable batch {last}")
            # An empty commit raises the cause, such as the end of the lease or a read-only server.
            await writer.with_lease(partial(writer.run_named, "now"))
        raise JournalUnavailable("the heartbeat was not saved")

    async def read_members(self) -> Sequence[Member]:
        return [_member(row) for row in await self._fetch("read_members", {})]

    async def last_heartbeat(self, term_id: str) -> int:
        # The check of the history waits for this read, so it must not need a further connection.
        async with self._renewing():
            return await self._writer.last_heartbeat(term_id)

    async def confirm_history(self) -> None:
        await self._run_with_lease("confirm_history", {})

    async def end_lease(self, member: Member) -> bool:
        if self._writer.suspects_loss:
            return False
        parameters = {"member": member.epoch, "heartbeat": member.heartbeat}
        with suppress(RowLocked):
            async with self._connected_writer() as writer:
                return bool(await writer.run_with_lease("end_lease", parameters))
        return False

    async def take_over(self, limit: int) -> Sequence[int]:
        if self._writer.suspects_loss:
            return []
        async with self._connected_writer() as writer:
            await writer.take_over_shards(limit)
            held = [shard for (shard,) in await writer.run_named("held_shards")]
        taken = [shard for shard in held if shard not in self._held_shards]
        self._held_shards += taken
        return taken

    async def delete_empty_shards(self) -> Sequence[int]:
        deleted = await self._delete_empty_shards()
        self._held_shards[:] = [shard for shard in self._held_shards if shard not in deleted]
        return deleted

    async def open_by_coordinator(self) -> Mapping[int, int]:
        return dict(await self._fetch("count_open_by_coordinator", {}))


def instance_changes(rows: Sequence[Any], is_complete: bool) -> InstanceChanges:
    """Decode rows of (content, heartbeat), either of which may be None."""
    return InstanceChanges(
        [decode_object(content, Instance) for content, _ in rows if content],
        [msgpack.decode(heartbeat, type=Heartbeat) for _, heartbeat in rows if heartbeat],
        is_complete,
    )


def _member(row: Sequence[Any]) -> Member:
    *columns, is_confirmed, health = row
    decoded = msgpack.decode(health, type=Health) if health else Health()
    return replace(Member(*columns), is_confirmed=bool(is_confirmed), health=decoded)
