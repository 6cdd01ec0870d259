"""A refund of a payment that its order did not accept."""

from dataclasses import dataclass

from trypact import Branch, notice, saga

from trypact_shop.contracts.notification import SendRequest
from trypact_shop.contracts.payment import RefundRequest


@dataclass(frozen=True, slots=True)
class RefundPayment:
    """Pay a refund at the gateway."""

    order_id: int
    buyer_user_id: int
    refund_id: int

    @property
    def name(self) -> str:
        """See `Flow`."""
        return "payment.refund"

    @property
    def key(self) -> str:
        """See `Flow`."""
        return f"{self.order_id}-{self.refund_id}"

    def branches(self) -> list[Branch]:
        """See `Flow`."""
        text = SendRequest(self.order_id, self.buyer_user_id, flow=self.name)
        return [
            saga("payment.refund", RefundRequest(self.refund_id), id="payment", pivot=True),
            notice("notification.send", text, id="sms"),
        ]
