"""The receipt of a shop's order."""

from dataclasses import dataclass

from trypact import Branch, message, notice, tcc

from trypact_shop.contracts.notification import SendRequest
from trypact_shop.contracts.order import ReceiveRequest

# The time in seconds in which the buyer can return goods. Then the order is settled.
RETURN_WITHIN_S = 604_800.0


@dataclass(frozen=True, slots=True)
class Receive:
    """Record that the buyer has received a shipped shop order."""

    request: ReceiveRequest
    buyer_user_id: int
    # The version of the payment order that the caller has read.
    version: int
    return_within_s: float = RETURN_WITHIN_S
    # Identifies the redemption of a code; empty for a parcel.
    redemption: str = ""

    @property
    def name(self) -> str:
        """See `Flow`."""
        return "order.receive"

    @property
    def key(self) -> str:
        """See `Flow`."""
        redemption = f"-{self.redemption}" if self.redemption else ""
        return f"{self.request.shop_order_id}-{self.version}{redemption}"

    @property
    def order_id(self) -> int:
        """See `Flow`."""
        return self.request.order_id

    def branches(self) -> list[Branch]:
        """See `Flow`."""
        text = SendRequest(self.order_id, self.buyer_user_id, flow=self.name)
        return [
            tcc("order.receive", self.request, id="order"),
            message("order.settle_due", self.request, id="timer", delay=self.return_within_s),
            notice("notification.send", text, id="sms"),
        ]
