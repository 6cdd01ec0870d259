"""The pages of a buyer's orders."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from grpc.aio import AioRpcError
from starlette.responses import Response
from starlette.routing import Route

from trypact_shop.contracts.business import business_of
from trypact_shop.contracts.order import waiting_pieces
from trypact_shop.storefront.filters import delivery, money, status
from trypact_shop.storefront.next_steps import next_steps
from trypact_shop.storefront.returns import show_snapshots
from trypact_shop.storefront.services import UNKNOWN_OUTCOME, Rejected, check_accepted
from trypact_shop.storefront.shopping import placed_notice
from trypact_shop.storefront.site import Pages, Site, Visit, number, order_number
from trypact_shop.v1 import order_pb2, payment_pb2, rating_pb2, return_pb2

_REFUND_REASON = "requested by the buyer"
# The statuses in which a shop's order can be refunded without a return, by its kind of delivery.
_REFUNDABLE = {
    "parcel": ("paid",),
    "direct": ("received",),
    "voucher": ("shipped",),
    "booking": ("paid", "shipped"),
}
_RETURN_REASONS = {
    "damaged": return_pb2.RETURN_REASON_DAMAGED,
    "dissatisfied": return_pb2.RETURN_REASON_DISSATISFIED,
    "lost": return_pb2.RETURN_REASON_LOST,
    "refused": return_pb2.RETURN_REASON_REFUSED,
}
# The buyer's answers in a return, and their notices.
_RETURN_STEPS = {
    "send_back": (return_pb2.RETURN_STEP_SEND_BACK, "The seller has your parcel number."),
    "appeal": (return_pb2.RETURN_STEP_APPEAL, "You have appealed to the platform."),
    "withdraw": (return_pb2.RETURN_STEP_WITHDRAW, "You have withdrawn the return."),
}


class Orders(Pages):
    """Shows the orders of a buyer, and changes them.

    Args:
        site: serves the pages.
        payment_url: the public URL of the payment participant.
    """

    def __init__(self, site: Site, payment_url: str) -> None:
        super().__init__(site)
        self._payment_url = payment_url
        # The forms that change an order. Each function returns the notice that confirms its change.
        self._changes: dict[str, Callable[[Visit, order_pb2.Order], Awaitable[str]]] = {
            "retry": self._retry,
            "cancel": self._cancel,
            "delete": partial(self._set_deletion, order_pb2.DELETION_RESTORABLE),
            "restore": partial(self._set_deletion, order_pb2.DELETION_NONE),
            "refund": self._refund,
            "refund_pieces": self._refund_pieces,
            "receive": self._receive,
            "rate": self._rate,
            "return": self._apply_for_return,
            "answer_return": self._answer_return,
        }

    def routes(self) -> list[Route]:
        """Return the routes."""
        return [
            self._site.page("/orders", self._list),
            self._site.page("/orders/{order_id}", self._show, self._change),
            self._site.page("/orders/{order_id}/snapshots", self._show_snapshots),
            self._site.page("/paid", self._return_from_gateway, is_public=True),
        ]

    async def _list(self, visit: Visit) -> Response:
        """List the orders, or those that were deleted and can be restored.

        Redirects to an order if the request has its number.
        """
        query = visit.request.query_params
        if "number" in query:
            order = await self._find(visit, order_number(query["number"]))
            if order is not None:
                return visit.redirect(f"/orders/{order.order_id}")
            visit.problem = _no_order(visit, query["number"])
        deleted = "deleted" in query
        of_buyer = return_pb2.ListReturnsRequest(buyer_user_id=visit.user.user_id)
        spending, orders, goods, returned = await asyncio.gather(
            self._services.spending(visit.user.user_id),
            self._services.orders(visit.user.user_id, deleted=deleted),
            self._services.goods_if_available(),
            self._services.returns.ListReturns(of_buyer),
        )
        payments = await asyncio.gather(*map(self._services.payments_if_unpaid, orders))
        for listed, its_payments in zip(orders, payments, strict=True):
            _show_payment_as_pending(listed, its_payments)
        await self._services.query_trades(orders)
        steps = {order.order_id: next_steps(order, returned.returns) for order in orders}
        return await self._site.render(
            visit,
            "orders.html",
            listed_shops=[shop for order in orders for shop in order.shops],
            spending=spending,
            orders=orders,
            goods=goods,
            deleted=deleted,
            next_steps=steps,
        )

    async def _show(self, visit: Visit) -> Response:
        order = await self._find(visit, visit.path_number("order_id"))
        if order is None:
            details = _no_order(visit, visit.request.path_params["order_id"])
            return await self._site.show_error(visit.request, 404, details, offers_sign_in=True)
        services, order_id = self._services, order.order_id
        changes, paid, movements, returned, goods, link = await asyncio.gather(
            services.order.ListOrderEvents(order_pb2.ListOrderEventsRequest(order_id=order_id)),
            services.payment.ListPayments(payment_pb2.ListPaymentsRequest(order_id=order_id)),
            services.movements(order_id),
            services.returns.ListReturns(return_pb2.ListReturnsRequest(order_id=order_id)),
            services.goods_if_available(),
            services.payment.GetPaymentLink(payment_pb2.GetPaymentLinkRequest(order_id=order_id)),
        )
        points, texts, parcels = await asyncio.gather(
            services.points(order), services.texts(order), services.parcels([order_id])
        )
        has_payment = _show_payment_as_pending(order, paid.payments)
        await services.query_trades([order])
        return await self._site.render(
            visit,
            "order.html",
            order=order,
            has_payment=has_payment,
            shop_names={shop.shop_id: shop.shop_name for shop in order.shops if shop.shop_name},
            history=_history(changes.events, returned.returns),
            payments=paid.payments,
            movements=movements,
            points=points,
            texts=texts,
            parcels=parcels,
            returns=returned.returns,
            next_steps=next_steps(order, returned.returns),
            rest=_refundable_items(order),
            goods=goods,
            pay_url=self._payment_url + link.path,
        )

    async def _show_snapshots(self, visit: Visit) -> Response:
        """Show an order as the buyer has placed it."""
        order = await self._find(visit, visit.path_number("order_id"))
        if order is None:
            return await self._show(visit)
        return await show_snapshots(self._site, visit, back=f"/orders/{order.order_id}")

    async def _change(self, visit: Visit) -> Response:
        """Run the action of a form."""
        order = await self._find(visit, visit.path_number("order_id"))
        if order is None:
            return await self._show(visit)
        change = self._changes.get(visit.text("action"))
        if change is None:
            raise Rejected("The form is not valid. Load the page again.")
        return visit.redirect(f"/orders/{order.order_id}", await change(visit, order))

    async def _retry(self, visit: Visit, order: order_pb2.Order) -> str:
        """Continue an order that is not confirmed yet. Its page explains a refusal."""
        request = order_pb2.RetryOrderRequest(order_id=order.order_id)
        try:
            retried = (await self._services.order.RetryOrder(request)).order
        except AioRpcError as error:
            if error.code() not in UNKNOWN_OUTCOME:
                raise
            return "The shop could not confirm the order on that attempt."
        return "" if retried.HasField("refusal") else placed_notice(retried)

    async def _cancel(self, visit: Visit, order: order_pb2.Order) -> str:
        reason = visit.text("reason") or "by the buyer"
        request = order_pb2.CancelOrderRequest(order_id=order.order_id, reason=reason)
        check_accepted(await self._services.order.CancelOrder(request))
        return "The order is cancelled."

    async def _set_deletion(
        self, deletion: order_pb2.Deletion.ValueType, visit: Visit, order: order_pb2.Order
    ) -> str:
        request = order_pb2.DeleteOrderRequest(order_id=order.order_id, deletion=deletion)
        await self._services.order.DeleteOrder(request)
        if deletion == order_pb2.DELETION_NONE:
            return "The order is in your list again."
        return "The order is deleted from your list. You find it under “Show deleted orders”."

    async def _refund_pieces(self, visit: Visit, order: order_pb2.Order) -> str:
        return await self._refund(visit, order, _chosen_pieces(visit))

    async def _refund(
        self, visit: Visit, order: order_pb2.Order, pieces: Sequence[order_pb2.ItemPieces] = ()
    ) -> str:
        """Refund pieces, by default all that have not left, unless the order has changed."""
        request = order_pb2.RefundOrderRequest(
            order_id=order.order_id,
            reason=_REFUND_REASON,
            items=pieces,
            version=visit.number("version"),
        )
        response = await self._services.order.RefundOrder(request)
        check_accepted(response)
        if 0 < request.version < order.version:
            return "You have requested this refund before, so it is not repeated."
        if cents := response.order.refunded_cents - order.refunded_cents:
            return f"{money(cents)} has been refunded."
        return "You have requested the refund."

    async def _receive(self, visit: Visit, order: order_pb2.Order) -> str:
        request = order_pb2.ReceiveOrderRequest(shop_order_id=_shop_order_id(visit, order))
        check_accepted(await self._services.order.ReceiveOrder(request))
        return "You have confirmed that the goods have arrived."

    async def _rate(self, visit: Visit, order: order_pb2.Order) -> str:
        """Rate an item, or add a text to its rating."""
        item_id = visit.number("rated")
        if item_id not in {item.order_id for shop in order.shops for item in shop.items}:
            raise Rejected("The form is not valid. Load the page again.")
        request = rating_pb2.RateGoodsRequest(
            order_id=item_id, stars=visit.count("stars"), text=visit.text("text")
        )
        await self._services.rating.RateGoods(request)
        return "Your rating is published."

    async def _apply_for_return(self, visit: Visit, order: order_pb2.Order) -> str:
        reason = visit.text("reason")
        if reason not in _RETURN_REASONS:
            raise Rejected("Choose a reason.")
        request = return_pb2.ApplyForReturnRequest(
            shop_order_id=_shop_order_id(visit, order),
            items=_chosen_pieces(visit),
            reason=_RETURN_REASONS[reason],
            note=visit.text("note"),
            keeps_goods="keeps_goods" in visit.form,
        )
        await self._services.returns.ApplyForReturn(request)
        return "You have requested the return."

    async def _answer_return(self, visit: Visit, order: order_pb2.Order) -> str:
        """Send the goods back, appeal to the platform, or withdraw the return."""
        step, notice = _RETURN_STEPS.get(visit.text("step"), (None, ""))
        return_id = visit.number("return_id")
        query = return_pb2.ListReturnsRequest(order_id=order.order_id)
        returns = (await self._services.returns.ListReturns(query)).returns
        if step is None or return_id not in {each.return_id for each in returns}:
            raise Rejected("The form is not valid. Load the page again.")
        parcel = order_pb2.Parcel(
            express_company=visit.text("express_company"),
            parcel_number=visit.text("parcel_number"),
        )
        request = return_pb2.ChangeReturnRequest(
            return_id=return_id, step=step, remark=visit.text("remark"), parcel=parcel
        )
        await self._services.returns.ChangeReturn(request)
        return notice

    async def _find(self, visit: Visit, order_id: int) -> order_pb2.Order | None:
        """Return the user's order with this number."""
        order = await self._services.find_order(order_id)
        return order if order and order.buyer_user_id == visit.user.user_id else None

    async def _return_from_gateway(self, visit: Visit) -> Response:
        """Show the order of a payment. Only the gateway's callback changes the order."""
        trade = visit.request.query_params.get("out_trade_no", "")
        order_id = number(trade.partition("_")[0])
        return visit.redirect(f"/orders/{order_id}" if order_id > 0 else "/orders")


def _no_order(visit: Visit, typed_number: str) -> str:
    """Name the account that lacks an order, because another tab may have signed in to it."""
    return f"There is no order {typed_number} in the account of {visit.user.name}."


def _history(
    events: Sequence[order_pb2.OrderEvent], returns: Sequence[return_pb2.Return]
) -> list[tuple[Any, return_pb2.Return | None]]:
    """Return the transactions of an order and the changes of its returns, newest first.

    A change comes with its return, a transaction with None.
    """
    # Times have whole seconds. Within one, a return follows its shipment and precedes its refund.
    entries: list[tuple[int, int, Any, return_pb2.Return | None]] = []
    is_late = False
    for event in events:
        is_late = event.action in ("refund", "settle") or (
            is_late and entries[-1][0] == event.time_s
        )
        entries.append((event.time_s, 2 if is_late else 0, event, None))
    entries += (
        (change.time_s, 1, change, each)
        for each in reversed(returns)
        for change in each.changes
        # The transaction of the refund stands for this change.
        if change.state != return_pb2.RETURN_STATE_REFUNDED
    )
    entries.sort(key=lambda entry: entry[:2])
    return [entry[2:] for entry in reversed(entries)]


def _show_payment_as_pending(
    order: order_pb2.Order, payments: Sequence[payment_pb2.Payment]
) -> bool:
    """Give an unpaid order the status PENDING if its payment has arrived; return whether it has."""
    arrived = (payment_pb2.PAYMENT_STATUS_RECEIVED, payment_pb2.PAYMENT_STATUS_ACCEPTED)
    is_unpaid = order.status == order_pb2.ORDER_STATUS_CREATED
    if has_arrived := is_unpaid and any(payment.status in arrived for payment in payments):
        order.status = order_pb2.ORDER_STATUS_PENDING
        for shop in order.shops:
            shop.status = order.status
    return has_arrived


def _refundable_items(order: order_pb2.Order) -> list[order_pb2.OrderItem]:
    """Return the items of all shops with pieces that can be refunded without a return."""
    statuses = _REFUNDABLE[delivery(order)] if business_of(order).is_refundable else ()
    shops = (shop for shop in order.shops if status(shop) in statuses)
    return [item for shop in shops for item in shop.items if waiting_pieces(item)]


def _shop_order_id(visit: Visit, order: order_pb2.Order) -> int:
    """Return the order of a shop that a form names. Raises Rejected if it is of another order."""
    shop_order_id = visit.number("shop_order_id")
    if shop_order_id not in {shop.order_id for shop in order.shops}:
        raise Rejected("The form is not valid. Load the page again.")
    return shop_order_id


def _chosen_pieces(visit: Visit) -> list[order_pb2.ItemPieces]:
    """Return the pieces that a form names for each item. Raises Rejected without any."""
    pieces = zip(visit.form.getlist("item"), visit.form.getlist("pieces"), strict=False)
    chosen = [
        order_pb2.ItemPieces(order_id=number(str(item)), quantity=number(str(quantity)))
        for item, quantity in pieces
        if str(quantity).strip() not in ("", "0")
    ]
    if not chosen:
        raise Rejected("Choose at least one piece.")
    return chosen
