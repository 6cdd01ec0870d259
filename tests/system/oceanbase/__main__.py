"""`python -m tests.system.oceanbase`: compare the CPU time of OceanBase's engine with MySQL's.

Each transaction has two branches, one label and three records. All journals take turns in each
round, so that other load on the machine affects them alike. Both servers flush each commit to disk.
"""

import argparse
import asyncio
import random
import statistics
import time
from collections import defaultdict
from contextlib import AsyncExitStack
from typing import NamedTuple
from unittest.mock import patch
from uuid import UUID

from trypact_coordinator.journal.mysql import oceanbase
from trypact_coordinator.journal.mysql.journal import MysqlJournal
from trypact_coordinator.journal_conformance.sample_transactions import (
    closed,
    created,
    decided,
    write,
)
from trypact_coordinator.ports import WriteStatus

from tests.bench.host_info import cpu_ms
from tests.support.servers.mysql import BaseServer, MySqlServer
from tests.support.servers.oceanbase import OceanBaseServer
from tests.support.waiting import last_for

_PARTITIONS = (1, 8, 32)
_BATCH_SIZES = (8, 64)
# For each journal and batch size, in each round.
_TRANSACTIONS = 256
_IDLE_S = 5
_MYSQL_SETTINGS = {
    "innodb-buffer-pool-size": "1G",
    "innodb-redo-log-capacity": "256M",
    "innodb-flush-log-at-trx-commit": "1",
    "innodb-flush-method": "fsync",
    "innodb-doublewrite": "ON",
    "sync-binlog": "1",
}


class Subject(NamedTuple):
    """One journal on its server."""

    name: str
    server: BaseServer
    journal: MysqlJournal


async def _open_all(stack: AsyncExitStack) -> list[Subject]:
    async def opened(name: str, server: BaseServer) -> Subject:
        journal = MysqlJournal(server.create_database())
        await journal.open("measurement")
        stack.push_async_callback(journal.close)
        return Subject(name, server, journal)

    mysql = MySqlServer(_MYSQL_SETTINGS)
    stack.callback(mysql.remove)
    engine = OceanBaseServer()
    stack.callback(engine.remove)
    subjects = [await opened("MySQL", mysql)]
    for count in _PARTITIONS:
        with patch.object(oceanbase, "PARTITIONS", count):
            subjects.append(await opened(f"seekdb, partitions: {count}", engine))
    return subjects


async def _cpu_us(subject: Subject, batch_size: int, rng: random.Random) -> float:
    """Write transactions; return the server's CPU time for one of them."""
    batches = []
    for _ in range(_TRANSACTIONS // batch_size):
        xids = [str(UUID(int=rng.getrandbits(128))) for _ in range(batch_size)]
        first = [created(x, at=time.monotonic_ns() // 1000, labels=(("order", x),)) for x in xids]
        second = list(map(decided, first))
        batches += [list(map(write, each)) for each in (first, second, map(closed, second))]
    before = cpu_ms(subject.server.pid)
    for batch in batches:
        assert set((await subject.journal.append(batch)).statuses) == {WriteStatus.APPLIED}
    return (cpu_ms(subject.server.pid) - before) * 1000 / _TRANSACTIONS


async def _measure(rounds: int) -> None:
    rng = random.Random(1)
    samples: dict[tuple[str, int], list[float]] = defaultdict(list)
    async with AsyncExitStack() as stack:
        subjects = await _open_all(stack)
        # A further round at the beginning fills the caches.
        for _ in range(1 + rounds):
            for size in _BATCH_SIZES:
                for subject in rng.sample(subjects, len(subjects)):
                    samples[subject.name, size].append(await _cpu_us(subject, size, rng))
        before = {each.server: cpu_ms(each.server.pid) for each in subjects}
        await last_for(_IDLE_S)
        for server, ms in before.items():
            print(f"{type(server).__name__}, idle: {(cpu_ms(server.pid) - ms) / _IDLE_S:.0f} ms/s")
    print(f"µs for a transaction, as median (range), in batches of {_BATCH_SIZES}:")
    for name, _, _ in subjects:
        print("|", name, *(f"| {_summary(samples[name, size][1:])}" for size in _BATCH_SIZES), "|")


def _summary(values: list[float]) -> str:
    return f"{statistics.median(values):,.0f} ({min(values):,.0f} to {max(values):,.0f})"


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=7)
    asyncio.run(_measure(parser.parse_args().rounds))
