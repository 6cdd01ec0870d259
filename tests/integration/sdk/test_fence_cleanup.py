"""Fence cleanup with a real coordinator."""

import asyncio
from pathlib import Path

import pytest
import trypact
from sqlalchemy import text
from trypact import message, tcc
from trypact.call import FenceRequest
from trypact.clock import now_us
from trypact.enums import Kind, Operation
from trypact.fence import CleanupResult, FenceCleaner, SqlAlchemyFence, cleanup
from trypact.participant import _fence_cleanup
from trypact.protocol.limits import PAGE_SIZE_MAX

from tests.integration.sdk.till import Till
from tests.support.cli import run
from tests.support.waiting import SECONDS_MAX
from tests.support.world import World, rows

DAYS_US = 2 * 24 * 3600 * 1_000_000


async def clean_up(world: World) -> CleanupResult:
    """Run fence cleanup with a clock that is two days ahead."""

    def clean_up() -> CleanupResult:
        with trypact.SyncClient(world.endpoint) as client:
            fence = SqlAlchemyFence(world.bank.engine, now=lambda: now_us() + DAYS_US)
            return FenceCleaner(client, fence).run()

    return await asyncio.to_thread(clean_up)


async def test_cleanup_follows_transaction_state_of_coordinator(
    world: World, client: trypact.Client
) -> None:
    freeze = tcc("bank.freeze", {"amount": 30})
    now, later = message("bank.mail", {}, id="now"), message("bank.mail", {}, id="later", delay=600)
    await client.execute("order", [freeze, now], xid="closed")
    await client.execute("order", [freeze, now, later], xid="settled")
    opened = client.transaction("order", xid="open")
    async with asyncio.timeout(SECONDS_MAX), opened as tx:
        await tx.try_("bank.freeze", {"amount": 10})
        while not (await client.decision("closed")).closed:
            pass
        while not (await client.decision("settled")).settled:
            pass
        while len(await asyncio.to_thread(rows, world)) < 5:
            pass
        assert not (await client.decision("settled")).closed

        assert await clean_up(world) == CleanupResult(removed=3, kept=1, unknown=0)
        assert rows(world) == {("settled", "DELIVERED"), ("open", "TRIED")}
    # The open transaction still finds its reservation.
    assert (await client.get("open")).decision == "confirm"
    assert world.bank.account == (30, 0)


async def test_client_reads_more_decisions_than_fit_in_a_request(client: trypact.Client) -> None:
    await client.decision("x1000", cancel_if_unknown=True)

    statuses = await client.decisions([f"x{number}" for number in range(PAGE_SIZE_MAX + 1)])

    assert [status.decision for status in statuses] == ["unknown"] * PAGE_SIZE_MAX + ["cancel"]


async def test_participant_reports_time_without_complete_fence_cleanup(tmp_path: Path) -> None:
    world = World(tmp_path)
    world.settings |= {"heartbeat_interval_ms": 50}
    await world.start()
    async with (
        asyncio.timeout(SECONDS_MAX),
        world.bank.participant.serve(coordinator=world.endpoint),
    ):
        assert world.coordinator is not None
        registry = world.coordinator.coordinator.registry
        while not any(view.cleanup_lag_ms > 100 for view in registry.overview()):
            await run(*ORPHANS, server=world.endpoint)
    await world.stop()
    world.bank.engine.dispose()


ORPHANS = ("participant", "orphans", "bank")


async def test_participant_runs_fence_cleanup_in_background(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_fence_cleanup, "INTERVAL_S", 0.02)
    world, till = World(tmp_path), Till(tmp_path)
    await world.start()
    await till.create()
    branches = [tcc("bank.freeze", {"amount": 30}), tcc("till.take", {})]
    async with (
        asyncio.timeout(SECONDS_MAX),
        world.bank.participant.serve(coordinator=world.endpoint) as bank,
        till.participant.serve(coordinator=world.endpoint) as server,
        trypact.Client(world.endpoint) as client,
    ):
        await asyncio.gather(bank.wait_registered(), server.wait_registered())
        await client.execute("order", branches)
        # The transaction is closed, but its rows are not old enough.
        assert len(rows(world)) == len(await rows_of(till)) == 1
        for participant in (world.bank.participant, till.participant):
            participant.fence.local.now = lambda: now_us() + DAYS_US
        while await rows_of(till) or rows(world):
            pass
    await world.stop()
    world.bank.engine.dispose()
    await till.engine.dispose()


async def test_participant_reports_orphaned_reservations(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(_fence_cleanup, "INTERVAL_S", 0.02)
    world = World(tmp_path)
    world.settings |= {"heartbeat_interval_ms": 50}
    await world.start()
    old = SqlAlchemyFence(world.bank.engine, now=lambda: now_us() - DAYS_US)
    monkeypatch.setattr(cleanup, "ORPHANED_XIDS_MAX", 1)
    for xid in ("lost", "lost-too", "lost-too-2"):
        old.run(FenceRequest(xid, "b", "bank.freeze", Kind.TCC, Operation.TRY), lambda *_: b"")
    async with (
        asyncio.timeout(SECONDS_MAX),
        world.bank.participant.serve(coordinator=world.endpoint) as server,
    ):
        await server.wait_registered()
        while not (listed := await run(*ORPHANS, server=world.endpoint)).out:
            pass
        assert listed.out == "lost\n"
        assert listed.err.startswith("Not shown: 2 more.")
        assert "will get no Confirm or Cancel" in caplog.text

        # An operator has released the reservation.
        with world.bank.engine.begin() as connection:
            connection.execute(text("DELETE FROM trypact_fence"))
        while listed.out:
            listed = await run(*ORPHANS, server=world.endpoint)
        assert listed.err == "bank has reported no orphaned reservations.\n"
    await world.stop()
    world.bank.engine.dispose()


async def rows_of(till: Till) -> set[tuple[str, str]]:
    async with till.engine.connect() as connection:
        found = await connection.execute(
            text("SELECT xid, status FROM trypact_fence WHERE xid <> ''")
        )
        return {(xid, status) for xid, status in found}
