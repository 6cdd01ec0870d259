"""Measures the rows, the binary log and the CPU time of each shard, and of one MySQL server.

python -m tests.system.vitess.shard_costs

The batches have a fixed size, because a coordinator's batches would grow with the machine's load.
"""

import asyncio
from collections.abc import Sequence
from itertools import batched

from trypact_coordinator.journal import open_journal
from trypact_coordinator.journal_conformance.database import ScratchKeyspace
from trypact_coordinator.journal_conformance.sample_transactions import (
    closed,
    created,
    decided,
    write,
)
from trypact_coordinator.ports import Journal, WriteStatus

from tests.bench.host_info import cpu_ms
from tests.support.servers.vitess import Shard, VitessCluster
from tests.system.vitess.keyspaces import Keyspaces, on_server

_TRANSFERS = 5_120
_BATCH_SIZES = (32, 256)


async def _transfer(journal: Journal, name: str, count: int, batch_size: int) -> None:
    """Write the three records of transactions with two `tcc` branches."""
    for numbers in batched(range(count), batch_size, strict=True):
        begun = [created(f"{name}-{number}") for number in numbers]
        decisions = list(map(decided, begun))
        for records in (begun, decisions, map(closed, decisions)):
            result = await journal.append(list(map(write, records)))
            assert set(result.statuses) == {WriteStatus.APPLIED}


def _totals(cluster: VitessCluster, shards: Sequence[Shard]) -> dict[str, float]:
    totals = {"vtgate, ms of CPU": cpu_ms(cluster.gate.pid)}
    for shard in shards:
        logs = on_server(shard, "SHOW BINARY LOGS")
        totals[f"{shard.target}, kB of binary log"] = sum(row[1] for row in logs) / 1000
        totals[f"{shard.target}, ms of MySQL's CPU"] = cpu_ms(shard.primary.mysql.pid)
        totals[f"{shard.target}, ms of vttablet's CPU"] = cpu_ms(shard.primary.process.pid)
    return totals


async def _measure(title: str, keyspaces: Keyspaces, url: str) -> None:
    shards = list(dict.fromkeys([keyspaces.leases, *keyspaces.shards]))
    journal = open_journal(url)
    await journal.open("measurement")
    try:
        for size in _BATCH_SIZES:
            # Vitess plans each form of a statement once.
            await _transfer(journal, f"warm-{size}", 2 * size, size)
            before = _totals(keyspaces.cluster, shards)
            await _transfer(journal, f"transfer-{size}", _TRANSFERS, size)
            print(f"{title}, for each transfer in batches of {size}")
            for name, total in _totals(keyspaces.cluster, shards).items():
                print(f"    {name}: {(total - before[name]) / _TRANSFERS:.3f}")
    finally:
        await journal.close()


def main() -> None:
    cluster = VitessCluster()
    try:
        keyspaces = Keyspaces(cluster)
        # The same server, with its semisynchronous replica.
        plain = keyspaces.leases.primary.mysql.create_database()
        asyncio.run(_measure("MySQL without Vitess", keyspaces, plain))
        for grow in (lambda: None, keyspaces.move_to_two_shards, keyspaces.reshard):
            grow()
            asyncio.run(_measure(f"{len(keyspaces.shards)} shards", keyspaces, keyspaces.url))
            print(f"rows of each shard: {list(map(len, keyspaces.stored_xids()))}", flush=True)
            ScratchKeyspace([keyspaces.url]).empty()
    finally:
        cluster.remove()


if __name__ == "__main__":
    main()
