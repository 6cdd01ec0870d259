"""A Try that has answered PENDING and is then declined leaves no writes, in a whole transaction."""

import asyncio
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trypact
from trypact import saga, tcc
from trypact.fence import EffectState, ExternalFence
from trypact.testing import Environment, assert_atomic

from tests.sdk.fence.stock import open_store
from tests.support.calls import run_effect
from tests.support.databases import StockStore

UNCHANGED = (10, 0, 0)


@pytest.fixture
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[StockStore]:
    with closing(open_store("sqlite", request, tmp_path)) as opened:
        yield opened


def shop_with(store: StockStore) -> trypact.Participant:
    def reserve(call: Any, handle: Any) -> Any:
        store.change(handle, sellable=-2)
        return trypact.PENDING

    def release(call: Any, handle: Any) -> None:
        store.change(handle, sellable=2)

    shop = trypact.Participant("shop", fence=store.fence)
    shop.tcc("reserve")(SimpleNamespace(try_=reserve, confirm=release, cancel=release))
    shop.saga("reserve")(SimpleNamespace(try_=reserve, cancel=release))
    shop.saga("take", compensation=False)(reserve)
    return shop


@pytest.mark.parametrize("fault", ["none", "lost report", "lost report and crash"])
@pytest.mark.parametrize(
    ("branch", "status"),
    [
        (tcc("shop.reserve", id="b"), "CANCELLED"),
        (saga("shop.reserve", id="b"), "CANCELLED"),
        (saga("shop.reserve", id="b", pivot=True), "REFUSED"),
        (saga("shop.take", id="b"), "REFUSED"),
    ],
    ids=["tcc", "saga", "pivot", "no compensation"],
)
async def test_declined_try_is_undone_once(
    store: StockStore, branch: Any, status: str, fault: str
) -> None:
    def decline(handle: Any) -> bytes:
        store.change(handle, sellable=2)
        raise trypact.Refuse("declined")

    shop = shop_with(store)
    async with Environment([shop]) as env:
        await env.execute("order", [branch], xid="x", timeout=600, wait_until="begun")
        await env.advance(seconds=1)
        assert store.stock() == (8, 0, 0)
        if fault == "none":
            await shop.completer(env).run("x", "b", "try", decline)
        else:
            run_effect(store.fence, "x", "b", "try", decline)
        if "crash" in fault:
            env.crash()
            await env.restart()
        await assert_atomic(env)
        outcome = await env.get("x")

    assert (outcome.state, outcome.reason, outcome.refused_branch_id) == (
        "cancelled",
        "declined",
        "b",
    )
    assert (store.stock(), store.status()) == (UNCHANGED, status)


@pytest.mark.parametrize(
    ("branch", "has_cancel"),
    [
        (saga("shop.reserve", id="b"), True),
        (saga("shop.reserve", id="b", pivot=True), False),
        (saga("shop.take", id="b"), False),
    ],
    ids=["saga", "pivot", "no compensation"],
)
async def test_undo_of_a_refusal_runs_only_when_no_cancel_follows(
    store: StockStore, branch: Any, has_cancel: bool
) -> None:
    undone: list[bool] = []

    def undo(handle: Any) -> None:
        undone.append(True)
        store.change(handle, sellable=2)

    shop = shop_with(store)
    async with Environment([shop]) as env:
        await env.execute("order", [branch], xid="x", wait_until="begun")
        await env.advance(seconds=1)
        await shop.completer(env).refuse("x", "b", "try", "declined", undo=undo)
        await assert_atomic(env)

    assert (store.stock(), bool(undone)) == (UNCHANGED, not has_cancel)


async def test_pivot_stays_pending_when_its_completer_only_reads_and_refuses(
    store: StockStore,
) -> None:
    def decline(connection: Any) -> None:
        connection.exec_driver_sql("SELECT * FROM stock")
        raise trypact.Refuse("declined")

    shop = shop_with(store)
    async with Environment([shop]) as env:
        pivot = saga("shop.reserve", id="b", pivot=True)
        await env.execute("order", [pivot], xid="x", wait_until="begun")
        await env.advance(seconds=1)
        with pytest.raises(trypact.errors.ParticipantError, match="no Cancel follows a pivot"):
            await shop.completer(env).run("x", "b", "try", decline)
        await env.advance(seconds=60)

        assert (await env.get("x")).state == "trying"
        await shop.completer(env).complete("x", "b", "try")


@pytest.mark.parametrize("pivot", [False, True])
async def test_caller_of_complete_undoes_only_a_try_without_a_cancel(
    store: Any, pivot: bool
) -> None:
    async with Environment([shop_with(store)]) as env:
        branch = saga("shop.reserve", id="b", pivot=pivot)
        await env.execute("order", [branch], xid="x", wait_until="begun")
        await env.advance(seconds=1)
        with store.begin() as connection:
            if store.fence.complete(connection, "x", "b", "try", refused="declined"):
                store.change(connection, sellable=2)
        await assert_atomic(env)
    assert store.stock() == UNCHANGED


async def test_interactive_try_that_is_declined_raises_the_refusal(store: StockStore) -> None:
    shop = shop_with(store)

    async def order(env: Environment) -> None:
        async with env.transaction("order", xid="x") as tx:
            await tx.try_("shop.reserve", id="b")
            pytest.fail("the declined Try has returned")

    async with Environment([shop]) as env:
        first = asyncio.create_task(order(env))
        await env.advance(seconds=1)
        await shop.completer(env).refuse("x", "b", "try", "declined")
        with pytest.raises(trypact.BranchRefused, match="declined"):
            await first
        await assert_atomic(env)
        with pytest.raises(trypact.BranchRefused, match="declined"):
            await order(env)
    assert store.stock() == UNCHANGED


@pytest.mark.parametrize(
    ("first_answer", "cancels"),
    [
        (trypact.Refuse("declined"), []),
        (trypact.PENDING, [EffectState.UNKNOWN]),
        (trypact.RetryLater(1.0), [EffectState.UNKNOWN]),
    ],
)
async def test_external_try_that_refuses_gets_a_cancel_unless_it_is_the_first_attempt(
    store: StockStore, first_answer: object, cancels: list[EffectState]
) -> None:
    seen: list[EffectState] = []
    cards = trypact.Participant("cards", fence=ExternalFence(store.fence))

    @cards.saga("charge")
    class Charge:
        def try_(self, call: Any, effect: Any) -> object:
            return first_answer if call.attempt == 1 else trypact.Refuse("declined")

        def cancel(self, call: Any, effect: Any) -> None:
            seen.append(effect.state)

    async with Environment([cards]) as env:
        with pytest.raises(trypact.TransactionCancelled, match="declined"):
            await env.execute("order", [saga("cards.charge")])
        await assert_atomic(env)
    assert (seen, store.status()) == (cancels, "CANCELLED" if cancels else "REFUSED")


@pytest.mark.parametrize("answer", [trypact.Refuse("declined"), None])
async def test_external_try_gets_a_cancel_when_it_is_declined_during_its_first_attempt(
    store: StockStore, answer: object
) -> None:
    cards = trypact.Participant("cards", fence=ExternalFence(store.fence))

    @cards.saga("charge")
    class Charge:
        def try_(self, call: Any, effect: Any) -> object:
            store.complete(lambda handle: None, "try", refused="declined")
            return answer

        def cancel(self, call: Any, effect: Any) -> None: ...

    async with Environment([cards]) as env:
        with pytest.raises(trypact.TransactionCancelled, match="declined"):
            await env.execute("order", [saga("cards.charge", id="b")], xid="x")
        await assert_atomic(env)
    assert store.status() == "CANCELLED"
