"""The parts of a Cluster that only PostgreSQL has."""

from collections.abc import Sequence

from msgspec import msgpack

from trypact_coordinator.journal.clustered.cluster import SqlCluster, instance_changes
from trypact_coordinator.ports import DatabaseStatus, Heartbeat, InstanceChanges, instance_key


class PostgresCluster(SqlCluster):
    """A Cluster whose operations are one statement each."""

    # The writer's session at the last exchange, and the oldest commit that it may have missed.
    _exchanged = (0, "0")

    async def read_status(self) -> DatabaseStatus:
        ((time, standbys, loss),) = await self._fetch("read_status", {})
        return DatabaseStatus(time, tuple(standbys), loss)

    async def _delete_empty_shards(self) -> Sequence[int]:
        rows = await self._run_with_lease("delete_empty_shards", {"new": self._writer.new_shards})
        return [shard for (shard,) in rows]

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
        return instance_changes([row[2:] for row in rows if row[1] == "instance"], is_complete)
