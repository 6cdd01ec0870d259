"""A rehearsal runs the handler and commits nothing, with each fence and each form of handler."""

import asyncio
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest
import trypact
from django.db import connections
from trypact._concurrency.clock import now_us
from trypact._enums import Kind
from trypact._shared.testing.conformance import ActionUnderTest
from trypact.testing import Environment, assert_atomic, conformance
from trypact.testing._conformance import RestartableParticipant
from trypact_coordinator.testing.conformance.case_run import CaseRun
from trypact_coordinator.testing.conformance.cases import atomicity
from trypact_coordinator.testing.conformance.target import LocalTarget

from tests.sdk.fence.stock import DATABASES, INDIVIDUALLY, VARIANTS, Shop
from tests.support.databases import NUMBERS, update
from tests.support.django_stock import DjangoStock


def in_stores(*stores: str) -> pytest.MarkDecorator:
    shops = [pytest.param((store, INDIVIDUALLY), id=store) for store in stores]
    return pytest.mark.parametrize("shop", shops, indirect=True)


def run_case(shop: Shop, handler: Any, case: Any = atomicity) -> None:
    """Run a case on a tcc action and on a message, all of whose operations have one handler."""
    stock = trypact.Participant("stock", fence=getattr(shop.store, "asynchronous", shop.fence))
    stock.tcc("sell")(SimpleNamespace(try_=handler, confirm=handler, cancel=handler))
    stock.message("sell")(handler)

    async def probe() -> object:
        return shop.stock

    async def run() -> None:
        target = LocalTarget(RestartableParticipant(lambda: stock))
        try:
            for kind in (Kind.TCC, Kind.MESSAGE):
                subject = ActionUnderTest("stock.sell", kind, lambda _: b"{}", probe=probe)
                await case(CaseRun(target, subject))
        finally:
            await target.close()

    asyncio.run(run())


def selling(shop: Shop, result: object = None) -> Any:
    def sell(call: trypact.Call[Any], handle: Any) -> object:
        shop.move_deliver(handle)
        return result

    async def sell_async(call: trypact.Call[Any], handle: Any) -> object:
        return await handle.run_sync(lambda connection: sell(call, connection))

    return sell_async if hasattr(shop.store, "asynchronous") else sell


@in_stores(*(store for store in DATABASES if store not in VARIANTS))
def test_fence_rolls_back_the_rehearsal_of_each_operation(shop: Shop) -> None:
    run_case(shop, selling(shop))

    assert (len(shop.ran), shop.stock) == (15, (10, 0, 10))


@in_stores("sqlite", "aiosqlite")
@pytest.mark.parametrize("result", [trypact.PENDING, trypact.Refuse("no")], ids=["pending", "no"])
def test_fence_stores_no_outcome_of_a_rehearsal(shop: Shop, result: object) -> None:
    async def rehearse(case: CaseRun) -> None:
        first = case.first_operation
        await case.rehearse(first, case.branch())

    run_case(shop, selling(shop, result), rehearse)

    assert (len(shop.ran), shop.status) == (4, None)


@in_stores("sqlite", "postgresql", "asyncpg")
def test_fence_rolls_back_the_rehearsal_of_a_statement(shop: Shop) -> None:
    run_case(shop, trypact.statement(update(sold=2)))

    assert shop.stock == (10, 0, 10)


@in_stores("sqlite", "psycopg")
def test_fence_rolls_back_the_rehearsal_of_a_batch_handler(shop: Shop) -> None:
    @trypact.batch_handler
    def sell(calls: Sequence[trypact.Call[Any]], handle: Any) -> None:
        shop.move_deliver(handle)

    run_case(shop, sell)

    assert (len(shop.ran), shop.stock) == (15, (10, 0, 10))


@in_stores("django sqlite")
def test_probes_and_checks_can_query_through_django(shop: Shop) -> None:
    assert isinstance(shop.store, DjangoStock)
    alias, used = shop.store.alias, []
    stock = trypact.Participant("stock", fence=shop.fence)
    stock.message("sell")(selling(shop))

    def sold() -> Any:
        used.append(connections[alias])
        with connections[alias].cursor() as cursor:
            return cursor.execute(NUMBERS).fetchone()[2]

    async def run() -> None:
        async with Environment([stock], probes={"stock.sell": sold}) as env:
            await env.execute("sale", [trypact.message("stock.sell")])
            await assert_atomic(env, lambda: sold() == 2)
        await conformance(lambda: stock, probe=sold, waive=["lost-updates"])

    shop.clock_us = now_us()
    asyncio.run(run())

    assert {each.connection for each in used} == {None}
