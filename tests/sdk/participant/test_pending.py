"""PENDING operations, RetryLater and Reserved with a real coordinator."""

import asyncio
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import trypact
from sqlalchemy import Connection, text
from trypact import Call, errors, tcc
from trypact._concurrency.clock import now_us
from trypact._enums import Operation
from trypact._participant.completion import AsyncPendingCompleter, CompletionResult
from trypact._participant.grpc.server import ParticipantServer
from trypact_coordinator.core.policy import GRACE_US

from tests.support.waiting import SECONDS_MAX
from tests.support.world import Bank, World

# No server listens on this port.
NOWHERE = "127.0.0.1:1"


def move(connection: Connection, free: int, frozen: int) -> None:
    """Add to both columns, unless `frozen` would be negative."""
    change = "UPDATE account SET free = free + :f, frozen = frozen + :z WHERE frozen + :z >= 0"
    connection.execute(text(change), {"f": free, "z": frozen})


def freeze(connection: Connection) -> dict[str, int]:
    move(connection, -30, 30)
    return {"frozen": 30}


def charge(bank: Bank) -> None:
    """Register an action whose Try always returns PENDING."""

    @bank.participant.tcc("charge")
    class Charge:
        def try_(self, call: Call[Any], connection: Connection) -> Any:
            bank.note(call)
            return trypact.PENDING

        def confirm(self, call: Call[Any], connection: Connection) -> None:
            bank.note(call)
            move(connection, 0, -30)

        def cancel(self, call: Call[Any], connection: Connection) -> None:
            bank.note(call)
            move(connection, 30, -30)


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    world = World(tmp_path)
    charge(world.bank)
    await world.start()
    yield world
    await world.stop()
    world.bank.engine.dispose()


@pytest.fixture
async def server(world: World) -> AsyncIterator[ParticipantServer]:
    async with world.bank.participant.serve(coordinator=world.endpoint, grace=0.1) as server:
        await server.wait_registered()
        yield server


@pytest.fixture
def completer(
    world: World, client: trypact.Client, server: ParticipantServer
) -> AsyncPendingCompleter:
    return world.bank.participant.completer(client)


async def start_pending(
    world: World, client: trypact.Client, **arguments: Any
) -> asyncio.Task[Any]:
    """Start a transaction and wait for its Try. SQLite blocks other writers until it is PENDING."""
    execute = client.execute("order", [tcc("bank.charge")], xid="17", **arguments)
    executed = asyncio.create_task(execute)
    await world.bank.until(lambda: ("try", "charge") in world.bank.calls)
    return executed


async def expire(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the deadline, and then the grace period that follows its missed poll."""
    for seconds in (SECONDS_MAX, SECONDS_MAX + 2 * GRACE_US / 1e6):
        await world.skip_time("17", seconds, monkeypatch)


async def test_completer_writes_and_reports_effect(
    world: World, client: trypact.Client, completer: AsyncPendingCompleter
) -> None:
    executed = await start_pending(world, client)
    completed = await completer.run("17", "charge", "try", freeze)
    outcome = await executed

    assert completed.operation is Operation.TRY
    assert completed.reported is not None
    assert outcome.confirmed
    assert outcome.result("charge") == {"frozen": 30}
    # The Confirm has spent the frozen amount.
    assert world.bank.account == (70, 0)
    with pytest.raises(errors.NotPending, match="CONFIRMED"):
        await completer.run("17", "charge", "try", freeze)


@pytest.mark.usefixtures("server")
async def test_coordinator_polls_result_after_lost_report(
    world: World, client: trypact.Client
) -> None:
    executed = await start_pending(world, client)
    async with trypact.Client(NOWHERE, request_timeout=0.01) as offline:
        completed = await world.bank.participant.completer(offline).run(
            "17", "charge", "try", freeze
        )

    assert completed == CompletionResult(Operation.TRY, reported=None)
    outcome = await executed
    assert outcome.result("charge") == {"frozen": 30}
    assert world.bank.account == (70, 0)


async def test_completer_refusal_rolls_back_effect_and_cancels(
    world: World, client: trypact.Client, completer: AsyncPendingCompleter
) -> None:
    def declined(connection: Connection) -> None:
        freeze(connection)
        raise trypact.Refuse("CARD_DECLINED")

    executed = await start_pending(world, client)
    await completer.run("17", "charge", "try", declined)

    with pytest.raises(trypact.TransactionCancelled, match="CARD_DECLINED"):
        await executed
    assert world.bank.account == (100, 0)


async def test_completer_reports_a_technical_refusal_as_a_failure(
    world: World, client: trypact.Client, completer: AsyncPendingCompleter
) -> None:
    def misconfigured(connection: Connection) -> None:
        raise trypact.Refuse("the gateway rejects our key", failed=True)

    executed = await start_pending(world, client)
    await completer.run("17", "charge", "try", misconfigured)

    with pytest.raises(trypact.TransactionFailed, match="rejects our key"):
        await executed


async def test_completer_raises_after_cancel(
    world: World,
    client: trypact.Client,
    monkeypatch: pytest.MonkeyPatch,
    completer: AsyncPendingCompleter,
) -> None:
    executed = await start_pending(world, client, timeout=SECONDS_MAX, wait_until="settled")
    await world.until_branch("17", "charge", lambda branch: branch.pending)
    await expire(world, monkeypatch)
    with pytest.raises(trypact.TransactionCancelled, match="deadline"):
        await executed

    with pytest.raises(errors.CancelledBeforeCompletion, match="do not apply its effect") as late:
        await completer.run("17", "charge", "try", freeze)
    assert not late.value.completed
    assert world.bank.account == (100, 0)


async def test_cancel_undoes_effect_completed_after_the_decision(
    world: World,
    client: trypact.Client,
    monkeypatch: pytest.MonkeyPatch,
    completer: AsyncPendingCompleter,
    server: ParticipantServer,
) -> None:
    """The participant is stopped when the transaction is cancelled."""
    executed = await start_pending(world, client, timeout=SECONDS_MAX, wait_until="decided")
    await world.until_branch("17", "charge", lambda branch: branch.pending)
    await server.stop()
    await expire(world, monkeypatch)
    with pytest.raises(trypact.TransactionCancelled, match="deadline"):
        await executed

    with pytest.raises(errors.CancelledBeforeCompletion, match="its Cancel undoes") as late:
        await completer.run("17", "charge", "try", freeze)
    assert late.value.completed
    assert world.bank.account == (70, 30)
    async with world.bank.participant.serve(coordinator=world.endpoint):
        await client.wait("17")
    assert world.bank.account == (100, 0)


@pytest.mark.usefixtures("server")
async def test_sync_completer_completes_pending_try(world: World, client: trypact.Client) -> None:
    def complete() -> CompletionResult:
        with trypact.SyncClient(world.endpoint, request_timeout=SECONDS_MAX) as client:
            return world.bank.participant.completer(client).complete(
                "17", "charge", "try", {"by": "Ada"}
            )

    executed = await start_pending(world, client)
    completed = await asyncio.to_thread(complete)

    assert completed.reported is not None
    assert (await executed).result("charge") == {"by": "Ada"}


@pytest.mark.usefixtures("server")
async def test_sync_completer_refuses_despite_lost_report(
    world: World, client: trypact.Client
) -> None:
    def refuse() -> CompletionResult:
        with trypact.SyncClient(NOWHERE, request_timeout=0.01) as offline:
            return world.bank.participant.completer(offline).refuse("17", "charge", "try", "no")

    executed = await start_pending(world, client)

    assert (await asyncio.to_thread(refuse)).reported is None
    with pytest.raises(trypact.TransactionCancelled, match="no"):
        await executed


async def test_completer_rejects_pending_and_async_effects(
    completer: AsyncPendingCompleter, world: World, client: Any
) -> None:
    async def async_effect(connection: Connection) -> None: ...

    executed = await start_pending(world, client)
    with pytest.raises(errors.ParticipantError, match="an effect must not return PENDING"):
        await completer.run("17", "charge", "try", lambda connection: trypact.PENDING)
    with pytest.raises(TypeError, match="not async, because its fence is not async"):
        await completer.run("17", "charge", "try", async_effect)
    await completer.complete("17", "charge", "try")
    assert (await executed).confirmed


# ---------------------------------------------------------------- RETRY


@pytest.mark.real_time
async def test_retry_later_overrides_backoff(tmp_path: Path) -> None:
    """The back-off is 60 s, so that only the requested delay can cause the early retry."""
    world = World(tmp_path)
    world.settings.update(backoff_base_ms=60_000, backoff_cap_ms=60_000)
    called_at: list[float] = []

    @world.bank.participant.saga("busy")
    class Busy:
        def try_(self, call: Call[Any], connection: Connection) -> int:
            called_at.append(time.monotonic())
            if call.attempt == 1:
                raise trypact.RetryLater(0.3, "the printer is warming up")
            return call.attempt

        def cancel(self, call: Any, connection: Any) -> None: ...

    await world.start()
    async with (
        world.bank.participant.serve(coordinator=world.endpoint, grace=0.1) as server,
        trypact.Client(world.endpoint, request_timeout=SECONDS_MAX) as client,
    ):
        await server.wait_registered()
        outcome = await client.execute("order", [trypact.saga("bank.busy")])
    await world.stop()

    assert outcome.result("busy") == 2
    assert 0.3 <= called_at[1] - called_at[0] < 2.0


# ---------------------------------------------------------------- a reservation that expires


@pytest.mark.usefixtures("server")
async def test_reserved_result_shortens_the_deadline(
    world: World, client: trypact.Client, server: ParticipantServer
) -> None:
    @world.bank.participant.tcc("seat")
    class Seat:
        def try_(self, call: Call[Any], connection: Connection) -> trypact.Reserved[int]:
            return trypact.Reserved(7, expires_in=0.3)

        def confirm(self, call: Any, connection: Any) -> None: ...
        def cancel(self, call: Any, connection: Any) -> None: ...

    await server.stop()
    async with world.bank.participant.serve(coordinator=world.endpoint, grace=0.1) as again:
        await again.wait_registered()
        # The other branch stays PENDING, so the deadline decides.
        with pytest.raises(trypact.TransactionCancelled) as cancelled:
            await client.execute("order", [tcc("bank.seat"), tcc("bank.charge")], timeout=600.0)

    assert cancelled.value.reason.startswith("the deadline passed")


@pytest.mark.usefixtures("server")
@pytest.mark.parametrize("reported", [True, False], ids=["by the report", "by the answer"])
async def test_completed_reserved_result_shortens_the_deadline(
    world: World, client: trypact.Client, monkeypatch: pytest.MonkeyPatch, reported: bool
) -> None:
    branches = [tcc("bank.charge"), tcc("bank.charge")]
    executed = asyncio.create_task(client.execute("order", branches, xid="17", timeout=600.0))
    await world.bank.until(lambda: len(world.bank.calls) >= 2)
    reserved = trypact.Reserved({"frozen": 30}, expires_in=5.0)
    async with trypact.Client(NOWHERE, request_timeout=0.01) as offline:
        completer = world.bank.participant.completer(client if reported else offline)
        await completer.complete("17", "charge", "try", reserved)
    await world.until_branch("17", "charge", lambda branch: bool(branch.result))
    await world.skip_time("17", 10, monkeypatch)

    with pytest.raises(trypact.TransactionCancelled, match="the deadline passed"):
        await executed


@pytest.mark.parametrize("ahead_s", [60, -60])
async def test_reported_expiry_is_independent_of_the_callers_clock(
    world: World, client: trypact.Client, monkeypatch: pytest.MonkeyPatch, ahead_s: int
) -> None:
    await world.stop()
    # The journal's clock, and so the coordinator's.
    clock = "trypact_coordinator.journal.sqlite.journal.wall_clock_us"
    monkeypatch.setattr(clock, lambda: now_us() - ahead_s * 1_000_000)
    await world.start()
    async with world.bank.participant.serve(coordinator=world.endpoint, grace=0.1) as server:
        await server.wait_registered()
        branches = [tcc("bank.charge"), tcc("bank.charge")]
        executed = asyncio.create_task(client.execute("order", branches, xid="17", timeout=600.0))
        await world.bank.until(lambda: len(world.bank.calls) >= 2)
        await client.report("17", "charge", "try", ok=trypact.Reserved(1, expires_in=300))

        assert world.coordinator is not None
        coordinator = world.coordinator.coordinator
        deadline_at = (await coordinator.initiators.get("17")).deadline_at
        assert (deadline_at - coordinator.clock.now()) / 1e6 == pytest.approx(300, abs=15)
        await client.report("17", "charge-2", "try", refused="enough")
        with pytest.raises(trypact.TransactionCancelled):
            await executed


async def test_completer_accepts_reserved_for_try_only(
    world: World, client: trypact.Client, completer: AsyncPendingCompleter
) -> None:
    reserved = trypact.Reserved(1, expires_in=60)
    with pytest.raises(errors.ParticipantError, match="a report of confirm returned Reserved"):
        await client.report("17", "charge", "confirm", ok=reserved)
    executed = await start_pending(world, client)
    with world.bank.engine.begin() as connection:
        world.bank.fence.complete(connection, "17", "charge", "try", ok=reserved)
    reported = await client.report("17", "charge", "try", ok=reserved)
    assert reported.accepted or (await executed).confirmed
    assert (await executed).result("charge") == 1
