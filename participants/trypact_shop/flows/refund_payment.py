"""A refund of a payment that its order did not accept."""

from dataclasses import dataclass

from trypact import Branch, notice, saga

from trypact_shop.contracts import notification, payment
from trypact_shop.flows.flow import Flow


@dataclass(frozen=True, slots=True)
class RefundPayment(Flow):
    """Pay a refund at the gateway."""

    name = "payment.refund"

    refund_id: int

    @property
    def key(self) -> str:
        return f"{self.order_id}-{self.refund_id}"

    def branches(self) -> list[Branch]:
        text = notification.SendRequest(self.order_id, self.buyer_user_id, self.name)
        return [
            saga(payment.REFUND, payment.RefundRequest(self.refund_id), id="payment", pivot=True),
            notice(notification.SEND_REFUND, text, id="sms"),
        ]
