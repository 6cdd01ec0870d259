"""`Environment`: coordinator and participants on virtual time, with injected faults."""

import asyncio
import contextlib
import itertools
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trypact
from sqlalchemy import Connection
from sqlalchemy.ext.asyncio import AsyncConnection, create_async_engine
from trypact import message, notice, saga, tcc
from trypact._concurrency.clock import now_us
from trypact.fence import AsyncSqlAlchemyFence
from trypact.testing import Environment, HandlerTimeout, NotAtomic, assert_atomic
from trypact.testing import _virtual_time as virtual_time

from tests.sdk.testing.warehouse import Warehouse, notify

RESERVE = tcc("warehouse.reserve", {"pieces": 2})


async def test_environment_runs_all_four_branch_kinds(
    env: Environment, warehouse: Warehouse
) -> None:
    deliveries = [message("warehouse.notify"), notice("warehouse.hint")]

    outcome = await env.execute(
        "order.submit", [RESERVE, saga("warehouse.move"), *deliveries], xid="all"
    )

    assert outcome.state is trypact.State.CONFIRMED
    assert outcome.result("reserve") in ({"left": 8}, {"left": 7})
    await assert_atomic(env, warehouse.conserved)
    assert warehouse.shelf == (7, 0, 3)
    assert warehouse.mail == ["all", "all"]


async def test_environment_handler_errors_delay_no_other_calls(
    warehouse: Warehouse,
) -> None:
    @warehouse.participant.tcc("misplace")
    class Misplace:
        def try_(self, call: trypact.Call[Any], connection: Connection) -> None:
            raise KeyError("shelf")

        confirm = cancel = lambda self, call, connection: None

    async with Environment([warehouse.participant]) as env:
        for attempts in (9, 2):
            with pytest.raises(trypact.TransactionFailed):
                await env.execute("order.submit", [tcc("warehouse.misplace", attempts=attempts)])
        assert "HANDLER_FAILED" in env.timeline()
        assert "try retry" not in env.timeline()


async def test_environment_runs_interactive_transactions(
    env: Environment, warehouse: Warehouse
) -> None:
    async with env.transaction("order.submit", xid="steps") as tx:
        assert await tx.try_("warehouse.reserve", {"pieces": 3}) == {"left": 7}
        assert warehouse.shelf == (7, 3, 0)
    with pytest.raises(RuntimeError, match="changed my mind"):
        async with env.transaction("order.submit") as tx:
            await tx.try_("warehouse.reserve", {"pieces": 3})
            raise RuntimeError("changed my mind")

    assert (await env.get("steps")).state is trypact.State.CONFIRMED
    await assert_atomic(env, warehouse.conserved)
    assert warehouse.shelf == (7, 0, 3)


async def test_advance_delivers_messages_that_become_due(
    env: Environment, warehouse: Warehouse
) -> None:
    await env.execute(
        "order.submit", [RESERVE, message("warehouse.notify", delay=1800)], xid="later"
    )

    await env.advance(minutes=29)
    assert warehouse.mail == []
    # Timers are exact to the microsecond.
    await env.advance(minutes=1)

    assert warehouse.mail == ["later"]
    assert env.elapsed == 1800
    assert env._bridge.loop.events < 10_000


async def test_virtual_time_stops_while_no_caller_waits(env: Environment) -> None:
    await env.execute("order.submit", [RESERVE])
    before = env.elapsed
    for _ in range(100):
        await asyncio.sleep(0)

    assert env.elapsed == before


async def test_lost_reply_is_retried_without_a_second_effect(
    env: Environment, warehouse: Warehouse
) -> None:
    env.faults("warehouse.reserve").lose_reply(2)

    await env.execute("order.submit", [RESERVE], xid="lost")

    await assert_atomic(env, warehouse.conserved)
    assert warehouse.shelf == (8, 0, 2)
    assert env.timeline("lost").count("injected fault: reply lost") == 2


async def test_fault_script_applies_its_steps_in_order_then_repeats_the_last(
    env: Environment, warehouse: Warehouse
) -> None:
    env.faults("warehouse.reserve", "try").refuse_once("not now").pass_through().then_hang()

    with pytest.raises(trypact.TransactionCancelled, match="not now"):
        await env.execute("order.submit", [RESERVE])
    assert (await env.execute("order.submit", [RESERVE])).confirmed
    with pytest.raises(trypact.TransactionCancelled, match="deadline"):
        await env.execute("order.submit", [RESERVE], timeout=20)

    assert warehouse.shelf == (8, 0, 2)
    env.clear_faults()
    assert (await env.execute("order.submit", [RESERVE])).confirmed
    await assert_atomic(env, warehouse.conserved)


@pytest.mark.parametrize(
    "fault", ["fail", "hang", "lose_reply", "lose_commit", "duplicate", "retry_later"]
)
@pytest.mark.parametrize("operation", ["try", "confirm"])
async def test_transaction_confirms_after_two_faults_of_any_type(
    env: Environment, warehouse: Warehouse, fault: str, operation: str
) -> None:
    getattr(env.faults("warehouse.reserve", operation), fault)(times=2)

    assert (await env.execute("order.submit", [RESERVE])).confirmed

    await assert_atomic(env, warehouse.conserved)
    assert warehouse.shelf == (8, 0, 2)


async def test_lose_commit_rolls_back_only_the_local_transaction(
    warehouse: Warehouse,
) -> None:
    receipts: list[str] = []

    def send(call: trypact.Call[Any], connection: Connection) -> None:
        notify(call, connection)
        receipts.append(call.xid)

    warehouse.participant.message("send")(send)
    async with Environment([warehouse.participant]) as env:
        env.faults("warehouse.send").lose_commit()

        await env.execute("order.submit", [message("warehouse.send")], xid="r")
        await assert_atomic(env)

        assert receipts == ["r", "r"]
        assert warehouse.mail == ["r"]
        assert "injected fault: participant crashed before its commit" in env.timeline()


async def test_try_is_not_late_when_only_real_time_passes(
    env: Environment, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Each reading of the machine's clock follows a pause of 10 s, as at a breakpoint.
    readings = itertools.count(now_us() * 1_000, 10 * 10**9)
    monkeypatch.setattr(
        "trypact._concurrency.clock.time", SimpleNamespace(time_ns=lambda: next(readings))
    )

    assert (await env.execute("order.submit", [RESERVE])).confirmed
    assert "TRY_TOO_LATE" not in env.timeline()


async def test_delayed_try_does_not_run_after_its_timeout(
    env: Environment, warehouse: Warehouse
) -> None:
    env.faults("warehouse.reserve", "try").delay(10).then_hang()

    with pytest.raises(trypact.TransactionCancelled, match="deadline"):
        await env.execute("order.submit", [RESERVE], xid="late")

    assert "returned an error: TRY_TOO_LATE" in env.timeline("late")
    await assert_atomic(env, warehouse.conserved)
    assert warehouse.shelf == (10, 0, 0)


async def test_delayed_try_is_refused_after_its_cancel(
    env: Environment, warehouse: Warehouse
) -> None:
    env.faults("warehouse.reserve", "try").delay(3600)
    with pytest.raises(trypact.TransactionCancelled, match="deadline"):
        await env.execute("order.submit", [RESERVE], xid="late", timeout=4)

    await env.advance(hours=2)

    assert "REFUSED: ALREADY_CANCELLED" in env.timeline("late")
    await assert_atomic(env, warehouse.conserved)
    assert warehouse.shelf == (10, 0, 0)


async def test_pending_try_is_polled_until_it_completes(
    env: Environment, warehouse: Warehouse
) -> None:
    env.faults("warehouse.reserve").pending(3)

    assert (await env.execute("order.submit", [RESERVE])).confirmed

    assert env.elapsed > 10


async def test_try_that_only_a_fault_has_left_pending_is_cancelled_without_its_row(
    env: Environment, warehouse: Warehouse
) -> None:
    env.faults("warehouse.reserve", "try").pending(100)

    with pytest.raises(trypact.TransactionCancelled):
        await env.execute("order.submit", [RESERVE], xid="unpaid", timeout=30)

    await assert_atomic(env, warehouse.conserved)
    assert (await env.get("unpaid")).state is trypact.State.CANCELLED


@pytest.mark.parametrize("moment", ["begin", "decision", "finish"])
@pytest.mark.parametrize("side", ["before", "after"])
async def test_transaction_is_atomic_after_a_crash_at_each_failpoint(
    warehouse: Warehouse, side: str, moment: str
) -> None:
    # The client gives up before the transaction's deadline.
    async with Environment([warehouse.participant], request_timeout=10) as env:
        env.crash_at(f"{side}-{moment}")
        # With a crash at "finish", the client has already received the outcome.
        with contextlib.suppress(trypact.OutcomeUnknown):
            await env.execute("order.submit", [RESERVE], xid="crash", timeout=300)
            await env.advance(seconds=1)
        assert not env.running

        await env.restart()

        again = await env.execute("order.submit", [RESERVE], xid="crash", timeout=300)
        assert again.confirmed
        await assert_atomic(env, warehouse.conserved)
        assert warehouse.shelf == (8, 0, 2)


@pytest.mark.parametrize("step", [RESERVE, saga("warehouse.move")], ids=["tcc", "saga"])
@pytest.mark.parametrize("moment", ["begin", "decision", "finish"])
@pytest.mark.parametrize("side", ["before", "after"])
async def test_transaction_visits_each_failpoint_once(
    env: Environment, side: str, moment: str, step: Any
) -> None:
    env.crash_at(f"{side}-{moment}", visit=2)
    # The retry of the message adds records after the transaction has settled.
    env.faults("warehouse.notify").lose_reply()
    await env.execute("order.submit", [step, message("warehouse.notify")])
    await env.run_until_idle()
    assert env.running

    with contextlib.suppress(trypact.OutcomeUnknown):
        await env.execute("order.submit", [step])
        await env.advance(seconds=1)

    assert not env.running


async def test_decision_survives_a_coordinator_restart(
    env: Environment, warehouse: Warehouse
) -> None:
    env.crash_at("after-decision")
    with pytest.raises(trypact.OutcomeUnknown):
        await env.execute("order.submit", [RESERVE], xid="decided")
    assert warehouse.shelf == (8, 2, 0)

    await env.restart()
    outcome = await env.wait("decided")

    assert outcome.state is trypact.State.CONFIRMED
    assert warehouse.shelf == (8, 0, 2)


async def test_crashed_coordinator_error_names_restart(
    env: Environment,
) -> None:
    env.crash()

    with pytest.raises(trypact.CoordinatorUnavailable, match="has crashed"):
        await env.get("any")
    with pytest.raises(trypact.CoordinatorUnavailable, match=r"env\.restart\(\)"):
        await env.run_until_idle()


async def test_environment_runs_async_handlers(tmp_path: Path) -> None:
    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/async.db")
    fence = AsyncSqlAlchemyFence(engine)
    await fence.create_tables()
    ran = []
    inbox = trypact.Participant("inbox", fence=fence)

    @inbox.message("put")
    async def put(call: trypact.Call[dict], connection: AsyncConnection) -> None:
        await asyncio.sleep(0)
        ran.append(call.request["n"])

    async with Environment([inbox]) as env:
        for n in range(3):
            await env.execute("post", [message("inbox.put", {"n": n})])
        await assert_atomic(env)
    await engine.dispose()

    assert ran == [0, 1, 2]


async def test_environment_history_is_deterministic_for_a_seed(tmp_path: Path) -> None:
    async def history(name: str) -> str:
        warehouse = Warehouse(trypact.fence.sqlite_engine(tmp_path / name))
        async with Environment([warehouse.participant], seed=7) as env:
            env.faults("warehouse.move").lose_reply().duplicate()
            orders = (
                env.execute("order.submit", [RESERVE, saga("warehouse.move")], xid=f"x{n}")
                for n in range(3)
            )
            await asyncio.gather(*orders)
            await env.run_until_idle()
            warehouse.engine.dispose()
            return env.history.trace()

    assert await history("one") == await history("two")


@pytest.mark.long
async def test_assert_atomic_shows_the_timeline_of_an_open_transaction(env: Environment) -> None:
    env.faults("warehouse.reserve", "confirm").then_hang()
    await env.execute("order.submit", [RESERVE], xid="hangs", wait_until="decided")

    with pytest.raises(NotAtomic) as raised:
        await assert_atomic(env)

    text = str(raised.value)
    assert text.startswith("transaction hangs is stuck: warehouse: Confirm of reserve: ")
    assert "Confirm #1 of reserve (warehouse.reserve): injected fault: call lost" in text
    assert "journal: decided confirm" in text


async def test_assert_atomic_fails_when_a_business_check_fails(
    env: Environment, warehouse: Warehouse
) -> None:
    env.faults("warehouse.move").refuse_once()
    with pytest.raises(trypact.TransactionCancelled):
        await env.execute("order.submit", [RESERVE, saga("warehouse.move", after=["reserve"])])
    with warehouse.engine.begin() as connection:
        connection.exec_driver_sql("UPDATE shelf SET free = free - 1")

    with pytest.raises(NotAtomic, match="check conserved failed"):
        await assert_atomic(env, warehouse.conserved)


@pytest.mark.real_time
async def test_handler_timeout_names_the_call(
    env: Environment, warehouse: Warehouse, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(virtual_time, "HANDLER_TIMEOUT_S", 0.05)
    release = asyncio.Event()
    loop = asyncio.get_running_loop()

    @warehouse.participant.message("hang")
    def hang(call: object, connection: object) -> None:
        asyncio.run_coroutine_threadsafe(release.wait(), loop).result()

    await env.restart()
    await env.execute("order.submit", [message("warehouse.hang")])
    with pytest.raises(HandlerTimeout, match=r"Deliver #1 of hang \(warehouse\.hang\)"):
        await env.run_until_idle()
    release.set()


async def test_environment_errors_list_the_allowed_names(env: Environment) -> None:
    with pytest.raises(
        trypact.errors.InvalidRequest, match=r"available actions: warehouse\.reserve"
    ):
        env.faults("warehouse.reserv")
    with pytest.raises(trypact.errors.InvalidRequest, match="after-decision"):
        env.crash_at("after-lunch")
    with pytest.raises(trypact.errors.InvalidRequest, match="at least 1"):
        env.faults("warehouse.reserve").fail(0)
    with pytest.raises(trypact.errors.InvalidRequest, match="at least 0"):
        await env.advance(seconds=-1)


async def test_environment_validates_requests_like_a_coordinator(env: Environment) -> None:
    with pytest.raises(trypact.errors.UnknownAction, match="nothing"):
        await env.execute("order.submit", [tcc("warehouse.nothing")])
    with pytest.raises(trypact.errors.InvalidRequest, match="name"):
        await env.execute("x" * 1000, [RESERVE])


@pytest.mark.processes
def test_sdk_import_does_not_import_the_testing_package() -> None:
    check = (
        "import sys, trypact; print([m for m in sys.modules if m.startswith('trypact.testing')])"
    )

    ran = subprocess.run([sys.executable, "-c", check], capture_output=True, text=True, check=True)

    assert ran.stdout == "[]\n"
