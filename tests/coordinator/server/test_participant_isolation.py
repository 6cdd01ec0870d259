"""Failures of one participant or action do not affect the others."""

import asyncio

import pytest
from msgspec.structs import replace
from trypact.v1 import initiator_pb2
from trypact_coordinator.core.transaction import AnswerKind, Failure
from trypact_coordinator.runtime.dispatch.dispatcher import UNRESPONSIVE_FAILURES
from trypact_coordinator.runtime.settings import RuntimeSettings

from tests.support.harness import (
    POLICY,
    SHORT_CALL_TIMEOUT_MS,
    Harness,
    branch,
    run_harness,
)
from tests.support.scripted_participant import ScriptedParticipant, errs, hangs, says
from tests.support.waiting import until

pytestmark = pytest.mark.long

CONFIRMED, CANCELLED = 4, 5
SETTINGS = RuntimeSettings()


def request_to_hanging(number: int, timeout_ms: int) -> initiator_pb2.ExecuteRequest:
    return initiator_pb2.ExecuteRequest(
        begin=initiator_pb2.Begin(xid=f"hanging{number}", name="test", timeout_ms=timeout_ms),
        branches=[branch("hanging", action="coupon.reserve")],
        wait_until=initiator_pb2.WAIT_UNTIL_DECIDED,
    )


async def test_hanging_participant_does_not_delay_others() -> None:
    concurrency = SETTINGS.participant_concurrency * 7 // 8
    policy = replace(POLICY, call_timeout_ms=100_000)
    async with run_harness(policy=policy) as harness, ScriptedParticipant() as hanging:
        await harness.register(hanging.endpoint, "coupon")
        release = hanging.hold("hanging", "Try")
        waiting = [
            harness.transactions.Execute(request_to_hanging(number, 100_000))
            for number in range(concurrency + 50)
        ]
        queue_status = harness.coordinator.operators.queue_status
        await until(
            lambda: (
                queue_status("coupon").in_flight == concurrency
                and queue_status("coupon").queued > 0
            ),
            period_s=0,
        )

        for number in range(20):
            assert (await harness.execute(branch(), xid=f"healthy{number}")).state == CONFIRMED
            assert queue_status("coupon").in_flight <= SETTINGS.participant_concurrency

        release.set()
        assert not any([(await one).outcome.reason for one in waiting])


async def test_hanging_participant_is_unresponsive(harness: Harness) -> None:
    async with ScriptedParticipant() as hanging:
        await harness.register(hanging.endpoint, "coupon", SHORT_CALL_TIMEOUT_MS)
        hanging.on("hanging", "Try", hangs())
        waiting = [
            harness.transactions.Execute(request_to_hanging(number, 5_000))
            for number in range(UNRESPONSIVE_FAILURES)
        ]
        queue_status = harness.coordinator.operators.queue_status
        await until(lambda: queue_status("coupon").is_unresponsive, period_s=0)
        outcomes = [(await one).outcome for one in waiting]
        assert {outcome.reason.partition(";")[0] for outcome in outcomes} == {"the deadline passed"}


async def test_failing_confirm_does_not_defer_new_transactions() -> None:
    """A handler with a bug responds, so its participant is not unresponsive."""
    failures = 2 * UNRESPONSIVE_FAILURES
    policy = replace(POLICY, attempts_until_stuck=failures)
    async with run_harness(policy=policy) as harness:
        failed = errs(Failure.HANDLER_FAILED, "KeyError")
        harness.participant.on("bug", "Confirm", *[failed] * failures)
        await harness.execute(branch("bug"), wait_until=initiator_pb2.WAIT_UNTIL_DECIDED)
        async with asyncio.timeout(60):
            while not (await harness.coordinator.initiators.get("x")).stuck:  # noqa: ASYNC110 - there is no event
                await asyncio.sleep(0)

        for number in range(5):
            assert (await harness.execute(branch(), xid=f"healthy{number}")).state == CONFIRMED
            settled = await harness.coordinator.initiators.get(f"healthy{number}")
            assert not [entry for entry in settled.timeline if entry.answer is AnswerKind.RETRY]


@pytest.mark.one_case
@pytest.mark.parametrize("call_stream", [True, False])
async def test_participant_is_unresponsive_when_no_reply_can_be_decoded(
    harness: Harness, call_stream: bool
) -> None:
    async with ScriptedParticipant(call_stream=call_stream) as garbled:
        garbled.on("b", "Try", says(b"\xff\xffgarbage"))
        await harness.register(garbled.endpoint, "coupon")
        for number in range(UNRESPONSIVE_FAILURES):
            await harness.execute(
                branch(action="coupon.reserve"),
                xid=f"x{number}",
                wait_until=initiator_pb2.WAIT_UNTIL_BEGUN,
            )

        queue_status = harness.coordinator.operators.queue_status
        await until(lambda: queue_status("coupon").is_unresponsive, period_s=0)
