"""Participants that fail, hang or answer invalidly, as initiators and operators see them."""

import asyncio
from typing import Any

import grpc
import pytest
from structlog.testing import capture_logs
from trypact.v1 import admin_pb2, initiator_pb2
from trypact.v1.transaction_pb2 import Answer, HandlerException
from trypact_coordinator.core.transaction import Failure, Operation
from trypact_coordinator.explanation_text import as_text

from tests.support.cli import run
from tests.support.harness import MESSAGE, NOTICE, Harness, branch
from tests.support.scripted_participant import (
    Script,
    ScriptedParticipant,
    aborts,
    errs,
    hangs,
    ok,
    refuses,
    retries,
    says,
)
from tests.support.waiting import until

CONFIRMED, CANCELLED = 4, 5


async def show(harness: Harness) -> Any:
    return await harness.admin.ShowTransaction(admin_pb2.ShowTransactionRequest(xid="x"))


async def until_stuck(harness: Harness, branch_id: str, operation: str, calls: int) -> Any:
    """Return what ShowTransaction returns when the branch is stuck."""
    await harness.participant.called(branch_id, operation, calls)
    while True:
        shown = await show(harness)
        if shown.transaction.summary.stuck_reason:
            return shown


@pytest.mark.parametrize("operation", ["Try", "Confirm"])
@pytest.mark.parametrize(
    ("script", "last_error"),
    [
        (says(b"\xff\xffgarbage"), "INVALID_ANSWER: 9 bytes are not a valid"),
        (says(Answer()), "INVALID_ANSWER: the answer has none"),
        (ok(b"x" * 65_537), "INVALID_ANSWER: the result has 65537 bytes"),
        (aborts(grpc.StatusCode.UNAVAILABLE, "gone"), "UNAVAILABLE: gone"),
        (retries(1, "busy"), "busy"),
    ],
)
async def test_invalid_answer_is_retried_and_shown(
    harness: Harness, operation: str, script: Script, last_error: str
) -> None:
    harness.participant.on("b", operation, script, ok())

    outcome = await harness.execute(branch())

    assert outcome.state == CONFIRMED
    assert harness.participant.count("b", operation) == 2
    timeline = (await show(harness)).transaction.timeline
    assert any(entry.detail.startswith(last_error) for entry in timeline)


@pytest.mark.parametrize(
    ("failure", "message", "advice"),
    [
        (Failure.DATABASE_UNAVAILABLE, "数据库连接失败", "Check the database of inventory."),
        (Failure.HANDLER_FAILED, "Zeiger ist null", "Deploy a fix for the handler of inventory"),
        # The wording suggests other causes than the code.
        (Failure.HANDLER_FAILED, "the participant's database", "Deploy a fix for the handler"),
        (Failure.DATABASE_UNAVAILABLE, "the handler raised KeyError", "Check the database of"),
        (Failure.PARTICIPANT_ERROR, "UNAVAILABLE: Connection refused", "Check the log of"),
    ],
)
async def test_advice_follows_the_code_of_a_failure_whatever_its_wording(
    harness: Harness, failure: Failure, message: str, advice: str
) -> None:
    harness.participant.on("b", "Try", errs(failure, message), errs(failure, message), hangs())

    await harness.execute(branch(), wait_until=initiator_pb2.WAIT_UNTIL_BEGUN)
    await harness.participant.called("b", "Try", 3)
    shown = await show(harness)

    assert f"What to do: {advice}" in as_text(shown.explanation)
    assert message in as_text(shown.explanation)
    [failing] = shown.transaction.branches
    assert (failing.last_answer, failing.failure) == (admin_pb2.ANSWER_KIND_UNKNOWN, failure)
    entry = shown.transaction.timeline[-1]
    assert (entry.kind, entry.failure) == (admin_pb2.ENTRY_KIND_ANSWERED, failure)


def raises(text: str) -> Script:
    exception = HandlerException(type="E", file=f"{text}.py", line=7, message=f"private {text}")
    error = Answer.Error(failure="FAILURE_HANDLER_FAILED", message="raised E", exception=exception)
    return says(Answer(error=error))


@pytest.mark.parametrize(
    ("later", "file"),
    [(raises("second"), "second.py"), (errs(Failure.HANDLER_FAILED, "raised E"), ""), (ok(), "")],
)
async def test_exception_is_shown_only_until_the_next_answer(
    harness: Harness, later: Script, file: str
) -> None:
    harness.participant.on("b", "Confirm", raises("first"), later, hangs())

    async def has_both_answers() -> bool:
        timeline = (await show(harness)).transaction.timeline
        return sum(entry.operation == Operation.CONFIRM for entry in timeline) >= 2

    with capture_logs() as logs:
        await harness.execute(branch(), wait_until=initiator_pb2.WAIT_UNTIL_BEGUN)
        await until(has_both_answers)
    shown = await show(harness)

    assert shown.transaction.branches[0].exception.file == file
    assert "private" not in f"{shown} {logs}"


@pytest.mark.real_time
async def test_tx_show_and_explain_print_the_details_of_an_exception_once(harness: Harness) -> None:
    harness.participant.on("b", "Confirm", raises("wallet"))
    await harness.execute(branch(), xid="x")

    for command in ("show", "explain"):
        result = await run("tx", command, "x", "--payloads", server=harness.server.address)
        for text in ("wallet.py:7", "Instance", "private wallet"):
            assert result.out.count(text) == 1, result.out


@pytest.mark.real_time
async def test_hanging_participant_is_called_again_after_timeout(harness: Harness) -> None:
    await harness.shorten_call_timeout()
    harness.participant.on("b", "Confirm", hangs(), ok())

    outcome = await harness.execute(branch())

    assert outcome.state == CONFIRMED
    events = [entry.event for entry in (await show(harness)).transaction.timeline]
    assert "confirm unknown" in events


@pytest.mark.real_time
async def test_answer_after_timeout_is_ignored(harness: Harness) -> None:
    release = asyncio.Event()
    finished = asyncio.Event()

    async def late(request: Any, context: Any) -> Answer:
        try:
            await release.wait()
        finally:
            finished.set()
        return Answer(refused=Answer.Refused(reason="too late to matter"))

    await harness.shorten_call_timeout()
    harness.participant.on("b", "Try", late, ok(b"second"))

    outcome = await harness.execute(branch())
    release.set()
    await finished.wait()

    assert (outcome.state, outcome.branches[0].result) == (CONFIRMED, b"second")
    waited = await harness.transactions.Wait(initiator_pb2.WaitRequest(xid="x"))
    assert waited.outcome.state == CONFIRMED


async def test_restarted_participant_is_called_at_its_new_endpoint(harness: Harness) -> None:
    harness.participant.on("b", "Confirm", hangs())
    executing = asyncio.create_task(harness.execute(branch()))
    await harness.participant.called("b", "Confirm")

    await harness.participant.die()
    async with ScriptedParticipant() as reborn:
        await harness.register(reborn.endpoint)

        assert (await executing).state == CONFIRMED
        assert reborn.count("b", "Confirm") == 1


async def test_refused_confirm_is_stuck_at_once(harness: Harness) -> None:
    harness.participant.on("b", "Confirm", refuses("no such reservation"))

    await harness.execute(branch(), wait_until=initiator_pb2.WAIT_UNTIL_DECIDED)
    shown = await until_stuck(harness, "b", "Confirm", 1)

    reason = shown.transaction.summary.stuck_reason
    assert reason == "inventory: Confirm of b: no such reservation"
    assert "inventory refused" in as_text(shown.explanation)
    assert "`trypact tx skip-branch x b --reason ...`" in as_text(shown.explanation)
    # The search uses the journal, which is updated slightly later.
    stuck = admin_pb2.ListTransactionsRequest(filter="stuck=true")
    while not (found := await harness.admin.ListTransactions(stuck)).transactions:
        pass
    assert [tx.xid for tx in found.transactions] == ["x"]


async def test_stuck_confirm_continues_after_retry_command(
    harness: Harness,
) -> None:
    gone = aborts(grpc.StatusCode.UNAVAILABLE, "gone")
    harness.participant.on("b", "Confirm", gone, gone, gone, ok())

    await harness.execute(branch(), wait_until=initiator_pb2.WAIT_UNTIL_DECIDED)
    shown = await until_stuck(harness, "b", "Confirm", 3)
    assert shown.transaction.branches[0].attempts == 3
    assert shown.transaction.branches[0].HasField("first_failure_at")

    await harness.admin.RetryTransaction(
        admin_pb2.RetryTransactionRequest(xid="x", reason="mended", actor="ann")
    )
    waited = await harness.transactions.Wait(initiator_pb2.WaitRequest(xid="x"))
    assert waited.outcome.state == CONFIRMED


async def test_message_is_delivered_until_acknowledged(harness: Harness) -> None:
    harness.participant.on("m", "Deliver", aborts(grpc.StatusCode.UNKNOWN, "?"), ok())

    outcome = await harness.execute(branch(), branch("m", MESSAGE))
    await harness.participant.called("m", "Deliver", 2)

    assert outcome.state == CONFIRMED


async def test_refused_notice_does_not_affect_transaction(harness: Harness) -> None:
    harness.participant.on("n", "Deliver", refuses("no such number"))

    outcome = await harness.execute(branch(), branch("n", NOTICE))
    await harness.participant.called("n", "Deliver")

    assert outcome.state == CONFIRMED
    assert not (await show(harness)).transaction.summary.stuck_reason


async def test_participant_reason_is_shortened_to_its_limit(harness: Harness) -> None:
    harness.participant.on("b", "Try", refuses("r" * 5_000))

    outcome = await harness.execute(branch())

    assert outcome.state == CANCELLED
    assert len(outcome.reason.encode()) == 1024
    assert outcome.reason.endswith("…")
