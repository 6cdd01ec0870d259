"""The rows of an order in its three levels; see `trypact_shop.contracts.prices`.

Below the payment order (level 1) is one order for each shop (level 2), and below that one order for
each sku (level 3).
"""

from collections import Counter
from itertools import islice
from typing import Any

from trypact import payload

from trypact_shop.contracts.business import STOCK
from trypact_shop.contracts.order import ClientType, CreateRequest
from trypact_shop.contracts.prices import Cart, line_costs
from trypact_shop.participants.order.storage.marks import expire_time
from trypact_shop.participants.order.storage.order_numbers import suborder_ids

Rows = list[dict[str, Any]]

# Columns that have a value on one level only.
_EMPTY = {
    "suborder_count": 0,
    "seller_shop_id": 0,
    "sku_id": 0,
    "coins_paid": 0,
    "money_paid_cents": 0,
    "coupon_id": None,
    "business": None,
    "extra": "",
    "recipient": None,
    "buyer_comment": "",
    "invoice_title": "",
    "client_type": ClientType.UNKNOWN,
    "source": "",
    "marketplace": 0,
}


def amounts(cart: Cart) -> list[dict[str, int]]:
    """Return the amounts of the payment order, then of each shop with its lines."""
    levels = [
        {
            "price_cents": cart.price_cents,
            "promotion_amount_cents": cart.platform_discount_cents,
            "cost_cents": cart.price_cents,
            "ship_expense_cents": cart.shipping_cents,
            "pay_amount_cents": cart.payable_cents,
        }
    ]
    for shop, costs in zip(cart.shops, line_costs(cart), strict=True):
        levels.append(
            {
                "price_cents": shop.price_cents,
                "promotion_amount_cents": shop.shop_discount_cents,
                "cost_cents": sum(costs),
                "ship_expense_cents": shop.shipping_cents,
                "pay_amount_cents": 0,
            }
        )
        levels += (
            {
                "price_cents": line.price_cents,
                "promotion_amount_cents": line.item_discount_cents,
                "cost_cents": cost,
                "ship_expense_cents": 0,
                "pay_amount_cents": 0,
            }
            for line, cost in zip(shop.lines, costs, strict=True)
        )
    return levels


def shop_order_ids(request: CreateRequest) -> list[int]:
    """Return the numbers that `order_rows` gives to the orders of the shops."""
    order_ids = suborder_ids(request.order_id)
    lines = Counter(item.shop_id for item in request.items)
    # The numbers of a shop's lines follow its own.
    return [min(islice(order_ids, 1 + count)) for count in lines.values()]


def order_rows(request: CreateRequest) -> Rows:
    """Return the rows of `orders`: the payment order, then each shop with its lines."""
    cart, order_id = request.cart, request.order_id
    order_ids = suborder_ids(order_id)
    coupon_ids = {coupon.shop_id: coupon.coupon_id for coupon in request.coupons}
    rows: Rows = [
        {
            "order_id": order_id,
            "parent_order_id": 0,
            "level": 1,
            "suborder_count": len(cart.shops) + len(request.items),
            "quantity": request.quantity,
            "coins_paid": cart.coins,
            "money_paid_cents": cart.balance_cents,
            "coupon_id": coupon_ids.get(0),
            "business": _json(request.business),
            "extra": request.extra,
            "recipient": _json(request.recipient),
            "buyer_comment": request.buyer_comment,
            "invoice_title": request.invoice_title,
            "client_type": request.client_type,
            "source": request.source,
            "marketplace": request.marketplace,
        }
    ]
    for shop in cart.shops:
        shop_order_id = next(order_ids)
        rows.append(
            {
                "order_id": shop_order_id,
                "parent_order_id": order_id,
                "level": 2,
                "suborder_count": len(shop.lines),
                "seller_shop_id": shop.shop_id,
                "quantity": sum(line.quantity for line in shop.lines),
                "coupon_id": coupon_ids.get(shop.shop_id),
            }
        )
        rows += (
            {
                "order_id": next(order_ids),
                "parent_order_id": shop_order_id,
                "level": 3,
                "seller_shop_id": shop.shop_id,
                "sku_id": line.sku_id,
                "quantity": line.quantity,
            }
            for line in shop.lines
        )
    purchase = {
        "payment_order_id": order_id,
        "buyer_user_id": request.buyer_user_id,
        "type": (request.business or STOCK).type,
        "expire_time": 0 if request.is_paid else expire_time(request.pay_within_s),
    }
    return [_EMPTY | row | level | purchase for row, level in zip(rows, amounts(cart), strict=True)]


def _json(value: Any) -> str | None:
    return None if value is None else payload.encode(value).decode()


def item_rows(request: CreateRequest, orders: Rows) -> Rows:
    """Return the rows of `item_order_ex` for the orders of level 3."""
    items = {item.sku_id: item for item in request.items}
    goods = ((order["order_id"], items[order["sku_id"]]) for order in orders if order["level"] == 3)
    return [
        {
            "order_id": order_id,
            "title": item.title,
            "attributes": item.attributes,
            "image": item.image,
            "shop_name": item.shop_name,
            "price_cents": item.price_cents,
            "now_price_cents": item.now_price_cents,
        }
        for order_id, item in goods
    ]
