"""The settlement of a shop's order: the seller gets the money, less the commission."""

from dataclasses import dataclass

from trypact import Branch, message, tcc

from trypact_shop.contracts.order import SettleRequest
from trypact_shop.contracts.payment import RecordSettlementRequest
from trypact_shop.contracts.prices import Settlement


@dataclass(frozen=True, slots=True)
class Settle:
    """Complete a received shop order, and divide its money."""

    request: SettleRequest
    buyer_user_id: int
    shop_id: int
    amounts: Settlement

    @property
    def name(self) -> str:
        """See `Flow`."""
        return "order.settle"

    @property
    def key(self) -> str:
        """See `Flow`."""
        return f"{self.request.shop_order_id}-{self.request.version}"

    @property
    def order_id(self) -> int:
        """See `Flow`."""
        return self.request.order_id

    def branches(self) -> list[Branch]:
        """See `Flow`."""
        amounts = RecordSettlementRequest(
            self.order_id,
            self.request.shop_order_id,
            self.buyer_user_id,
            self.shop_id,
            self.amounts.buyer_cents,
            self.amounts.seller_cents,
            self.amounts.platform_cents,
        )
        return [
            tcc("order.settle", self.request, id="order"),
            message("payment.record_settlement", amounts, id="ledger"),
        ]
