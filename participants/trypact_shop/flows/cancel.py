"""A cancellation of an unpaid order: stock, coupons, coins and balance are given back.

The payment is closed at the gateway first. If it has been paid, nothing is given back.
"""

from dataclasses import dataclass

from trypact import Branch, message, notice, saga, tcc

from trypact_shop.contracts.business import Sale
from trypact_shop.contracts.dispatch import DispatchRequest
from trypact_shop.contracts.notification import SendRequest
from trypact_shop.contracts.order import EndRequest
from trypact_shop.contracts.payment import CloseRequest
from trypact_shop.flows.give_back import give_back

# The topic of cancelled orders with reserved goods. Its subscriber unlocks them in the warehouse.
CANCELLED = "order.cancelled"


@dataclass(frozen=True, slots=True)
class Cancel:
    """Cancel an order that is not paid."""

    sale: Sale
    # The version of the order that the caller has read.
    version: int
    reason: str
    coupon_ids: list[int]
    money_paid_cents: int
    coins_paid: int

    @property
    def name(self) -> str:
        """See `Flow`."""
        return "order.cancel"

    @property
    def key(self) -> str:
        """See `Flow`."""
        return f"{self.order_id}-{self.version}"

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
        order_id, first = self.order_id, ["payment"]
        branches = [
            tcc("order.cancel", EndRequest(order_id, self.reason), id="order"),
            saga("payment.close", CloseRequest(order_id), id="payment", after=["order"]),
            *self.sale.release(after=first),
            *give_back(
                order_id, self.coupon_ids, self.money_paid_cents, self.coins_paid, after=first
            ),
        ]
        if self.sale.business.release:
            unlock = DispatchRequest(order_id)
            branches.append(message(topic=CANCELLED, payload=unlock, id="cancelled"))
        text = SendRequest(order_id, self.buyer_user_id, flow=self.name)
        return [*branches, notice("notification.send", text, id="sms")]
