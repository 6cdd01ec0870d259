"""Wakes, extensions and provisional results on the wire, at either of two coordinators."""

import asyncio
from collections.abc import AsyncIterator
from typing import NamedTuple

import httpx
import pytest
from trypact._shared.protocol import limits
from trypact.v1 import initiator_pb2, transaction_pb2

from tests.support.harness import SAGA, Harness, branch, refused, run_harness
from tests.support.http_api import problem, serve_http
from tests.support.scripted_participant import hangs, ok, pends, says
from tests.support.shared_store import SharedStore
from tests.support.waiting import until

HOUR_MS = 3_600_000
PAGE = b'{"url":"https://pay.example/1"}'


class Shop(NamedTuple):
    """Two coordinators. The first drives the unpaid order "x", whose stock expires in two hours."""

    driving: Harness
    other: Harness
    # The HTTP API of the other coordinator.
    http: httpx.AsyncClient
    placed: transaction_pb2.TransactionOutcome


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    store = SharedStore()
    async with (
        run_harness(store, name="driving") as driving,
        run_harness(store, name="other", registers=False) as other,
        serve_http(other) as http,
    ):
        expires_at_us = driving.coordinator.clock.now() + 2 * HOUR_MS * 1000
        reserved = transaction_pb2.Answer(ok={"expires_at_us": expires_at_us})
        driving.participant.on("stock", "Try", says(reserved))
        driving.participant.on("pay", "Try", pends(PAGE), ok(b'"receipt"'))
        placed = await driving.execute(
            branch("stock"),
            branch("pay", SAGA),
            wait_until=initiator_pb2.WAIT_UNTIL_PENDING,
            timeout_ms=HOUR_MS // 2,
        )
        yield Shop(driving, other, http, placed)


async def test_unpaid_order_has_its_page_and_its_deadline(shop: Shop) -> None:
    order = (await shop.http.get("x")).json()

    pay = order["branches"][1]
    assert (pay["state"], pay["result"]) == ("trying", {"url": "https://pay.example/1"})
    assert shop.placed.branches[1].result == PAGE
    created_at = (await shop.driving.coordinator.initiators.get("x")).created_at
    assert order["deadline_us"] == shop.placed.deadline_us == created_at + HOUR_MS * 500


@pytest.mark.parametrize("name", ["pay", "inventory.reserve"])
@pytest.mark.long
async def test_wake_at_another_coordinator_confirms_a_paid_order(shop: Shop, name: str) -> None:
    woken = await shop.http.post(f"x/branches/{name}/wake")

    assert woken.json() == {"decision": "undecided", "accepted": True}
    outcome = (await shop.other.transactions.Wait(initiator_pb2.WaitRequest(xid="x"))).outcome
    assert (outcome.branches[1].result, outcome.deadline_us) == (b'"receipt"', 0)
    again = await shop.http.post(f"x/branches/{name}/wake")
    assert again.json() == {"decision": "confirm", "accepted": False}


async def test_wake_accepts_a_foreign_xid_but_no_typo_in_its_branch(shop: Shop) -> None:
    for xid in ("unknown", "", "not an xid", "x" * 4096):
        wake = initiator_pb2.ReportBranchRequest(xid=xid, branch_id="pay")
        reply = await shop.other.transactions.ReportBranch(wake)
        assert (reply.decision, reply.accepted) == (transaction_pb2.DECISION_UNKNOWN, False)
    assert (await shop.http.post("not%20an%20xid/branches/pay/wake")).status_code == 200

    assert problem(await shop.http.post("x/branches/pya/wake")) == (404, "UNKNOWN_BRANCH")


@pytest.mark.long
async def test_extension_and_wake_survive_a_takeover(shop: Shop) -> None:
    shop.driving.participant.on("pay", "Try", hangs())
    extended = await shop.http.post("x/extend", json={"timeout_ms": HOUR_MS})
    await shop.http.post("x/branches/pay/wake")

    await shop.driving.coordinator.stop(0)

    async def is_taken_over() -> bool:
        return "x" in shop.other.coordinator._driver

    await until(is_taken_over)
    deadline_us = (await shop.http.get("x")).json()["deadline_us"]
    assert deadline_us == extended.json()["deadline_us"] == shop.placed.deadline_us + HOUR_MS * 500
    await shop.driving.participant.called("pay", "Try", times=2)


async def test_extension_is_rejected_beyond_a_reservation_or_its_limit(shop: Shop) -> None:
    async def extend(timeout_ms: int, xid: str = "x") -> tuple[int, str]:
        return problem(await shop.http.post(f"{xid}/extend", json={"timeout_ms": timeout_ms}))

    assert await extend(limits.TIMEOUT_MS_MAX) == (409, "NOT_EXTENDABLE")
    assert await extend(limits.TIMEOUT_MS_MAX + 1) == await extend(0) == (400, "INVALID_ARGUMENT")
    assert await extend(HOUR_MS, "unknown") == (404, "UNKNOWN_TRANSACTION")
    with refused("FAILED_PRECONDITION", "NOT_EXTENDABLE"):
        request = initiator_pb2.ExtendRequest(xid="x", timeout_ms=3 * HOUR_MS)
        await shop.other.transactions.Extend(request)
    await shop.http.post("x/rollback")
    assert await extend(HOUR_MS) == (409, "TRANSACTION_CANCELLED")


async def test_withdrawal_returns_when_the_reservation_is_released(shop: Shop) -> None:
    participant = shop.driving.participant
    release = participant.hold("stock", "Cancel")
    withdrawing = asyncio.create_task(shop.http.post("x/rollback"))
    await participant.called("stock", "Cancel")
    assert (await shop.http.get("x")).json()["decision"] == "cancel"

    release.set()

    stock, pay = (await withdrawing).json()["branches"]
    assert (stock["state"], pay["result"]) == ("cancelled", None)
    assert {each.call.cause for name, each in participant.calls if name == "Cancel"} == {
        "withdrawn"
    }


@pytest.mark.long
async def test_withdrawal_succeeds_within_a_short_timeout_when_a_cancel_hangs(shop: Shop) -> None:
    shop.driving.participant.on("stock", "Cancel", hangs())
    item = {"id": 1, "rollback": {"xid": "x"}, "timeout_ms": 4_000}
    stream = shop.driving.transactions.ExecuteStream()
    await stream.write(initiator_pb2.ExecuteStreamRequest(items=[item]))

    unary = await shop.other.transactions.Rollback(
        initiator_pb2.RollbackRequest(xid="x"), timeout=4
    )

    [streamed] = (await stream.read()).items
    stream.cancel()
    assert unary.outcome.decision == transaction_pb2.DECISION_CANCEL
    assert streamed.rollback.outcome.decision == transaction_pb2.DECISION_CANCEL
