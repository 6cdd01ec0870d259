"""A coordinator whose journal was replaced by an older backup."""

import asyncio
import sqlite3
from contextlib import closing
from pathlib import Path

import trypact
from trypact.v1 import admin_pb2
from trypact_coordinator.cli.connection import connected
from trypact_coordinator.journal.maintenance import accept_loss

from tests.integration.sdk.conftest import World


def copy(source: Path, target: Path) -> None:
    """Copy an SQLite database, even while a coordinator writes to it."""
    with closing(sqlite3.connect(source)) as old, closing(sqlite3.connect(target)) as new:
        old.backup(new)


async def next_heartbeat(world: World, client: trypact.Client) -> None:
    """Wait for a heartbeat that begins after this call."""
    assert world.coordinator is not None
    registry = world.coordinator.coordinator.registry

    def renewed_at() -> int:
        return registry.overview()[0].instances[0].renewed_at

    for _ in range(2):
        before = renewed_at()
        while renewed_at() == before:
            await client.get("order-17")


def restore(backup: Path, journal: Path) -> None:
    """Replace a journal."""
    for file in journal.parent.glob(f"{journal.name}*"):
        file.unlink()
    copy(backup, journal)


async def explanation(world: World, xid: str) -> str:
    def call() -> str:
        with connected(world.endpoint, 5_000) as remote:
            request = admin_pb2.ShowTransactionRequest(xid=xid)
            return str(remote.call(remote.admin().ShowTransaction, request, "").explanation)

    return await asyncio.to_thread(call)


async def test_restored_journal_does_not_cancel_confirmed_transaction(tmp_path: Path) -> None:
    journal, backup = tmp_path / "journal.db", tmp_path / "backup.db"
    world = World(tmp_path)
    world.settings |= {"heartbeat_interval_ms": 50, "heartbeat_timeout_ms": 10_000}
    await world.start()
    async with (
        asyncio.timeout(60),
        world.bank.participant.serve(coordinator=world.endpoint, grace=0.1) as server,
        trypact.Client(world.endpoint) as client,
    ):
        await server.wait_registered()
        async with client.transaction("order", xid="order-17", timeout=5.0) as tx:
            await tx.try_("bank.freeze", {"amount": 30})
            await asyncio.to_thread(copy, journal, backup)
        assert world.bank.account == (70, 0)
        await next_heartbeat(world, client)
        await world.stop()

        restore(backup, journal)
        await world.start()
        assert world.coordinator is not None
        coordinator = world.coordinator.coordinator
        while not coordinator.history.loss:
            await client.get("order-17")
        restored = await coordinator.get("order-17")
        while coordinator.clock.now() < restored.deadline_at + 2_000_000:
            assert (await client.get("order-17")).decision == "undecided"
        assert "the journal has lost history" in await explanation(world, "order-17")
        await world.stop()
        await world.start()
        assert world.coordinator.coordinator.history.loss
        await world.stop()

        # The operator accepts the loss, and the deadline applies again.
        await accept_loss(f"sqlite:///{journal}", "test")
        await world.start()
        while (await client.get("order-17")).decision == "undecided":
            pass
        assert world.coordinator.coordinator.history.loss == ""
    await world.stop()
