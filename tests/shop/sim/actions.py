"""The actions of buyers, sellers and outsiders that the simulation draws at random.

To add a flow, write a function and add it to `ACTIONS`. An action may fail for any reason that a
caller can expect: a refusal, a state that does not allow it, or a service that does not answer.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import grpc
import httpx
from trypact_shop.contracts.validation import TEXT_CHARACTERS_MAX
from trypact_shop.participants.order.storage.seller_notes import TAGS_MAX
from trypact_shop.sandbox.faults import CallbackFault
from trypact_shop.v1 import (
    order_pb2,
    order_pb2_grpc,
    payment_pb2,
    payment_pb2_grpc,
    return_pb2,
    return_pb2_grpc,
    warehouse_pb2,
    warehouse_pb2_grpc,
)

from tests.shop.delivery import shipment_of
from tests.shop.sim.shop import SimulatedShop
from tests.support.shop.payment_sandbox import NOTIFY_URL

# Longer than the flows that a call waits for.
TIMEOUT_S = 30.0
UNCERTAIN = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
EXPECTED = (
    *UNCERTAIN,
    grpc.StatusCode.FAILED_PRECONDITION,
    # The refused order, and an amount that is out of range after a concurrent change.
    grpc.StatusCode.NOT_FOUND,
    grpc.StatusCode.INVALID_ARGUMENT,
)


def longest_text(characters: int = TEXT_CHARACTERS_MAX) -> str:
    """Return a text of the characters that are longest in UTF-8 and in JSON."""
    return ("🍵\x01" * characters)[:characters]


@dataclass
class Purchase:
    """An order of the simulation, with the answers that contained it."""

    shop: SimulatedShop
    rng: random.Random
    request: order_pb2.SubmitOrderRequest
    # Each answer that contained the order, the first one from its submission.
    answers: list[order_pb2.Order] = field(default_factory=list)
    # Accepted redemptions of its code. Orders with codes have one shop.
    redemptions: int = 0

    @property
    def order_id(self) -> int:
        return self.answers[0].order_id

    @property
    def orders(self) -> order_pb2_grpc.OrderServiceStub:
        return self.shop.stub(order_pb2_grpc.OrderServiceStub, "order")

    @property
    def returns(self) -> return_pb2_grpc.ReturnServiceStub:
        return self.shop.stub(return_pb2_grpc.ReturnServiceStub, "order")

    @property
    def payments(self) -> payment_pb2_grpc.PaymentServiceStub:
        return self.shop.stub(payment_pb2_grpc.PaymentServiceStub, "payment")

    async def read(self) -> order_pb2.Order:
        """Read the order, and record the answer."""
        query = order_pb2.GetOrderRequest(order_id=self.order_id)
        self.answers.append((await self.orders.GetOrder(query, timeout=TIMEOUT_S)).order)
        return self.answers[-1]


async def submit(purchase: Purchase) -> order_pb2.Order:
    """Submit the order; retry the request while its outcome is unknown."""
    while True:
        try:
            answer = await purchase.orders.SubmitOrder(purchase.request, timeout=TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            if error.code() not in UNCERTAIN:
                raise
            await asyncio.sleep(purchase.rng.choice((0, 1)))
        else:
            purchase.answers.append(answer.order)
            return purchase.answers[-1]


async def pay(purchase: Purchase) -> None:
    """Pay at a gateway, with a random pause on its page and a random fault in the callback."""
    page = await open_page(purchase, purchase.rng.choice(("alipay", "wechat")))
    await asyncio.sleep(purchase.rng.choice((0, 0, 0, 0.05, 2, 20)))
    await pay_at(purchase, page, purchase.rng.choice((CallbackFault.NONE, *CallbackFault)))


async def open_page(purchase: Purchase, gateway: str = "") -> str:
    """Open a payment; return the address of the gateway's page. Raises HTTPStatusError."""
    opening = payment_pb2.OpenPaymentRequest(order_id=purchase.order_id, gateway=gateway)
    url = (await purchase.payments.OpenPayment(opening, timeout=TIMEOUT_S)).url
    opened = await purchase.shop.sandbox.http.get(url, follow_redirects=True)
    return str(opened.raise_for_status().url)


async def pay_at(purchase: Purchase, page: str, callback: str = CallbackFault.NONE) -> bool:
    """Pay on a page of the gateway; return whether the gateway has accepted the payment."""
    paid = await purchase.shop.sandbox.http.post(page, data={"callback": callback})
    return not paid.is_error


async def query_trades(purchase: Purchase) -> None:
    """Request the query for lost callbacks, as the page of an unpaid order does."""
    request = payment_pb2.QueryTradesRequest(order_ids=[purchase.order_id])
    await purchase.payments.QueryTrades(request, timeout=TIMEOUT_S)


async def cancel(purchase: Purchase) -> None:
    """Cancel the order as its buyer."""
    request = order_pb2.CancelOrderRequest(order_id=purchase.order_id, reason=longest_text())
    purchase.answers.append((await purchase.orders.CancelOrder(request, timeout=TIMEOUT_S)).order)


async def refund(purchase: Purchase) -> None:
    """Refund the whole order."""
    request = order_pb2.RefundOrderRequest(order_id=purchase.order_id, reason=longest_text())
    purchase.answers.append((await purchase.orders.RefundOrder(request, timeout=TIMEOUT_S)).order)


async def refund_a_piece(purchase: Purchase) -> None:
    """Refund one piece, which is missing in the warehouse or not."""
    order = await purchase.read()
    if not order.shops:
        return
    shop = purchase.rng.choice(order.shops)
    request = order_pb2.RefundOrderRequest(
        order_id=purchase.order_id,
        reason=longest_text(),
        version=order.version,
        shortage=purchase.rng.random() < 0.5,
    )
    request.items.add(order_id=purchase.rng.choice(shop.items).order_id, quantity=1)
    purchase.answers.append((await purchase.orders.RefundOrder(request, timeout=TIMEOUT_S)).order)


async def reprice(purchase: Purchase) -> None:
    """Give another discount for the order of one shop."""
    if (shop := await _draw_shop(purchase)) is None:
        return
    request = order_pb2.RepriceOrderRequest(
        shop_order_id=shop.order_id,
        shop_discount_cents=shop.promotion_amount_cents + purchase.rng.choice((0, 100, 101)),
    )
    purchase.answers.append((await purchase.orders.RepriceOrder(request, timeout=TIMEOUT_S)).order)


async def reprice_with_same_total(purchase: Purchase) -> None:
    """Add 2.00 to both the discount and the shipping fee of one shop."""
    if (shop := await _draw_shop(purchase)) is None:
        return
    request = order_pb2.RepriceOrderRequest(
        shop_order_id=shop.order_id,
        shop_discount_cents=shop.promotion_amount_cents + 200,
        ship_expense_cents=shop.ship_expense_cents + 200,
    )
    purchase.answers.append((await purchase.orders.RepriceOrder(request, timeout=TIMEOUT_S)).order)


async def write_notes(purchase: Purchase) -> None:
    """Replace the notes of all sellers."""
    notes = order_pb2.SellerNotes(
        comment=longest_text(), tags=[longest_text(32)] * TAGS_MAX, external_id=longest_text(128)
    )
    for shop in (await purchase.read()).shops:
        request = order_pb2.SetSellerNotesRequest(shop_order_id=shop.order_id, notes=notes)
        await purchase.orders.SetSellerNotes(request, timeout=TIMEOUT_S)


async def apply_for_return(purchase: Purchase) -> None:
    """Apply for a return of one shop's order, for any reason."""
    if (shop := await _draw_shop(purchase)) is None:
        return
    request = return_pb2.ApplyForReturnRequest(
        shop_order_id=shop.order_id,
        reason=purchase.rng.choice(return_pb2.ReturnReason.values()[1:]),
        note=longest_text(),
        keeps_goods=purchase.rng.random() < 0.2,
    )
    if purchase.rng.random() < 0.5:
        request.items.add(order_id=purchase.rng.choice(shop.items).order_id, quantity=1)
    await purchase.returns.ApplyForReturn(request, timeout=TIMEOUT_S)


async def change_return(purchase: Purchase) -> None:
    """Take any step in a return."""
    query = return_pb2.ListReturnsRequest(order_id=purchase.order_id)
    found = (await purchase.returns.ListReturns(query, timeout=TIMEOUT_S)).returns
    if not found:
        return
    # Mostly the steps that lead to a refund.
    (step,) = purchase.rng.choices(return_pb2.ReturnStep.values()[1:], (3, 1, 3, 1, 1, 3))
    request = return_pb2.ChangeReturnRequest(
        return_id=purchase.rng.choice(found).return_id,
        step=step,
        remark=longest_text(),
        parcel=order_pb2.Parcel(express_company=longest_text(), parcel_number=longest_text()),
        is_unsellable=step == return_pb2.RETURN_STEP_RECEIVE and purchase.rng.random() < 0.3,
    )
    await purchase.returns.ChangeReturn(request, timeout=TIMEOUT_S)


async def decide_appeals(purchase: Purchase) -> None:
    """Decide the open appeals as the platform, which has no time limit."""
    query = return_pb2.ListReturnsRequest(order_id=purchase.order_id)
    for each in (await purchase.returns.ListReturns(query, timeout=TIMEOUT_S)).returns:
        if each.state == return_pb2.RETURN_STATE_APPEALED:
            step = purchase.rng.choice(
                (return_pb2.RETURN_STEP_AGREE, return_pb2.RETURN_STEP_REJECT)
            )
            answer = return_pb2.ChangeReturnRequest(return_id=each.return_id, step=step)
            await purchase.returns.ChangeReturn(answer, timeout=TIMEOUT_S)


async def ship(purchase: Purchase) -> None:
    """Ship the order of one shop, or accept its booking."""
    if (shop := await _draw_shop(purchase)) is None:
        return
    request = order_pb2.ShipOrderRequest(shop_order_id=shop.order_id)
    if purchase.answers[-1].business.delivery != order_pb2.DELIVERY_BOOKING:
        request.express_company = longest_text()
        request.parcel_number = purchase.rng.choice(("SF1", "SF1", longest_text()))
    purchase.answers.append((await purchase.orders.ShipOrder(request, timeout=TIMEOUT_S)).order)


async def parcels_of(purchase: Purchase) -> Sequence[warehouse_pb2.Shipment]:
    """Return the parcels of the order in the warehouses."""
    warehouse = purchase.shop.stub(warehouse_pb2_grpc.WarehouseServiceStub, "warehouse")
    query = warehouse_pb2.ListShipmentsRequest(order_id=purchase.order_id)
    return (await warehouse.ListShipments(query, timeout=TIMEOUT_S)).shipments


async def ship_a_parcel(purchase: Purchase) -> None:
    """Ship one parcel as its seller, even if it has left already."""
    if not (parcels := await parcels_of(purchase)):
        return
    number = purchase.rng.choice(("SF1", "SF2", longest_text(32)))
    request = shipment_of(purchase.rng.choice(parcels), number)
    request.express_company = longest_text()
    purchase.answers.append((await purchase.orders.ShipOrder(request, timeout=TIMEOUT_S)).order)


async def pack(purchase: Purchase) -> None:
    """Pack all parcels that have not left in the warehouses, which ship the order then."""
    warehouse = purchase.shop.stub(warehouse_pb2_grpc.WarehouseServiceStub, "warehouse")
    for parcel in await parcels_of(purchase):
        if parcel.state == warehouse_pb2.SHIPMENT_STATE_SHIPPED:
            continue
        request = warehouse_pb2.PackShipmentRequest(
            shipment_id=parcel.shipment_id,
            express_company=longest_text(),
            parcel_number=longest_text(32),
        )
        await warehouse.PackShipment(request, timeout=TIMEOUT_S)


async def receive(purchase: Purchase) -> None:
    """Record the receipt of one shop's parcel."""
    if (shop := await _draw_shop(purchase)) is None:
        return
    request = order_pb2.ReceiveOrderRequest(shop_order_id=shop.order_id)
    purchase.answers.append((await purchase.orders.ReceiveOrder(request, timeout=TIMEOUT_S)).order)


async def redeem(purchase: Purchase) -> None:
    """Redeem the code of a voucher or a booking."""
    if (shop := await _draw_shop(purchase)) is None or not shop.code:
        return
    request = order_pb2.RedeemCodeRequest(code=shop.code)
    answer = await purchase.orders.RedeemCode(request, timeout=TIMEOUT_S)
    purchase.answers.append(answer.order)
    if not answer.HasField("refusal"):
        purchase.redemptions += 1
        assert purchase.redemptions == 1, f"the code {shop.code} was redeemed twice"


async def _draw_shop(purchase: Purchase) -> order_pb2.ShopOrder | None:
    """Return one of the order's shops; None if the order was refused."""
    shops = (await purchase.read()).shops
    return purchase.rng.choice(shops) if shops else None


async def repeat_callback(purchase: Purchase) -> None:
    """Send a callback of the last payment again."""
    number = await _last_payment(purchase)
    await purchase.shop.sandbox.http.post(f"/cashier/{number}/callback")


async def forge_callback(purchase: Purchase) -> None:
    """Report a payment that did not happen, as an outsider."""
    number = await _last_payment(purchase)
    form = {"out_trade_no": number, "trade_status": "TRADE_SUCCESS", "total_amount": "0.01"}
    answer = await purchase.shop.http.post(NOTIFY_URL, data=form | {"sign": "x"})
    assert answer.text == "error", "a forged callback was accepted"


async def _last_payment(purchase: Purchase) -> str:
    query = payment_pb2.ListPaymentsRequest(order_id=purchase.order_id)
    found = (await purchase.payments.ListPayments(query, timeout=TIMEOUT_S)).payments
    return found[-1].out_trade_no if found else "none"


class Action(NamedTuple):
    """An action, with the statuses of the order in which it is likely."""

    run: Callable[[Purchase], Awaitable[None]]
    weight: int = 1
    statuses: tuple[int, ...] = ()

    def weight_in(self, status: int) -> int:
        """Return the weight of this action; it is 1 in a status that may not allow it."""
        return self.weight if status in self.statuses else 1


_CREATED = (order_pb2.ORDER_STATUS_CREATED,)
_PAID = (order_pb2.ORDER_STATUS_PAID,)
_SHIPPED = (order_pb2.ORDER_STATUS_SHIPPED,)
_DELIVERED = (*_SHIPPED, order_pb2.ORDER_STATUS_RECEIVED)

ACTIONS = (
    Action(pay, 60, _CREATED),
    Action(query_trades, 8, _CREATED),
    Action(cancel, 8, _CREATED),
    Action(reprice, 6, _CREATED),
    Action(reprice_with_same_total, 12, _CREATED),
    Action(ship, 20, _PAID),
    Action(ship_a_parcel, 50, _PAID),
    Action(pack, 25, _PAID),
    Action(refund, 8, (*_PAID, *_DELIVERED)),
    Action(refund_a_piece, 20, _PAID),
    Action(receive, 10, _SHIPPED),
    Action(redeem, 20, _SHIPPED),
    Action(apply_for_return, 30, _DELIVERED),
    Action(change_return, 50, _DELIVERED),
    Action(write_notes, 5, (*_CREATED, *_PAID)),
    Action(repeat_callback),
    Action(forge_callback),
)


async def attempt(action: Callable[[Purchase], Awaitable[object]], purchase: Purchase) -> str:
    """Run an action; return why it failed, or an empty text."""
    try:
        await action(purchase)
    except grpc.aio.AioRpcError as error:
        if error.code() not in EXPECTED:
            raise
        return f"{error.code().name}: {error.details()}"
    except httpx.HTTPError as error:
        return f"{type(error).__name__}: {error}"
    return ""
