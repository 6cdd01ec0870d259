"""Requests that arrive at another coordinator than the one that drives their transaction."""

import asyncio
from collections.abc import AsyncIterator
from typing import NamedTuple

import grpc.aio
import pytest
import pytest_asyncio
import trypact
from trypact._shared.protocol import channels
from trypact._shared.protocol.metadata import REVISION_KEY
from trypact._shared.protocol.revision import REVISION
from trypact.v1 import admin_pb2, admin_pb2_grpc, initiator_pb2
from trypact_coordinator.audit import AuditQuery

from tests.support.harness import Harness, branch, refused, run_harness
from tests.support.scripted_participant import hangs
from tests.support.shared_store import SharedStore
from tests.support.waiting import SECONDS_MAX

CONFIRMED = 4
LAST = ((1 << 63) - 1, 0, 0)


class Pair(NamedTuple):
    """Two coordinators of one journal. All transactions are started at the first one."""

    driving: Harness
    other: Harness


@pytest_asyncio.fixture
async def pair() -> AsyncIterator[Pair]:
    store = SharedStore()
    async with (
        run_harness(store, name="driving") as driving,
        run_harness(store, name="other", registers=False) as other,
    ):
        yield Pair(driving, other)


async def test_interactive_transaction_continues_at_another_coordinator(pair: Pair) -> None:
    await pair.driving.begin("17")
    await pair.other.try_(branch("b"), "17")
    await pair.other.try_(branch("sell/c"), "17")
    end = initiator_pb2.EndCallRequest(
        xid="17", call_id="sell", branch_ids=["sell/c"], caller_run_id="order"
    )
    await pair.other.transactions.EndCall(end)
    commit = initiator_pb2.CommitRequest(
        xid="17", branch_ids=["b"], call_ids=["sell"], run_id="order"
    )
    outcome = (await pair.other.transactions.Commit(commit)).outcome

    assert (outcome.xid, outcome.state) == ("17", CONFIRMED)
    assert pair.driving.participant.count("b", "Try") == 1


async def test_forwarded_commit_is_checked_for_its_participants(pair: Pair) -> None:
    await pair.driving.begin("17")
    commit = initiator_pb2.CommitRequest(xid="17", requires=["account"])

    with refused("FAILED_PRECONDITION", "PARTICIPANT_MISSING"):
        await pair.other.transactions.Commit(commit)


async def test_forwarded_request_keeps_its_revision_when_the_first_coordinator_is_newer(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(channels, "REVISION", REVISION + 1)
    await pair.driving.begin("17")
    commit = initiator_pb2.CommitRequest(xid="17", branch_ids=["b"])

    await pair.other.try_(branch("b"), "17")
    reply = await pair.other.transactions.Commit(commit, metadata=((REVISION_KEY, str(REVISION)),))

    assert reply.outcome.state == CONFIRMED


async def test_repeated_execute_joins_the_transaction_of_another_coordinator(pair: Pair) -> None:
    release = pair.driving.participant.hold("b", "Try")
    first = asyncio.create_task(pair.driving.execute(branch("b"), xid="17"))
    await pair.driving.participant.called("b", "Try")

    repeated = asyncio.create_task(pair.other.execute(branch("b"), xid="17"))
    with refused("ALREADY_EXISTS", "XID_CONFLICT"):
        await pair.other.execute(branch("c"), xid="17")
    release.set()

    assert await repeated == await first


async def test_client_repeats_a_request_of_its_stream_as_a_unary_call(pair: Pair) -> None:
    await pair.driving.begin("17")
    async with (
        trypact.Client(pair.other.server.address, request_timeout=SECONDS_MAX) as client,
        client.transaction("test", xid="17") as tx,
    ):
        await tx.try_("inventory.reserve", id="b")

    assert tx.outcome.confirmed


async def test_operator_command_is_forwarded(pair: Pair) -> None:
    await pair.driving.begin("17")
    pause = admin_pb2.PauseTransactionRequest(xid="17", reason="a test", actor="ann")
    await pair.other.admin.PauseTransaction(pause)

    request = admin_pb2.ShowTransactionRequest(xid="17")
    assert (await pair.driving.admin.ShowTransaction(request)).transaction.summary.paused
    (row,) = await pair.other.coordinator.audit.find(AuditQuery(), LAST, 9)
    assert (row.chain, row.entry.actor, row.entry.command) == (1, "ann", "pause")
    assert (row.entry.client, row.entry.peer[:15]) == ("coordinator", "ipv4:127.0.0.1:")


@pytest.mark.parametrize("forged", ["ipv4:10.0.0.7:1", f"{'0' * 64} ipv4:10.0.0.7:1"])
async def test_audit_ignores_a_client_that_claims_to_forward(pair: Pair, forged: str) -> None:
    await pair.driving.begin("17")
    options = [("grpc.primary_user_agent", "trypact-coordinator")]
    async with grpc.aio.insecure_channel(pair.driving.server.address, options) as channel:
        await admin_pb2_grpc.AdminServiceStub(channel).PauseTransaction(
            admin_pb2.PauseTransactionRequest(xid="17", reason="a test"),
            metadata=(("trypact-forwarded", forged), ("x-forwarded-for", "10.0.0.7")),
        )

    (row,) = await pair.driving.coordinator.audit.find(AuditQuery(), LAST, 9)
    assert row.entry.client == "api"
    assert "10.0.0.7" not in repr(row)


async def test_forwarded_request_is_not_forwarded_again(pair: Pair) -> None:
    await pair.driving.begin("17")
    request = initiator_pb2.CommitRequest(xid="17")

    with refused("UNAVAILABLE", "HELD_ELSEWHERE") as errors:
        await pair.other.transactions.Commit(request, metadata=(("trypact-forwarded", "1"),))
    assert errors[0].retry_after_ms == 200


async def test_request_is_rejected_while_the_driving_coordinator_is_unreachable(pair: Pair) -> None:
    await pair.driving.begin("17")
    await pair.driving.server.stop(0)

    with refused("UNAVAILABLE", "HELD_ELSEWHERE"):
        await pair.other.transactions.Commit(initiator_pb2.CommitRequest(xid="17"))


async def test_request_is_rejected_when_the_driving_coordinator_stops_during_it(
    pair: Pair,
) -> None:
    pair.driving.participant.on("b", "Try", hangs())
    await pair.driving.begin("17")
    forwarded = asyncio.create_task(pair.other.try_(branch("b"), "17"))
    await pair.driving.participant.called("b", "Try")
    await pair.driving.server.stop(0)

    with refused("UNAVAILABLE", "HELD_ELSEWHERE"):
        await forwarded
