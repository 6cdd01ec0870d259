"""A change of the price of an unpaid order by a seller.

The open payments are closed at the gateway first. If one of them has been paid, the price stays.
"""

from dataclasses import dataclass

from trypact import Branch, notice, saga, tcc

from trypact_shop.contracts.notification import SendRequest
from trypact_shop.contracts.order import RepriceRequest
from trypact_shop.contracts.payment import CloseRequest


@dataclass(frozen=True, slots=True)
class Reprice:
    """Change the discount and the shipping fee of a shop's order."""

    request: RepriceRequest
    shop_order_id: int
    buyer_user_id: int

    @property
    def name(self) -> str:
        """See `Flow`."""
        return "order.reprice"

    @property
    def key(self) -> str:
        """See `Flow`. Concurrent requests for different prices are different transactions."""
        new = next(p for p in self.request.prices if p.order_id == self.shop_order_id)
        amounts = f"{new.promotion_amount_cents}-{new.ship_expense_cents}"
        return f"{self.shop_order_id}-{self.request.version}-{amounts}"

    @property
    def order_id(self) -> int:
        """See `Flow`."""
        return self.request.order_id

    def branches(self) -> list[Branch]:
        """See `Flow`."""
        text = SendRequest(self.order_id, self.buyer_user_id, flow=self.name)
        return [
            tcc("order.reprice", self.request, id="order"),
            saga("payment.close", CloseRequest(self.order_id), id="payment", after=["order"]),
            notice("notification.send", text, id="sms"),
        ]
