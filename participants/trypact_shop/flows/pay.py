"""A payment: the order is paid, its goods are delivered, and its buyer earns points."""

from dataclasses import dataclass

from trypact import Branch, message, notice, tcc

from trypact_shop.contracts.business import Sale
from trypact_shop.contracts.member import AddPointsRequest
from trypact_shop.contracts.notification import SendRequest
from trypact_shop.contracts.order import PayRequest

# The topic of paid orders. Its subscribers add points, and dispatch the goods.
PAID = "order.paid"
# The number of paid cents for which an order earns one point.
CENTS_A_POINT = 100


@dataclass(frozen=True, slots=True)
class Pay:
    """Record a payment of the open amount."""

    sale: Sale
    # Of the payment, and its amount.
    pay_id: int
    amount_cents: int
    # The order's price after discounts.
    cost_cents: int

    @property
    def name(self) -> str:
        """See `Flow`."""
        return "order.pay"

    @property
    def key(self) -> str:
        """See `Flow`."""
        return f"{self.order_id}-{self.pay_id}"

    @property
    def order_id(self) -> int:
        """See `Flow`."""
        return self.sale.goods.order_id

    @property
    def buyer_user_id(self) -> int:
        """See `Flow`."""
        return self.sale.goods.buyer_user_id

    def branches(self) -> list[Branch]:
        """See `Flow`."""
        delivery = self.sale.business.delivery
        payment = PayRequest(
            self.order_id, self.pay_id, self.amount_cents, self.cost_cents, delivery
        )
        return [
            tcc("order.pay", payment, id="order"),
            *self.sale.deliver(after=["order"]),
            message(
                topic=PAID,
                payload=points(self.order_id, self.buyer_user_id, self.cost_cents),
                id="paid",
            ),
            notice(
                "notification.send",
                SendRequest(self.order_id, self.buyer_user_id, flow=self.name),
                id="sms",
            ),
        ]


def points(order_id: int, buyer_user_id: int, cost_cents: int) -> AddPointsRequest:
    """Return the points and the growth that a paid order earns."""
    earned = points_of(cost_cents)
    return AddPointsRequest(order_id, buyer_user_id, earned, growth=earned)


def points_of(cost_cents: int) -> int:
    """Return the points for goods of this cost."""
    return cost_cents // CENTS_A_POINT
