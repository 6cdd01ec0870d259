"""Calculates refunds and settlements from an order. Pure functions.

The result is valid for one version of the order, which the Try compares.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence

from trypact_shop.contracts import validation as checks
from trypact_shop.contracts.business import business_of
from trypact_shop.contracts.errors import Invalid, status_text
from trypact_shop.contracts.inventory import Line, Place
from trypact_shop.contracts.order import (
    ORDER_CHANGED,
    ItemRefund,
    RefundRequest,
    SettleRequest,
    waiting_pieces,
)
from trypact_shop.contracts.payment import RecordSettlementRequest
from trypact_shop.contracts.prices import Refundable, RefundableLine, SoldLine, settle
from trypact_shop.flows.flow import Refused
from trypact_shop.flows.refund_order import GoodsAfterRefund, RefundOrder
from trypact_shop.flows.settle import Settle
from trypact_shop.participants.order.storage.deliveries import RULES
from trypact_shop.participants.order.storage.tables import Status
from trypact_shop.runtime.calls import callers
from trypact_shop.v1 import order_pb2

_RETURNABLE = (Status.SHIPPED, Status.RECEIVED)
_SHIPPED = (order_pb2.ORDER_STATUS_SHIPPED, order_pb2.ORDER_STATUS_RECEIVED)


def refund(
    order: order_pb2.Order,
    pieces: Mapping[int, int],
    reason: str,
    goods: GoodsAfterRefund = GoodsAfterRefund.RETURNED,
    return_id: int = 0,
    return_version: int = 0,
    actor: str = "",
) -> RefundOrder | Refused:
    """Return the flow that refunds pieces, or why they cannot be refunded.

    Args:
        order: the payment order.
        pieces: by the order of the sku (level 3); empty for `pieces_left`.
        reason: the reason for the refund.
        goods: the new state of the pieces in the stock.
        return_id: the return; 0 for a refund before the shipment.
        return_version: the version of the return.
        actor: the cause of the refund, for the log of orders; by default the current caller.

    Raises Invalid for unknown items and too many pieces.
    """
    checks.text("reason", reason)
    pieces = pieces or pieces_left(order)
    chosen = _find_items(order, pieces)
    refused = _refusal(order, [shop for shop, _ in chosen.values()], is_return=return_id > 0)
    if refused is None and not return_id:
        refused = _refusal_of_shipped([item for _, item in chosen.values()], pieces)
    if refused is not None:
        return refused

    left = _refundable(order)
    items, paid_by = _refund_items(left, chosen, pieces, is_return=return_id > 0)
    coupons = {} if return_id else _unused_coupons(order, left)
    request = RefundRequest(
        order_id=order.order_id,
        version=order.version,
        reason=reason,
        items=items,
        coins=paid_by["coins"],
        money_cents=paid_by["balance"],
        pay_amount_cents=paid_by["gateway"],
        taken_back=0 if goods is GoodsAfterRefund.KEPT else sum(pieces.values()),
        coupon_order_ids=list(coupons),
        return_id=return_id,
        actor=actor or callers.current().actor,
    )
    return RefundOrder(
        order_id=order.order_id,
        buyer_user_id=order.buyer_user_id,
        request=request,
        lines=[Line(chosen[item.order_id][1].sku_id, item.quantity) for item in items],
        goods=goods,
        coupon_ids=list(coupons.values()),
        kept_cents=_kept_cents(order, sum(item.cents for item in items)),
        return_version=return_version,
        take_back=business_of(order).take_back,
        settlements=_kept_shipping(order, left) if return_id else [],
        shipped=_shipped_places(order),
    )


def _refund_items(
    left: Refundable,
    chosen: Mapping[int, tuple[order_pb2.ShopOrder, order_pb2.OrderItem]],
    pieces: Mapping[int, int],
    *,
    is_return: bool,
) -> tuple[list[ItemRefund], Counter[str]]:
    """Return the refund of each chosen item, and the sum for each means of payment."""
    items = []
    paid_by = Counter[str]()
    for order_id, (shop, _) in sorted(chosen.items()):
        item, parts = _refund_item(left, shop, order_id, pieces[order_id], is_return=is_return)
        items.append(item)
        paid_by.update(parts)
    return items, paid_by


def _shipped_places(order: order_pb2.Order) -> list[Place]:
    """Return the places of the pieces in the parcels that were shipped one by one."""
    parcels = (each.contents for shop in order.shops for each in shop.shipped_parcels)
    return [Place(line.sku_id, each.warehouse_id) for each in parcels for line in each.lines]


def _refusal_of_shipped(
    items: Sequence[order_pb2.OrderItem], pieces: Mapping[int, int]
) -> Refused | None:
    """Return the refusal if a refund before the shipment names pieces that have left."""
    for item in items:
        if item.shipped_quantity and pieces[item.order_id] > waiting_pieces(item):
            text = f"pieces of {item.title} have been shipped, so they need a return"
            return Refused("order", "illegal_refund", text)
    return None


def _kept_cents(order: order_pb2.Order, refund_cents: int) -> tuple[int, int]:
    """Return the price of the goods that the buyer keeps, before and after a refund."""
    refunded = sum(item.refunded_cents for shop in order.shops for item in shop.items)
    kept = order.price_cents - refunded
    return kept, kept - refund_cents


def _find_items(
    order: order_pb2.Order, order_ids: Collection[int]
) -> dict[int, tuple[order_pb2.ShopOrder, order_pb2.OrderItem]]:
    """Return items with their shops, by the order of the sku. Raises Invalid for an unknown one."""
    found = {
        item.order_id: (shop, item)
        for shop in order.shops
        for item in shop.items
        if item.order_id in order_ids
    }
    for order_id in order_ids:
        if order_id not in found:
            raise Invalid(
                "items.order_id", f"must be an item of order {order.order_id}, got {order_id}"
            )
    return found


def pieces_left(order: order_pb2.Order) -> dict[int, int]:
    """Return the pieces that are not refunded, by the order of the sku.

    A shop's order that is shipped in part contributes only the pieces that wait.
    """
    left: dict[int, int] = {}
    for shop in order.shops:
        is_paid = shop.status == order_pb2.ORDER_STATUS_PAID
        for item in shop.items:
            shipped = item.shipped_quantity if is_paid else 0
            left[item.order_id] = item.quantity - item.refunded_quantity - shipped
    return {order_id: quantity for order_id, quantity in left.items() if quantity}


def _refusal(
    order: order_pb2.Order, shops: Sequence[order_pb2.ShopOrder], *, is_return: bool
) -> Refused | None:
    """Return why goods of these shops cannot be refunded; None if they can."""
    business = business_of(order)
    if not business.is_refundable:
        text = f"orders of the type {business.name} are not refunded"
        return Refused("order", "illegal_refund", text)
    statuses = _RETURNABLE if is_return else RULES[business.delivery].refundable
    allowed = {status.name for status in statuses}
    # Without shops, no pieces are left.
    for each in shops or (order,):
        status = order_pb2.OrderStatus.Name(each.status).removeprefix("ORDER_STATUS_")
        if status not in allowed:
            text = f"order {each.order_id} is {status_text(status)}"
            return Refused("order", "illegal_refund", text)
    if not shops and any(shop.shipped_parcels for shop in order.shops):
        text = f"all pieces of order {order.order_id} are shipped or refunded"
        return Refused("order", "illegal_refund", text)
    if not shops:
        # A refund was confirmed between the reads of the order and of its items.
        return Refused("order", ORDER_CHANGED, f"order {order.order_id} has no pieces left")
    return None


def _refund_item(
    left: Refundable, shop: order_pb2.ShopOrder, order_id: int, quantity: int, *, is_return: bool
) -> tuple[ItemRefund, Mapping[str, int]]:
    """Refund pieces of one sku; return the refund, and its amount for each means of payment."""
    line = left.lines[order_id]
    checks.pieces_left(f"items.quantity of {order_id}", quantity, line.quantity)
    parts = left.refund(order_id, quantity, with_shipping=not is_return)
    cents = line.cents - left.lines[order_id].cents
    shipping = sum(parts.values()) - cents
    return ItemRefund(order_id, shop.order_id, quantity, cents, shipping), parts


def _refundable(order: order_pb2.Order) -> Refundable:
    """Return what is left of an order; the id of a line is its order."""
    lines = {
        item.order_id: RefundableLine(
            shop.shop_id,
            item.quantity - item.refunded_quantity,
            item.cost_cents - item.refunded_cents,
        )
        for shop in order.shops
        for item in shop.items
    }
    by_gateway = order.refunded_cents - order.refunded_money_cents - order.refunded_coins
    paid_by = {
        "gateway": order.pay_amount_cents - by_gateway,
        "balance": order.money_paid_cents - order.refunded_money_cents,
        "coins": order.coins_paid - order.refunded_coins,
    }
    return Refundable(lines, {s.shop_id: s.ship_expense_cents for s in order.shops}, paid_by)


def _kept_shipping(order: order_pb2.Order, left: Refundable) -> list[RecordSettlementRequest]:
    """Return the settlements of the shipping fees after a return of all goods of a shop.

    The order of the shop is closed then, so `order.settle` does not divide its money.
    """
    return [
        RecordSettlementRequest(
            order.order_id,
            shop.order_id,
            order.buyer_user_id,
            shop.shop_id,
            buyer_cents=-shop.ship_expense_cents,
            seller_cents=shop.ship_expense_cents,
            platform_cents=0,
        )
        for shop in order.shops
        if shop.status in _SHIPPED and shop.ship_expense_cents and not left.pieces_of(shop.shop_id)
    ]


def _unused_coupons(order: order_pb2.Order, left: Refundable) -> dict[int, int]:
    """Return the coupons without goods after the refund, by the order that has used them.

    A coupon does not go back if a part of its goods was shipped.
    """
    unused = {
        shop.order_id: shop.coupon_id
        for shop in order.shops
        if shop.coupon_id and _can_give_back_coupon(shop) and not left.pieces_of(shop.shop_id)
    }
    was_shipped = any(shop.HasField("parcel") for shop in order.shops)
    has_pieces = any(line.quantity for line in left.lines.values())
    if order.coupon_id and not was_shipped and not has_pieces:
        unused[order.order_id] = order.coupon_id
    return unused


def _can_give_back_coupon(shop: order_pb2.ShopOrder) -> bool:
    """Whether the shop has shipped no parcel, and no earlier refund has given its coupon back."""
    return not shop.HasField("parcel") and shop.status != order_pb2.ORDER_STATUS_CLOSED


def settlement(order: order_pb2.Order, shop_order_id: int, commission_bp: int) -> Settle:
    """Return the flow that settles a shop's order; `commission_bp` is in basis points."""
    shop = next(shop for shop in order.shops if shop.order_id == shop_order_id)
    lines = [
        SoldLine(
            item.quantity,
            item.price_cents,
            item.cost_cents,
            item.refunded_quantity,
            item.refunded_cents,
        )
        for item in shop.items
    ]
    amounts = settle(shop.price_cents, lines, shop.ship_expense_cents, commission_bp)
    request = SettleRequest(order.order_id, shop_order_id, order.version)
    return Settle(order.order_id, order.buyer_user_id, request, shop.shop_id, amounts)
