"""The section "Retire a participant" of docs/how-to/troubleshooting.md."""

import re
import shlex
from pathlib import Path

import pytest
from trypact.fence import sqlite_engine
from trypact.v1 import initiator_pb2
from trypact_coordinator.cli.errors import NOT_FOUND, PARTLY_DONE
from trypact_coordinator.server.monitoring.metrics import Metrics

from tests.support.cli import Result, run
from tests.support.console import Browser
from tests.support.harness import MESSAGE, SAGA, Harness, branch, registration
from tests.support.repository import ROOT
from tests.support.scripted_participant import ScriptedParticipant, hangs
from tests.support.waiting import until
from tests.support.world import Bank

pytestmark = pytest.mark.long

PAGE = (ROOT / "docs/how-to/troubleshooting.md").read_text()
SECTION = PAGE.partition("\n## Retire a participant\n")[2].partition("\n## ")[0]
BEGUN = initiator_pb2.WAIT_UNTIL_BEGUN
STOCK = branch("stock", action="bank.freeze", payload=b'{"amount": 1}')


async def lose_coupon(harness: Harness) -> None:
    """Kill the participant coupon while it has a branch of each kind of open transaction."""
    used = branch("used", action="coupon.reserve")
    pivot = branch("redeem", SAGA, action="coupon.reserve", pivot=True, after=["stock"])
    async with ScriptedParticipant() as coupon:
        request = registration(coupon.endpoint, "coupon")
        request.actions[1].topics.append("paid")
        await harness.registry.Register(request)
        timer = branch("timer", MESSAGE, action="coupon.tell", delay_ms=3_600_000)
        await harness.execute(STOCK, used, timer, xid="scheduled")
        await harness.begin("undecided")
        await harness.try_(used, "undecided")
        coupon.on("used", "Confirm", hangs())
        coupon.on("redeem", "Try", hangs())
        for xid, last in (("confirming", used), ("order-17", pivot), ("order-18", pivot)):
            await harness.execute(STOCK, last, xid=xid, wait_until=BEGUN)
        await coupon.called("used", "Confirm", 2)
        await coupon.called("redeem", "Try", 2)
    await harness.coordinator.registry.deregister("coupon", "coupon-1")
    await harness.execute(branch("paid", MESSAGE, action="", topic="paid"), xid="published")
    for xid in ("confirming", "order-17", "order-18", "published"):
        await harness.coordinator._driver.wait(xid, lambda tx: tx.stuck)


@pytest.mark.soak
async def test_retired_participant_leaves_no_transaction_and_no_complaint(
    harness: Harness, browser: Browser, tmp_path: Path
) -> None:
    async def cli(line: str, code: int = 0) -> Result:
        result = await run(*shlex.split(line), server=harness.server.address, stdin="y\n")
        assert result.code == code, result.err
        return result

    async def is_calm() -> bool:
        unfinished = await cli("tx list --filter closed=false -o ids")
        return not unfinished.out and "No problem found" in await browser.open("/")

    remove, cancel, skip, list_open, *decisions = re.findall(r"(?m)^trypact (.*)", SECTION)
    bank = Bank(sqlite_engine(tmp_path / "bank.db"))
    await harness.coordinator.registration.remove_instance("inventory", "inventory-1")
    async with bank.participant.serve(coordinator=harness.server.address) as serving:
        await serving.wait_registered()
        await lose_coupon(harness)
        cause = (await cli("tx causes -o ids")).out.strip()
        assert "coupon does not answer" in await browser.open("/")
        assert "--force" in (await cli("participant remove coupon", 5)).error
        assert "remove coupon --force" in (await cli(decisions[0], 5)).error

        assert "--journal-only" in (await cli(remove)).err
        await cli("tx retry confirming --reason r")
        await harness.coordinator._driver.wait("confirming", lambda tx: tx.stuck)
        assert (await cli("tx causes -o ids")).out.split() == [cause]
        await cli(cancel)
        await cli(skip)
        assert sorted((await cli(f"{list_open} -o ids")).out.split()) == ["order-17", "order-18"]
        assert "--for-pivot" in (await cli("tx cancel order-18 --reason r", 5)).error
        explained = " ".join((await cli("tx explain order-17")).out.split())
        assert decisions[0].partition(" --reason")[0] in explained
        for line in (*decisions, skip):
            await cli(line)

        await until(is_calm)
        assert bank.account == (97, 0)
        assert "Removed participants are left out: coupon." in (await cli("reconcile")).err
        for line in ("participant list", "cluster", "tx stuck", "tx causes"):
            result = await cli(line)
            assert "coupon" not in result.out + result.err
        gauges = [each for each in Metrics(harness.coordinator).collect() if each.type == "gauge"]
        assert "coupon" not in str([each.samples for each in gauges])


async def test_participant_is_not_retired_by_the_loss_of_its_registration(
    harness: Harness,
) -> None:
    await harness.execute(branch(), xid="x")
    harness.participant.on("pivot", "Try", hangs())
    await harness.execute(branch("pivot", SAGA, pivot=True), xid="y", wait_until=BEGUN)
    await harness.participant.called("pivot", "Try", 1)
    for line, code in (
        ("participant remove inventory --instance inventory-1", 0),
        ("participant remove inventory", NOT_FOUND),
        ("participant remove unknown --force", NOT_FOUND),
        ("reconcile", PARTLY_DONE),
        ("tx cancel y --for-pivot --reason r", 5),
        ("participant remove inventory --force", 0),
        ("tx cancel y --for-pivot --reason r", 0),
        ("reconcile", 0),
    ):
        result = await run(*line.split(), server=harness.server.address)
        assert result.code == code, (line, result.err)
