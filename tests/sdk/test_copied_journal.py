"""A journal that is copied to another database while a transaction is open."""

import asyncio
from pathlib import Path

import pytest
import trypact
from trypact_coordinator.core.errors import JournalMoved

from tests.support.cli import run
from tests.support.world import World

pytestmark = pytest.mark.postgres


async def test_transaction_continues_on_copied_journal(tmp_path: Path, postgres_url: str) -> None:
    world = World(tmp_path)
    await world.start()
    sqlite_url = world.settings["journal"]
    async with (
        asyncio.timeout(60),
        world.bank.participant.serve(coordinator=world.endpoint, grace=0.1) as server,
        trypact.Client(world.endpoint) as client,
    ):
        await server.wait_registered()
        async with client.transaction("order", xid="order-17") as tx:
            await tx.try_("bank.freeze", {"amount": 30})
            await world.stop()
            copied = await run("journal", "copy", sqlite_url, postgres_url)
            rows = "transactions 1 (open 1), outcomes 0, instances 1, tokens 0"
            assert copied.err == f"Copied: {rows}, audit log rows 1.\n"
            world.settings["journal"] = postgres_url
            await world.start()
        assert (await client.wait("order-17")).state is trypact.State.CONFIRMED
        assert world.bank.account == (70, 0)
        assert world.coordinator is not None
        assert world.coordinator.coordinator.history.loss == ""
        await world.stop()

        world.settings["journal"] = sqlite_url
        with pytest.raises(JournalMoved, match=r"journal\.db was copied to 127\.0\.0\.1:"):
            await world.start()
    await world.stop()
