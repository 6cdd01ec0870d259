"""A coordinator is killed (SIGKILL) at each failpoint; another one continues on its journal.

The client only retries: the new coordinator listens on the same address.
"""

import asyncio
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
import trypact
from trypact import new_xid
from trypact.v1 import admin_pb2, admin_pb2_grpc
from trypact_coordinator.runtime.transactions.failpoints import Failpoint

from tests.support.counting_participant import TOTAL, Account, participant_of
from tests.support.marks import soak_except
from tests.support.servers.process import OutputNotFound
from tests.support.servers.sql import execute as execute_sql
from tests.system.crash.coordinators import Coordinators
from tests.timeouts import LONG_S

KILLED = -9
CONFIRMED = [
    ("charge", "try"),
    ("hint", "deliver"),
    ("moved#1", "deliver"),
    ("notify", "deliver"),
    ("ship", "try"),
    ("stamp", "try"),
    ("take", "confirm"),
    ("take", "try"),
    ("take-2", "confirm"),
    ("take-2", "try"),
]


def mixed(charge: int = 6) -> list[trypact.Branch]:
    """Return branches of all kinds, with retry limits, a pivot, a later step and topics."""
    before = ["take", "take-2", "ship"]
    return [
        trypact.tcc("account.take", {"amount": 3}, attempts=100),
        trypact.tcc("account.take", {"amount": 4}),
        trypact.saga("account.ship", {"amount": 5}, retry_for=60.0),
        trypact.saga("account.ship", {"amount": charge}, id="charge", after=before, pivot=True),
        trypact.saga("account.ship", {"amount": 1}, id="stamp", after=["charge"]),
        trypact.message("account.notify", {}, after=["stamp"]),
        trypact.message(topic="account.moved", payload={}, after=["stamp"]),
        trypact.message(topic="account.kept", payload={}, on="cancel"),
        trypact.notice("account.hint", {}, after=["notify"], attempts=100),
    ]


@pytest.mark.parametrize("failpoint", Failpoint, ids=lambda failpoint: failpoint.value)
async def test_confirmed_transaction_is_atomic_after_a_coordinator_crash(
    failpoint: Failpoint, coordinators: Coordinators, tmp_path: Path
) -> None:
    account, xid = Account(tmp_path / "account.db"), new_xid()
    crashing = await coordinators.start(failpoint.value)
    serving = participant_of(account).serve(coordinator=coordinators.address, instance="account-1")
    async with serving, trypact.Client(coordinators.address) as client:
        await serving.wait_registered()
        execute = asyncio.create_task(client.execute("crash", mixed(), xid=xid))
        assert await asyncio.to_thread(crashing.wait) == KILLED, "the failpoint was not hit"
        await coordinators.start()

        outcome = await execute
        for delivery in ("hint", "moved#1"):
            await asyncio.to_thread(account.wait_for, xid, delivery, "deliver")

    assert outcome.settled
    assert outcome.confirmed
    assert account.effects_of(xid) == CONFIRMED
    assert account.balance() == (TOTAL - 19, 0, 19)


@pytest.mark.parametrize(
    "failpoint",
    soak_except(Failpoint, Failpoint.BEFORE_DECISION, Failpoint.AFTER_DECISION),
    ids=lambda failpoint: failpoint.value,
)
async def test_refused_transaction_is_undone_after_a_coordinator_crash(
    failpoint: Failpoint, coordinators: Coordinators, tmp_path: Path
) -> None:
    account, xid = Account(tmp_path / "account.db"), new_xid()
    branches = mixed(charge=TOTAL + 1)
    crashing = await coordinators.start(failpoint.value)
    serving = participant_of(account).serve(coordinator=coordinators.address, instance="account-1")
    async with serving, trypact.Client(coordinators.address) as client:
        await serving.wait_registered()
        execute = asyncio.create_task(
            client.execute("crash", branches, xid=xid, wait_until="settled")
        )
        assert await asyncio.to_thread(crashing.wait) == KILLED, "the failpoint was not hit"
        await coordinators.start()

        with pytest.raises(trypact.TransactionCancelled) as cancelled:
            await execute
        await asyncio.to_thread(account.wait_for, xid, "kept#1", "deliver")

    assert cancelled.value.outcome.settled
    assert cancelled.value.refused_branch_id == "charge"
    assert account.balance() == (TOTAL, 0, 0)
    undone = [(one, what) for one in ("take", "take-2", "ship") for what in ("try", "cancel")]
    assert account.effects_of(xid) == sorted([*undone, ("kept#1", "deliver")])


@pytest.mark.soak
async def test_delayed_message_is_delivered_after_a_coordinator_crash(
    coordinators: Coordinators, tmp_path: Path
) -> None:
    """The second coordinator recovers the timer from the journal."""
    account, xid = Account(tmp_path / "account.db"), new_xid()
    branches = [
        trypact.tcc("account.take", {"amount": 1}),
        trypact.message("account.notify", {}, id="close", delay=4.0),
    ]
    crashing = await coordinators.start(Failpoint.AFTER_FINISH.value)
    serving = participant_of(account).serve(coordinator=coordinators.address, instance="account-1")
    async with serving, trypact.Client(coordinators.address) as client:
        await serving.wait_registered()
        execute = asyncio.create_task(client.execute("order", branches, xid=xid))
        assert await asyncio.to_thread(crashing.wait) == KILLED, "the failpoint was not hit"
        assert ("close", "deliver") not in account.effects_of(xid)
        await coordinators.start()

        assert (await execute).confirmed
        await asyncio.to_thread(account.wait_for, xid, "close", "deliver")
        decided, delivered = await _decided_and_delivered_at(coordinators.address, xid)

    assert delivered - decided >= 4_000_000
    assert account.effects_of(xid) == [("close", "deliver"), ("take", "confirm"), ("take", "try")]


async def _decided_and_delivered_at(address: str, xid: str) -> tuple[int, int]:
    """Return the times of the decision and of the delivery, in microseconds."""
    async with grpc.aio.insecure_channel(address) as channel:
        show: Any = admin_pb2_grpc.AdminServiceStub(channel).ShowTransaction
        at: dict[str, int] = {}
        while "deliver ok" not in at:
            shown = await show(admin_pb2.ShowTransactionRequest(xid=xid))
            at = {line.event: line.at.ToMicroseconds() for line in shown.transaction.timeline}
    return at["decided confirm"], at["deliver ok"]


@pytest.mark.smoke
async def test_100_transactions_in_flight_settle_after_a_coordinator_crash(
    coordinators: Coordinators, tmp_path: Path
) -> None:
    account = Account(tmp_path / "account.db")
    xids = [f"order-{number}" for number in range(100)]
    # Every fourth order exceeds the balance.
    amounts = [TOTAL + 1 if number % 4 == 3 else 2 for number in range(100)]
    # The call timeout keeps its default, because after a crash a Cancel can wait for the timeout
    # of a Try that may still run. A call that times out is only retried.
    crashing = await coordinators.start(f"{Failpoint.AFTER_DECISION.value}:20")
    serving = participant_of(account).serve(coordinator=coordinators.address, instance="account-1")
    async with serving, trypact.Client(coordinators.address, request_timeout=LONG_S) as client:
        await serving.wait_registered()
        orders = [
            asyncio.create_task(
                client.execute(
                    "crash",
                    [
                        trypact.tcc("account.take", {"amount": amount}),
                        trypact.saga("account.ship", {}),
                    ],
                    xid=xid,
                    timeout=LONG_S,
                    wait_until="settled",
                )
            )
            for xid, amount in zip(xids, amounts, strict=True)
        ]
        assert await asyncio.to_thread(crashing.wait) == KILLED
        await coordinators.start()

        ended = await asyncio.gather(*orders, return_exceptions=True)
        outcomes = [await client.get(xid) for xid in xids]

    ends = (trypact.Outcome, trypact.TransactionCancelled)
    assert [one for one in ended if not isinstance(one, ends)] == []
    assert [outcome.settled for outcome in outcomes] == [True] * 100
    assert [outcome.confirmed for outcome in outcomes] == [amount == 2 for amount in amounts]
    confirmed = [isinstance(one, trypact.Outcome) for one in ended]
    assert confirmed == [outcome.confirmed for outcome in outcomes]
    assert account.balance() == (TOTAL - 75 * 3, 0, 75 * 3)


async def test_durable_decision_is_returned_by_the_next_coordinator(
    coordinators: Coordinators, tmp_path: Path
) -> None:
    account, xid = Account(tmp_path / "account.db"), new_xid()
    crashing = await coordinators.start(Failpoint.AFTER_DECISION.value)
    serving = participant_of(account).serve(coordinator=coordinators.address, instance="account-1")
    async with serving, trypact.Client(coordinators.address) as client:
        await serving.wait_registered()
        execute = asyncio.create_task(client.execute("crash", mixed(), xid=xid))
        await asyncio.to_thread(crashing.wait)
        # The decision is durable, and no Confirm was sent.
        assert not [one for one in account.effects_of(xid) if one[1] == "confirm"]
        await coordinators.start()

        status = await client.decision(xid)
        await execute

    assert status.decision is trypact.Decision.CONFIRM


@pytest.mark.parametrize("journal", ["sqlite"], indirect=True)
async def test_second_coordinator_on_an_sqlite_journal_fails_to_start(
    coordinators: Coordinators, tmp_path: Path
) -> None:
    account, xid = Account(tmp_path / "account.db"), new_xid()
    await coordinators.start()
    second = Coordinators(coordinators.journal)
    serving = participant_of(account).serve(coordinator=coordinators.address, instance="account-1")
    async with serving, trypact.Client(coordinators.address) as client:
        await serving.wait_registered()

        with pytest.raises(OutputNotFound, match="is used by another coordinator"):
            await second.start()
        outcome = await client.execute("crash", mixed(), xid=xid)

    assert outcome.confirmed


@pytest.mark.soak
async def test_large_interactive_transaction_continues_after_a_coordinator_crash(
    coordinators: Coordinators, tmp_path: Path
) -> None:
    """Each Confirm needs its payload, which the next coordinator reads from the attachments."""
    account, xid = Account(tmp_path / "account.db"), new_xid()
    first = await coordinators.start()
    serving = participant_of(account).serve(coordinator=coordinators.address, instance="account-1")
    async with serving, trypact.Client(coordinators.address) as client:
        await serving.wait_registered()
        async with client.transaction("crash", xid=xid, timeout=LONG_S) as transaction:
            for amount in range(1, 7):
                if amount == 5:
                    await asyncio.to_thread(first.kill)
                    await coordinators.start()
                payload = {"amount": amount, "note": "x" * 40_000}
                await transaction.try_("account.take", payload, id=f"b{amount}")

    assert account.balance() == (TOTAL - 21, 0, 21)
    assert execute_sql(coordinators.journal, "SELECT count(*) FROM attachments") == [(4,)]
