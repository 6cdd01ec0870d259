"""The section "End a pivot that keeps failing" of docs/how-to/troubleshooting.md."""

import asyncio
import re
import shlex
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
import trypact
from sqlalchemy import text
from trypact._call import IncomingCall, Ok
from trypact.errors import FenceUnavailable
from trypact_coordinator.core.transaction import BranchState, Decision
from trypact_coordinator.runtime.reconciliation import pivots

from tests.support.cli import Result, run
from tests.support.console import Browser, text_of
from tests.support.failing_pivot import Refunds
from tests.support.harness import SAGA, Harness, branch
from tests.support.repository import ROOT
from tests.support.scripted_participant import errs, ok
from tests.support.waiting import SECONDS_MAX, until

pytestmark = [pytest.mark.long, pytest.mark.long_timeouts]

PAGE = (ROOT / "docs/how-to/troubleshooting.md").read_text()
SECTION = PAGE.partition("\n## End a pivot that keeps failing\n")[2].partition("\n## ")[0]
COMMANDS = {
    "confirm": "tx confirm x stock refund --for-pivot --reason r",
    "cancel": "tx cancel x --for-pivot --reason r",
}
OTHER = {"confirm": "cancel", "cancel": "confirm"}
decisions = pytest.mark.parametrize("decision", COMMANDS)


@pytest_asyncio.fixture
async def refunds(harness: Harness, tmp_path: Path) -> AsyncIterator[Refunds]:
    async with Refunds(harness, tmp_path) as serving:
        yield serving


async def cli(harness: Harness, line: str, code: int = 0) -> Result:
    result = await run(*shlex.split(line), server=harness.server.address, stdin="y\n")
    assert result.code == code, result.out + result.err
    return result


async def explained(harness: Harness) -> str:
    return " ".join((await cli(harness, "tx explain x")).out.split())


def complete(refunds: Refunds, answer: Ok | trypact.Refuse) -> None:
    """Store an answer in the pivot's row, as a completer whose report is lost does."""
    refunds.fence.run_and_complete("x", "refund", "try", lambda _: answer, lambda _: None)


def lose_answers_of_skips(refunds: Refunds, patch: pytest.MonkeyPatch) -> None:
    skip = refunds.fence.skip

    def skip_and_fail(call: IncomingCall) -> None:
        skip(call)
        raise FenceUnavailable("the reply to the commit is lost")

    patch.setattr(refunds.fence, "skip", skip_and_fail)


async def test_commands_of_the_guide_end_the_return(harness: Harness, refunds: Refunds) -> None:
    await refunds.start(xid="return-17")
    pause, confirm, resume = re.findall(r"(?m)^trypact (.*)", SECTION)

    await cli(harness, pause)
    advice = " ".join((await cli(harness, "tx explain return-17")).out.split())
    assert confirm.partition(" --reason")[0] in advice
    assert "decided confirm, but paused" in (await cli(harness, confirm)).out
    await cli(harness, resume)

    await refunds.until(lambda tx: not tx.is_open, "return-17")
    assert refunds.stock == ["try", "confirm"]


@pytest.mark.one_case
@decisions
@pytest.mark.parametrize("verb", ["local", "external"])
async def test_decision_is_final_and_no_replay_runs_the_pivot(
    harness: Harness, refunds: Refunds, verb: str, decision: str
) -> None:
    await refunds.start(verb)
    runs, refunds.handler = refunds.runs, lambda call: None

    assert "The pivot refund" in (await cli(harness, COMMANDS[decision])).out

    tx = await refunds.until(lambda tx: not tx.is_open)
    assert (refunds.stock, tx.branches[1].state) == (["try", decision], BranchState.SKIPPED)
    await cli(harness, COMMANDS[decision])
    await cli(harness, COMMANDS[OTHER[decision]], 5)
    assert "SKIPPED_BRANCH" in (await cli(harness, "reconcile")).out
    with refunds.engine.begin() as restore:
        restore.execute(
            text(
                "UPDATE trypact_fence SET status = 'TRY_PENDING', details = NULL "
                "WHERE branch_id = 'refund'"
            )
        )
    assert "LOST_SKIP" in (await cli(harness, "reconcile", 6)).out
    await run("reconcile", "--apply", "--reason", "r", server=harness.server.address, stdin="y\n")
    await cli(harness, "tx skip-branch x refund --reason r")
    await cli(harness, "reconcile")
    assert refunds.runs == runs


@pytest.mark.one_case
@decisions
@pytest.mark.parametrize("has_succeeded", [True, False])
@pytest.mark.parametrize("moment", ["before the command", "before the skip"])
async def test_answer_in_the_row_decides_instead_of_the_operator(
    harness: Harness,
    refunds: Refunds,
    monkeypatch: pytest.MonkeyPatch,
    decision: str,
    has_succeeded: bool,
    moment: str,
) -> None:
    answer = Ok(b'"re_1"') if has_succeeded else trypact.Refuse("DECLINED")
    expected, skip = "confirm" if has_succeeded else "cancel", refunds.fence.skip

    def complete_and_skip(call: IncomingCall) -> Any:
        complete(refunds, answer)
        return skip(call)

    await refunds.start()
    if moment == "before the command":
        complete(refunds, answer)
    else:
        monkeypatch.setattr(refunds.fence, "skip", complete_and_skip)

    result = await cli(harness, COMMANDS[decision], 0 if decision == expected else 5)

    assert decision == expected or "because its pivot has" in result.error
    tx = await refunds.until(lambda tx: not tx.is_open)
    assert refunds.stock == ["try", expected]
    if moment == "before the command" or decision == expected:
        stored = (tx.branches[1].result, tx.branches[1].reason)
        assert stored == ((b'"re_1"', "") if has_succeeded else (b"", "DECLINED"))
    await cli(harness, "reconcile")


async def test_command_is_rejected_while_an_external_call_runs(
    harness: Harness, refunds: Refunds, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pivots, "_CALL_WAIT_S", 0)
    await refunds.start()
    runs, may_end = refunds.runs, threading.Event()
    refunds.handler = lambda call: may_end.wait(SECONDS_MAX) and None
    await cli(harness, "tx retry x --reason r")
    await until(lambda: refunds.runs > runs)

    assert "is running" in (await cli(harness, COMMANDS["cancel"], 5)).error
    may_end.set()

    assert (await refunds.until(lambda tx: tx.decided)).decision is Decision.CONFIRM


@decisions
async def test_interrupted_command_leaves_the_transaction_stuck_until_it_is_repeated(
    harness: Harness, refunds: Refunds, decision: str
) -> None:
    await refunds.start()
    attempt = (await refunds.until(lambda tx: tx.stuck)).branches[1].attempt
    with pytest.MonkeyPatch.context() as patch:
        lose_answers_of_skips(refunds, patch)
        assert "SKIP_UNACKNOWLEDGED" in (await cli(harness, COMMANDS[decision], 5)).error

    assert "has begun to" in (await cli(harness, "tx retry x --reason r", 5)).error
    for command in ("pause", "resume", "wake"):
        await cli(harness, f"tx {command} x --reason r")
    await cli(harness, "reconcile --apply --reason r")
    assert "has begun to" in (await cli(harness, COMMANDS[OTHER[decision]], 5)).error

    tx = await refunds.until(lambda tx: tx.stuck)
    assert (tx.decided, tx.branches[1].attempt) == (False, attempt)
    advice = await explained(harness)
    assert "An operator is needed" in advice
    assert COMMANDS[decision].removesuffix(" r") in advice
    await cli(harness, COMMANDS[decision])
    await refunds.until(lambda tx: not tx.is_open)
    assert refunds.stock == ["try", decision]


@decisions
async def test_closed_row_decides_nothing_when_the_journal_lacks_its_command(
    harness: Harness, refunds: Refunds, decision: str
) -> None:
    await refunds.start()
    operation = trypact.Operation.TRY if decision == "confirm" else trypact.Operation.CANCEL
    call = IncomingCall("x", "refund", "payments.external", trypact.Kind.SAGA, operation)
    await asyncio.to_thread(refunds.fence.skip, call)

    await cli(harness, "tx retry x --reason r")

    tx = await refunds.until(lambda tx: "BRANCH_SKIPPED" in tx.branches[1].reason)
    assert (tx.decided, tx.stuck) == (False, True)
    assert "Repeat the command that has closed" in await explained(harness)
    assert "has begun to" in (await cli(harness, COMMANDS[OTHER[decision]], 5)).error
    await cli(harness, COMMANDS[decision])


async def test_retry_that_waits_for_a_paused_participant_is_never_sent(
    harness: Harness, refunds: Refunds
) -> None:
    await refunds.start()
    runs = refunds.runs
    for line in ("participant limit payments 0", "tx retry x", "tx pause x"):
        await cli(harness, f"{line} --reason r")

    await cli(harness, COMMANDS["cancel"])

    for line in ("participant limit payments --reset", "tx resume x"):
        await cli(harness, f"{line} --reason r")
    await refunds.until(lambda tx: not tx.is_open)
    assert (refunds.runs, refunds.stock) == (runs, ["try", "cancel"])


async def test_confirm_of_other_branches_closes_no_row(harness: Harness, refunds: Refunds) -> None:
    await refunds.start()

    await cli(harness, "tx confirm x refund --for-pivot --reason r", 2)

    await cli(harness, COMMANDS["cancel"])


async def test_pivot_is_called_again_when_its_participant_cannot_skip(harness: Harness) -> None:
    scripted = harness.participant
    scripted.serves_inspect, scripted.serves_skip = True, False
    scripted.on("refund", "Try", errs("FAILURE_HANDLER_FAILED", "raised"))
    await harness.execute(branch("refund", SAGA, pivot=True), wait_until="WAIT_UNTIL_BEGUN")
    await harness.coordinator._driver.wait("x", lambda tx: tx.stuck)

    assert "does not serve Skip" in (await cli(harness, COMMANDS["cancel"], 5)).error

    scripted.on("refund", "Try", ok())
    await cli(harness, "tx retry x --reason r")
    tx = await harness.coordinator._driver.wait("x", lambda tx: tx.decided)
    assert tx.decision is Decision.CONFIRM


async def test_console_recommends_the_interrupted_command_and_offers_no_other(
    refunds: Refunds, browser: Browser
) -> None:
    await refunds.start()
    address = "/command/cancel-for-pivot?xid=x"
    with pytest.MonkeyPatch.context() as patch:
        lose_answers_of_skips(refunds, patch)
        assert "has not acknowledged" in (await browser.submit(address, reason="r")).text

    page = await browser.open("/transaction?xid=x")
    assert "The pivot is not called again. Cancel in place of the pivot" in page
    assert "Confirm in place" not in page
    assert "Retry now" not in page
    assert (await browser.submit(address, reason="r")).status_code == 303
    assert (await refunds.until(lambda tx: tx.decided)).decision is Decision.CANCEL


async def test_console_shows_that_the_pivot_has_decided_otherwise(
    refunds: Refunds, browser: Browser
) -> None:
    await refunds.start()
    complete(refunds, Ok())

    response = await browser.submit("/command/cancel-for-pivot?xid=x", reason="r")

    assert "is confirmed, because its pivot has succeeded" in text_of(response.text)
