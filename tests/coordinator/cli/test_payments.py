"""`trypact tx` for an order that waits for its payment."""

import json
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from trypact.v1 import initiator_pb2, transaction_pb2
from trypact_coordinator.journal.memory import MemoryStore

from tests.support.cli import Result, run
from tests.support.harness import SAGA, Harness, branch, flush_journals, run_harness
from tests.support.scripted_participant import ok
from tests.support.unpaid_order import HOUR_US, place_unpaid_order

pytestmark = [pytest.mark.long, pytest.mark.long_timeouts]
WHY = ("--reason", "ticket 7", "--actor", "ann")


@pytest.fixture
def store() -> MemoryStore:
    return MemoryStore()


@pytest_asyncio.fixture
async def harness(store: MemoryStore) -> AsyncIterator[Harness]:
    async with run_harness(store) as started:
        await place_unpaid_order(started)
        yield started


async def tx(harness: Harness, *arguments: str) -> Result:
    return await run("tx", *arguments, server=harness.server.address, columns="200")


def audited(store: MemoryStore) -> list[tuple[str, ...]]:
    entries = (row.entry for row in store.audit if row.entry.target == "x")
    return [(e.actor, e.command, e.reason, e.result, e.detail) for e in entries]


@pytest.mark.parametrize(
    "command", [("wake", "x"), ("bulk", "wake", "--filter", "open=true", "--yes")]
)
async def test_wake_finds_a_payment_and_is_audited(
    harness: Harness, store: MemoryStore, command: tuple[str, ...]
) -> None:
    harness.participant.on("pay", "Try", ok())
    await flush_journals()

    woken = await tx(harness, *command, *WHY)
    waited = await harness.transactions.Wait(initiator_pb2.WaitRequest(xid="x"))
    again = await tx(harness, "wake", "x", *WHY)

    assert woken.code == 0, woken.err
    assert waited.outcome.decision == transaction_pb2.DECISION_CONFIRM
    assert "nothing to wake" in again.out
    assert audited(store) == [
        ("ann", "wake", "ticket 7", "done", ""),
        ("ann", "wake", "ticket 7", "no effect", ""),
    ]


async def test_extend_moves_the_deadline_once_and_is_audited(
    harness: Harness, store: MemoryStore
) -> None:
    for result in ("timeout is 2h", "unchanged: timeout was already 2h"):
        assert result in (await tx(harness, "extend", "x", "--to", "2h", *WHY)).out

    stored = await harness.coordinator.initiators.get("x")
    assert stored.deadline_at - stored.created_at == 2 * HOUR_US
    assert audited(store) == [
        ("ann", "extend", "ticket 7", "done", "to 2h"),
        ("ann", "extend", "ticket 7", "no effect", "to 2h"),
    ]
    shown = (await tx(harness, "show", "x")).out
    assert "by 1h30m, by ann: ticket 7" in shown
    assert "ago by operator ann; its first timeout was 30 minutes" in shown


@pytest.mark.parametrize(
    ("timeout", "code", "words"),
    [
        ("3d", 5, ["(2h", "the reservation of branch 'stock' expires then", "NOT_EXTENDABLE"]),
        ("10m", 2, ["counts from the start of the transaction, so it must be longer than 30m"]),
        ("31d", 2, ["must be between 1ms and 30d"]),
    ],
)
async def test_extend_explains_a_rejected_timeout(
    harness: Harness, store: MemoryStore, timeout: str, code: int, words: list[str]
) -> None:
    rejected = await tx(harness, "extend", "x", "--to", timeout, *WHY)

    assert rejected.code == code
    assert [each for each in words if each not in rejected.error] == []
    assert [entry[3] for entry in audited(store)] == ["refused"]
    stored = await harness.coordinator.initiators.get("x")
    assert stored.deadline_at - stored.created_at == HOUR_US // 2


async def test_extend_rejects_a_transaction_without_a_deadline(harness: Harness) -> None:
    await harness.execute(branch(), xid="confirmed")
    await tx(harness, "cancel", "x", *WHY)
    pivot = branch("pay", SAGA, pivot=True)
    await harness.execute(pivot, xid="pivot", wait_until=initiator_pb2.WAIT_UNTIL_PENDING)

    for xid, reason in (
        ("confirmed", "ALREADY_CONFIRMED"),
        ("x", "ALREADY_CANCELLED"),
        ("pivot", "PIVOT_SENT"),
    ):
        assert reason in (await tx(harness, "extend", xid, "--to", "1h", *WHY)).error


@pytest.mark.parametrize("command", ["show", "explain"])
async def test_provisional_result_is_shown_only_with_the_payloads_and_masked(
    harness: Harness, command: str
) -> None:
    plain = (await tx(harness, command, "x")).out
    with_payloads = (await tx(harness, command, "x", "--payloads")).out

    assert "of pay, shown with the payloads" in plain
    assert "pay.example" not in plain
    assert "https://pay.example/17" in with_payloads
    assert "hunter2" not in with_payloads


async def test_show_has_the_cause_and_no_provisional_result_after_a_cancel(
    harness: Harness,
) -> None:
    await harness.transactions.Rollback(initiator_pb2.RollbackRequest(xid="x"))

    shown = (await tx(harness, "show", "x", "--payloads", "-o", "json")).out

    assert json.dumps({"handler_cause": "withdrawn"})[1:-1] in shown
    assert "pay.example" not in shown
