"""An initiator does not wait for a stuck branch, over gRPC or over HTTP."""

import asyncio
import time

import httpx
import pytest
import trypact
from trypact.v1 import admin_pb2, transaction_pb2
from trypact_coordinator.runtime.transactions.wait_conditions import STUCK_WAIT_SECONDS

from tests.support.harness import POLICY, SAGA, Harness, branch, run_harness
from tests.support.http_api import ORDER, RESERVE, serve_http
from tests.support.scripted_participant import ok, refuses, retries
from tests.support.shared_store import SharedStore
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.long

PATIENT = {"prefer": "wait=300"}


async def test_client_gets_the_decision_when_a_branch_is_stuck(
    harness: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    harness.participant.on("reserve", "Confirm", retries(0))
    harness.participant.on("reserve", "Cancel", refuses("gone"))
    harness.participant.on("refused", "Try", refuses("sold out"))
    reserve, refused = (trypact.tcc("inventory.reserve", id=id_) for id_ in ("reserve", "refused"))

    async with (
        asyncio.timeout(SECONDS_MAX),
        trypact.Client(harness.server.address, request_timeout=4 * SECONDS_MAX) as client,
    ):
        outcomes = [await client.execute("order", [reserve], xid="x") for _ in range(2)]
        async with client.transaction("order", xid="y") as tx:
            await tx.try_("inventory.reserve")
        started_at = time.monotonic()
        outcomes.append(await client.wait("y"))
        assert time.monotonic() - started_at > STUCK_WAIT_SECONDS / 2
        with pytest.raises(trypact.TransactionCancelled) as cancelled:
            await client.execute("order", [reserve, refused], wait_until="settled")

    assert [(each.confirmed, each.settled) for each in outcomes] == [(True, False)] * 3
    assert cancelled.value.outcome.state is trypact.State.CANCELLING
    assert caplog.text.count("but not settled") == 5


async def test_wait_continues_when_a_stuck_pivot_leaves_the_transaction_undecided(
    harness: Harness,
) -> None:
    harness.participant.on("pivot", "Try", *[retries(0)] * POLICY.attempts_until_stuck, ok())
    executing = asyncio.create_task(harness.execute(branch("pivot", SAGA, pivot=True)))
    await harness.participant.called("pivot", "Try")
    await harness.coordinator._driver.wait("x", lambda tx: tx.stuck)

    await harness.admin.RetryTransaction(admin_pb2.RetryTransactionRequest(xid="x", reason="r"))

    assert (await executing).state == transaction_pb2.TRANSACTION_STATE_CONFIRMED


async def test_response_lacks_the_stuck_field_when_the_transaction_is_undecided(
    harness: Harness, http: httpx.AsyncClient
) -> None:
    harness.participant.on("reserve", "Try", retries(0))
    order = {
        "name": "order",
        "branches": [{**RESERVE, "id": "reserve", "kind": "saga", "pivot": True}],
    }
    begun = await http.put("x?until=begun", json=order)
    await harness.coordinator._driver.wait("x", lambda tx: tx.stuck)

    waited = await http.put("x", json=order, headers={"prefer": "wait=1"})

    for response in begun, waited:
        assert (response.status_code, response.json()["decision"]) == (202, "undecided")
        assert "stuck_after_decision" not in response.json()


async def test_stuck_confirm_has_the_status_202_even_if_the_request_is_forwarded() -> None:
    store = SharedStore()
    async with (
        run_harness(store) as first,
        run_harness(store, registers=False, name="second") as second,
        serve_http(first) as one,
        serve_http(second) as other,
        asyncio.timeout(SECONDS_MAX),
    ):
        first.participant.on("reserve", "Confirm", refuses("gone"))
        await one.put("y/branches/reserve", json=RESERVE)
        for http in (one, other):
            for response in await asyncio.gather(
                http.put("x", json=ORDER, headers=PATIENT),
                http.post("y/commit", json={"branches": ["reserve"]}, headers=PATIENT),
            ):
                assert (response.status_code, response.json()["state"]) == (202, "confirming")
                assert response.json()["stuck_after_decision"] is True


async def test_request_for_settlement_gets_202_after_a_pause_when_a_branch_is_stuck(
    harness: Harness, http: httpx.AsyncClient
) -> None:
    harness.participant.on("b", "Cancel", refuses("gone"))
    await http.put("x/branches/b", json=RESERVE)
    started_at = time.monotonic()

    async with asyncio.timeout(SECONDS_MAX):
        response = await http.post("x/rollback?until=settled", headers=PATIENT)

    assert (response.status_code, response.json()["state"]) == (202, "cancelling")
    assert response.json()["stuck_after_decision"] is True
    assert time.monotonic() - started_at > STUCK_WAIT_SECONDS / 2
