"""Branches in back-off are retried when their participant reconnects."""

import asyncio

import grpc
from msgspec.structs import replace
from trypact.v1 import initiator_pb2
from trypact_coordinator.core.transaction import State
from trypact_coordinator.runtime.dispatch.dispatcher import UNRESPONSIVE_FAILURES

from tests.support.harness import POLICY, Harness, branch, run_harness
from tests.support.scripted_participant import ScriptedParticipant, aborts, ok
from tests.support.waiting import SECONDS_MAX

UNAVAILABLE = aborts(grpc.StatusCode.UNAVAILABLE, "the network is down")


async def test_stuck_branch_is_retried_when_participant_registers(harness: Harness) -> None:
    async with ScriptedParticipant() as stopped:
        await harness.register(stopped.endpoint, "coupon")
        await harness.begin()
        await harness.try_(branch("stock"))
        await harness.try_(branch("used", action="coupon.reserve"))
    # Its Confirm fails, because the endpoint is closed, until the branch is stuck.
    await commit_until_stuck(harness)
    coordinator = harness.coordinator
    await coordinator.registry.deregister("coupon", "coupon-1")

    async with ScriptedParticipant() as restarted:
        await harness.register(restarted.endpoint, "coupon")
        settled = await coordinator._driver.wait("x", lambda tx: tx.settled)

    assert settled.state is State.CONFIRMED
    assert ("coordinator", "coupon has reconnected") in [
        (entry.actor, entry.detail) for entry in settled.timeline
    ]


async def test_stuck_branch_is_retried_when_participant_restarts_at_its_address(
    harness: Harness,
) -> None:
    """The connection to the stopped process is in gRPC's back-off when the new one registers."""
    async with ScriptedParticipant() as stopped:
        await harness.register(stopped.endpoint, "coupon")
        await harness.begin()
        await harness.try_(branch("used", action="coupon.reserve"))
    await commit_until_stuck(harness)

    async with ScriptedParticipant(port=stopped.port) as restarted:
        await harness.register(restarted.endpoint, "coupon")
        async with asyncio.timeout(SECONDS_MAX):
            settled = await harness.coordinator._driver.wait("x", lambda tx: tx.settled)

    assert settled.state is State.CONFIRMED


async def test_stuck_branch_is_retried_when_participant_answers_again() -> None:
    """The participant was only unreachable, and does not register again."""
    failures = UNRESPONSIVE_FAILURES
    policy = replace(POLICY, attempts_until_stuck=failures)
    async with run_harness(policy=policy) as harness, ScriptedParticipant() as coupon:
        coupon.on("used", "Confirm", *[UNAVAILABLE] * failures, ok())
        await harness.register(coupon.endpoint, "coupon")
        await harness.begin()
        await harness.try_(branch("used", action="coupon.reserve"))
        await commit_until_stuck(harness)

        await harness.execute(branch("another", action="coupon.reserve"), xid="y")
        settled = await harness.coordinator._driver.wait("x", lambda tx: tx.settled)

    assert settled.state is State.CONFIRMED
    assert ("coordinator", "coupon has reconnected") in [
        (entry.actor, entry.detail) for entry in settled.timeline
    ]


async def commit_until_stuck(harness: Harness) -> None:
    decided = initiator_pb2.WAIT_UNTIL_DECIDED
    tried = [each.spec.id for each in (await harness.coordinator.initiators.get("x")).branches]
    commit = initiator_pb2.CommitRequest(xid="x", branch_ids=tried, wait_until=decided)
    await harness.transactions.Commit(commit)
    while not (await harness.coordinator.initiators.get("x")).stuck:  # noqa: ASYNC110 - there is no event
        await asyncio.sleep(0)
