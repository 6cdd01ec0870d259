"""A journal in memory for several coordinators, with leases and takeovers."""

from collections import Counter
from collections.abc import Mapping, Sequence

from msgspec.structs import replace
from trypact_coordinator.journal.memory import MemoryJournal, MemoryStore
from trypact_coordinator.ports import (
    DatabaseStatus,
    Health,
    Heartbeat,
    Instance,
    InstanceChanges,
    Member,
    instance_key,
)


class SharedStore(MemoryStore):
    """A store whose journals have a Cluster, like those in PostgreSQL."""

    def cluster_of(self, journal: MemoryJournal) -> MemoryCluster:
        return MemoryCluster(journal)


class MemoryCluster:
    """The Cluster of a journal in memory."""

    def __init__(self, journal: MemoryJournal) -> None:
        self._journal = journal
        self._store = journal.store

    async def renew(self, health: Health | None = None) -> Sequence[Member]:
        self._journal.require_lease()
        store, epoch = self._store, self._journal.epoch
        store.batch += 1
        store.last_heartbeats[store.members[epoch].id] = store.batch
        store.members[epoch] = replace(
            store.members[epoch], heartbeat=store.batch, health=health or Health()
        )
        return await self.read_members()

    async def read_members(self) -> Sequence[Member]:
        self._journal.require_open()
        store = self._store
        ended = set(store.shards.values()) - set(store.members)
        members = [*store.members.values(), *(Member(epoch, "", "", "", 0, 0) for epoch in ended)]
        members.sort(key=lambda member: member.epoch)
        return [replace(each, shards=len(store.shards_of(each.epoch))) for each in members]

    async def last_heartbeat(self, term_id: str) -> int:
        return self._store.last_heartbeats.get(term_id, 0)

    async def read_status(self) -> DatabaseStatus:
        return DatabaseStatus(self._store.now_us(), loss=self._store.loss)

    async def confirm_history(self) -> None:
        self._journal.require_lease()
        members = self._store.members
        members[self._journal.epoch] = replace(members[self._journal.epoch], is_confirmed=True)

    async def end_lease(self, member: Member) -> bool:
        self._journal.require_open()
        stored = self._store.members.get(member.epoch)
        if stored is None or stored.heartbeat != member.heartbeat:
            return False
        del self._store.members[member.epoch]
        return True

    async def take_over(self, limit: int) -> Sequence[int]:
        journal, store = self._journal, self._store
        journal.require_open()
        if journal.epoch in store.members:
            store.take_over(journal.epoch, limit)
        taken = [
            shard for shard in store.shards_of(journal.epoch) if shard not in journal.held_shards
        ]
        journal.held_shards.update(taken)
        return taken

    async def delete_empty_shards(self) -> Sequence[int]:
        journal, store = self._journal, self._store
        journal.require_lease()
        kept = {store.shard_of[tx.xid] for tx in journal.transactions() if tx.due_at is not None}
        kept |= set(journal.new_shards)
        deleted = [shard for shard in store.shards_of(journal.epoch) if shard not in kept]
        for shard in deleted:
            del store.shards[shard]
        return deleted

    async def open_by_coordinator(self) -> Mapping[int, int]:
        store = self._store
        open_xids = [tx.xid for tx in self._journal.transactions() if tx.due_at is not None]
        return Counter(store.shards[store.shard_of[xid]] for xid in open_xids)

    async def exchange_instances(self, received: Sequence[Heartbeat]) -> InstanceChanges:
        self._journal.require_open()
        saved = self._store.heartbeats
        saved |= {instance_key(each.participant, each.instance): each for each in received}
        instances = await self._journal.objects.all(Instance)
        heartbeats = [saved[each.key] for each in instances if each.key in saved]
        return InstanceChanges(instances, heartbeats, is_complete=True)
