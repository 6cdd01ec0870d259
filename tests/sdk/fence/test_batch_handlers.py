"""Each fence either passes several calls to a batch handler, or rejects it at the start."""

import asyncio
import itertools
from collections.abc import Callable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column
from trypact import PENDING, Call, Kind, Operation, Participant, Refuse, RetryLater, batch_handler
from trypact._call import IncomingCall, Ok, Pending, Refused
from trypact._participant.calls.scheduler import Scheduler
from trypact.outbox import Message, Outbox

from tests.sdk.fence.counters import XIDS, Move, balances, codes, create, new_message, new_try, then
from tests.sdk.fence.inventory import Inventory
from tests.sdk.fence.inventory import call as incoming
from tests.sdk.fence.stock import ASYNC, ENGINES, LOCKING, open_store
from tests.support.databases import execute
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


def take_or_return_refusal(call: Call[Move], handle: Any) -> Refuse | None:
    try:
        take(call, handle)
    except Refuse as refusal:
        return refusal
    return None


def loop_over(
    function: Callable[[Call[Any], Any], object], sizes: list[int], takes: str, *, is_async: bool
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


every_handle = pytest.mark.parametrize(
    ("inventory", "takes"),
    [(name, "connection") for name in LOCKING] + [(name, "session") for name in (*ENGINES, *ASYNC)],
    indirect=["inventory"],
)


@every_handle
def test_sql_fence_batches_the_calls_of_each_tenant_and_refuses_only_the_short_call(
    inventory: Inventory,
    takes: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    # Both tenants have the same row, so the second batch must not start beside a slow first one.
    monkeypatch.setattr("trypact._participant.calls.scheduler.STALL_TIMEOUT_S", LONG_S)
    create(inventory, 20)
    fences = dict.fromkeys(("north", "south"), inventory.fence)
    participant = Participant("inventory", fence=fences, database=lambda call: None, workers=1)
    sizes: list[int] = []
    for verb, function in (("returns", take_or_return_refusal), ("raises", take)):
        handler = batch_handler(
            loop_over(function, sizes, takes, is_async=inventory.fence.is_async)
        )
        participant.saga(verb, request=Move, handler=handler, compensation=False)

    def tries(verb: str, tenant: str, *amounts: int) -> list[IncomingCall]:
        calls = [new_try(verb, Move(1, n)) for n in amounts]
        return [call._replace(kind=Kind.SAGA, database=tenant) for call in calls]

    returned = [*tries("returns", "north", 1, 2, 99), *tries("returns", "south", 3, 99)]
    raised = tries("raises", "north", 4, 99, 5)
    # The second round has only duplicates, which reach no handler.
    for _ in range(2):
        assert submit_together(participant, returned) == ["ok", "ok", "short", "ok", "short"]
        assert submit_together(participant, raised) == ["ok", "short", "ok"]
        assert balances(inventory) == [(5, 0)]
        assert sizes == [3, 2, 2, 1, 3, 1, 1, 1]
    # A raised refusal is an ordinary event, and logs no warning.
    assert "the batch handler of" not in caplog.text


def with_handler(
    inventory: Inventory, function: Callable[[Call[Move], Any], object], takes: str
) -> Callable[..., tuple[list[str], list[int]]]:
    """Return a function that sends a batch of amounts, and returns its answers and run sizes."""
    sizes: list[int] = []
    handler = loop_over(function, sizes, takes, is_async=inventory.fence.is_async)
    inventory.participant.saga(
        "take", request=Move, handler=batch_handler(handler), compensation=False
    )

    def send(*amounts: int) -> tuple[list[str], list[int]]:
        sizes.clear()
        calls = [new_try("take", Move(1, n))._replace(kind=Kind.SAGA) for n in amounts]
        return codes(inventory.answers(*calls)), sizes

    return send


@every_handle
def test_valid_call_is_accepted_when_the_handler_writes_before_it_refuses(
    inventory: Inventory, takes: str
) -> None:
    create(inventory, 20)
    send = with_handler(inventory, take_or_return_refusal, takes)

    # The runs are the batch, its refused calls, its accepted calls, and each refused call alone.
    assert send(1, 2, 99, 3) == (["ok", "ok", "short", "ok"], [4, 2, 2, 1, 1])
    assert send(99, 4) == (["short", "ok"], [2, 2, 1, 1])
    assert balances(inventory) == [(10, 0)]


def take_if_free(call: Call[Move], handle: Any) -> Refuse | None:
    connection = handle.connection() if isinstance(handle, Session) else handle
    n = call.request.n
    execute(connection, f"UPDATE purse SET free = free - {n} WHERE free >= {n}")
    return Refuse("short") if n > 20 else None


@every_handle
def test_refusals_share_a_commit_when_the_handler_has_not_written_for_them(
    inventory: Inventory, takes: str
) -> None:
    create(inventory, 20)
    send = with_handler(inventory, take_if_free, takes)

    assert send(1, 98, 99) == (["ok", "short", "short"], [3, 2, 1])
    # After a batch with several refusals, the first run counts its writes, so it needs no rerun.
    assert send(97, 98, 99) == (["short"] * 3, [3])
    assert send(1, 2) == (["ok", "ok"], [2])
    assert send(98, 99) == (["short"] * 2, [2, 2])


@pytest.mark.parametrize("inventory", ["postgresql"], indirect=True)
def test_refused_calls_run_alone_when_the_database_counts_no_writes(inventory: Inventory) -> None:
    def take_uncounted(call: Call[Move], handle: Any) -> Refuse | None:
        execute(handle, "SET LOCAL track_counts = off")
        return take_or_return_refusal(call, handle)

    create(inventory, 20)
    send = with_handler(inventory, take_uncounted, "connection")

    assert send(99, 1) == (["short", "ok"], [2, 2, 1, 1])


def on_commit(handle: Any, callback: Callable[[], None]) -> bool:
    """Register a commit hook; return False if the handle has no such hooks."""
    if isinstance(handle, Session):
        sa.event.listen(handle, "after_commit", lambda session: callback())
    elif hasattr(handle, "on_commit"):
        handle.on_commit(callback)
    else:
        return False
    return True


@every_handle
def test_refused_or_postponed_call_leaves_no_row_message_or_commit_hook(
    inventory: Inventory, takes: str
) -> None:
    inventory.sql("CREATE TABLE effect (name VARCHAR(64))")
    outbox = Outbox()
    with inventory.store.observer.begin() as connection:
        outbox.create_tables(connection)
    has_hooks: list[bool] = []
    hooked: list[str] = []

    def write_and_answer(call: Call[dict[str, str]], handle: Any) -> object:
        # It consumes its inputs, so a rerun needs fresh ones.
        answer = call.request.pop(call.operation, "accepts")
        name = f"{call.request.pop('id')}.{call.operation}"
        cast("dict[str, str]", call.metadata).pop("tenant")
        connection = handle.connection() if isinstance(handle, Session) else handle
        execute(connection, f"INSERT INTO effect VALUES ('{name}')")
        outbox.add(handle, Message("effects", {}, id=name))
        has_hooks.append(on_commit(handle, lambda: hooked.append(name)))
        return {"refuses": Refuse("no"), "postpones": RetryLater(), "pends": PENDING}.get(answer)

    sizes: list[int] = []
    is_async = inventory.fence.is_async
    handler = batch_handler(loop_over(write_and_answer, sizes, takes, is_async=is_async))
    action = SimpleNamespace(try_=handler, confirm=handler, cancel=handler)
    inventory.participant.tcc("write", request=dict, handler=action)
    inventory.participant.message("write", request=dict, handler=handler)
    types = {"accepts": Ok, "refuses": Refused, "postpones": RetryLater, "pends": Pending}
    # The answers of each batch, and the sizes of its runs.
    batches = {
        ("refuses", "accepts", "pends"): [3, 2],
        ("accepts", "postpones"): [2, 1],
        ("postpones", "postpones"): [2],
        ("accepts", "pends"): [2],
        ("refuses",): [1],
    }
    expected: list[str] = []

    for operation, answers in itertools.product(Operation, batches):
        requests = [{"id": next(XIDS), str(operation): answer} for answer in answers]
        calls = [
            incoming(operation, request["id"], request, "write", metadata={"tenant": "north"})
            for request in requests
        ]
        if operation in (Operation.CONFIRM, Operation.CANCEL):
            inventory.together(*(then("try", call) for call in calls))
            expected += [f"{call.xid}.try" for call in calls]
        sizes.clear()

        results = inventory.together(*calls)

        assert list(map(type, results)) == [types[answer] for answer in answers]
        assert sizes == batches[answers]
        for call, result in zip(calls, results, strict=True):
            if isinstance(result, Ok | Pending):
                expected.append(f"{call.xid}.{operation}")

    for query in ("SELECT name FROM effect", "SELECT id FROM trypact_outbox"):
        assert sorted(name for (name,) in inventory.sql(query)) == sorted(expected)
    assert hooked == (expected if any(has_hooks) else [])


@pytest.mark.parametrize("inventory", [*ENGINES, *ASYNC], indirect=True)
@pytest.mark.parametrize("constraint", ["", "CHECK (free >= 0)"], ids=["unchecked", "checked"])
def test_unflushed_change_of_a_refused_call_affects_no_other_call(
    inventory: Inventory, constraint: str
) -> None:
    class Base(DeclarativeBase):
        pass

    class Purse(Base):
        __tablename__ = "purse"
        id: Mapped[int] = mapped_column(primary_key=True)
        free: Mapped[int]

    def take_from_entity(call: Call[Move], session: Session) -> Refuse | None:
        if "purse" not in session.info:  # another query would flush the session
            session.info["purse"] = session.get_one(Purse, 1, with_for_update=True)
        purse = session.info["purse"]
        purse.free -= call.request.n
        return Refuse("short") if purse.free < 0 else None

    inventory.sql(f"CREATE TABLE purse (id INT PRIMARY KEY, free INT {constraint}, held INT)")
    inventory.sql("INSERT INTO purse VALUES (1, 20, 0)")
    handler = loop_over(take_from_entity, [], "session", is_async=inventory.fence.is_async)
    inventory.participant.message("take", request=Move, handler=batch_handler(handler))

    answers = inventory.answers(*(new_message("take", Move(1, n)) for n in (1, 99, 2)))

    assert codes(answers) == ["ok", "short", "ok"]
    assert balances(inventory) == [(17, 0)]


@pytest.mark.parametrize("inventory", LOCKING, indirect=True)
def test_refusal_after_a_database_error_keeps_no_writes(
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
        results = [take_or_return_refusal(call, handle) for call in calls]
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
