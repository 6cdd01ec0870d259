"""A Try whose result reads as a refusal fails, and commits nothing."""

import asyncio
import inspect
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trypact
from google.protobuf.wrappers_pb2 import BoolValue
from trypact.call import FenceRequest, IncomingCall
from trypact.enums import Decision, Kind, Operation
from trypact.errors import ParticipantError
from trypact.testing import Environment

from tests.conformance.fence.stock import open_store
from tests.support.databases import StockStore

FALSE = (False, {"ok": False, "why": "no"}, BoolValue(), trypact.Reserved(False, expires_in=60))
REMEDY = r"to refuse, raise trypact\.Refuse"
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
    "store", ["sqlite", "aiosqlite", "django sqlite", "psycopg", "redis"], indirect=True
)
def test_fence_rolls_back_a_try_whose_result_is_false(store: StockStore) -> None:
    fenced = FenceRequest("x", "b", "shop.reserve", Kind.TCC, Operation.TRY)
    call = IncomingCall(fenced, b"", 1, Decision.UNDECIDED, "")
    is_async = hasattr(store, "asynchronous")
    for result in FALSE:
        shop = shop_with(store, reserving(store, result))
        with pytest.raises(ParticipantError, match=REMEDY):
            asyncio.run(shop.answer_async(call)) if is_async else shop.answer(call)
        assert (store.stock(), store.status()) == ((10, 0, 0), None)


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
