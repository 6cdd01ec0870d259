"""Invariants of the shop: no order is lost, duplicated or partially applied.

The numbers come from the participants' own databases and from the answers that buyers got.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from trypact_shop.demo import payments
from trypact_shop.demo.clients import ShopClients
from trypact_shop.demo.cluster import DemoFailed, wait_for
from trypact_shop.demo.orders import Answers
from trypact_shop.flows.pay import points_of
from trypact_shop.v1 import (
    balance_pb2,
    coupon_pb2,
    inventory_pb2,
    member_pb2,
    order_pb2,
    payment_pb2,
    warehouse_pb2,
)

_UNPAID = (
    order_pb2.ORDER_STATUS_PENDING,
    order_pb2.ORDER_STATUS_CREATED,
    order_pb2.ORDER_STATUS_CANCELLED,
)


@dataclass(frozen=True)
class Invariant:
    """One equation that must hold."""

    what: str
    left: str
    right: str
    holds: bool


@dataclass(frozen=True)
class Section:
    """The invariants of one subject."""

    subject: str
    checks: tuple[Invariant, ...]


def _equal(what: str, left: object, right: object) -> Invariant:
    return Invariant(what, str(left), str(right), left == right)


def _adds_up(what: str, parts: Sequence[int], total: int) -> Invariant:
    return Invariant(what, " + ".join(map(str, parts)), str(total), sum(parts) == total)


def sections(cluster: ShopClients, answers: Answers) -> list[Section]:
    """Check every invariant."""
    totals = cluster.order.GetOrderTotals(order_pb2.GetOrderTotalsRequest())
    stored = _stored(cluster, answers)
    return [
        Section("Orders", _of_orders(answers, stored, totals)),
        Section("Prices on three levels, in cents", _of_levels(stored)),
        Section("Stock: available + reserved + sold + written off", _of_stock(cluster, totals)),
        Section("Pieces of orders in the warehouses", _of_warehouses(cluster)),
        Section("Coupons", _of_coupons(cluster, totals)),
        Section("Money, in cents", _of_money(cluster, totals)),
        Section("Payments at the gateway, in cents", _of_payments(cluster)),
        Section("Settlements, in cents", _of_settlements(cluster, stored)),
        Section("Points", _of_points(cluster, totals, stored)),
    ]


def _stored(cluster: ShopClients, answers: Answers) -> list[order_pb2.Order]:
    return [cluster.get_order(order.order_id) for order in answers.orders.values()]


def wait_for_events(cluster: ShopClients, answers: Answers, timeout: float = 30.0) -> Section:
    """Compare the sums of the member service with the orders, once it has their events."""
    paid = [order for order in _stored(cluster, answers) if order.status not in _UNPAID]
    cents = sum(o.price_cents + o.ship_expense_cents - o.refunded_cents for o in paid)

    def checks() -> tuple[Invariant, ...]:
        sums = cluster.member.GetSpending(member_pb2.GetSpendingRequest())
        return (
            _equal("counted = paid orders", sums.paid_orders, len(paid)),
            _equal("spent = paid - refunded, in cents", sums.spent_cents, cents),
        )

    with suppress(DemoFailed):
        wait_for("the events", lambda: all(check.holds for check in checks()), timeout)
    return Section("Events that the member service has consumed", checks())


def _of_orders(
    answers: Answers,
    stored: Sequence[order_pb2.Order],
    totals: order_pb2.GetOrderTotalsResponse,
) -> tuple[Invariant, ...]:
    pairs = zip(answers.orders.values(), stored, strict=True)
    agreeing = sum(_is_cancelled(answered) == _is_cancelled(order) for answered, order in pairs)
    return (
        _adds_up(
            "confirmed + cancelled = submitted",
            (totals.confirmed, totals.cancelled),
            len(answers.orders),
        ),
        _equal("undecided", totals.pending, 0),
        _equal("as answered to the buyers", agreeing, len(answers.orders)),
    )


def _is_cancelled(order: order_pb2.Order) -> bool:
    return order.status == order_pb2.ORDER_STATUS_CANCELLED


def _of_levels(stored: Sequence[order_pb2.Order]) -> tuple[Invariant, ...]:
    shops = [shop for order in stored for shop in order.shops]
    items = [item for shop in shops for item in shop.items]
    prices = sum(order.price_cents for order in stored)
    in_another_status = sum(order.status != _lowest_status(order) for order in stored)
    return (
        _equal(
            "items - shop discounts = shops",
            sum(item.price_cents for item in items)
            - sum(shop.promotion_amount_cents for shop in shops),
            sum(shop.price_cents for shop in shops),
        ),
        _equal(
            "shops - platform discounts = orders",
            sum(shop.price_cents for shop in shops)
            - sum(order.promotion_amount_cents for order in stored),
            prices,
        ),
        _equal("cost of all items = orders", sum(item.cost_cents for item in items), prices),
        _equal("orders that do not add up", sum(not _is_exact(o) for o in stored), 0),
        _equal("orders with another status than their shops", in_another_status, 0),
    )


def _lowest_status(order: order_pb2.Order) -> order_pb2.OrderStatus.ValueType:
    """Return the lowest status of an order's shops; a closed shop counts if all are closed."""
    statuses = {shop.status for shop in order.shops}
    return min(statuses - {order_pb2.ORDER_STATUS_CLOSED} or statuses, default=order.status)


def _is_exact(order: order_pb2.Order) -> bool:
    """Whether the prices of one order add up on each level."""
    shops = order.shops
    items = [item for shop in shops for item in shop.items]
    return (
        all(
            sum(item.price_cents for item in shop.items)
            == shop.price_cents + shop.promotion_amount_cents
            for shop in shops
        )
        and sum(shop.price_cents for shop in shops)
        == order.price_cents + order.promotion_amount_cents
        and sum(item.cost_cents for item in items) == order.price_cents
    )


def _of_stock(
    cluster: ShopClients, totals: order_pb2.GetOrderTotalsResponse
) -> tuple[Invariant, ...]:
    stocks = cluster.inventory.GetStock(inventory_pb2.GetStockRequest()).stocks
    found: list[Invariant] = []
    # Vouchers and services have no stock.
    for sku_id in sorted({stock.sku_id for stock in stocks if stock.total}):
        rows = [stock for stock in stocks if stock.sku_id == sku_id]
        parts = (
            sum(row.available for row in rows),
            sum(row.reserved for row in rows),
            sum(row.sold for row in rows),
            sum(row.written_off for row in rows),
        )
        found.append(_adds_up(rows[0].goods_name, parts, sum(row.total for row in rows)))
    reserved = sum(stock.reserved for stock in stocks)
    sold = sum(stock.sold for stock in stocks)
    undecided = sum(stock.undecided for stock in stocks)
    return (
        *found,
        _equal("sold = in paid orders", sold, totals.paid_pieces),
        _equal("reserved = in unpaid orders", reserved, totals.pieces - totals.paid_pieces),
        _equal("reserved, and undecided", undecided, 0),
    )


def _of_warehouses(cluster: ShopClients) -> tuple[Invariant, ...]:
    local = cluster.warehouse.GetLocalStock(warehouse_pb2.GetLocalStockRequest()).stocks
    stocks = cluster.inventory.GetStock(inventory_pb2.GetStockRequest()).stocks
    reserved, sold = sum(stock.reserved for stock in stocks), sum(stock.sold for stock in stocks)
    parts = (sum(stock.deducted for stock in local), sum(stock.shipped for stock in local))
    # By sku and warehouse.
    held = {
        (stock.sku_id, stock.warehouse_id, stock.locked, stock.deducted + stock.shipped)
        for stock in local
        if stock.locked or stock.deducted or stock.shipped
    }
    expected = {
        (stock.sku_id, stock.warehouse_id, stock.reserved, stock.sold)
        for stock in stocks
        if stock.reserved or stock.sold
    }
    return (
        _equal("locked = reserved", sum(stock.locked for stock in local), reserved),
        _adds_up("to be shipped + shipped = sold", parts, sold),
        _equal("rows that differ from the stock", len(held ^ expected), 0),
    )


def wait_for_warehouses(cluster: ShopClients, timeout: float = 30.0) -> None:
    """Wait for the messages to the warehouses, which follow the transactions of the orders."""
    wait_for(
        "the warehouses have the pieces of all orders",
        lambda: all(check.holds for check in _of_warehouses(cluster)),
        timeout,
    )


def _of_coupons(
    cluster: ShopClients, totals: order_pb2.GetOrderTotalsResponse
) -> tuple[Invariant, ...]:
    coupons = cluster.coupon.ListCoupons(coupon_pb2.ListCouponsRequest()).coupons
    states = [coupon.state for coupon in coupons]
    locked = states.count(coupon_pb2.COUPON_STATE_LOCKED)
    used = states.count(coupon_pb2.COUPON_STATE_USED)
    parts = (states.count(coupon_pb2.COUPON_STATE_FREE), locked, used)
    return (
        _adds_up("free + locked + used = issued", parts, len(coupons)),
        _equal("used = confirmed orders with one", used, totals.coupons),
        _equal("locked, and undecided", locked, 0),
    )


def _of_money(
    cluster: ShopClients, totals: order_pb2.GetOrderTotalsResponse
) -> tuple[Invariant, ...]:
    accounts = cluster.balance.ListAccounts(balance_pb2.ListAccountsRequest()).accounts
    log = cluster.balance.GetBalanceTotals(balance_pb2.GetBalanceTotalsRequest())
    coins = sum(account.coins_spent for account in accounts)
    frozen = sum(account.money_frozen_cents for account in accounts)
    spent = sum(account.money_spent_cents for account in accounts)
    parts = (sum(account.money_available_cents for account in accounts), frozen, spent)
    opening = sum(account.money_deposited_cents for account in accounts)
    return (
        _adds_up("available + frozen + spent", parts, opening),
        _equal("spent = paid for confirmed orders", spent, totals.money_paid_cents),
        _equal(
            "debits - refunds in the log = spent",
            log.money_paid_cents - log.money_refunded_cents,
            spent,
        ),
        _equal("frozen, and undecided", frozen, 0),
        _equal("coins spent = in confirmed orders", coins, totals.coins_paid),
        _equal("coins frozen, and undecided", sum(account.coins_frozen for account in accounts), 0),
    )


def _of_payments(cluster: ShopClients) -> tuple[Invariant, ...]:
    recorded, billed = payments.flows(cluster), payments.bill(cluster)
    paid_by = cluster.payment.ListPayments(payment_pb2.ListPaymentsRequest()).payments
    order_of = {payment.out_trade_no: payment.order_id for payment in paid_by}
    expected, kept = 0, 0
    for order_id in set(order_of.values()):
        order = cluster.get_order(order_id)
        if order.status == order_pb2.ORDER_STATUS_CANCELLED:
            kept += sum(cents for number, _, cents in recorded if order_of[number] == order_id)
        elif order.status != order_pb2.ORDER_STATUS_CREATED:
            refunded = order.refunded_cents - order.refunded_money_cents - order.refunded_coins
            expected += order.pay_amount_cents - refunded
    recorded_cents = sum(cents for _, _, cents in recorded)
    return (
        _equal("recorded = in the bill", recorded_cents, sum(cents for _, _, cents in billed)),
        _equal("rows that differ from the bill", len(set(recorded) ^ set(billed)), 0),
        _equal("recorded = for paid orders", recorded_cents, expected),
        _equal("kept for cancelled orders", kept, 0),
    )


def _of_settlements(
    cluster: ShopClients, stored: Sequence[order_pb2.Order]
) -> tuple[Invariant, ...]:
    settled = cluster.payment.ListSettlements(payment_pb2.ListSettlementsRequest()).settlements
    ended = [shop for order in stored for shop in order.shops if _is_settled(shop)]
    sellers = sum(each.seller_cents for each in settled)
    platform = sum(each.platform_cents for each in settled)
    kept = sum(map(_kept_cents, ended))
    return (
        _adds_up("sellers + platform = paid by the buyers", (sellers, platform), kept),
        _equal("settlements = ended orders of shops", len(settled), len(ended)),
    )


def _is_settled(shop: order_pb2.ShopOrder) -> bool:
    """Whether a shop's order has ended with money for its seller.

    The seller keeps the shipping fee after a return of all goods.
    """
    is_closed = shop.status == order_pb2.ORDER_STATUS_CLOSED
    return shop.status == order_pb2.ORDER_STATUS_COMPLETED or (is_closed and _kept_cents(shop) > 0)


def _kept_cents(shop: order_pb2.ShopOrder) -> int:
    """Return the amount that the buyer has paid and did not get back."""
    cost = sum(item.cost_cents for item in shop.items)
    return cost + shop.ship_expense_cents - shop.refunded_cents


def _of_points(
    cluster: ShopClients,
    totals: order_pb2.GetOrderTotalsResponse,
    stored: Sequence[order_pb2.Order],
) -> tuple[Invariant, ...]:
    points = cluster.member.GetPointsTotals(member_pb2.GetPointsTotalsRequest())
    earned = sum(
        points_of(sum(i.cost_cents - i.refunded_cents for shop in order.shops for i in shop.items))
        for order in stored
        if order.status not in _UNPAID
    )
    return (
        _equal("deliveries = paid orders", points.deliveries, totals.paid),
        _equal("different orders among them", points.orders, points.deliveries),
        _equal("the members' points = the log's", points.points, points.points_logged),
        _equal("the members' points = for goods that are not refunded", points.points, earned),
    )
