"""The order service limits the harm of false answers and reports of other services."""

import asyncio
from typing import Any

import pytest
from grpc.aio import AioRpcError
from sqlalchemy import Column, select, update
from trypact_shop.contracts.validation import CENTS_MAX
from trypact_shop.participants.coupon.tables import coupon
from trypact_shop.participants.inventory.tables import goods, shop
from trypact_shop.participants.order.storage.tables import order_submission
from trypact_shop.participants.payment.tables import ledger
from trypact_shop.v1 import order_pb2, order_pb2_grpc

from tests.shop.sim.actions import ship
from tests.shop.sim.market import RECEIVED_AFTER_S, RETURN_WITHIN_S, Market, rows

pytestmark = pytest.mark.long


def overwrite(market: Market, service: str, column: Column[Any], value: int) -> None:
    """Set a column in all rows, as a compromised service could."""
    with market.databases[service].engine.begin() as connection:
        connection.exec_driver_sql("PRAGMA ignore_check_constraints = ON")
        connection.execute(update(column.table).values({column.name: value}))
        connection.exec_driver_sql("PRAGMA ignore_check_constraints = OFF")


async def test_settlement_waits_while_the_commission_is_out_of_range(market: Market) -> None:
    purchase = await market.buy(money_paid_cents=None)
    await ship(purchase)
    for commission_bp in (-1, 10_001):
        overwrite(market, "inventory", shop.c.commission_bp, commission_bp)
        await asyncio.sleep(RECEIVED_AFTER_S + RETURN_WITHIN_S + 10)

        assert (await purchase.read()).status == order_pb2.ORDER_STATUS_RECEIVED
        assert rows(market, "payment", select(ledger)) == []
    overwrite(market, "inventory", shop.c.commission_bp, 500)
    assert await market.settle() == ["COMPLETED"]


async def test_order_is_rejected_when_an_amount_is_out_of_range(market: Market) -> None:
    overwrite(market, "inventory", shop.c.free_from_cents, 0)
    for service, column in (
        ("inventory", goods.c.price_cents),
        ("inventory", goods.c.list_price_cents),
        ("inventory", shop.c.ship_expense_cents),
        ("coupon", coupon.c.coupon_price_cents),
    ):
        for cents in (-1, CENTS_MAX + 1):
            overwrite(market, service, column, cents)
            with pytest.raises(AioRpcError, match="must be between"):
                await market.buy(coupon_ids=[101])
        overwrite(market, service, column, 500)

    assert rows(market, "order", select(order_submission)) == []
    assert (await market.buy(coupon_ids=[101])).answers[0].pay_amount_cents == 1_000


async def test_key_of_the_warehouse_cannot_ship_parcels_that_are_not_packed(market: Market) -> None:
    order = await (await market.buy(money_paid_cents=None)).read()
    orders = order_pb2_grpc.OrderServiceStub(market.network.channel_of("warehouse", "order"))
    request = order_pb2.ShipOrderRequest(
        shop_order_id=order.shops[0].order_id, express_company="SF", parcel_number="SF1"
    )

    assert (await orders.ShipOrder(request)).refusal.code == "not_packed"
    assert await market.settle() == ["PAID"]
