"""A cancellation of an unpaid order: stock, coupons, coins and balance are given back.

The payment is closed at the gateway first. If it has been paid, nothing is given back, unless the
delivery was refused.
"""

from dataclasses import dataclass

from trypact import Branch, message, saga, tcc

from trypact_shop.contracts import dispatch, order, payment, topics
from trypact_shop.contracts.business import Sale
from trypact_shop.flows.flow import Flow
from trypact_shop.flows.give_back import give_back


@dataclass(frozen=True, slots=True)
class Cancel(Flow):
    """Cancel an order that is not paid."""

    name = "order.cancel"

    sale: Sale
    # The version of the order that the caller has read.
    version: int
    reason: str
    coupon_ids: list[int]
    money_paid_cents: int
    coins_paid: int
    actor: str = ""
    # See `CloseRequest`.
    is_undeliverable: bool = False

    @property
    def key(self) -> str:
        return f"{self.order_id}-{self.version}"

    def branches(self) -> list[Branch]:
        order_id, first = self.order_id, ["payment"]
        money_cents, coins = self.money_paid_cents, self.coins_paid
        end = order.EndRequest(order_id, self.reason, self.actor)
        close = payment.CloseRequest(order_id, self.is_undeliverable)
        branches = [
            tcc(order.CANCEL, end, id="order"),
            saga(payment.CLOSE, close, id="payment", after=["order"]),
            *self.sale.release(after=first),
            *give_back(order_id, self.coupon_ids, money_cents, coins, after=first),
        ]
        if self.sale.business.release:
            unlock = dispatch.DispatchRequest(order_id)
            branches.append(message(topic=topics.ORDER_CANCELLED, payload=unlock, id="cancelled"))
        return [*branches, self.sms()]
