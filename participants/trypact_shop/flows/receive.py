"""The receipt of a shop's order."""

from dataclasses import dataclass

from trypact import Branch, message, tcc

from trypact_shop.contracts import order
from trypact_shop.flows.flow import Flow

# The time in seconds in which the buyer can return goods. Then the order is settled.
RETURN_WITHIN_S = 604_800.0


@dataclass(frozen=True, slots=True)
class Receive(Flow):
    """Record that the buyer has received a shipped shop order."""

    name = "order.receive"

    request: order.ReceiveRequest
    # The version of the payment order that the caller has read.
    version: int
    # Identifies the redemption of a code; empty for a parcel.
    redemption: str = ""

    @property
    def key(self) -> str:
        redemption = f"-{self.redemption}" if self.redemption else ""
        return f"{self.request.shop_order_id}-{self.version}{redemption}"

    def branches(self) -> list[Branch]:
        return [
            tcc(order.RECEIVE, self.request, id="order"),
            message(order.SETTLE_DUE, self.request, id="timer", delay=self.request.expires_after_s),
            self.sms(),
        ]
