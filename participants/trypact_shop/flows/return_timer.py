"""The time limit for the next answer in a return."""

from dataclasses import dataclass

from trypact import Branch, message

from trypact_shop.contracts import order
from trypact_shop.flows.flow import Flow

# The time in seconds that buyer and seller have for each answer.
ANSWER_WITHIN_S = 432_000.0


@dataclass(frozen=True, slots=True)
class ReturnTimer(Flow):
    """Continue a return that nothing has changed until its time limit."""

    name = "order.return"

    request: order.ReturnDueRequest
    answer_within_s: float = ANSWER_WITHIN_S
    # The seller's answer, if the buyer answers next: "agreed" or "rejected".
    seller_answer: str = ""

    @property
    def key(self) -> str:
        return f"{self.request.return_id}-{self.request.version}"

    def branches(self) -> list[Branch]:
        timer = message(order.RETURN_DUE, self.request, id="timer", delay=self.answer_within_s)
        if not self.seller_answer:
            return [timer]
        return [timer, self.sms(f"{self.name}.{self.seller_answer}")]
