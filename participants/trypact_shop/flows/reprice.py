"""A change of the price of an unpaid order by a seller.

The open payments are closed at the gateway first. If one of them has been paid, the price stays.
"""

from dataclasses import dataclass

from trypact import Branch, saga, tcc

from trypact_shop.contracts import order, payment
from trypact_shop.flows.flow import Flow


@dataclass(frozen=True, slots=True)
class Reprice(Flow):
    """Change the discount and the shipping fee of a shop's order."""

    name = "order.reprice"

    request: order.RepriceRequest
    shop_order_id: int

    @property
    def key(self) -> str:
        """Concurrent requests for different prices are different transactions."""
        new = next(p for p in self.request.prices if p.order_id == self.shop_order_id)
        amounts = f"{new.promotion_amount_cents}-{new.ship_expense_cents}"
        return f"{self.shop_order_id}-{self.request.version}-{amounts}"

    def branches(self) -> list[Branch]:
        return [
            tcc(order.REPRICE, self.request, id="order"),
            saga(payment.CLOSE, payment.CloseRequest(self.order_id), id="payment", after=["order"]),
            self.sms(),
        ]
