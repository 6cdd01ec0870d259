"""Masks a transaction's secrets in reasons and errors before they are stored.

These texts reach initiators, viewers, the log and alerts. The message of an exception is stored as
it is, because it is shown only with the payloads, and masked with them.
"""

from msgspec.structs import replace
from trypact._shared.protocol.masking import Secrets, has_digit
from trypact._shared.protocol.text import shorten

from trypact_coordinator.core.draft import Draft
from trypact_coordinator.core.events import Answer, Refused, Retry, Unknown
from trypact_coordinator.core.transaction import Failure


def masked_answer[AnswerT: Answer](draft: Draft, answer: AnswerT) -> AnswerT:
    """Return an answer without secrets in the text that its participant has written."""
    if isinstance(answer, Refused) and answer.failed:
        return replace(answer, reason=masked_failure(draft, answer.reason))
    if isinstance(answer, Refused | Retry) and has_digit(answer.reason):
        return replace(answer, reason=_secrets(draft).mask_refusal(answer.reason))
    if isinstance(answer, Unknown) and (
        answer.responded or answer.failure is Failure.DATABASE_UNAVAILABLE
    ):
        return replace(answer, error=masked_failure(draft, answer.error))
    return answer


def masked_failure(draft: Draft, text: str) -> str:
    """Return a text that may quote an exception, without secrets."""
    masked = _secrets(draft).mask_failure(text)
    # Masking a short secret makes the text longer, so it may exceed its limit again.
    return shorten(masked) if len(masked) > len(text) else masked


def _secrets(draft: Draft) -> Secrets:
    data = (each for branch in draft.branches for each in (branch.spec.payload, branch.result))
    return Secrets(data, draft.policy.secret_keys)
