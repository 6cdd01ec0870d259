"""Each fence either passes several calls to a batch handler, or rejects it at the start."""

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session
from trypact import Call, Kind, Participant, Refuse, batch_handler
from trypact._call import IncomingCall
from trypact._participant.calls.scheduler import Scheduler

from tests.sdk.fence.counters import Move, balances, codes, create, new_try
from tests.sdk.fence.inventory import Inventory
from tests.sdk.fence.stock import ASYNC, ENGINES, LOCKING, open_store
from tests.support.databases import execute, savepoint
from tests.timeouts import LONG_S


def take(call: Call[Move], handle: Any) -> None:
    """Write, and only then find out whether to refuse."""
    update = f"UPDATE purse SET free = free - {call.request.n}"
    select = "SELECT free FROM purse"
    if isinstance(handle, sa.Connection | Session):
        handle.execute(sa.text(update))
        free = handle.scalar(sa.text(select))
    else:
        with handle.cursor() as cursor:
            cursor.execute(update)
            cursor.execute(select)
            (free,) = cursor.fetchone()
    if free < 0:
        raise Refuse("short")


def take_behind_savepoint(call: Call[Move], handle: Any) -> Refuse | None:
    try:
        with savepoint(handle):
            take(call, handle)
    except Refuse as refusal:
        return refusal
    return None


def loop_over(
    function: Callable[[Call[Move], Any], object], sizes: list[int], takes: str, *, is_async: bool
) -> Any:
    """Return an unmarked batch handler that records the sizes of its batches."""

    def plain(calls: Any, handle: Any) -> object:
        assert isinstance(handle, Session) == (takes == "session")
        sizes.append(len(calls))
        return [function(call, handle) for call in calls]

    async def awaited(calls: Any, handle: Any) -> object:
        return await handle.run_sync(lambda sync: plain(calls, sync))

    if takes == "session":
        plain.__annotations__["handle"] = Session
        awaited.__annotations__["handle"] = AsyncSession
    return awaited if is_async else plain


def submit_together(participant: Participant, calls: Sequence[IncomingCall]) -> list[str]:
    async def run() -> list[Any]:
        loop = asyncio.get_running_loop()
        scheduler = Scheduler(participant.runner, loop)
        answers = [loop.create_future() for _ in calls]
        for call, answer in zip(calls, answers, strict=True):
            scheduler.submit(call, answer.set_result)
        try:
            return await asyncio.gather(*answers)
        finally:
            await scheduler.close(LONG_S)

    return codes(asyncio.run(run()))


@pytest.mark.parametrize(
    ("inventory", "takes"),
    [(name, "connection") for name in LOCKING] + [(name, "session") for name in (*ENGINES, *ASYNC)],
    indirect=["inventory"],
)
def test_sql_fence_batches_the_calls_of_each_tenant_and_refuses_only_the_short_call(
    inventory: Inventory,
    takes: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    # Both tenants have the same row, so the second batch must not start beside a slow first one.
    monkeypatch.setattr("trypact._participant.calls.scheduler.STALL_S", LONG_S)
    create(inventory, 20)
    fences = dict.fromkeys(("north", "south"), inventory.fence)
    participant = Participant("inventory", fence=fences, database=lambda call: None, workers=1)
    sizes: list[int] = []
    for verb, function in (("returns", take_behind_savepoint), ("raises", take)):
        handler = batch_handler(
            loop_over(function, sizes, takes, is_async=inventory.fence.is_async)
        )
        participant.saga(verb, request=Move, handler=handler, compensation=False)

    def tries(verb: str, tenant: str, *amounts: int) -> list[IncomingCall]:
        calls = [new_try(verb, Move(1, n)) for n in amounts]
        return [call._replace(kind=Kind.SAGA, database=tenant) for call in calls]

    returned = [*tries("returns", "north", 1, 99, 2), *tries("returns", "south", 99, 3)]
    raised = tries("raises", "north", 4, 99, 5)
    # The second round has only duplicates, which reach no handler.
    for _ in range(2):
        assert submit_together(participant, returned) == ["ok", "short", "ok", "short", "ok"]
        assert submit_together(participant, raised) == ["ok", "short", "ok"]
        assert balances(inventory) == [(5, 0)]
        assert sizes == [3, 2, 3, 1, 1, 1]
    # A raised refusal is an ordinary event, and logs no warning.
    assert "the batch handler of" not in caplog.text


@pytest.mark.parametrize("inventory", LOCKING, indirect=True)
def test_refusal_after_a_database_error_keeps_no_writes_even_without_a_savepoint(
    inventory: Inventory,
) -> None:
    create(inventory, 20)
    participant = Participant("inventory", fence=inventory.fence, workers=1)

    def take_once(call: Call[Move], handle: Any) -> Refuse | None:
        take(call, handle)
        try:
            execute(handle, f"INSERT INTO purse VALUES ({call.request.n}, 20, 0)")
        except Exception:
            return Refuse("duplicate")
        return None

    handler = loop_over(take_once, [], "connection", is_async=inventory.fence.is_async)
    participant.saga("take", request=Move, handler=batch_handler(handler), compensation=False)
    calls = [new_try("take", Move(1, n))._replace(kind=Kind.SAGA) for n in (1, 2)]

    assert submit_together(participant, calls) == ["duplicate", "ok"]
    assert balances(inventory) == [(18, 0), (20, 0)]


@pytest.mark.parametrize("inventory", ["sqlite"], indirect=True)
def test_call_gets_its_own_answer_when_the_handler_sorts_its_list_in_place(
    inventory: Inventory, caplog: pytest.LogCaptureFixture
) -> None:
    create(inventory, 20)
    participant = Participant("inventory", fence=inventory.fence, workers=1)
    sizes: list[int] = []

    @batch_handler
    def handler(calls: list[Call[Move]], handle: Any) -> object:
        sizes.append(len(calls))
        calls.sort(key=lambda call: call.request.n)
        results = [take_behind_savepoint(call, handle) for call in calls]
        return results if any(results) else None

    participant.saga("take", request=Move, handler=handler, compensation=False)

    def answers(*amounts: int) -> list[str]:
        calls = [new_try("take", Move(1, n))._replace(kind=Kind.SAGA) for n in amounts]
        return submit_together(participant, calls)

    assert answers(99, 1) == ["short", "ok"]
    assert "use `sorted(" in caplog.text
    # Without results, the order does not matter.
    assert answers(3, 2) == ["ok", "ok"]
    assert balances(inventory) == [(14, 0)]
    assert sizes == [2, 1, 1, 2]


@pytest.mark.parametrize("name", ["redis", "mongodb", "external", "async external"])
def test_other_fence_rejects_a_batch_handler_even_if_the_mark_follows_the_registration(
    name: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    store = open_store(name, request, tmp_path)
    request.addfinalizer(store.close)
    fence: Any = getattr(store, "asynchronous", store.fence)
    participant = Participant("inventory", fence=fence)
    handler = loop_over(take, [], "connection", is_async=fence.is_async)
    participant.message("late", handler=handler)
    batch_handler(handler)

    with pytest.raises(TypeError, match=r"inventory\.early: \w+ cannot run a batch handler"):
        participant.message("early", handler=handler)
    with pytest.raises(TypeError, match=r"inventory\.late: \w+ cannot run a batch handler"):
        participant.serve()
