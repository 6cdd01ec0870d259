"""The findings, the traffic and the coordinators in the console."""

from trypact_coordinator.journal.memory import MemoryStore

from tests.integration.console.conftest import Browser, overview_of
from tests.integration.server.harness import Harness, branch, refused, run_harness
from tests.servers.process import free_address


async def test_overview_shows_rejections_and_traffic_of_a_stopped_coordinator() -> None:
    store = MemoryStore(shared=True)
    async with run_harness(store, name="first", registers=False) as first:
        async with run_harness(store, name="second") as second:
            await second.execute(branch(), name="order.submit")
            with refused("FAILED_PRECONDITION", "UNKNOWN_PARTICIPANT"):
                await second.execute(branch(action="none.use"), xid="y")
            await second.coordinator.writer.flush()
            await second.server.drain()
        page = await overview_of(first.server.address)

    assert "1 request was rejected in the last 5 minutes Reasons: UNKNOWN_PARTICIPANT (1)" in page
    assert "order.submit 1 0 0" in page
    assert "inventory.reserve 2 0 0" in page


async def test_console_shows_an_unreachable_participant(harness: Harness, browser: Browser) -> None:
    await harness.register(free_address(), "down")

    assert (await browser.open("/")).startswith("1 participant cannot be reached: down")
    assert "down not reached inventory reached" in await browser.open("/coordinators")
