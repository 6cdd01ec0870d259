"""The time limit for the next answer in a return."""

from dataclasses import dataclass

from trypact import Branch, message, notice

from trypact_shop.contracts.notification import SendRequest
from trypact_shop.contracts.order import ReturnDueRequest

# The time in seconds that buyer and seller have for each answer.
ANSWER_WITHIN_S = 432_000.0


@dataclass(frozen=True, slots=True)
class ReturnTimer:
    """Continue a return that nothing has changed until its time limit."""

    request: ReturnDueRequest
    order_id: int
    buyer_user_id: int
    answer_within_s: float = ANSWER_WITHIN_S
    # The seller's answer, if the buyer answers next: "agreed" or "rejected".
    seller_answer: str = ""

    @property
    def name(self) -> str:
        """See `Flow`."""
        return "order.return"

    @property
    def key(self) -> str:
        """See `Flow`."""
        return f"{self.request.return_id}-{self.request.version}"

    def branches(self) -> list[Branch]:
        """See `Flow`."""
        timer = message("order.return_due", self.request, id="timer", delay=self.answer_within_s)
        if not self.seller_answer:
            return [timer]
        flow = f"{self.name}.{self.seller_answer}"
        text = SendRequest(self.order_id, self.buyer_user_id, flow)
        return [timer, notice("notification.send", text, id="sms")]
