"""Orders save work by sharing transactions, and by being recorded without an earlier look-up."""

import asyncio

import pytest
from grpc import StatusCode
from grpc.aio import AioRpcError
from trypact_shop.v1 import order_pb2, order_pb2_grpc

from tests.shop.sim.market import Market

pytestmark = pytest.mark.long


async def test_concurrent_orders_share_dispatch_transactions_that_name_each(market: Market) -> None:
    purchases = await asyncio.gather(*(market.buy(money_paid_cents=None) for _ in range(32)))
    assert set(await market.settle()) == {"PAID"}

    specs = (tx.spec for tx in market.env.transactions())
    labels = [dict(spec.labels)["order"] for spec in specs if spec.name == "order.dispatch"]
    assert sorted(",".join(labels).split(",")) == sorted(str(one.order_id) for one in purchases)
    assert len(labels) <= 5


async def test_repeated_request_returns_its_order_when_inventory_is_down(market: Market) -> None:
    orders = market.stub(order_pb2_grpc.OrderServiceStub, "order")
    request = order_pb2.SubmitOrderRequest(request_id="twice", buyer_user_id=1)
    line = request.lines.add(sku_id=1002, quantity=1)
    first = await orders.SubmitOrder(request)
    market.processes["inventory"].crash()

    assert await orders.SubmitOrder(request) == first
    line.quantity = 2
    for request_id, code in ("twice", StatusCode.ALREADY_EXISTS), ("new", StatusCode.UNAVAILABLE):
        request.request_id = request_id
        with pytest.raises(AioRpcError) as raised:
            await orders.SubmitOrder(request)
        assert raised.value.code() is code
