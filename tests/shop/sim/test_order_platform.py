"""The sequences of an order platform: a prepaid order, and an order that is paid later.

In such a platform a driver creates an order and then forwards it, which charges and delivers under
a lock. A compensation queue forwards the order if the driver dies. The how-to guide of the sample
application maps these steps to transactions.
"""

import asyncio
import random
from typing import Any

import pytest
from grpc import StatusCode
from grpc.aio import AioRpcError
from sqlalchemy import select, update
from trypact_shop import seed
from trypact_shop.participants.balance.tables import account
from trypact_shop.participants.member.tables import points_log
from trypact_shop.participants.order.storage.tables import order_business, order_submission
from trypact_shop.participants.supplier.tables import recharge
from trypact_shop.v1 import order_pb2, order_pb2_grpc

from tests.shop.sim.actions import Purchase, open_page, pay_at, submit
from tests.shop.sim.market import Market, rows
from tests.support.marks import soak_except

pytestmark = pytest.mark.long

CREATED, RECEIVED = order_pb2.ORDER_STATUS_CREATED, order_pb2.ORDER_STATUS_RECEIVED
# Two pieces of mobile data cost 60.00.
DATA: dict[str, Any] = {"sku_id": 1012, "extra": "13800000001"}
UNDELIVERABLE = DATA | {"extra": "13800000000"}
UNKNOWN_NUMBER = "the phone number 13800000000 does not exist"


def effects(market: Market) -> tuple[int, int, int]:
    """The cents charged to the balance, the deliveries, and the calls of the completion hook."""
    charged = sum(rows(market, "balance", select(account.c.money_spent_cents)))
    deliveries = rows(market, "supplier", select(recharge))
    return charged, len(deliveries), len(rows(market, "member", select(points_log)))


async def test_prepaid_order_is_charged_and_delivered_before_its_answer(market: Market) -> None:
    purchase = await market.buy(money_paid_cents=None, **DATA)

    assert purchase.answers[0].status == RECEIVED
    assert effects(market)[:2] == (6_000, 1)
    # Forwarding it again changes nothing.
    await asyncio.gather(submit(purchase), submit(purchase))
    await asyncio.sleep(2)
    assert effects(market) == (6_000, 1, 1)


async def test_prepaid_order_is_forwarded_when_its_driver_dies(market: Market) -> None:
    market.env.faults("balance.freeze", "try").delay(3)
    request = order_pb2.SubmitOrderRequest(request_id="r", buyer_user_id=1, extra=DATA["extra"])
    request.lines.add(sku_id=DATA["sku_id"], quantity=2)
    purchase = Purchase(market, random.Random(1), request)
    submitting = asyncio.ensure_future(purchase.orders.SubmitOrder(request))
    await asyncio.sleep(1)
    assert effects(market) == (0, 0, 0)

    market.processes["order"].crash()
    with pytest.raises(AioRpcError, match="order has crashed"):
        await submitting
    await asyncio.sleep(5)

    assert effects(market) == (6_000, 1, 1)
    await market.start_process("order")
    assert (await submit(purchase)).status == RECEIVED
    assert effects(market) == (6_000, 1, 1)


async def test_callback_is_accepted_although_forwarding_its_order_fails(market: Market) -> None:
    purchase = await market.buy(**DATA)
    assert (purchase.answers[0].status, effects(market)) == (CREATED, (0, 0, 0))
    market.env.faults("supplier.recharge").then_fail()

    await pay_at(purchase, await open_page(purchase), "twice")
    await asyncio.sleep(3)

    assert not market.sandbox.gateway.callbacks.sending
    assert ((await purchase.read()).status, effects(market)) == (CREATED, (0, 0, 0))
    market.env.clear_faults()
    await asyncio.sleep(15)
    assert ((await purchase.read()).status, effects(market)) == (RECEIVED, (0, 1, 1))


async def test_paid_order_is_forwarded_when_its_driver_dies_after_the_callback(
    market: Market,
) -> None:
    purchase = await market.buy(**DATA)
    await pay_at(purchase, await open_page(purchase))
    await asyncio.gather(*market.sandbox.gateway.callbacks.sending)

    market.processes["payment"].crash()
    await asyncio.sleep(5)
    assert [tx.xid for tx in market.env.transactions()] == [purchase.answers[0].xid]

    await market.start_process("payment")
    await asyncio.sleep(15)
    assert ((await purchase.read()).status, effects(market)) == (RECEIVED, (0, 1, 1))


@pytest.mark.parametrize("service", soak_except(["order", "payment"], "order"))
@pytest.mark.parametrize(
    "action",
    soak_except(["supplier.recharge", "payment.close", "balance.refund"], "supplier.recharge"),
)
async def test_refused_delivery_cancels_its_order_although_a_service_crashes_during_an_action(
    market: Market, service: str, action: str
) -> None:
    purchase = await market.buy(money_paid_cents=100, **UNDELIVERABLE)
    unused = await open_page(purchase, "wechat")
    market.env.faults(action).delay(1)
    await pay_at(purchase, await open_page(purchase))
    await asyncio.sleep(0.9)

    market.processes[service].crash()
    await asyncio.sleep(5)
    await market.start_process(service)
    await asyncio.sleep(15)

    assert (await purchase.read()).cancel_reason == UNKNOWN_NUMBER
    assert not await pay_at(purchase, unused)
    assert (await market.settle(), effects(market)) == (["CANCELLED"], (0, 0, 0))


async def test_refused_delivery_cancels_its_order_although_a_wrong_amount_has_arrived_too(
    market: Market,
) -> None:
    purchase = await market.buy(money_paid_cents=100, **UNDELIVERABLE)
    first, second = await open_page(purchase), await open_page(purchase, "wechat")
    market.env.faults("supplier.recharge").delay(1)

    await pay_at(purchase, first)
    await asyncio.sleep(0.5)
    assert await pay_at(purchase, second, "amount")
    await asyncio.sleep(15)

    assert (await purchase.read()).cancel_reason == UNKNOWN_NUMBER
    assert (await market.settle(), effects(market)) == (["CANCELLED"], (0, 0, 0))


async def test_sample_types_are_sold_and_settled(market: Market) -> None:
    sku_of = {goods.order_type: goods.sku_id for goods in seed.GOODS}
    for number in (501, 502, 1000, 1001):
        await market.buy(1, sku_of[number], money_paid_cents=None, extra=DATA["extra"])

    statuses = [purchase.answers[0].status for purchase in market.purchases]
    assert statuses == [RECEIVED, RECEIVED, RECEIVED, order_pb2.ORDER_STATUS_PAID]
    await asyncio.sleep(40)
    # The flight waits for its seller.
    assert await market.settle() == ["COMPLETED", "COMPLETED", "COMPLETED", "PAID"]


@pytest.mark.one_case
@pytest.mark.parametrize(
    "actions",
    [
        {"deliver": "airline.issue"},
        {"deliver": "member.extnd"},
        # They serve another kind of branches.
        {"deliver": "supplier.recharge"},
        {"deliver": "member.extend", "is_final": True},
        {"deliver": "member.extend", "take_back": "member.revoke"},
        {"deliver": "member.extend", "reserve": "inventory.hold", "release": "inventory.release"},
        {"deliver": "member.extend", "reserve": "inventory.reserve", "release": "inventory.free"},
    ],
)
async def test_order_type_is_rejected_when_an_action_is_not_registered(
    market: Market, actions: dict[str, Any]
) -> None:
    business = order_pb2.OrderBusiness(type=700, name="New", **actions)
    orders = market.stub(order_pb2_grpc.OrderServiceStub, "order")

    with pytest.raises(AioRpcError, match="no participant has registered") as raised:
        await orders.RegisterOrderBusiness(
            order_pb2.RegisterOrderBusinessRequest(business=business)
        )

    assert raised.value.code() is StatusCode.FAILED_PRECONDITION
    assert 700 not in rows(market, "order", select(order_business.c.type))


async def test_order_is_rejected_before_its_payment_when_its_action_has_gone(
    market: Market,
) -> None:
    with market.databases["order"].engine.begin() as connection:
        connection.execute(update(order_business).values(deliver="removed.recharge"))

    with pytest.raises(AioRpcError, match=r"501 needs the action removed\.recharge"):
        await market.buy(**DATA)

    assert rows(market, "order", select(order_submission)) == []
