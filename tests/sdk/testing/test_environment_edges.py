"""`Environment`: invalid use, crashes, long timers, and handlers that use the environment."""

import asyncio
import logging
import random
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import structlog
import trypact
from sqlalchemy import Connection
from sqlalchemy.ext.asyncio import AsyncConnection
from trypact import message, saga, tcc
from trypact.errors import CoordinatorUnavailable, InvalidRequest, OutcomeUnknown
from trypact.fence import AsyncSqlAlchemyFence, async_sqlite_engine
from trypact.testing import (
    Environment,
    HandlerTimeout,
    assert_atomic,
)
from trypact.testing import (
    _environment as environment,
)
from trypact.testing import (
    _virtual_time as virtual_time,
)

from tests.sdk.testing.warehouse import Warehouse
from tests.support.virtual_loop import StandaloneEnvironment, StandaloneLoop

RESERVE = tcc("warehouse.reserve", {"pieces": 2})


async def test_environment_rejects_calls_outside_its_async_with_block(
    warehouse: Warehouse,
) -> None:
    env = Environment([warehouse.participant])
    for _ in ("before", "after"):
        with pytest.raises(CoordinatorUnavailable, match="inside its `async with` block"):
            await env.execute("order.submit", [RESERVE])
        with pytest.raises(CoordinatorUnavailable, match="not open"):
            await env.advance(minutes=1)
        with pytest.raises(CoordinatorUnavailable, match="not open"):
            env.crash()
        if not env.transactions():
            env.faults("warehouse.reserve", "try").lose_reply()
            async with env:
                await env.execute("order.submit", [RESERVE], xid="once")

    assert "injected fault: reply lost" in env.timeline("once")
    with pytest.raises(InvalidRequest, match="create a new one"):
        await env.__aenter__()


async def test_environment_rejects_calls_from_another_event_loop(env: Environment) -> None:
    with pytest.raises(CoordinatorUnavailable, match="opened in another event loop"):
        await asyncio.to_thread(lambda: asyncio.run(env.execute("order.submit", [RESERVE])))

    assert (await env.execute("order.submit", [RESERVE])).confirmed


async def test_environment_coordinator_can_crash_while_a_handler_runs(
    warehouse: Warehouse,
) -> None:
    async with Environment([warehouse.participant]) as env:
        warehouse.participant.message("strike")(lambda call, connection: env.crash())
        await env.restart()
        # The crash may happen before or after the client receives the outcome.
        with suppress(OutcomeUnknown):
            await env.execute("order.submit", [message("warehouse.strike"), RESERVE], xid="struck")
        await env.advance(seconds=1)
        assert not env.running

        await env.restart()
        await assert_atomic(env, warehouse.conserved)
        assert env.timeline("struck").count("Deliver") == 2


def test_environment_rejects_two_participants_with_one_name(warehouse: Warehouse) -> None:
    twin = trypact.Participant("warehouse", fence=warehouse.participant.fence)

    with pytest.raises(InvalidRequest, match="unique names, got 'warehouse' twice"):
        Environment([warehouse.participant, twin])


async def test_fault_script_rejects_an_operation_the_action_does_not_have(env: Environment) -> None:
    with pytest.raises(InvalidRequest, match=r"'deliver'; use one of try, confirm, cancel$"):
        env.faults("warehouse.reserve", "deliver")
    with pytest.raises(InvalidRequest, match=r"'try'; use one of deliver$"):
        env.faults("warehouse.notify", "try")
    with pytest.raises(InvalidRequest, match="visit must be at least 1, got 0"):
        env.crash_at("after-decision", visit=0)


async def test_fault_script_of_an_operation_precedes_that_of_its_action(
    env: Environment, warehouse: Warehouse
) -> None:
    env.faults("warehouse.reserve", "try").pass_through(2)
    env.faults("warehouse.reserve").refuse_once("no")
    # A refused Confirm would be stuck, so the Confirms use a script of their own.
    env.faults("warehouse.reserve", "confirm").pass_through(2)
    for _ in range(2):
        assert (await env.execute("order.submit", [RESERVE])).confirmed

    with pytest.raises(trypact.TransactionCancelled, match="no"):
        await env.execute("order.submit", [RESERVE])


async def test_environment_advances_30_days_without_polling(
    env: Environment, warehouse: Warehouse
) -> None:
    monthly = message("warehouse.notify", delay=30 * 86_400 + 1_234)
    await env.execute("remind", [monthly], xid="monthly")
    await env.restart()

    await env.advance(days=30, seconds=1_233)
    assert warehouse.mail == []
    await env.advance(seconds=1)

    assert warehouse.mail == ["monthly"]
    assert env._bridge.loop.events < 10_000


class Office:
    """Two async participants; one of them opens transactions in its handler."""

    def __init__(self, folder: Path) -> None:
        self.engines = [async_sqlite_engine(folder / f"{name}.db") for name in ("desk", "post")]
        self.fences = [AsyncSqlAlchemyFence(engine) for engine in self.engines]
        self.desk, self.post = (
            trypact.Participant(name, fence=fence)
            for name, fence in zip(("desk", "post"), self.fences, strict=True)
        )
        self.sent: list[str] = []
        # Called for each message of the action `desk.write`.
        self.on_message: Callable[[str], Awaitable[Any]]

        @self.desk.message("write")
        async def write(call: trypact.Call[Any], connection: AsyncConnection) -> None:
            await self.on_message(call.xid)

        @self.post.message("send")
        async def send(call: trypact.Call[Any], connection: AsyncConnection) -> None:
            self.sent.append(call.request["to"])

    async def open(self) -> None:
        for fence in self.fences:
            await fence.create_tables()

    async def close(self) -> None:
        for engine in self.engines:
            await engine.dispose()


@pytest.fixture
async def office(tmp_path: Path) -> AsyncIterator[Office]:
    opened = Office(tmp_path)
    await opened.open()
    yield opened
    await opened.close()


async def stands_still(env: Environment) -> bool:
    """Return whether virtual time does not advance while the caller does other work."""
    before = env.elapsed
    for _ in range(50):
        await asyncio.sleep(0)
    return env.elapsed == before


async def test_handler_can_open_transactions_in_its_environment(office: Office) -> None:
    async with Environment([office.desk, office.post]) as env:

        async def write_two(xid: str) -> None:
            letters = (
                env.execute("post", [message("post.send", {"to": to})], xid=f"{xid}-{to}")
                for to in ("ada", "bob")
            )
            await asyncio.gather(*letters)
            assert await stands_still(env)

        office.on_message = write_two
        await env.execute("order.submit", [message("desk.write")], xid="order")
        await assert_atomic(env)

        assert sorted(office.sent) == ["ada", "bob"]
        assert (await env.get("order-ada")).state is trypact.State.CONFIRMED


async def test_virtual_time_passes_while_a_handler_awaits_the_environment(office: Office) -> None:
    async with Environment([office.desk, office.post]) as env:
        waited = []

        async def wait_for_two(xid: str) -> None:
            began = env.elapsed
            await asyncio.gather(env.advance(seconds=1), env.advance(seconds=2))
            assert await stands_still(env)
            waited.append(env.elapsed - began)

        office.on_message = wait_for_two
        await env.execute("order.submit", [message("desk.write")], xid="order")
        await assert_atomic(env)

    assert waited == [2]


async def test_virtual_time_stops_when_a_handler_cancels_its_wait(office: Office) -> None:
    async with Environment([office.desk, office.post]) as env:
        went_on = []

        async def wait_in_vain(xid: str) -> None:
            waits = asyncio.create_task(env.advance(seconds=1))
            await asyncio.sleep(0)
            waits.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waits
            assert await stands_still(env)
            await env.advance(seconds=1)
            assert await stands_still(env)
            went_on.append(xid)

        office.on_message = wait_in_vain
        await env.execute("order.submit", [message("desk.write")], xid="order")
        await assert_atomic(env)

    assert went_on == ["order"]


async def test_environment_closes_when_a_participant_has_no_actions(
    office: Office,
) -> None:
    structlog.reset_defaults()
    idle = trypact.Participant("idle", fence=office.fences[0])
    env = Environment([idle])

    with pytest.raises(
        InvalidRequest, match=r"participant idle was rejected: actions must .* got 0"
    ):
        await env.__aenter__()

    assert not structlog.is_configured()
    with pytest.raises(CoordinatorUnavailable, match="not open"):
        await env.advance(seconds=1)


async def test_pending_delivery_is_completed_through_the_environment(env: Environment) -> None:
    participant = env._participants["warehouse"]

    @participant.message("look")
    def look(call: trypact.Call[Any], connection: object) -> object:
        return trypact.PENDING

    await env.restart()
    await env.execute("order.submit", [message("warehouse.look")], xid="pending")
    await env.advance(minutes=1)
    assert [tx.xid for tx in env.open_transactions()] == ["pending"]

    completer = participant.completer(env)
    await completer.run("pending", "look", "deliver", lambda connection: None)
    await assert_atomic(env)


@pytest.mark.parametrize("is_async", [False, True], ids=["sync fence", "async fence"])
async def test_time_stands_still_during_a_completion_while_the_initiator_waits(
    warehouse: Warehouse, tmp_path: Path, is_async: bool
) -> None:
    loop, engine = asyncio.get_running_loop(), async_sqlite_engine(tmp_path / "cards.db")

    async def pending(call: trypact.Call[Any], connection: object) -> object:
        return trypact.PENDING

    async def effect(connection: object) -> None:
        assert env.elapsed == completed_at
        # An effect may use the environment, as a handler may.
        assert not (await env.get("x")).settled

    def on_thread(connection: object) -> None:
        asyncio.run_coroutine_threadsafe(effect(connection), loop).result()

    async def order() -> None:
        async with env.transaction("order", xid="x") as tx:
            await tx.try_(f"{participant.name}.charge", kind=trypact.Kind.SAGA)

    participant = warehouse.participant
    if is_async:
        await (fence := AsyncSqlAlchemyFence(engine)).create_tables()
        participant = trypact.Participant("cards", fence=fence)
    charge = pending if is_async else lambda call, connection: trypact.PENDING
    participant.saga("charge", compensation=False)(charge)

    async with Environment([participant]) as env:
        ordering = asyncio.create_task(order())
        await env.advance(seconds=1)
        completer, completed_at = participant.completer(env), env.elapsed
        await completer.run("x", "charge", "try", effect if is_async else on_thread)
        await ordering
        assert (await env.get("x")).confirmed
    await engine.dispose()


@pytest.mark.real_time
async def test_environment_closes_when_a_handler_thread_hangs(
    warehouse: Warehouse, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(virtual_time, "HANDLER_TIMEOUT_S", 0.05)
    monkeypatch.setattr(environment, "SHUTDOWN_TIMEOUT_S", 0.05)
    release = threading.Event()
    warehouse.participant.message("hang")(lambda call, connection: release.wait())

    with (
        caplog.at_level(logging.WARNING),
        pytest.raises(HandlerTimeout, match="Deliver #1 of hang"),
    ):
        async with Environment([warehouse.participant]) as env:
            await env.execute("order.submit", [message("warehouse.hang")])
            await env.run_until_idle()
    release.set()

    assert "a handler of warehouse does not return; its thread is abandoned" in caplog.text


@pytest.mark.processes
def test_testing_import_error_names_the_missing_extra() -> None:
    check = (
        "import sys; sys.modules['msgspec'] = None\n"
        "try: import trypact.testing\n"
        "except ModuleNotFoundError as error: print(error)"
    )

    ran = subprocess.run([sys.executable, "-c", check], capture_output=True, text=True, check=True)

    assert 'in a clone of trypact, run: pip install ".[testing]"' in ran.stdout


async def test_atomicity_accepts_a_pending_try_that_was_refused(warehouse: Warehouse) -> None:
    @warehouse.participant.saga("audit")
    class Audit:
        def try_(self, call: trypact.Call[Any], connection: Connection) -> Any:
            return trypact.PENDING

        def cancel(self, call: trypact.Call[Any], connection: Connection) -> None:
            """Change nothing."""

    async with Environment([warehouse.participant]) as env:
        branch = saga("warehouse.audit", id="audit")
        await env.execute("audit", [branch], xid="x", wait_until="begun")
        await env.advance(seconds=1)
        await warehouse.participant.completer(env).refuse("x", "audit", "try", "no_paper")
        await assert_atomic(env)
        assert env.transactions()[0].decision.name == "CANCEL"


def test_environment_on_a_virtual_loop_includes_its_caller(warehouse: Warehouse) -> None:
    async def main() -> None:
        async with StandaloneEnvironment([warehouse.participant]) as env:
            await env.execute("order", [tcc("warehouse.reserve")])
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(3_600):
                    await asyncio.Event().wait()
            assert await asyncio.to_thread(lambda: warehouse.shelf) == (9, 0, 1)
            assert env.elapsed >= 3_600

    with asyncio.Runner(loop_factory=lambda: StandaloneLoop(random.Random(1))) as runner:
        runner.run(main())
