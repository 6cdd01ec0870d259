"""A payment: the order is paid, its goods are delivered, and its buyer earns points."""

from dataclasses import dataclass

from trypact import Branch, message, tcc

from trypact_shop.contracts import member, order, topics
from trypact_shop.contracts.business import Sale
from trypact_shop.flows.flow import Flow

# The number of paid cents for which an order earns one point.
CENTS_A_POINT = 100


@dataclass(frozen=True, slots=True)
class Pay(Flow):
    """Record a payment of the open amount."""

    name = "order.pay"

    sale: Sale
    # Of the payment, and its amount.
    pay_id: int
    amount_cents: int
    # The order's price after discounts.
    cost_cents: int

    @property
    def key(self) -> str:
        return f"{self.order_id}-{self.pay_id}"

    def branches(self) -> list[Branch]:
        earned = points(self.order_id, self.buyer_user_id, self.cost_cents)
        delivery = self.sale.business.delivery
        request = order.PayRequest(
            self.order_id, self.pay_id, self.amount_cents, self.cost_cents, delivery
        )
        return [
            tcc(order.PAY, request, id="order"),
            *self.sale.deliver(after=["order"]),
            message(topic=topics.ORDER_PAID, payload=earned, id="paid"),
            self.sms(),
        ]


def points(order_id: int, buyer_user_id: int, cost_cents: int) -> member.AddPointsRequest:
    """Return the points and the growth that a paid order earns."""
    earned = points_of(cost_cents)
    return member.AddPointsRequest(order_id, buyer_user_id, earned, growth=earned)


def points_of(cost_cents: int) -> int:
    """Return the points for goods of this cost."""
    return cost_cents // CENTS_A_POINT
