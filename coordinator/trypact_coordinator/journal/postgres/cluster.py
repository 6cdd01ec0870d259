"""The leases and shards of the coordinators that share a PostgreSQL journal."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from msgspec import msgpack
from msgspec.structs import replace

from trypact_coordinator.journal.postgres.connection import WriterConnection
from trypact_coordinator.ports import (
    DatabaseStatus,
    Health,
    Heartbeat,
    Instance,
    InstanceChanges,
    Member,
    instance_key,
)

# Runs a query by its name; returns its rows.
_Run = Callable[[str, dict[str, Any]], Awaitable[Sequence[Any]]]


class PostgresCluster:
    """A Cluster in the tables `coordinators`, `heartbeats` and `shards`.

    Args:
        writer: has the lease.
        run_with_lease: runs a query on the writer, with the parameter `lease_epoch`.
        fetch: runs a query that only reads.
        held_shards: the journal's list of this coordinator's shards, which is kept up to date.
    """

    def __init__(
        self, writer: WriterConnection, run_with_lease: _Run, fetch: _Run, held_shards: list[int]
    ) -> None:
        self._writer = writer
        self._run_with_lease = run_with_lease
        self._fetch = fetch
        self._held_shards = held_shards
        # The writer's session at the last exchange, and the oldest commit that it may have missed.
        self._exchanged = (0, "0")

    async def renew(self, health: Health | None = None) -> Sequence[Member]:
        number = self._writer.latest_batch + 1
        parameters = {"number": number, "health": msgpack.encode(health or Health())}
        rows = await self._run_with_lease("renew", parameters)
        if not rows:
            raise await self._writer.lease_error()
        members = [_member(row) for row in rows]
        self._writer.on_heartbeats(number, members)
        return members

    async def read_members(self) -> Sequence[Member]:
        return [_member(row) for row in await self._fetch("read_members", {})]

    async def read_status(self) -> DatabaseStatus:
        ((time, standbys, loss),) = await self._fetch("read_status", {})
        return DatabaseStatus(time, tuple(standbys), loss)

    async def confirm_history(self) -> None:
        await self._run_with_lease("confirm_history", {})

    async def locked_tables(self) -> Sequence[str]:
        return [table for (table,) in await self._run_with_lease("locked_tables", {})]

    async def end_lease(self, member: Member) -> bool:
        parameters = {"member": member.epoch, "heartbeat": member.heartbeat}
        return bool(await self._run_with_lease("end_lease", parameters))

    async def take_over(self, limit: int) -> Sequence[int]:
        await self._run_with_lease("take_over_shards", {"limit": limit})
        held = [shard for (shard,) in await self._run_with_lease("held_shards", {})]
        taken = [shard for shard in held if shard not in self._held_shards]
        self._held_shards += taken
        return taken

    async def delete_empty_shards(self) -> Sequence[int]:
        rows = await self._run_with_lease("delete_empty_shards", {"new": self._writer.new_shards})
        deleted = [shard for (shard,) in rows]
        self._held_shards[:] = [shard for shard in self._held_shards if shard not in deleted]
        return deleted

    async def open_by_coordinator(self) -> Mapping[int, int]:
        return dict(await self._fetch("count_open_by_coordinator", {}))

    async def exchange_instances(self, received: Sequence[Heartbeat]) -> InstanceChanges:
        parameters = {
            "keys": [instance_key(each.participant, each.instance) for each in received],
            "heartbeats": [msgpack.encode(each) for each in received],
        }
        await self._run_with_lease("save_heartbeats", parameters)
        session, (last_session, since) = self._writer.sessions, self._exchanged
        # The database may use the ids of lost commits again after a crash or a failover.
        is_complete = session != last_session
        rows = await self._fetch("changed_objects", {"since": "0" if is_complete else since})
        if not is_complete and any(kind == "removal" for _, kind, _, _ in rows):
            is_complete, rows = True, await self._fetch("changed_objects", {"since": "0"})
        self._exchanged = (session, rows[0][0])
        rows = [row[2:] for row in rows if row[1] == "instance"]
        return InstanceChanges(
            [msgpack.decode(content, type=Instance) for content, _ in rows if content],
            [msgpack.decode(heartbeat, type=Heartbeat) for _, heartbeat in rows if heartbeat],
            is_complete,
        )


def _member(row: Sequence[Any]) -> Member:
    *columns, health = row
    return replace(
        Member(*columns), health=msgpack.decode(health, type=Health) if health else Health()
    )
