"""The findings, the traffic and the coordinators in the console."""

import re

import pytest
from trypact_coordinator.console.pages import overview
from trypact_coordinator.core.errors import JournalUnavailable
from trypact_coordinator.core.transaction import NEVER
from trypact_coordinator.journal.memory import MemoryJournal
from trypact_coordinator.ports import CleanupProgress
from trypact_coordinator.runtime.stats import SERIES_OK
from trypact_coordinator.server.explain.findings import FENCE_CLEANUP_LAG_MS_MAX

from tests.support.console import Browser, overview_of, text_of
from tests.support.harness import MESSAGE, NOTICE, Harness, branch, refused, run_harness
from tests.support.servers.process import free_address
from tests.support.shared_store import SharedStore

HOURS_2_US = 2 * 3_600_000_000


async def test_overview_shows_rejections_and_traffic_of_a_stopped_coordinator() -> None:
    store = SharedStore()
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


async def test_overview_shows_the_lagging_cleaners_of_another_coordinator() -> None:
    store = SharedStore()
    async with (
        run_harness(store, name="first") as first,
        run_harness(store, name="second", registers=False) as second,
    ):
        await second.coordinator.registry_exchange.refresh()
        completed_at = second.coordinator.clock.now() - 2 * FENCE_CLEANUP_LAG_MS_MAX * 1000
        await second.coordinator.objects.save(CleanupProgress("inventory", NEVER, completed_at))
        await first.coordinator.fence_cleaner.clean()
        # The pruner does not measure this table, so it does not reset its lag.
        second.coordinator.pruner._pruned_until["old"] = second.coordinator.clock.now() - HOURS_2_US

        page = await overview_of(first.server.address)

    assert "Journal pruning lags by 2 hours" in page
    assert "Fence cleanup of inventory fails or has not completed for a day" in page


async def test_overview_shows_findings_when_the_journal_cannot_be_read(
    browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(journal: MemoryJournal) -> None:
        raise JournalUnavailable("connection refused")

    with monkeypatch.context() as patch:
        patch.setattr(MemoryJournal, "require_open", fail)
        page = await browser.open("/")
        participants = await browser.open("/participants")

    assert "The journal cannot be read" in page
    assert "Transactions and traffic cannot be shown" in page
    assert "inventory" in participants


async def test_overview_counts_the_delayed_transactions_that_it_omits(
    harness: Harness, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(overview, "DELAYED", "open=true")
    for number in range(10):
        await harness.begin(str(number))
    await harness.coordinator.writer.flush()

    assert "Not shown: 2 more," in await browser.open("/")


@pytest.mark.parametrize(
    ("duration_us", "shown"),
    [
        (2_200, "≤ 2.5 ms"),
        (140_000, "≤ 250 ms"),
        (1_000_000, "≤ 1 s"),
        (12 * HOURS_2_US, "≤ 24 h"),
        (13 * HOURS_2_US, "> 24 h"),
    ],
)
async def test_traffic_shows_the_bound_of_a_bucket(
    harness: Harness, browser: Browser, duration_us: int, shown: str
) -> None:
    harness.coordinator.stats.on_call("order", "stock.use", SERIES_OK, duration_us)

    page = await browser.open("/?action=stock.use")

    assert f"Median duration {shown} 99th percentile {shown}" in page
    assert f"stock.use 1 0 0 {shown} {shown}" in page


async def test_traffic_has_no_duration_for_transactions_with_only_deliveries(
    harness: Harness, browser: Browser
) -> None:
    await harness.execute(branch("points", MESSAGE), branch("sms", NOTICE), xid="1")
    await harness.coordinator.writer.flush()
    assert re.search("Confirmed 1 .* Median duration – ", await browser.open("/"))

    await harness.execute(branch(), branch("points", MESSAGE), xid="2")
    await harness.coordinator.writer.flush()
    assert re.search("Confirmed 2 .* Median duration ≤ ", await browser.open("/"))


async def test_traffic_counts_a_refused_confirm_as_failed(browser: Browser, stuck: str) -> None:
    html = (await browser.client.get("/")).text
    page = text_of(html)

    assert re.search(r"Refused Tries Failed calls Median 99 % inventory\.reserve \d+ 0 [1-9]", page)
    assert re.search("Cancelled by fault 0 Failed calls [1-9]", page)
    assert re.search(r"Failed calls Median 99 % [^0-9]+ 0 0 0 [1-9]", page)
    assert re.search("failed calls: [1-9]</title>", html)
