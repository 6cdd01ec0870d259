"""The time for refunds of an order that was delivered without a parcel. Then it is settled."""

from dataclasses import dataclass

from trypact import Branch, message

from trypact_shop.contracts import order
from trypact_shop.flows.flow import Flow
from trypact_shop.flows.receive import RETURN_WITHIN_S


@dataclass(frozen=True, slots=True)
class SettleTimer(Flow):
    """Settle the orders of all shops after the time for refunds."""

    name = "order.settle_timer"

    shop_order_ids: list[int]
    return_within_s: float = RETURN_WITHIN_S

    @property
    def key(self) -> str:
        return str(self.order_id)

    def branches(self) -> list[Branch]:
        return [
            message(
                order.SETTLE_DUE,
                order.ReceiveRequest(self.order_id, shop_order_id),
                id=f"timer-{shop_order_id}",
                delay=self.return_within_s,
            )
            for shop_order_id in self.shop_order_ids
        ]
