"""The demo's invariants hold for a consistent shop, and fail if a database is manipulated."""

import sqlite3
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from trypact_shop import seed
from trypact_shop.demo import invariants, orders, payments
from trypact_shop.demo.cluster import ShopCluster, wait_for
from trypact_shop.demo.orders import Answers
from trypact_shop.demo.processes import Children
from trypact_shop.v1 import order_pb2, payment_pb2

from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.processes


@dataclass
class Sold:
    """A shop with orders, and the answers that its buyers got."""

    cluster: ShopCluster
    folder: Path
    answers: Answers

    def broken(self) -> list[str]:
        """The checks that do not hold."""
        return [
            f"{section.subject}: {check.what}"
            for section in invariants.sections(self.cluster, self.answers)
            for check in section.checks
            if not check.holds
        ]


def pay(cluster: ShopCluster, order: order_pb2.Order, cancelled: bool) -> order_pb2.Order:
    """Pay an order at the gateway, after its cancellation if `cancelled`; return it."""
    page = payments.open_page(cluster, order.order_id)
    status = payment_pb2.PAYMENT_STATUS_ACCEPTED
    if cancelled:
        request = order_pb2.CancelOrderRequest(order_id=order.order_id, reason="by the buyer")
        cluster.order.CancelOrder(request, timeout=SECONDS_MAX)
        status = payment_pb2.PAYMENT_STATUS_REFUNDED
    payments.pay(cluster, order.order_id, page, status)
    query = order_pb2.GetOrderRequest(order_id=order.order_id)
    return cluster.order.GetOrder(query, timeout=SECONDS_MAX).order


@pytest.fixture(scope="module")
def sold(tmp_path_factory: pytest.TempPathFactory, processes: None) -> Iterator[Sold]:
    folder = tmp_path_factory.mktemp("sold")
    with Children(folder) as children:
        cluster = ShopCluster(children)
        cluster.open()
        seed.stock_goods(cluster.channels["inventory"])
        for buyer in seed.buyers(4):
            seed.open_account(cluster.channels["balance"], buyer)
            seed.issue_coupons(cluster.channels["coupon"], buyer)
        for buyer in orders.buyers_of(4):
            seed.register(cluster.channels["member"], buyer)
        answers = Answers()
        for request in orders.planned(12, buyers=4):
            answers.add(request, orders.place(cluster, request))
        for name, cancelled in (("paid", False), ("paid-late", True)):
            request = orders.simple(name, buyer=1, money_paid_cents=0)
            answers.add(request, pay(cluster, orders.place(cluster, request), cancelled))
        wait_for("all is done", lambda: not cluster.transactions("list", "--open"), SECONDS_MAX)
        invariants.wait_for_warehouses(cluster)
        yield Sold(cluster, folder, answers)
        cluster.close()


def test_invariants_hold_for_a_consistent_shop(sold: Sold) -> None:
    assert len(sold.answers.confirmed) > 3
    assert len(sold.answers.refused) > 1
    assert sold.broken() == []


@pytest.mark.parametrize(
    ("database", "tampering", "broken"),
    [
        ("order", "UPDATE orders SET status_ex = 1 WHERE status = 2", "undecided"),
        ("order", "UPDATE orders SET status = 1, visible = 0", "as answered to the buyers"),
        (
            "order",
            (
                "UPDATE orders SET money_paid_cents = money_paid_cents - 1,"
                " pay_amount_cents = pay_amount_cents + 1 WHERE status = 2 AND money_paid_cents > 0"
            ),
            "spent = paid for confirmed orders",
        ),
        (
            "order",
            "UPDATE orders SET price_cents = price_cents + 1 WHERE level = 3",
            "items - shop discounts = shops",
        ),
        (
            "order",
            "UPDATE orders SET price_cents = price_cents + 1 WHERE level = 2",
            "shops - platform discounts = orders",
        ),
        (
            "order",
            "UPDATE orders SET cost_cents = cost_cents - 1 WHERE level = 3",
            "cost of all items = orders",
        ),
        (
            "order",
            (
                "UPDATE orders SET cost_cents = cost_cents"
                " + CASE order_id WHEN (SELECT min(order_id) FROM orders WHERE level = 3) THEN 1"
                " WHEN (SELECT max(order_id) FROM orders WHERE level = 3) THEN -1 ELSE 0 END"
            ),
            "orders that do not add up",
        ),
        (
            "order",
            "UPDATE orders SET status = 3 WHERE level = 2 AND status = 2",
            "orders with another status than their shops",
        ),
        (
            "balance",
            "UPDATE account SET coins_spent = coins_spent + 1",
            "coins spent = in confirmed orders",
        ),
        ("order", "UPDATE orders SET quantity = quantity + 1", "sold = in paid orders"),
        ("inventory", "UPDATE stock SET total = total + 1 WHERE sku_id = 1002", "Green tea"),
        (
            "inventory",
            "UPDATE stock_work_detail SET state = 'reserved' WHERE state = 'deducted'",
            "reserved, and undecided",
        ),
        ("warehouse", "UPDATE local_stock SET locked = locked + 1", "locked = reserved"),
        (
            "warehouse",
            "UPDATE local_stock SET deducted = deducted + 1",
            "to be shipped + shipped = sold",
        ),
        (
            "warehouse",
            "UPDATE local_stock SET warehouse_id = warehouse_id + 7",
            "rows that differ from the stock",
        ),
        (
            "coupon",
            "UPDATE coupon SET state = 'locked', used_time = NULL WHERE state = 'used'",
            "locked, and undecided",
        ),
        (
            "coupon",
            "UPDATE coupon SET state = 'free', used_time = NULL, order_id = NULL",
            "used = confirmed orders with one",
        ),
        (
            "balance",
            "UPDATE account SET money_available_cents = money_available_cents - 1",
            "available + frozen + spent",
        ),
        (
            "balance",
            (
                "UPDATE account SET money_available_cents = money_available_cents - 1,"
                " money_frozen_cents = 1"
            ),
            "frozen, and undecided",
        ),
        (
            "balance",
            "UPDATE money_log SET use_money_cents = use_money_cents + 1",
            "debits - refunds in the log = spent",
        ),
        (
            "payment",
            "DELETE FROM pay_flow WHERE amount_cents < 0",
            "rows that differ from the bill",
        ),
        (
            "payment",
            "UPDATE pay_flow SET amount_cents = amount_cents + 1 WHERE pay_id = 1",
            "recorded = in the bill",
        ),
        (
            "payment",
            "UPDATE pay_flow SET amount_cents = amount_cents - 1 WHERE pay_id = 1",
            "recorded = for paid orders",
        ),
        (
            "payment",
            "UPDATE pay_flow SET amount_cents = amount_cents + 1 WHERE amount_cents < 0",
            "kept for cancelled orders",
        ),
        ("member", "DELETE FROM points_log WHERE id = 1", "deliveries = paid orders"),
        ("member", "UPDATE member SET points = points + 1", "the members' points = the log's"),
    ],
)
def test_invariants_fail_for_a_manipulated_shop(
    sold: Sold, database: str, tampering: str, broken: str
) -> None:
    file = sold.folder / f"{database}.db"
    with sqlite3.connect(file) as live, sqlite3.connect(":memory:") as kept:
        live.backup(kept)
        live.execute("PRAGMA ignore_check_constraints = ON")
        assert live.execute(tampering).rowcount > 0
        live.commit()
        try:
            assert any(check.endswith(f": {broken}") for check in sold.broken())
        finally:
            kept.backup(live)
    assert sold.broken() == []
