"""A handler whose result reads as a failure fails, and commits nothing."""

import inspect
import itertools
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trypact
from google.protobuf.wrappers_pb2 import BoolValue
from trypact._call import IncomingCall
from trypact._enums import Kind, Operation
from trypact.errors import ParticipantError
from trypact.testing import Environment

from tests.sdk.fence.stock import open_store
from tests.support.calls import answer_one
from tests.support.databases import StockStore

FALSE = (False, {"ok": False, "why": "no"}, BoolValue(), trypact.Reserved(False, expires_in=60))
REMEDY = r"to refuse, raise trypact\.Refuse"
RETRY = r"to be retried, raise trypact\.RetryLater"
AFTER_THE_DECISION = (
    (Kind.TCC, Operation.CONFIRM),
    (Kind.TCC, Operation.CANCEL),
    (Kind.SAGA, Operation.CANCEL),
    (Kind.MESSAGE, Operation.DELIVER),
    (Kind.NOTICE, Operation.DELIVER),
)
RESERVE = [trypact.tcc("shop.reserve", id="b")]


@pytest.fixture
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[StockStore]:
    with closing(open_store(getattr(request, "param", "sqlite"), request, tmp_path)) as opened:
        yield opened


def shop_with(store: StockStore, try_: Any) -> trypact.Participant:
    async def nothing(call: Any, handle: Any) -> None: ...

    shop = trypact.Participant("shop", fence=getattr(store, "asynchronous", store.fence))
    finish = nothing if inspect.iscoroutinefunction(try_) else lambda call, handle: None
    shop.tcc("reserve")(SimpleNamespace(try_=try_, confirm=finish, cancel=finish))
    return shop


def reserving(store: StockStore, result: Any) -> Any:
    def try_(call: Any, handle: Any) -> Any:
        store.change(handle, sellable=-2)
        return result

    async def try_async(call: Any, handle: Any) -> Any:
        return await handle.run_sync(lambda connection: try_(call, connection))

    return try_async if hasattr(store, "asynchronous") else try_


@pytest.mark.parametrize(
    "store", ["sqlite", "aiosqlite", "django sqlite", "psycopg", "redis", "mongodb"], indirect=True
)
def test_fence_rolls_back_a_try_whose_result_is_false(store: StockStore) -> None:
    call = IncomingCall("x", "b", "shop.reserve", Kind.TCC, Operation.TRY)
    for result in FALSE:
        shop = shop_with(store, reserving(store, result))
        with pytest.raises(ParticipantError, match=REMEDY):
            answer_one(shop, call)
        assert (store.stock(), store.status()) == ((10, 0, 0), None)


@pytest.mark.parametrize(
    "store", ["sqlite", "aiosqlite", "django sqlite", "psycopg", "redis", "mongodb"], indirect=True
)
def test_fence_rolls_back_each_other_operation_whose_result_is_false(store: StockStore) -> None:
    def answer(handler: Any, kind: Kind, operation: Operation) -> None:
        shop = trypact.Participant("shop", fence=getattr(store, "asynchronous", store.fence))
        shop.tcc("tcc")(SimpleNamespace(try_=handler, confirm=handler, cancel=handler))
        shop.saga("saga")(SimpleNamespace(try_=handler, cancel=handler))
        shop.message("message")(handler)
        shop.notice("notice")(handler)
        call = IncomingCall(kind.value, "b", f"shop.{kind}", kind, operation)
        answer_one(shop, call)

    for kind in (Kind.TCC, Kind.SAGA):
        answer(reserving(store, None), kind, Operation.TRY)
    handlers = [reserving(store, result) for result in FALSE[:3]]
    if store.fence.dialect:
        handlers += [trypact.batch_handler(reserving(store, each)) for each in (False, [False])]
    for handler, (kind, operation) in itertools.product(handlers, AFTER_THE_DECISION):
        with pytest.raises(ParticipantError, match=RETRY):
            answer(handler, kind, operation)
        assert store.stock() == (6, 0, 0)


@pytest.mark.parametrize(
    ("store", "form"),
    [("sqlite", "plain"), ("sqlite", "batch handler"), ("external", "empty")],
    indirect=["store"],
)
async def test_initiator_gets_the_remedy_when_a_try_returns_false(
    store: StockStore, form: str
) -> None:
    handlers = {
        "batch handler": trypact.batch_handler(reserving(store, [False])),
        "empty": lambda call, effect: False,
    }
    shop = shop_with(store, handlers.get(form, reserving(store, False)))
    async with Environment([shop]) as env:
        with pytest.raises(trypact.TransactionFailed, match=REMEDY):
            await env.execute("order", RESERVE)
    assert store.stock() == (10, 0, 0)


@pytest.mark.parametrize("result", [True, 0, "false", [False], {"member": False}, b"\xfffalse"])
async def test_try_with_another_result_is_confirmed(store: StockStore, result: Any) -> None:
    async with Environment([shop_with(store, reserving(store, result))]) as env:
        assert (await env.execute("order", RESERVE)).confirmed


async def test_pending_try_cannot_be_completed_with_false(store: StockStore) -> None:
    def effect(handle: Any) -> bool:
        store.change(handle, sellable=-2)
        return False

    shop = shop_with(store, lambda call, handle: trypact.PENDING)
    async with Environment([shop], request_timeout=1) as env:
        with pytest.raises(trypact.OutcomeUnknown):
            await env.execute("order", RESERVE, xid="x")
        with pytest.raises(ParticipantError, match=REMEDY):
            await shop.completer(env).run("x", "b", "try", effect)
        with pytest.raises(ParticipantError, match=REMEDY):
            await env.report("x", "b", "try", ok=False)
        with pytest.raises(ParticipantError, match=REMEDY):
            store.complete(effect, "try", ok=False)
        assert (store.stock(), store.status()) == ((10, 0, 0), "TRY_PENDING")


async def test_pending_delivery_cannot_be_completed_with_false(store: StockStore) -> None:
    shop = trypact.Participant("shop", fence=store.fence)
    shop.message("ship")(lambda call, handle: trypact.PENDING)
    effect = partial(reserving(store, False), None)
    async with Environment([shop]) as env:
        await env.execute("order", [trypact.message("shop.ship", id="b")], xid="x")
        await env.advance(seconds=1)
        with pytest.raises(ParticipantError, match=RETRY):
            await shop.completer(env).run("x", "b", "deliver", effect)
        with pytest.raises(ParticipantError, match=RETRY):
            await env.report("x", "b", "deliver", ok=False)
        assert (store.stock(), store.status()) == ((10, 0, 0), "DELIVER_PENDING")


@pytest.mark.parametrize("store", ["external"], indirect=True)
async def test_external_fence_repeats_a_confirm_that_returns_false(store: StockStore) -> None:
    results = [None, False]
    shop = trypact.Participant("shop", fence=store.fence)
    handlers = dict.fromkeys(("try_", "cancel"), lambda call, effect: None)
    shop.tcc("reserve")(SimpleNamespace(confirm=lambda call, effect: results.pop(), **handlers))
    async with Environment([shop]) as env:
        assert (await env.execute("order", RESERVE)).confirmed
        await env.run_until_idle()
    assert results == []
