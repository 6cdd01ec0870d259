"""Transfers in MongoDB stay exact while its primary and the participant are killed or hang."""

import asyncio
import contextlib
import random
import signal
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trypact
from pymongo import MongoClient
from trypact import new_xid

from tests.support.repository import ROOT
from tests.support.servers.mongodb import ReplicaSet, ShardedCluster
from tests.support.servers.process import ServerProcess, free_address, start_coordinator
from tests.support.waiting import until

pytestmark = [pytest.mark.soak, pytest.mark.mongodb, pytest.mark.timeout(900)]

ACCOUNTS = 40
# As the guide recommends, because a killed participant keeps its documents locked for this long.
LIFETIME = ("--setParameter", "transactionLifetimeLimitSeconds=10")


@pytest.fixture(params=["replica set", "sharded cluster"])
def servers(request: pytest.FixtureRequest) -> Iterator[tuple[str, ReplicaSet]]:
    """The URL of the bank's database, and the replica set that has failovers."""
    if request.param == "replica set":
        deployment: Any = ReplicaSet(3, *LIFETIME)
        url = deployment.url("bank")
    else:
        deployment = ShardedCluster(3, *LIFETIME)
        for collection in ("bank.accounts", "bank.trypact_fence"):
            deployment.shard(collection)
        # As the guide demands, because the router waits for a frozen shard without a limit.
        url = f"{deployment.url('bank')}?socketTimeoutMS=15000"
    yield url, getattr(deployment, "shards", [deployment])[0]
    deployment.remove()


class Transfers:
    """Sends transfers between random accounts until `stop`."""

    def __init__(self, client: trypact.Client) -> None:
        self._client = client
        self._random = random.Random(1)
        self._is_running = True
        self.sent: dict[str, dict[int, int]] = {}
        self.confirmed = 0
        self._tasks = [asyncio.create_task(self._send()) for _ in range(8)]

    async def _send(self) -> None:
        while self._is_running:
            (payer, payee), amount = self._random.sample(range(ACCOUNTS), 2), len(self.sent) + 1
            self.sent[xid := new_xid()] = changes = {payer: -amount, payee: amount}
            branches = [
                trypact.tcc("bank.change", {"account": account, "amount": change})
                for account, change in changes.items()
            ]
            with contextlib.suppress(trypact.errors.TrypactError):
                await self._client.execute("transfer", branches, xid=xid)
                self.confirmed += 1

    async def make_progress(self) -> None:
        expected = self.confirmed + 100
        await until(lambda: self.confirmed >= expected, seconds_max=180)

    async def stop(self) -> Counter[int]:
        """Wait until all transfers are settled, and return the balances that they imply."""
        self._is_running = False
        await asyncio.gather(*self._tasks)
        balances = Counter[int]()
        for xid, changes in self.sent.items():
            with contextlib.suppress(trypact.errors.UnknownTransaction):
                await until(lambda xid=xid: self._is_settled(xid), seconds_max=180, period_s=0.5)
                if (await self._client.get(xid)).confirmed:
                    balances.update(changes)
        return balances

    def cancel(self) -> None:
        """End the transfers of a failed test, which a closed client would reject in a busy loop."""
        for task in self._tasks:
            task.cancel()

    async def _is_settled(self, xid: str) -> bool:
        return (await self._client.get(xid)).settled


@pytest.mark.parametrize("form", ["sync", "async"])
async def test_money_is_exact_after_failovers_and_a_participant_crash(
    servers: tuple[str, ReplicaSet], form: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    url, members = servers
    with MongoClient[Any](url) as mongo:
        mongo.bank.accounts.insert_many(
            {"_id": n, "balance": 0, "held": 0} for n in range(ACCOUNTS)
        )
    coordinator, address = start_coordinator(f"sqlite:///{tmp_path}/journal.db")
    request.addfinalizer(coordinator.kill)
    arguments = ["-m", "tests.system.crash.mongodb_bank", url, address, free_address(), form]

    def start_bank() -> ServerProcess:
        bank = ServerProcess([sys.executable, *arguments], folder=ROOT)
        request.addfinalizer(bank.kill)
        bank.wait_for("is registered with the coordinator")
        return bank

    bank = start_bank()
    async with trypact.Client(address) as client, contextlib.AsyncExitStack() as stack:
        transfers = Transfers(client)
        stack.callback(transfers.cancel)
        await transfers.make_progress()
        (primary := await asyncio.to_thread(members.primary)).process.kill()
        await transfers.make_progress()
        await asyncio.to_thread(primary.start)
        bank.kill()
        await asyncio.to_thread(start_bank)
        await transfers.make_progress()
        (primary := await asyncio.to_thread(members.primary)).process.signal(signal.SIGSTOP)
        await transfers.make_progress()
        primary.process.signal(signal.SIGCONT)
        await transfers.make_progress()
        balances = await transfers.stop()

    with MongoClient[Any](url) as mongo:
        accounts = list(mongo.bank.accounts.find().sort("_id"))
    assert accounts == [{"_id": n, "balance": balances[n], "held": 0} for n in range(ACCOUNTS)]
