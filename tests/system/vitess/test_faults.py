"""Transfers through a move to shards, a resharding, and kills of servers and coordinators."""

import asyncio
import random
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from itertools import count, pairwise
from pathlib import Path
from threading import Thread

import pytest
import trypact
from trypact.fence import SqlAlchemyFence, postgresql_engine
from trypact_coordinator.core.transaction import State
from trypact_coordinator.journal import maintenance

from tests.bench.transfer import accounts
from tests.bench.transfer.loads import ACCOUNTS, MONEY
from tests.support.servers.postgres import PostgresServer
from tests.support.servers.process import ServerProcess, free_address, start_coordinator
from tests.support.servers.vitess import Shard, VitessCluster
from tests.support.waiting import last_for, wait_until
from tests.system.vitess.keyspaces import Keyspaces

pytestmark = [
    pytest.mark.mysql,
    pytest.mark.postgres,
    pytest.mark.vitess,
    pytest.mark.soak,
    pytest.mark.timeout(1_800),
]

BANKS = {"debit": -1, "credit": 1}
_CLIENTS = 3
_TRANSFERS_AFTER_FAULT = 20
_SECONDS_MAX = 180
_PAUSE_S = 0.5
_poll = partial(wait_until, seconds_max=_SECONDS_MAX, period_s=0.25)


class Transfers:
    """Clients that send each transfer until it has an outcome. Every tenth one lacks money."""

    def __init__(self, addresses: list[str]) -> None:
        self.outcomes: dict[str, str] = {}
        self.moved = {bank: Counter[int]() for bank in BANKS}
        self._times = [time.monotonic()]
        self._numbers, self._random, self._is_running = count(), random.Random(1), True
        self._thread = Thread(target=lambda: asyncio.run(self._run(addresses)), daemon=True)
        self._thread.start()

    def outlast(self, name: str, fault: Callable[[], object]) -> None:
        """Cause a fault, wait for further outcomes, and print the longest time without one."""
        first = len(self._times) - 1
        fault()
        goal = len(self._times) + _TRANSFERS_AFTER_FAULT
        _poll(lambda: len(self._times) >= goal)
        pause_s = max(later - earlier for earlier, later in pairwise(self._times[first:]))
        print(f"{name}: {len(self._times) - first} transfers, longest pause {pause_s:.1f} s")

    def stop(self) -> None:
        self._is_running = False
        self._thread.join(_SECONDS_MAX)

    async def _run(self, addresses: list[str]) -> None:
        # Each client prefers another coordinator.
        async with (
            trypact.Client(",".join(addresses)) as first,
            trypact.Client(",".join(reversed(addresses))) as second,
        ):
            await asyncio.gather(*map(self._repeat, [first, second] * _CLIENTS))

    async def _repeat(self, client: trypact.Client) -> None:
        while self._is_running:
            number = next(self._numbers)
            xid, amount = f"transfer-{number}", 2 * MONEY if number % 10 == 0 else number
            ids = {bank: self._random.randint(1, ACCOUNTS) for bank in BANKS}
            self.outcomes[xid] = "unknown"
            while self.outcomes[xid] == "unknown":
                await last_for(_PAUSE_S)
                self.outcomes[xid] = await _send(client, xid, ids, amount)
            if self.outcomes[xid] == "confirmed":
                for bank, sign in BANKS.items():
                    self.moved[bank][ids[bank]] += sign * amount
            self._times.append(time.monotonic())


async def _send(client: trypact.Client, xid: str, ids: dict[str, int], amount: int) -> str:
    branches = [trypact.tcc(f"{bank}.move", {"id": id_, "n": amount}) for bank, id_ in ids.items()]
    try:
        await client.execute("transfer", branches, xid=xid)
    except trypact.TransactionCancelled:
        return "cancelled"
    except trypact.TrypactError:
        return "unknown"
    return "confirmed"


class Installation:
    """Two coordinators on Vitess, and two banks on PostgreSQL."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        stack.callback((cluster := VitessCluster()).remove)
        stack.callback((postgres := PostgresServer()).remove)
        self.keyspaces = Keyspaces(cluster)
        self.addresses = [free_address(), free_address()]
        self.coordinators = [self._start_coordinator(number) for number in range(2)]
        self.banks = {bank: postgres.create_database() for bank in BANKS}
        for process in [self._start_bank(bank, url) for bank, url in self.banks.items()]:
            process.wait_for("is registered with")

    def _start_coordinator(self, number: int) -> ServerProcess:
        arguments = ["--owner", f"coordinator-{number}", "--retention", "60s"]
        process, _ = start_coordinator(self.keyspaces.url, self.addresses[number], {}, arguments)
        self._stack.callback(process.kill)
        return process

    def _start_bank(self, bank: str, url: str) -> ServerProcess:
        accounts.create_tables(url)
        SqlAlchemyFence(engine := postgresql_engine(url)).create_tables()
        engine.dispose()
        arguments = ("statement", bank, bank, url, ",".join(self.addresses), "")
        command = [sys.executable, "-m", "tests.bench.transfer.bank", *arguments]
        process = ServerProcess(command, folder=Path(__file__).parents[3])
        self._stack.callback(process.kill)
        return process

    def kill_primary(self, shard: Shard) -> None:
        shard.primary.mysql.kill()
        self.keyspaces.cluster.restart(shard)

    def fail_over_shard(self, number: int) -> None:
        shards = self.keyspaces.shards
        shards[number] = self.keyspaces.cluster.fail_over(shards[number])

    def fail_over_leases(self) -> None:
        self.keyspaces.leases = self.keyspaces.cluster.fail_over(self.keyspaces.leases)

    def lose_coordinator(self, number: int, sent: signal.Signals) -> None:
        """Send a signal, wait for the end of the lease, and restart the process after its exit."""
        process = self.coordinators[number]
        process.signal(sent)
        lease = f"SELECT 1 FROM coordinators WHERE name = 'coordinator-{number}'"
        _poll(lambda: not self.keyspaces.sql(lease))
        process.signal(signal.SIGCONT)
        _poll(lambda: process.has_ended)
        self.coordinators[number] = self._start_coordinator(number)

    def require_coordinators(self) -> None:
        for process in self.coordinators:
            assert not process.has_ended, process.output


@pytest.fixture
def installation() -> Iterator[Installation]:
    with ExitStack() as stack:
        yield Installation(stack)


def test_money_is_right_after_a_resharding_and_faults(installation: Installation) -> None:
    keyspaces, transfers = installation.keyspaces, Transfers(installation.addresses)
    faults = {
        "one server": lambda: None,
        "the move to two shards": keyspaces.move_to_two_shards,
        "the resharding to four": keyspaces.reshard,
        "a shard's primary is killed": lambda: installation.kill_primary(keyspaces.shards[1]),
        "the leases' primary is killed": lambda: installation.kill_primary(keyspaces.leases),
        "a shard's replica is promoted": lambda: installation.fail_over_shard(2),
        "the leases' replica is promoted": installation.fail_over_leases,
        "a coordinator is killed": lambda: installation.lose_coordinator(0, signal.SIGKILL),
        "a coordinator is paused": lambda: installation.lose_coordinator(1, signal.SIGSTOP),
    }
    try:
        for name, fault in faults.items():
            transfers.outlast(name, fault)
            installation.require_coordinators()
    finally:
        transfers.stop()
    _poll(lambda: not keyspaces.sql("SELECT 1 FROM transactions WHERE due_at >= 0 LIMIT 1"))

    stored = keyspaces.stored_xids()
    print(f"{Counter(transfers.outcomes.values())}; rows of each shard: {list(map(len, stored))}")
    assert set(transfers.outcomes.values()) == {"confirmed", "cancelled"}
    for bank, url in installation.banks.items():
        accounts.audit(url, transfers.moved[bank])
    assert sorted(xid for shard in stored for xid in shard) == sorted(transfers.outcomes)
    assert all(stored)
    states = keyspaces.sql(
        "SELECT xid, state FROM transactions UNION ALL SELECT xid, state FROM outcomes"
    )
    assert {xid: State(state).name.lower() for xid, state in states} == transfers.outcomes
    assert keyspaces.sql("SELECT loss, lost_epoch FROM term") == [("", 0)]
    assert asyncio.run(maintenance.verify(keyspaces.url)).problems == ()
