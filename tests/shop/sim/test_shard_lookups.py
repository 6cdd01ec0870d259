"""The query plans of the statements that the order service sends to the database servers."""

import asyncio
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, event
from trypact_shop.participants.order.storage import queries
from trypact_shop.runtime.calls.callers import Caller, Role
from trypact_shop.v1 import order_pb2, rating_pb2, return_pb2
from trypact_shop.v1.rating_pb2_grpc import RatingServiceStub

from tests.shop.sim.actions import Purchase, cancel, receive, redeem, refund_a_piece, reprice, ship
from tests.shop.sim.databases import Database, open_databases
from tests.shop.sim.market import RETURN_WITHIN_S, VOUCHER, Market, pay
from tests.support.shop.deployments import create_database

pytestmark = pytest.mark.long

TABLES = "(?:orders|item_order_ex|order_ship)"
# The command that shows a plan, and the pattern of a shard's number in it.
PLANS = {
    "postgresql": ("EXPLAIN", rf" on {TABLES}_(\d)\b"),
    "mariadb": ("EXPLAIN PARTITIONS", r"\bp(\d)\b"),
    "mysql": ("EXPLAIN FORMAT=TRADITIONAL", r"\bp(\d)\b"),
}


@pytest.fixture(params=PLANS)
def databases(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Mapping[str, Database]]:
    with open_databases(tmp_path, order=create_database(request, request.param)) as opened:
        yield opened


def record_shards(engine: Engine) -> Mapping[str, set[str]]:
    """Explain each statement before it runs; return the shards in the plans, by statement."""
    is_mariadb = getattr(engine.dialect, "is_mariadb", False)
    command, pattern = PLANS["mariadb" if is_mariadb else engine.dialect.name]
    shards = defaultdict[str, set[str]](set)

    @event.listens_for(engine, "before_cursor_execute", named=True)
    def explain(cursor: Any, statement: str, parameters: Any, executemany: bool, **_: Any) -> None:
        # The job for pending orders reads the submissions of all buyers.
        if "order_submission.id BETWEEN" in statement:
            return
        if re.search(rf"(FROM|JOIN|UPDATE) {TABLES}\b", statement):
            cursor.execute(f"{command} {statement}", parameters[0] if executemany else parameters)
            shards[statement].update(re.findall(pattern, str(cursor.fetchall())))

    return shards


async def return_after_appeal(purchase: Purchase) -> None:
    (shop,) = (await purchase.read()).shops
    await purchase.returns.ApplyForReturn(
        return_pb2.ApplyForReturnRequest(
            shop_order_id=shop.order_id, reason=return_pb2.RETURN_REASON_LOST
        )
    )
    for step in ("REJECT", "APPEAL", "AGREE"):
        change: dict[str, Any] = {"return_id": 1, "step": f"RETURN_STEP_{step}"}
        await purchase.returns.ChangeReturn(return_pb2.ChangeReturnRequest(**change))


async def rate_and_annotate(purchase: Purchase) -> None:
    (shop,) = (await purchase.read()).shops
    rating = rating_pb2.RateGoodsRequest(order_id=shop.items[0].order_id, stars=5)
    await purchase.shop.stub(RatingServiceStub, "order").RateGoods(rating)
    notes = order_pb2.SetSellerNotesRequest(shop_order_id=shop.order_id)
    await purchase.orders.SetSellerNotes(notes)


async def list_events_and_delete(purchase: Purchase) -> None:
    orders, order_id = purchase.orders, purchase.order_id
    await orders.ListOrderEvents(order_pb2.ListOrderEventsRequest(order_id=order_id))
    await orders.DeleteOrder(
        order_pb2.DeleteOrderRequest(order_id=order_id, deletion=order_pb2.DELETION_RESTORABLE)
    )


async def test_lookups_by_order_and_by_buyer_read_one_shard(market: Market) -> None:
    # MariaDB omits empty tables from a plan.
    await pay(await market.buy(buyer=2, sku_id=VOUCHER))
    await market.settle()
    engine = market.databases["order"].engine
    shards = record_shards(engine)

    for sku_id, steps in (
        (1002, [reprice, cancel, list_events_and_delete]),
        (1002, [pay, refund_a_piece, ship, receive, return_after_appeal]),
        (VOUCHER, [pay, redeem, rate_and_annotate]),
    ):
        purchase = await market.buy(buyer=1, sku_id=sku_id)
        for step in steps:
            await step(purchase)
            await asyncio.sleep(1)
    await asyncio.sleep(RETURN_WITHIN_S + 5)
    request = order_pb2.ListOrdersRequest(buyer_user_id=1)
    with engine.connect() as connection:
        listed = queries.list_orders(connection, request, Caller()).orders
        queries.list_orders(connection, request, Caller(role=Role.SELLER, shop_ids=frozenset({11})))

    statuses = [order.status for order in listed]
    assert statuses == [order_pb2.ORDER_STATUS_COMPLETED, order_pb2.ORDER_STATUS_CLOSED]
    assert {"1"} in shards.values()
    assert [statement for statement, read in shards.items() if read - {"1"}] == []
