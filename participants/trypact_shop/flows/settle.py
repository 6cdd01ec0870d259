"""The settlement of a shop's order: the seller gets the money, less the commission."""

from dataclasses import dataclass

from trypact import Branch, message, tcc

from trypact_shop.contracts import order, payment
from trypact_shop.contracts.prices import Settlement
from trypact_shop.flows.flow import Flow


@dataclass(frozen=True, slots=True)
class Settle(Flow):
    """Complete a received shop order, and divide its money."""

    name = "order.settle"

    request: order.SettleRequest
    shop_id: int
    amounts: Settlement

    @property
    def key(self) -> str:
        return f"{self.request.shop_order_id}-{self.request.version}"

    def branches(self) -> list[Branch]:
        amounts = payment.RecordSettlementRequest(
            self.order_id,
            self.request.shop_order_id,
            self.buyer_user_id,
            self.shop_id,
            self.amounts.buyer_cents,
            self.amounts.seller_cents,
            self.amounts.platform_cents,
        )
        return [
            tcc(order.SETTLE, self.request, id="order"),
            message(payment.RECORD_SETTLEMENT, amounts, id="ledger"),
        ]
