"""Pivots, attempt limits and topics with a real coordinator and participants."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import trypact
from sqlalchemy import Connection
from trypact import errors, message, notice, saga, tcc
from trypact._enums import BranchState
from trypact.fence import SqlAlchemyFence, sqlite_engine

from tests.support.waiting import SECONDS_MAX
from tests.support.world import World, freeze


@dataclass
class Office:
    """A participant with scripted saga steps, which records the executed ones."""

    participant: trypact.Participant
    done: list[str] = field(default_factory=list)
    # Errors that the first Tries of a step raise, by branch id.
    answers: dict[str, list[Exception]] = field(default_factory=dict)


def office_of(folder: Path, name: str) -> Office:
    fence = SqlAlchemyFence(sqlite_engine(folder / f"{name}.db"))
    fence.create_tables()
    office = Office(trypact.Participant(name, fence=fence))

    @office.participant.saga("step")
    class Step:
        def try_(self, call: trypact.Call[Any], connection: Connection) -> Any:
            if answers := office.answers.get(call.branch_id):
                raise answers.pop(0)
            office.done.append(call.branch_id)
            return {"number": len(office.done)}

        def cancel(self, call: trypact.Call[Any], connection: Connection) -> None:
            office.done.append(f"{call.branch_id} undone")

    @office.participant.subscribe("order.paid")
    def note_payment(call: trypact.Call[Any], connection: Connection) -> None:
        office.done.append(f"{call.branch_id} says {call.request['order']}")

    return office


@pytest.fixture
async def office(world: World, tmp_path: Path) -> AsyncIterator[Office]:
    office = office_of(tmp_path, "office")
    async with office.participant.serve(coordinator=world.endpoint, grace=0.1) as server:
        await server.wait_registered()
        yield office


def booking() -> list[trypact.Branch]:
    return [
        tcc("bank.freeze", freeze(10), id="seat"),
        saga("office.step", id="rent", after=["seat"]),
        saga("office.step", id="charge", after=["rent"], pivot=True),
        saga("office.step", id="print", after=["charge"]),
        saga("office.step", id="post", after=["print"]),
    ]


async def test_saga_continues_after_its_pivot(client: trypact.Client, office: Office) -> None:
    outcome = await client.execute("trip.book", booking())

    assert office.done == ["rent", "charge", "print", "post"]
    assert outcome.settled
    assert outcome.confirmed
    assert {branch.state for branch in outcome.branches} == {BranchState.CONFIRMED}
    assert outcome.result("post") == {"number": 4}


async def test_saga_is_compensated_when_pivot_refuses(
    world: World, client: trypact.Client, office: Office
) -> None:
    office.answers["charge"] = [trypact.Refuse("card declined")]

    with pytest.raises(trypact.TransactionCancelled) as caught:
        await client.execute("trip.book", booking(), wait_until="settled")

    assert (caught.value.refused_branch_id, caught.value.reason) == ("charge", "card declined")
    assert office.done == ["rent", "rent undone"]
    assert world.bank.account == (100, 0)


async def test_saga_pivot_decides_after_the_deadline(
    world: World, client: trypact.Client, office: Office, monkeypatch: pytest.MonkeyPatch
) -> None:
    office.answers["charge"] = [trypact.RetryLater(2 * SECONDS_MAX)]
    await client.execute("trip.book", booking(), xid="17", timeout=SECONDS_MAX, wait_until="begun")
    await world.until_branch("17", "charge", lambda branch: branch.failures > 0)

    await world.skip_time("17", 2 * SECONDS_MAX, monkeypatch)
    outcome = await client.wait("17")

    assert outcome.confirmed
    assert office.done == ["rent", "charge", "print", "post"]


async def test_transaction_is_cancelled_when_step_exceeds_its_attempts(
    world: World, client: trypact.Client, office: Office
) -> None:
    office.answers["rent"] = [trypact.RetryLater(0.01, "no cars yet") for _ in range(3)]
    branches = [
        tcc("bank.freeze", freeze(10), id="seat"),
        saga("office.step", id="insure", after=["seat"]),
        saga("office.step", id="rent", after=["insure"], attempts=2),
        notice("bank.mail", {"sorry": True}, on="cancel", attempts=1),
    ]

    with pytest.raises(trypact.TransactionCancelled) as caught:
        await client.execute("trip.book", branches, wait_until="settled")

    assert caught.value.reason == "given up after 2 calls: no cars yet"
    assert caught.value.refused_branch_id == ""
    assert office.done == ["insure", "insure undone"]
    assert world.bank.account == (100, 0)


async def test_topic_message_reaches_subscribers_at_begin(
    world: World, client: trypact.Client, office: Office, tmp_path: Path
) -> None:
    ledger = office_of(tmp_path, "ledger")
    paid = message(topic="order.paid", payload={"order": 17})
    with pytest.raises(errors.UnknownTopic, match=r"topic 'order\.payed' has no subscriber"):
        await client.execute("order", [message(topic="order.payed")])

    await client.execute("order", [paid], xid="early")
    async with ledger.participant.serve(coordinator=world.endpoint, grace=0.1) as server:
        await server.wait_registered()
        outcome = await client.execute("order", [tcc("bank.freeze", freeze(1)), paid], xid="17")
        again = await client.execute("order", [paid], xid="early")
        async for state in states_of(client, "17", "paid#1", "paid#2"):
            if state == {BranchState.DELIVERED}:
                break

    assert [(b.id, b.action) for b in outcome.branches[1:]] == [
        ("paid#1", "ledger.note_payment"),
        ("paid#2", "office.note_payment"),
    ]
    assert [branch.action for branch in again.branches] == ["office.note_payment"]
    assert ledger.done == ["paid#1 says 17"]
    assert office.done == ["paid#1 says 17", "paid#2 says 17"]


async def states_of(
    client: trypact.Client, xid: str, *branch_ids: str
) -> AsyncIterator[set[BranchState | None]]:
    while True:
        outcome = await client.get(xid)
        yield {outcome.branch(branch_id).state for branch_id in branch_ids}


async def test_interactive_transaction_uses_results_after_restart(
    world: World, client: trypact.Client, office: Office
) -> None:
    """Results of earlier Tries are in the payloads of later branches."""
    async with client.transaction("trip.book", xid="17") as tx:
        seat = await tx.try_("bank.freeze", freeze(30))
        await world.stop()
        await world.start()
        rent = await tx.try_("bank.pay", {"amount": seat["frozen"] // 3}, kind="saga")
        await tx.message("bank.mail", {"seat": seat["frozen"], "rent": rent["frozen"]})
    outcome = tx.outcome
    async for state in states_of(client, "17", "mail"):
        if state == {BranchState.DELIVERED}:
            break

    assert outcome.confirmed
    mailed = (await client.get("17")).result("mail")
    assert mailed == {"sent": {"seat": 30, "rent": 10}, "after": "confirm"}
    assert world.bank.calls.count(("try", "freeze")) == 1


async def test_interactive_transaction_supports_attempts_and_topics(
    world: World, client: trypact.Client, office: Office
) -> None:
    """A Try that exceeds its attempts cancels the transaction, and the topic message is sent."""
    office.answers["rent"] = [trypact.RetryLater(0.01, "no cars yet") for _ in range(3)]

    with pytest.raises(trypact.TransactionCancelled) as caught:
        async with client.transaction("trip.book", xid="17") as tx:
            await tx.try_("bank.freeze", freeze(10))
            await tx.message(topic="order.paid", payload={"order": "none"}, on="any")
            await tx.notice("bank.mail", {}, on="cancel", attempts=1, retry_for=SECONDS_MAX)
            await tx.try_("office.step", kind="saga", id="rent", attempts=2, retry_for=60.0)
    async for state in states_of(client, "17", "paid#1", "mail"):
        if state == {BranchState.DELIVERED}:
            break
    # Deliveries do not wait for the Cancels.
    await client.wait("17")

    assert caught.value.reason == "given up after 2 calls: no cars yet"
    assert office.done == ["paid#1 says none"]
    assert world.bank.account == (100, 0)


async def test_sync_transaction_publishes_to_topic_after_commit(
    world: World, office: Office, client: trypact.Client
) -> None:
    def buy() -> str:
        with trypact.SyncClient(world.endpoint) as shop, shop.transaction("order") as tx:
            held = tx.try_("bank.freeze", freeze(10), attempts=5)
            tx.message(topic="order.paid", payload={"order": held["frozen"]})
        return tx.xid

    xid = await asyncio.to_thread(buy)
    async for state in states_of(client, xid, "paid#1"):
        if state == {BranchState.DELIVERED}:
            break

    assert office.done == ["paid#1 says 10"]
