"""Runs the flows that change an order: pay, cancel, reprice, refund, ship, receive, settle."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

import trypact
from sqlalchemy import Engine
from trypact import Refuse, RetryLater, new_xid

from trypact_shop.contracts import validation as checks
from trypact_shop.contracts.business import Delivery, Sale, business_of
from trypact_shop.contracts.errors import (
    OUTDATED,
    Invalid,
    NotAnswering,
    NotFound,
    PreconditionFailed,
)
from trypact_shop.contracts.order import (
    ORDER_CHANGED,
    ReceiveRequest,
    ReturnDueRequest,
    ShipRequest,
    waiting_pieces,
)
from trypact_shop.contracts.warehouse import Contents
from trypact_shop.flows.cancel import Cancel
from trypact_shop.flows.flow import Flow, Refused, wait_for_flow
from trypact_shop.flows.pay import Pay
from trypact_shop.flows.receive import RETURN_WITHIN_S, Receive
from trypact_shop.flows.refund_order import GoodsAfterRefund, RefundOrder, refund_key, return_key
from trypact_shop.flows.release import Release
from trypact_shop.flows.return_timer import ANSWER_WITHIN_S, ReturnTimer
from trypact_shop.flows.settle_timer import SettleTimer
from trypact_shop.flows.ship import RECEIVED_AFTER_S, Ship
from trypact_shop.participants.order.api import refunds, submit
from trypact_shop.participants.order.api.repricing import reprice
from trypact_shop.participants.order.storage import deliveries, queries, returns
from trypact_shop.participants.order.storage.deliveries import order_of
from trypact_shop.participants.order.storage.tables import ReturnReason, ReturnState
from trypact_shop.runtime.calls import callers
from trypact_shop.runtime.persistence.database import in_thread
from trypact_shop.v1 import order_pb2

# How long a request waits for a refund at the gateway, in seconds.
REFUND_WAIT_S = 10.0
# The number of attempts at a request whose order is changed concurrently.
_ATTEMPTS_MAX = 10
# How long a local change waits for a transaction of the same order, in seconds.
_BUSY_WAIT_S = 5.0

# The payment order after a change, and the refusal.
Changed = tuple[order_pb2.Order, Refused | None]


@dataclass(frozen=True, slots=True)
class Terms:
    """The shop's time limits in seconds."""

    # An unpaid order is cancelled.
    pay_within_s: float = submit.PAY_WITHIN_S
    # A shipped order counts as received.
    received_after_s: float = RECEIVED_AFTER_S
    # A received order is settled, and cannot be returned any more.
    return_within_s: float = RETURN_WITHIN_S
    # A return continues without an answer.
    answer_within_s: float = ANSWER_WITHIN_S


class OrderChanges:
    """Changes orders. All methods are idempotent.

    They raise Invalid, NotFound, Forbidden, PreconditionFailed, and NotAnswering or a TrypactError
    while the outcome is unknown.

    Args:
        engine: of the order participant's database.
        client: of the coordinator.
        get: returns the payment order of a number; raises NotFound.
        commission: returns a shop's commission in basis points.
        terms: the shop's time limits.
    """

    def __init__(
        self,
        engine: Engine,
        client: trypact.Client,
        get: Callable[[int], Awaitable[order_pb2.Order]],
        commission: Callable[[int], Awaitable[int]],
        terms: Terms,
    ) -> None:
        self._engine = engine
        self._client = client
        self._get = get
        self._commission = commission
        self._terms = terms

    async def pay(
        self, order_id: int, pay_id: int, amount_cents: int, price_cents: int
    ) -> Refused | None:
        """Record a payment, and deliver the goods; return the refusal.

        If the delivery is refused, another payment would be refused too. The order is then
        cancelled before the answer, so that the caller's retry completes that after a crash.
        """
        order = await self._find(order_id)
        if order is None:
            return Refused("order", "unknown_order", f"there is no order {order_id}")
        if order.status == order_pb2.ORDER_STATUS_PENDING:
            # A pending order can lack the goods that the flow delivers.
            raise NotAnswering(f"order {order_id} is being created; retry the request")
        flow = Pay(order_id, order.buyer_user_id, Sale.of(order), pay_id, amount_cents, price_cents)
        refused = await flow.run(self._client)
        if refused is not None and refused.participant != "order":
            reason = (refused.text or refused.code)[: checks.TEXT_CHARACTERS_MAX]
            with callers.acting_for(callers.UNRESTRICTED):
                await self.cancel(order_id, reason, is_undeliverable=True)
        return refused

    async def release_stock(self, order_id: int) -> bool:
        """Release the stock of an order if it is cancelled or missing; return whether it was."""
        order = await self._find(order_id)
        if order is None:
            flow = Release(order_id, buyer_user_id=0, is_cancelled=False)
        elif _needs_no_stock(order):
            flow = Release(order_id, order.buyer_user_id)
        else:
            return False
        return await flow.run(self._client) is None

    async def cancel(
        self, order_id: int, reason: str, *, is_undeliverable: bool = False
    ) -> Changed:
        """Cancel an unpaid order; see `CloseRequest` for `is_undeliverable`."""
        checks.text("reason", reason)
        order = await self._get(order_id)
        if order.status == order_pb2.ORDER_STATUS_PENDING:
            # A pending order can lack the coupons and amounts that the flow gives back.
            await submit.end_pending(self._client, self._engine, order_id)
            order = await self._get(order_id)
        if order.status == order_pb2.ORDER_STATUS_CANCELLED:
            return order, None
        flow = Cancel(
            order.order_id,
            order.buyer_user_id,
            Sale.of(order),
            order.version,
            reason,
            _coupon_ids(order),
            order.money_paid_cents,
            order.coins_paid,
            callers.current().actor,
            is_undeliverable,
        )
        order, refused = await self._run(flow)
        # A concurrent cancellation may have been first.
        is_cancelled = order.status == order_pb2.ORDER_STATUS_CANCELLED
        return order, None if is_cancelled else refused

    async def reprice(
        self,
        shop_order_id: int,
        shop_discount_cents: int,
        ship_expense_cents: int | None = None,
        version: int = 0,
    ) -> Changed:
        """Change the discount and the shipping fee of an unpaid order of a shop.

        A `version` of the payment order rejects the change if the order has changed since then.
        """
        for _ in range(_ATTEMPTS_MAX):
            order = await self.order_of_shop(shop_order_id)
            if _has_price(order, shop_order_id, shop_discount_cents, ship_expense_cents):
                return order, None
            if version and order.version != version:
                raise _outdated(order, version)
            shop_id = queries.shop_order_of(order, shop_order_id).shop_id
            coupon_cents = await in_thread(
                self._engine, submit.coupon_cents, order.order_id, shop_id
            )
            flow = reprice(
                order, shop_order_id, shop_discount_cents, ship_expense_cents, coupon_cents
            )
            if isinstance(flow, Refused):
                return order, flow
            order, refused = await self._run(flow)
            if refused is None or version or refused.code != ORDER_CHANGED:
                return order, refused
        raise NotAnswering(f"order {shop_order_id} changes too often; retry the request")

    async def refund(
        self,
        order_id: int,
        pieces: Mapping[int, int],
        reason: str,
        version: int = 0,
        *,
        shortage: bool = False,
    ) -> Changed:
        """Refund pieces of a paid order that have not left; by default all of them.

        With a `version` of the order, a duplicate request refunds the pieces once. Single pieces
        need it, because a second refund of the same item is a valid request.
        """
        if pieces and not version:
            raise Invalid(
                "version", "is required with items; pass the version of the order that you read"
            )
        goods = GoodsAfterRefund.WRITTEN_OFF if shortage else GoodsAfterRefund.RETURNED
        for _ in range(_ATTEMPTS_MAX):
            order = await self._get(order_id)
            if not pieces and order.status == order_pb2.ORDER_STATUS_CLOSED:
                return order, None
            if version and order.version != version:
                # A refund of all pieces leaves none, so a request with `pieces` 0 is never a
                # duplicate of one.
                key = refund_key(order_id, version, pieces, goods)
                if not (pieces and (xid := await RefundOrder.find(self._client, key))):
                    raise _outdated(order, version)
            else:
                flow = refunds.refund(order, pieces, reason, goods)
                if isinstance(flow, Refused):
                    if flow.code == ORDER_CHANGED:
                        continue
                    return order, flow
                xid = await flow.begin(self._client)
            refused = await wait_for_flow(self._client, xid, REFUND_WAIT_S)
            if refused is None or version or refused.code != ORDER_CHANGED:
                return await self._get(order_id), refused
        raise NotAnswering(f"order {order_id} changes too often; retry the request")

    async def refund_return(self, return_id: int) -> bool:
        """Refund the pieces of a return; return whether it has ended.

        If a participant refuses, the seller or the platform can agree again.
        """
        row = await in_thread(self._engine, queries.return_of, return_id)
        if row.state != ReturnState.REFUNDING:
            return True
        if not (xid := await RefundOrder.find(self._client, return_key(return_id, row.version))):
            flow = _refund_of(await self._get(row.order_id), row)
            if isinstance(flow, Refused):
                await self._refuse(row, flow)
                return True
            xid = await flow.begin(self._client)
        refused = await wait_for_flow(self._client, xid, REFUND_WAIT_S)
        if refused is not None:
            await self._refuse(row, refused)
            return True
        row = await in_thread(self._engine, queries.return_of, return_id)
        return bool(row.state != ReturnState.REFUNDING)

    async def _refuse(self, row: Any, refused: Refused) -> None:
        """Record the refusal of a return's refund; retry it if only the order has changed."""
        reason = "" if refused.code == ORDER_CHANGED else refused.text or refused.code
        await self.locally(returns.refuse_refund, row.return_id, row.version, reason)

    async def start_return_timer(self, return_id: int, version: int, state: str) -> None:
        """Start the time limit for the next answer in a return; see `ReturnTimer`."""
        row = await in_thread(self._engine, queries.return_of, return_id)
        request = ReturnDueRequest(return_id, version)
        within_s = self._terms.answer_within_s
        timer = ReturnTimer(row.order_id, row.buyer_user_id, request, state, within_s)
        await timer.begin(self._client)

    async def ship(
        self,
        shop_order_id: int,
        parcel: order_pb2.Parcel,
        pieces: int = 0,
        *,
        from_warehouse: bool = False,
    ) -> Changed:
        """Ship all waiting pieces of a shop's order, from the shop itself or from a warehouse.

        An empty parcel accepts a booking. If a shop passes the number of `pieces` that it has
        packed, the shipment is refused when another number is waiting.
        """
        order = await self.order_of_shop(shop_order_id)
        request = self._ship_request(order, shop_order_id, parcel)
        if not from_warehouse:
            request = replace(request, pieces=pieces)
        flow = Ship(order.order_id, order.buyer_user_id, request, order.version, from_warehouse)

        def is_shipped(shop: order_pb2.ShopOrder) -> bool:
            if not request.has_parcel:
                return bool(shop.code)
            return shop.parcel == parcel and shop.status != order_pb2.ORDER_STATUS_PAID

        return await self._change_shop_order(order, shop_order_id, flow, is_shipped)

    async def ship_parcel(
        self, shop_order_id: int, parcel: order_pb2.Parcel, contents: Contents
    ) -> Changed:
        """Ship one parcel of a split order. The order is SHIPPED with its last parcel."""

        def label_in(shop: order_pb2.ShopOrder) -> order_pb2.Parcel | None:
            labels = {each.contents.shipment_id: each.parcel for each in shop.shipped_parcels}
            return labels.get(contents.shipment_id)

        for _ in range(_ATTEMPTS_MAX):
            order = await self.order_of_shop(shop_order_id)
            label = label_in(queries.shop_order_of(order, shop_order_id))
            if label is not None and label != parcel:
                text = f"the parcel has left with {label.express_company} as {label.parcel_number}"
                return order, Refused("order", "illegal_ship", text)
            request = replace(self._ship_request(order, shop_order_id, parcel), contents=contents)
            flow = Ship(
                order.order_id, order.buyer_user_id, request, order.version, from_warehouse=True
            )
            order, refused = await self._change_shop_order(
                order, shop_order_id, flow, lambda shop: label_in(shop) == parcel
            )
            if refused is None or refused.code != ORDER_CHANGED:
                return order, refused
        raise NotAnswering(f"order {shop_order_id} changes too often; retry the request")

    async def end_shipment(self, shop_order_id: int) -> Changed:
        """Make an order SHIPPED whose waiting pieces were refunded after some parcels had left."""
        order = await self.order_of_shop(shop_order_id)
        latest = queries.shop_order_of(order, shop_order_id).parcel
        request = replace(self._ship_request(order, shop_order_id, latest), is_rest_refunded=True)
        flow = Ship(order.order_id, order.buyer_user_id, request, order.version)
        return await self._change_shop_order(
            order, shop_order_id, flow, lambda shop: shop.status != order_pb2.ORDER_STATUS_PAID
        )

    def _ship_request(
        self, order: order_pb2.Order, shop_order_id: int, parcel: order_pb2.Parcel
    ) -> ShipRequest:
        """Return the request that ships the waiting pieces of a shop's order. Raises Invalid."""
        has_parcel = business_of(order).delivery is not Delivery.BOOKING
        if parcel.parcel_number and not has_parcel:
            raise Invalid(
                "parcel_number", f"must be empty, because order {shop_order_id} is a booking"
            )
        items = queries.shop_order_of(order, shop_order_id).items
        return ShipRequest(
            order.order_id,
            shop_order_id,
            parcel.express_company,
            parcel.parcel_number,
            has_parcel,
            sum(map(waiting_pieces, items)),
            self._terms.received_after_s if has_parcel else 0,
            callers.current().actor,
        )

    async def redeem(self, code: str) -> Changed:
        """Record the receipt of a voucher or a booking whose buyer has shown the code."""
        checks.text("code", code)
        if not (shop_order_id := order_of(code)):
            raise Invalid(
                "code", f"{code!r} is not valid; enter the code shown on the order's page"
            )
        order = await self.order_of_shop(shop_order_id)
        # Another seller can redeem the code at the same time. Only one transaction may succeed.
        return await self._run(self._receipt(order, shop_order_id, code, redemption=new_xid()))

    async def receive(self, shop_order_id: int) -> Changed:
        """Record the receipt of the parcel of a shipped order."""
        order = await self.order_of_shop(shop_order_id)
        flow = self._receipt(order, shop_order_id)
        received = (order_pb2.ORDER_STATUS_RECEIVED, order_pb2.ORDER_STATUS_COMPLETED)
        return await self._change_shop_order(
            order, shop_order_id, flow, lambda shop: shop.status in received
        )

    def _receipt(
        self, order: order_pb2.Order, shop_order_id: int, code: str = "", redemption: str = ""
    ) -> Receive:
        """Return the flow that records the receipt of a shop's order."""
        within_s, actor = self._terms.return_within_s, callers.current().actor
        request = ReceiveRequest(order.order_id, shop_order_id, code, within_s, actor)
        return Receive(order.order_id, order.buyer_user_id, request, order.version, redemption)

    async def settle(self, shop_order_id: int) -> Changed:
        """Settle a received order."""
        for _ in range(_ATTEMPTS_MAX):
            order = await self.order_of_shop(shop_order_id)
            commission_bp = await self._commission(
                queries.shop_order_of(order, shop_order_id).shop_id
            )
            flow = refunds.settlement(order, shop_order_id, commission_bp)
            order, refused = await self._change_shop_order(
                order,
                shop_order_id,
                flow,
                lambda shop: shop.status == order_pb2.ORDER_STATUS_COMPLETED,
            )
            if refused is None or refused.code != ORDER_CHANGED:
                return order, refused
        raise NotAnswering(f"order {shop_order_id} changes too often; retry the request")

    async def start_settle_timer(self, order_id: int) -> None:
        """Start the time for refunds of an order that was delivered without a parcel."""
        order = await self._get(order_id)
        shop_order_ids = [shop.order_id for shop in order.shops]
        timer = SettleTimer(
            order_id, order.buyer_user_id, shop_order_ids, self._terms.return_within_s
        )
        await timer.begin(self._client)
        await self.locally(deliveries.record_settle_timer, order_id, timer.return_within_s)

    async def cancel_timer(self, xid: str, branch_id: str) -> None:
        """Cancel a timer, unless it has fired or does not exist, as for a booking."""
        with suppress(trypact.errors.UnknownTransaction, trypact.errors.UnknownBranch):
            await self._client.cancel_delivery(xid, branch_id)

    async def locally[Result](
        self, change: Callable[..., Result], *arguments: Any, **more: Any
    ) -> Result:
        """Run a local change of an order; wait while a transaction changes the same order.

        Raises NotFound for an order that was refused, and NotAnswering after _BUSY_WAIT_S.
        """
        try:
            async with asyncio.timeout(_BUSY_WAIT_S):
                while True:
                    try:
                        return await in_thread(self._engine, change, *arguments, **more)
                    except RetryLater as busy:
                        await asyncio.sleep(busy.after)
        except Refuse as refused:
            raise NotFound(refused.text) from None
        except TimeoutError:
            raise NotAnswering("a transaction is changing the order; retry the request") from None

    async def _change_shop_order(
        self,
        order: order_pb2.Order,
        shop_order_id: int,
        flow: Flow,
        is_changed: Callable[[order_pb2.ShopOrder], bool],
    ) -> Changed:
        """Run a flow unless the shop's order is changed already."""
        if is_changed(queries.shop_order_of(order, shop_order_id)):
            return order, None
        order, refused = await self._run(flow)
        # A concurrent request may have been first.
        return order, None if is_changed(queries.shop_order_of(order, shop_order_id)) else refused

    async def order_of_shop(self, shop_order_id: int) -> order_pb2.Order:
        """Return the payment order of a shop's order. Raises NotFound, or Forbidden."""
        order = await self._get(
            await in_thread(self._engine, queries.payment_order_id, shop_order_id)
        )
        shop = queries.shop_order_of(order, shop_order_id)
        callers.current().check_shop(shop.shop_id, f"order {shop_order_id}")
        return order

    async def _find(self, order_id: int) -> order_pb2.Order | None:
        checks.identity("order_id", order_id)
        try:
            return await self._get(order_id)
        except NotFound:
            return None

    async def _run(self, flow: Flow) -> Changed:
        """Run a flow; return the order after it, and the refusal."""
        refused = await flow.run(self._client)
        return await self._get(flow.order_id), refused


def _needs_no_stock(order: order_pb2.Order) -> bool:
    return order.status == order_pb2.ORDER_STATUS_CANCELLED


def _outdated(order: order_pb2.Order, version: int) -> PreconditionFailed:
    return PreconditionFailed(
        f"order {order.order_id} has changed: its version is {order.version}, not {version}",
        for_user=OUTDATED,
    )


def _has_price(
    order: order_pb2.Order,
    shop_order_id: int,
    shop_discount_cents: int,
    ship_expense_cents: int | None,
) -> bool:
    """Return whether a shop's order has this discount and shipping fee already."""
    shop = queries.shop_order_of(order, shop_order_id)
    has_shipping = ship_expense_cents in (None, shop.ship_expense_cents)
    return shop.promotion_amount_cents == shop_discount_cents and has_shipping


def _refund_of(order: order_pb2.Order, row: Any) -> RefundOrder | Refused:
    """Return the flow for a return."""
    if row.reason == ReturnReason.LOST or row.is_unsellable:
        goods = GoodsAfterRefund.WRITTEN_OFF
    else:
        goods = GoodsAfterRefund.KEPT if row.keeps_goods else GoodsAfterRefund.RETURNED
    reason = ReturnReason(row.reason).name.lower()
    pieces = queries.pieces_of(row)
    return refunds.refund(order, pieces, reason, goods, row.return_id, row.version, row.actor)


def _coupon_ids(order: order_pb2.Order) -> list[int]:
    """Return the coupons that an order has used."""
    used = (order.coupon_id, *(shop.coupon_id for shop in order.shops))
    return [coupon_id for coupon_id in used if coupon_id]
