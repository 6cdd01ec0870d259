"""Buyers of the running shop, with queries for the stock, money, coupon, points and payments."""

import itertools
from collections.abc import Iterable
from typing import Any

import httpx
from sqlalchemy import Engine
from trypact_shop.demo import orders
from trypact_shop.demo.cluster import ShopCluster, wait_for
from trypact_shop.participants.member.tables import users
from trypact_shop.runtime.persistence.bulk_insert import insert_all
from trypact_shop.sandbox import buyer as browser
from trypact_shop.v1 import (
    balance_pb2,
    coupon_pb2,
    inventory_pb2,
    member_pb2,
    order_pb2,
    payment_pb2,
    warehouse_pb2,
)

_numbers = itertools.count(1)
USER_IDS = range(5_000, 10_000)
TIMEOUT = 60.0
RECIPIENT = {"name": "Li Wei", "mobile": "139 0000 0001", "address": "Kiln Lane 3"}


def add_users(members: Engine, user_ids: Iterable[int]) -> None:
    """Create accounts that cannot sign in; registering one takes 50 ms for its password."""
    rows = ({"user_id": each, "name": f"buyer {each}", "password": ""} for each in user_ids)
    with members.begin() as connection:
        insert_all(connection, users, rows)


class Buyer:
    """A new user with 100.00, a coupon worth 5.00, and goods at 8.00 that no other buyer orders."""

    def __init__(
        self, cluster: ShopCluster, pieces: int = 10, price_cents: int = 800, shop_id: int = 11
    ) -> None:
        self.cluster = cluster
        self.number = next(_numbers)
        self.user_id = USER_IDS[self.number]
        self.sku_id = 9000 + self.number
        self.coupon_id = 7000 + self.number
        cluster.inventory.AddStock(
            inventory_pb2.AddStockRequest(
                goods=inventory_pb2.Goods(
                    sku_id=self.sku_id,
                    shop_id=shop_id,
                    goods_name="tea",
                    list_price_cents=max(900, price_cents),
                    price_cents=price_cents,
                ),
                warehouse_id=1,
                quantity=pieces,
            ),
            timeout=TIMEOUT,
        )
        cluster.balance.Deposit(
            balance_pb2.DepositRequest(user_id=self.user_id, money_cents=10_000), timeout=TIMEOUT
        )
        cluster.coupon.IssueCoupon(
            coupon_pb2.IssueCouponRequest(
                coupon_id=self.coupon_id, user_id=self.user_id, coupon_price_cents=500
            ),
            timeout=TIMEOUT,
        )

    def save_address(self) -> None:
        """Save an address, which the checkout needs for parcels."""
        address = member_pb2.Address(user_id=self.user_id, recipient=RECIPIENT)
        request = member_pb2.SaveAddressRequest(address=address)
        self.cluster.member.SaveAddress(request, timeout=TIMEOUT)

    def request(self, quantity: int = 2, **fields: Any) -> order_pb2.SubmitOrderRequest:
        """A request to buy some of the goods with the coupon."""
        values: dict[str, Any] = {
            "request_id": f"r-{self.number}-{next(_numbers)}",
            "buyer_user_id": self.user_id,
            "coupon_ids": [self.coupon_id],
        }
        request = order_pb2.SubmitOrderRequest(**(values | fields))
        if not request.lines:
            request.lines.add(sku_id=self.sku_id, quantity=quantity)
        return request

    def submit(self, request: order_pb2.SubmitOrderRequest) -> order_pb2.Order:
        return self.cluster.order.SubmitOrder(request, timeout=TIMEOUT).order

    def submit_until_answered(self, request: order_pb2.SubmitOrderRequest) -> order_pb2.Order:
        """Submit an order; retry while its outcome is unknown."""
        return orders.place(self.cluster, request)

    def stock(self) -> tuple[int, int, int]:
        """(available, reserved, undecided) of the goods."""
        query = inventory_pb2.GetStockRequest(sku_ids=[self.sku_id])
        (row,) = self.cluster.inventory.GetStock(query, timeout=TIMEOUT).stocks
        return row.available, row.reserved, row.undecided

    def wait_for_stock(self, expected: tuple[int, int, int]) -> None:
        """Wait for the Confirms of the inventory, which can follow those of the order."""
        wait_for(f"the stock is {expected}", lambda: self.stock() == expected, TIMEOUT)

    def local_stock(self) -> tuple[int, int, int]:
        """(locked, deducted, shipped) pieces of the goods in all warehouses."""
        query = warehouse_pb2.GetLocalStockRequest(sku_ids=[self.sku_id])
        rows = self.cluster.warehouse.GetLocalStock(query, timeout=TIMEOUT).stocks
        return (
            sum(row.locked for row in rows),
            sum(row.deducted for row in rows),
            sum(row.shipped for row in rows),
        )

    def wait_for_local_stock(self, expected: tuple[int, int, int]) -> None:
        """Wait for the messages to the warehouse."""
        wait_for(f"the warehouse has {expected}", lambda: self.local_stock() == expected, TIMEOUT)

    def money(self) -> tuple[int, int, int]:
        """(available, frozen, spent) of the account."""
        query = balance_pb2.ListAccountsRequest(user_ids=[self.user_id])
        (row,) = self.cluster.balance.ListAccounts(query, timeout=TIMEOUT).accounts
        return row.money_available_cents, row.money_frozen_cents, row.money_spent_cents

    def coins(self) -> tuple[int, int, int]:
        """(available, frozen, spent) of the account's coins."""
        query = balance_pb2.ListAccountsRequest(user_ids=[self.user_id])
        (row,) = self.cluster.balance.ListAccounts(query, timeout=TIMEOUT).accounts
        return row.coins_available, row.coins_frozen, row.coins_spent

    def coupon(self) -> tuple[str, int]:
        """(state, order) of the coupon."""
        query = coupon_pb2.GetCouponRequest(coupon_id=self.coupon_id)
        row = self.cluster.coupon.GetCoupon(query, timeout=TIMEOUT).coupon
        return coupon_pb2.CouponState.Name(row.state), row.order_id

    def holds_nothing(self) -> bool:
        """Whether stock, money and coupon are unchanged."""
        return (self.stock()[1:], self.money(), self.coupon()) == (
            (0, 0),
            (10_000, 0, 0),
            ("COUPON_STATE_FREE", 0),
        )

    def points(self) -> member_pb2.GetPointsTotalsResponse:
        """The points, once some are delivered."""

        def earned() -> member_pb2.GetPointsTotalsResponse | None:
            query = member_pb2.GetPointsTotalsRequest(user_id=self.user_id)
            found = self.cluster.member.GetPointsTotals(query, timeout=TIMEOUT)
            return found if found.deliveries else None

        found = wait_for("points arrive", earned, TIMEOUT)
        assert found is not None
        return found


class Payer(Buyer):
    """A buyer with an order of which 10.00 are to be paid at the gateway."""

    def __init__(self, cluster: ShopCluster) -> None:
        super().__init__(cluster)
        self.order_id = self.submit(self.request(money_paid_cents=100)).order_id

    def open(self, gateway: str = "") -> payment_pb2.OpenPaymentResponse:
        request = payment_pb2.OpenPaymentRequest(order_id=self.order_id, gateway=gateway)
        return self.cluster.payment.OpenPayment(request, timeout=TIMEOUT)

    def pay(self, callback: str = "none", gateway: str = "") -> None:
        browser.pay(self.open(gateway).url, callback)

    def cancel(self) -> order_pb2.CancelOrderResponse:
        request = order_pb2.CancelOrderRequest(order_id=self.order_id, reason="by the buyer")
        return self.cluster.order.CancelOrder(request, timeout=TIMEOUT)

    def refund(self) -> order_pb2.RefundOrderResponse:
        request = order_pb2.RefundOrderRequest(order_id=self.order_id, reason="by the buyer")
        return self.cluster.order.RefundOrder(request, timeout=TIMEOUT)

    def status(self) -> order_pb2.OrderStatus.ValueType:
        request = order_pb2.GetOrderRequest(order_id=self.order_id)
        return self.cluster.order.GetOrder(request, timeout=TIMEOUT).order.status

    def payments(self) -> list[payment_pb2.Payment]:
        request = payment_pb2.ListPaymentsRequest(order_id=self.order_id)
        return list(self.cluster.payment.ListPayments(request, timeout=TIMEOUT).payments)

    def wait_for_payment(self, status: payment_pb2.PaymentStatus.ValueType) -> payment_pb2.Payment:
        """Wait until the last payment has a status."""

        def found() -> payment_pb2.Payment | None:
            payment = self.payments()[-1]
            return payment if payment.status == status else None

        what = f"the payment is {payment_pb2.PaymentStatus.Name(status)}"
        payment = wait_for(what, found, TIMEOUT)
        assert payment is not None
        return payment

    def flows(self) -> list[int]:
        """The movements of the order's money."""
        request = payment_pb2.ListFlowsRequest()
        numbers = {payment.pay_id for payment in self.payments()}
        rows = self.cluster.payment.ListFlows(request, timeout=TIMEOUT).flows
        return [row.amount_cents for row in rows if row.pay_id in numbers]

    def call_back(self) -> str:
        """Let the gateway send its callback again; return the answer."""
        number = self.payments()[-1].out_trade_no
        url = f"http://{self.cluster.gateway.endpoint}/cashier/{number}/callback"
        return httpx.post(url, timeout=TIMEOUT).text
