"""A refund of a payment that its order did not accept."""

from dataclasses import dataclass

from trypact import Branch, saga

from trypact_shop.contracts import payment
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
        return [
            saga(payment.REFUND, payment.RefundRequest(self.refund_id), id="payment", pivot=True),
            self.sms(),
        ]
