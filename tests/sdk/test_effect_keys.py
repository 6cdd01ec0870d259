"""The keys of an external step in several installations, and after copies and restores."""

import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trypact
from trypact.fence import ExternalFence, SqlAlchemyFence, sqlite_engine
from trypact_coordinator.bootstrap import running
from trypact_coordinator.settings import Settings

from tests.support.cli import run
from tests.support.servers.process import free_address
from tests.support.servers.sql import execute
from tests.support.waiting import until

pytestmark = pytest.mark.long
PAY = trypact.SagaAction("shop.pay", request=int, result=str)


class Shop:
    """Records the keys of its payments. Its journals are files in one folder."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.address = folder, free_address()
        self.fence_url = self.url_of("fence")
        self.keys: list[str] = []

    def url_of(self, name: str) -> str:
        return f"sqlite:///{self.folder / name}.db"

    def try_(self, call: trypact.Call[int], effect: trypact.fence.Effect) -> object:
        self.keys.append(effect.branch)
        return None

    def cancel(self, call: trypact.Call[int], effect: trypact.fence.Effect) -> None:
        raise AssertionError

    @asynccontextmanager
    async def serving(self, journal: str) -> AsyncIterator[None]:
        engine = sqlite_engine(self.fence_url)
        rows = SqlAlchemyFence(engine)
        rows.create_tables()
        participant = trypact.Participant("shop", fence=ExternalFence(rows))
        participant.saga("pay")(self)
        settings = Settings(listen=self.address, journal=self.url_of(journal), journal_moved=True)
        async with (
            running(settings),
            participant.serve(coordinator=self.address, grace=0.1) as server,
        ):
            await server.wait_registered()
            yield
        engine.dispose()

    async def pay(self, xid: str, cents: int) -> str:
        async with trypact.Client(self.address) as client:
            await client.execute("order", [trypact.saga("shop.pay", cents)], xid=xid)
        return self.keys.pop()

    def lose_intents(self) -> None:
        execute(self.fence_url, "DELETE FROM trypact_fence WHERE xid <> ''")


async def test_effect_keys_depend_on_the_journal_and_the_payload(tmp_path: Path) -> None:
    shop = Shop(tmp_path)
    async with shop.serving("first"):
        pass
    shutil.copy(tmp_path / "first.db", tmp_path / "backup.db")
    assert (await run("journal", "copy", shop.url_of("first"), shop.url_of("copy"))).code == 0
    async with shop.serving("copy"):
        first, second = await shop.pay("1", 100), await shop.pay("2", 100)
    shop.lose_intents()

    async with shop.serving("backup"):
        assert await shop.pay("1", 100) == first
        assert await shop.pay("2", 200) != second
    shop.lose_intents()
    async with shop.serving("staging"):
        assert await shop.pay("1", 100) != first


async def test_replay_has_the_effect_keys_of_its_lost_intent(tmp_path: Path) -> None:
    shop = Shop(tmp_path)
    async with shop.serving("journal"):
        first = await shop.pay("1", 100)
        shop.lose_intents()
        repair = "--apply", "--action", "shop.pay", "--reason", "restored"
        await run("reconcile", "--since", "1h", *repair, server=shop.address)

    assert shop.keys == [first]
    assert first.endswith("/1/pay")


class PendingShop(Shop):
    def try_(self, call: trypact.Call[int], effect: trypact.fence.Effect) -> object:
        return trypact.Pending(f"page of {effect.branch}")

    def cancel(self, call: trypact.Call[int], effect: trypact.fence.Effect) -> None:
        self.keys.append(call.try_result())


@pytest.mark.soak
async def test_cancel_of_a_pending_payment_waits_for_its_lost_intent(tmp_path: Path) -> None:
    """An empty Cancel would neither close the page nor refund it."""
    shop, pay = PendingShop(tmp_path), trypact.saga(PAY, 100)
    async with shop.serving("journal"), trypact.Client(shop.address) as client:

        async def is_stuck() -> bool:
            listing = await run("tx", "list", "--stuck", "-o", "ids", server=shop.address)
            return listing.out.split() == ["1"]

        outcome = await client.execute("order", [pay], xid="1", wait_until="pending")
        shop.lose_intents()
        await client.cancel("1", "withdrawn")
        await until(is_stuck)
        repair = "--apply", "--action", "shop.pay", "--reason", "restored"
        replay = await run("reconcile", "--since", "1h", *repair, server=shop.address)
        assert replay.code == 0, replay.out
        await until(lambda: shop.keys)

    assert shop.keys == [outcome.provisional(PAY)]
