"""SyncClient with a real coordinator and participant; it runs in a thread."""

import asyncio
import socket
import threading
from collections.abc import Callable
from typing import Any

import pytest
import trypact
from trypact import errors, tcc
from trypact._enums import Decision

from tests.support.servers.process import free_address
from tests.support.waiting import SECONDS_MAX
from tests.support.world import Frozen, World, freeze


async def run_in_thread(world: World, work: Callable[[trypact.SyncClient], Any]) -> Any:
    """Run `work` with a new client in a thread; the coordinator uses the event loop."""

    def run() -> Any:
        with trypact.SyncClient(world.endpoint, request_timeout=SECONDS_MAX) as client:
            return work(client)

    return await asyncio.to_thread(run)


async def test_sync_client_execute_and_queries_return_the_outcome(world: World) -> None:
    def work(client: trypact.SyncClient) -> None:
        outcome = client.execute("order", [tcc("bank.freeze", freeze(30))], xid="17")

        assert outcome.result("freeze", Frozen) == Frozen(30)
        assert client.wait("17") == client.get("17") == outcome
        assert client.decision("17").decision is Decision.CONFIRM
        assert client.ping() > 0

    await run_in_thread(world, work)
    assert world.bank.account == (70, 0)


async def test_sync_client_rejects_use_in_an_event_loop(world: World) -> None:
    with trypact.SyncClient(world.endpoint) as client:
        with pytest.raises(errors.InvalidRequest, match=r"use trypact\.Client in coroutines"):
            client.execute("order", [tcc("bank.freeze", freeze(30))])
        with (
            pytest.raises(errors.InvalidRequest, match=r"use trypact\.Client in coroutines"),
            client.transaction("order") as tx,
        ):
            tx.try_("bank.freeze", freeze(30))


async def test_sync_client_execute_raises_refusing_branch_and_reason(world: World) -> None:
    def work(client: trypact.SyncClient) -> None:
        with pytest.raises(trypact.TransactionCancelled, match="TOO_LITTLE") as caught:
            client.execute("order", [tcc("bank.freeze", freeze(500))])
        assert caught.value.refused_branch_id == "freeze"
        with pytest.raises(errors.UnknownAction):
            client.execute("order", [tcc("bank.freese")])

    await run_in_thread(world, work)
    assert world.bank.account == (100, 0)


async def test_sync_client_block_commits_or_rolls_back(world: World) -> None:
    def work(client: trypact.SyncClient) -> None:
        with client.transaction("order") as tx:
            assert tx.try_("bank.freeze", freeze(30), returns=Frozen) == Frozen(30)
            tx.message("bank.mail")
        assert tx.outcome.confirmed
        with pytest.raises(KeyboardInterrupt), client.transaction("order", xid="17") as tx:
            tx.try_("bank.freeze", freeze(5))
            raise KeyboardInterrupt
        assert client.wait("17").reason == "KeyboardInterrupt"
        with pytest.raises(trypact.BranchRefused), client.transaction("order", xid="18") as tx:
            tx.try_("bank.freeze", freeze(500))
        assert client.wait("18").cancelled

    await run_in_thread(world, work)
    assert world.bank.account == (70, 0)


@pytest.mark.real_time
async def test_sync_client_without_coordinator_starts_nothing_for_a_new_xid(
    caplog: pytest.LogCaptureFixture,
) -> None:
    def work() -> None:
        with trypact.SyncClient(free_address(), request_timeout=0.5) as client:
            with pytest.raises(trypact.CoordinatorUnavailable, match="was not started"):
                client.execute("order", [tcc("bank.freeze")])
            with pytest.raises(trypact.OutcomeUnknown, match="xid"):
                client.execute("order", [tcc("bank.freeze")], xid="17")
            with pytest.raises(trypact.CoordinatorUnavailable):
                client.get("17")

    await asyncio.to_thread(work)
    assert caplog.text.count("cannot be reached") == 1


async def test_sync_client_close_ends_backoff_of_other_threads() -> None:
    client = trypact.SyncClient(free_address(), request_timeout=60.0)
    started = threading.Event()

    def get() -> None:
        started.set()
        client.get("17")

    request = asyncio.create_task(asyncio.to_thread(get))
    await asyncio.to_thread(started.wait, SECONDS_MAX)
    client.close()

    with pytest.raises(trypact.CoordinatorUnavailable):
        async with asyncio.timeout(SECONDS_MAX):
            await request


async def test_sync_client_close_during_execute_raises_outcome_unknown() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        client = trypact.SyncClient(f"127.0.0.1:{silent.getsockname()[1]}", request_timeout=60.0)
        request = asyncio.create_task(
            asyncio.to_thread(client.execute, "order", [tcc("bank.freeze")])
        )
        connected, _ = await asyncio.to_thread(silent.accept)
        with connected:
            client.close()
            with pytest.raises(trypact.OutcomeUnknown, match="closed"):
                async with asyncio.timeout(SECONDS_MAX):
                    await request


async def test_sync_client_closed_in_a_block_does_not_hide_the_exception(world: World) -> None:
    def work() -> None:
        client = trypact.SyncClient(world.endpoint, request_timeout=SECONDS_MAX)
        with pytest.raises(KeyError), client.transaction("order") as tx:
            tx.try_("bank.freeze", freeze(1))
            client.close()
            raise KeyError("price")

    await asyncio.to_thread(work)


async def test_sync_client_report_completes_a_pending_try(world: World) -> None:
    outcome = asyncio.create_task(
        run_in_thread(
            world,
            lambda client: client.execute(
                "o", [tcc("bank.freeze", freeze(0, pending=True))], xid="17"
            ),
        )
    )
    await world.bank.until(lambda: ("try", "freeze") in world.bank.calls)

    def complete(client: trypact.SyncClient) -> None:
        with world.bank.engine.begin() as connection:
            world.bank.fence.complete(connection, "17", "freeze", "try", ok={"frozen": 7})
        client.report("17", "freeze", "try", ok={"frozen": 7})

    await run_in_thread(world, complete)

    assert (await outcome).result("freeze", Frozen) == Frozen(7)
