"""The HTTP responses for errors."""

from dataclasses import replace

import pytest
from trypact import errors
from trypact._enums import Decision, State
from trypact._outcome import Outcome
from trypact.contrib.http import HttpAnswer, status_of

CANCELLED = Outcome("17", "order", State.CANCELLED, Decision.CANCEL, reason="by ada: a secret")
REFUSED = replace(CANCELLED, reason="sold_out", refused_branch_id="stock")
FAILED = replace(CANCELLED, reason="a secret KeyError", failed_branch_id="stock")
AGAIN = {"Retry-After": "1"}


@pytest.mark.parametrize(
    ("error", "status", "headers"),
    [
        (errors.TransactionCancelled(CANCELLED), 409, {}),
        (errors.TransactionCancelled(REFUSED), 409, {}),
        (errors.TransactionFailed(FAILED), 409, {}),
        (errors.BranchRefused("17", "stock", "stock.hold", "sold_out"), 409, {}),
        (errors.OutcomeUnknown("17", "no answer"), 503, AGAIN),
        (errors.CoordinatorUnavailable(), 503, AGAIN),
        (errors.JournalUnavailable(), 503, AGAIN),
        (errors.ParticipantUnavailable(), 503, AGAIN),
        (errors.Overloaded(retry_after=0.05), 503, AGAIN),
        (errors.Overloaded(retry_after=2.5), 503, {"Retry-After": "3"}),
        (errors.NotDecided("secret"), 503, AGAIN),
        (errors.TryUnsettled("secret"), 503, AGAIN),
        (errors.LimitExceeded("secret"), 400, {}),
        (errors.InvalidRequest("secret", (errors.FieldViolation("name", "secret"),)), 400, {}),
        (errors.InvalidRequest("secret"), 503, AGAIN),
        (errors.XidConflict(), 422, {}),
        (errors.BranchConflict(), 422, {}),
        (errors.AlreadyConfirmed(), 410, {}),
        (errors.AlreadyCancelled("secret"), 409, {}),
        (errors.CallNotJoined("secret"), 409, {}),
        (errors.ParticipantMissing("secret"), 409, {}),
        (errors.PivotSent("secret"), 409, {}),
        (errors.UnknownAction("no 'secret'"), 503, AGAIN),
        (errors.CoordinatorFault("secret"), 503, AGAIN),
        (errors.PayloadError("secret", "is a set"), 503, AGAIN),
    ],
)
def test_http_status_follows_the_error_class(
    error: errors.TrypactError, status: int, headers: dict[str, str]
) -> None:
    answer = status_of(error)

    assert (answer.status, answer.headers) == (status, headers)
    assert "secret" not in answer.detail


def test_http_answer_to_a_rejection_does_not_call_the_outcome_unknown() -> None:
    assert status_of(errors.ParticipantUnavailable()).detail.startswith("a service is unavailable")


def test_http_answer_to_a_refusal_has_its_reason() -> None:
    refused = errors.BranchRefused("17", "stock", "stock.hold", "sold_out")

    assert status_of(refused) == HttpAnswer(409, "sold_out", {})
    assert status_of(errors.TransactionCancelled(REFUSED)).detail == "sold_out"


@pytest.mark.parametrize("code", ["not_found", "ineligible", "null_amount", "overflow", "rejected"])
def test_http_answer_has_the_text_of_an_application_but_not_that_of_a_counter(code: str) -> None:
    def detail(reason: str) -> str:
        return status_of(errors.TransactionCancelled(replace(REFUSED, reason=reason))).detail

    assert detail(f"{code}: is_blocked does not allow the change for id=7") == code
    assert detail("sold_out: there are 9") == "sold_out: there are 9"
