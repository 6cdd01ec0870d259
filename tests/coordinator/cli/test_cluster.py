"""`trypact cluster` with the coordinators of one journal."""

import json
import re

from msgspec.structs import replace
from trypact_coordinator.journal.memory import MemoryStore

from tests.support.cli import run
from tests.support.harness import SETTINGS, run_harness
from tests.support.shared_store import SharedStore


async def test_cluster_lists_coordinators_and_failed_connections() -> None:
    store = SharedStore()
    async with (
        run_harness(store, name="first") as first,
        run_harness(store, name="second", registers=False) as second,
    ):
        for harness in (first, second):
            await harness.coordinator.membership.renew()
        await first.begin("17")
        server = first.server.address
        shown = await run("cluster", server=server)
        assert re.search(
            rf"^first +{server} +\S+ +\d+\.\ds +2 +1 +- +ready$", shown.out, re.MULTILINE
        )

        await second.server.stop(0)
        listed = json.loads((await run("cluster", "-o", "json", server=server)).out)

    assert [(row["name"], row["unreachable"]) for row in listed] == [
        ("first", ["second"]),
        ("second", []),
    ]
    assert (listed[0]["open_transactions"], listed[1]["release"]) == (1, "")


async def test_cluster_lists_a_coordinator_that_started_after_the_last_heartbeat() -> None:
    store = SharedStore()
    settings = replace(SETTINGS, lease_ms=3_600_000, renewal_interval_max_ms=600_000)
    async with (
        run_harness(store, settings=settings, name="first") as first,
        run_harness(store, settings=settings, name="second", registers=False),
    ):
        shown = await run("cluster", "-o", "json", server=first.server.address)

    assert [row["name"] for row in json.loads(shown.out)] == ["first", "second"]


async def test_cluster_lists_the_only_coordinator_of_a_journal_that_is_not_shared() -> None:
    async with run_harness(MemoryStore(), name="only") as only:
        await only.begin("17")
        shown = await run("cluster", "-o", "json", server=only.server.address)

    assert [(row["name"], row["open_transactions"]) for row in json.loads(shown.out)] == [
        ("only", 1)
    ]
