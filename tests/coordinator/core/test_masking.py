"""The coordinator stores no secret of a payload in a reason or an error."""

import pytest
from trypact._shared.protocol.masking import Secrets
from trypact_coordinator.core.events import (
    Answered,
    Refused,
    Reported,
    Retry,
    RollbackRequested,
    Unknown,
)
from trypact_coordinator.core.policy import Policy
from trypact_coordinator.core.step import begin, step
from trypact_coordinator.core.transaction import (
    BranchSpec,
    Failure,
    Kind,
    Operation,
    Spec,
)

CARD = "4111000011110001"
PAYLOAD = b'{"card": {"number": 4111000011110001, "type": "debit", "month": 1}, "tokens": 100}'
TEXT = f"card {CARD} is blocked"


def answered(answer):
    return Answered("pay", Operation.TRY, 1, answer)


@pytest.mark.parametrize(
    "event",
    [
        answered(Refused(TEXT)),
        answered(Refused(TEXT, failed=True)),
        answered(Retry(10, TEXT)),
        answered(Unknown(TEXT, Failure.HANDLER_FAILED)),
        answered(Unknown(TEXT, Failure.DATABASE_UNAVAILABLE)),
        Reported("pay", Operation.TRY, Refused(TEXT)),
        RollbackRequested(TEXT),
    ],
)
def test_transaction_stores_a_text_without_the_secrets_of_its_payloads(event):
    branch = BranchSpec("pay", Kind.TCC, "bank.pay", PAYLOAD)
    tx = begin(Spec("x", "order", 60_000, b""), (branch,), 1, 1, Policy()).transaction

    stored = repr(step(tx, event, 2, Policy()).transaction)

    assert "card *** is blocked" in stored
    assert TEXT not in stored


@pytest.mark.parametrize("reason", ["debit limit reached", "only 1 left", "only 1000 left"])
def test_refusal_keeps_its_words_and_other_numbers(reason):
    assert Secrets([PAYLOAD], ["card", "token"]).mask_refusal(reason) == reason


def test_failure_keeps_its_code():
    secrets = Secrets([b'{"password": "NOT_TRIED"}'], ["password"])

    assert secrets.mask_failure("NOT_TRIED: NOT_TRIED is wrong") == "NOT_TRIED: *** is wrong"


@pytest.mark.parametrize(
    ("text", "masked"),
    [
        ("got '41110000111...11110001'", "got '***...***'"),
        (
            "DETAIL:  Failing row contains (5500, 1).\nnext",
            "DETAIL:  Failing row contains ***\nnext",
        ),
        ("Key (pan, n)=(5500, 1) already exists.", "Key (pan, n)=*** already exists."),
        ("Duplicate entry '5500' for key 'pan'", "Duplicate entry *** for key 'pan'"),
        (
            "Incorrect integer value: '5x' for column 'n'",
            "Incorrect integer value: *** for column 'n'",
        ),
        (
            'invalid input syntax for type integer: "5x"',
            "invalid input syntax for type integer: ***",
        ),
        ('index: pan_1 dup key: { pan: "5500" }', "index: pan_1 dup key: ***"),
    ],
)
def test_truncated_secrets_and_the_values_of_a_row_are_masked(text, masked):
    assert Secrets([PAYLOAD], ["card"]).mask(text) == masked
    assert Secrets([PAYLOAD], []).mask(text) == text
