"""The console, `tx stuck` and `tx explain` give the same advice for a transaction."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from trypact.v1 import initiator_pb2, transaction_pb2
from trypact_coordinator.runtime.transactions import group_commit

from tests.support.cli import run
from tests.support.console import Browser
from tests.support.harness import Harness, branch, hold_journal
from tests.support.scripted_participant import errs, refuses, retries
from tests.support.waiting import until

NEEDED = "An operator is needed."
STALL = "The journal has accepted no writes for"
# The answer to each Confirm, and whether it needs a repair.
ANSWERS = {
    "overloaded": (retries(1, "it is busy"), False),
    "handler fails": (errs(transaction_pb2.FAILURE_HANDLER_FAILED, "KeyError"), True),
    "unreachable": (errs(transaction_pb2.FAILURE_UNREACHABLE, "it has stopped"), True),
    "refused": (refuses("no such reservation"), True),
}


async def make_stuck(harness: Harness, answer: Any) -> None:
    harness.participant.on("b", "Confirm", *[answer] * 100)
    await harness.execute(branch("b"), xid="x", wait_until=initiator_pb2.WAIT_UNTIL_DECIDED)
    await until(harness.coordinator.operators.causes)


@asynccontextmanager
async def stalled_journal(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[None]:
    gate, writer, now = hold_journal(harness, monkeypatch), harness.coordinator.writer, [0.0]
    monkeypatch.setattr(writer, "_elapsed", lambda: now[0])
    beginning = asyncio.create_task(harness.begin("unwritten"))
    await until(lambda: writer._writing_since is not None)
    now[0] = group_commit.STALL_TIMEOUT_S
    try:
        with monkeypatch.context() as patched:
            # `run` would wait for the journal.
            patched.setattr(writer, "flush", lambda: asyncio.sleep(0))
            yield
    finally:
        gate.set()
        await beginning


@pytest.fixture(autouse=True)
def no_stall_by_chance(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(harness.coordinator.writer, "_elapsed", lambda: 0.0)


async def views(harness: Harness, browser: Browser) -> dict[str, str]:
    """Return what each view shows while the transaction "x" is the only one."""
    commands = [("explain", "x"), ("stuck",), ("causes",)]
    results = [await run("tx", *words, server=harness.server.address) for words in commands]
    return {
        **{f"tx {words[0]}": each.out for words, each in zip(commands, results, strict=True)},
        "overview": await browser.open("/"),
        "list": await browser.open("/transactions?view=open"),
        "page": await browser.open("/transaction?xid=x"),
    }


def assert_advice(shown: dict[str, str], *, needs_repair: bool) -> None:
    recommendation = shown["tx explain"].partition("What to do:")[2].strip()
    assert recommendation.startswith("Nothing") is not needs_repair
    for view, text in shown.items():
        is_table = view in ("tx stuck", "tx causes")
        assert (("investigate" if is_table else NEEDED) in text) is needs_repair, view
        assert not (needs_repair and "may still end by itself" in text), view


@pytest.mark.parametrize("case", ANSWERS)
async def test_views_agree_on_a_stuck_transaction_with_and_without_a_journal_stall(
    harness: Harness, browser: Browser, monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    answer, needs_repair = ANSWERS[case]
    await make_stuck(harness, answer)

    assert_advice(await views(harness, browser), needs_repair=needs_repair)
    async with stalled_journal(harness, monkeypatch):
        assert_advice(await views(harness, browser), needs_repair=True)


async def test_views_report_a_journal_stall_when_no_transaction_is_stuck(
    harness: Harness, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    await harness.begin("x")
    assert not any(STALL in text for text in (await views(harness, browser)).values())

    async with stalled_journal(harness, monkeypatch):
        shown = await views(harness, browser)

    assert {view for view, text in shown.items() if STALL not in text} == {"tx causes"}
    assert shown["tx stuck"].splitlines()[1].split()[:2] == ["x", "investigate"]
    assert "No problem found" not in shown["overview"]


async def test_tx_stuck_reports_a_journal_stall_without_any_open_transaction(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with stalled_journal(harness, monkeypatch):
        listed = await run("tx", "stuck", server=harness.server.address)

    assert STALL in listed.err
    assert "No transaction is stuck" not in listed.out + listed.err
