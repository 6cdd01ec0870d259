"""The fence's rules as pure functions."""

import pytest
from trypact._call import PENDING, IncomingCall, Ok, Pending, Refused
from trypact._enums import Kind, Operation
from trypact.errors import Refuse, TryTooLate
from trypact.fence import _rules as rules
from trypact.fence._columns import decode_row
from trypact.fence._rules import (
    RESOLUTIONS,
    Claim,
    Row,
    Status,
    Transition,
    resolve,
    transition_after_handler,
)

TRY, CONFIRM, CANCEL, DELIVER = Operation
DELIVERIES = {Status.DELIVER_PENDING, Status.DELIVERED}


def call(operation: Operation, not_after_us: int = 0) -> IncomingCall:
    return IncomingCall("x", "b", "inventory.reserve", Kind.TCC, operation, not_after_us)


def row(status: Status, result: bytes = b"", reason: str = "") -> Row:
    return decode_row("inventory.reserve", "tcc", status, result, reason, None)


def resolved(operation: Operation, status: Status) -> Transition | None:
    """The outcome of a call whose row has the given status."""
    return resolve(Claim(call(operation), row(status, b"first", "why")), now_us=0)


def test_resolutions_cover_each_status_an_operation_can_find() -> None:
    expected = {
        (operation, status)
        for operation in Operation
        for status in Status
        if (operation is DELIVER) == (status in DELIVERIES)
    }

    assert set(RESOLUTIONS) == expected | {(DELIVER, Status.REFUSED)}


def test_resolve_refuses_impossible_combination() -> None:
    outcome = resolved(DELIVER, Status.TRIED)

    assert outcome is not None
    assert isinstance(outcome.result, Refused)


def test_resolve_runs_handler_on_existing_row_only_after_a_try_or_a_refused_delivery() -> None:
    runs = {pair for pair in RESOLUTIONS if resolved(*pair) is None}

    assert runs == {
        (CONFIRM, Status.TRIED),
        (CANCEL, Status.TRIED),
        (CANCEL, Status.TRY_PENDING),
        (DELIVER, Status.REFUSED),
    }


@pytest.mark.parametrize(
    ("operation", "status", "answer"),
    [
        (TRY, Status.CONFIRMED, Ok(b"first")),
        (CONFIRM, Status.CONFIRMED, Ok()),
        (TRY, Status.REFUSED, Refused("why")),
        (CANCEL, Status.CANCEL_PENDING, Pending()),
    ],
)
def test_resolve_returns_stored_answer_and_keeps_the_row(
    operation: Operation, status: Status, answer: object
) -> None:
    assert resolved(operation, status) == (answer, row(status, b"first", "why"))


def test_resolve_runs_first_try_and_stores_first_cancel() -> None:
    outcomes = {
        operation: resolve(Claim(call(operation), None), now_us=0)
        for operation in (TRY, CANCEL, DELIVER)
    }

    assert outcomes == {TRY: None, CANCEL: (Ok(), row(Status.CANCELLED)), DELIVER: None}


def test_resolve_leaves_no_row_of_late_try() -> None:
    claim = Claim(call(TRY, not_after_us=7), None)
    late = resolve(claim, now_us=8)

    assert resolve(claim, now_us=7) is None
    assert late is not None
    assert late.row is None
    assert isinstance(late.result, TryTooLate)


@pytest.mark.parametrize("operation", Operation)
def test_handler_result_is_stored_only_for_try_and_deliver(operation: Operation) -> None:
    has_result, status = operation in rules.WITH_RESULT, rules.DONE_STATUS[operation]
    before = None if has_result else row(Status.TRIED, b"first")

    outcome = transition_after_handler(Claim(call(operation), before), Ok(b"r"))

    expected = (Ok(b"r"), row(status, b"r")) if has_result else (Ok(), row(status, b"first"))
    assert outcome == expected


def test_handler_refusal_is_stored_only_for_try() -> None:
    refused = {
        operation: transition_after_handler(Claim(call(operation), None), Refuse("no"))
        for operation in Operation
    }

    assert refused.pop(TRY) == (Refused("no"), row(Status.REFUSED, reason="no"))
    assert set(refused.values()) == {(Refused("no"), None)}


def test_handler_exception_keeps_the_former_row() -> None:
    error, before = ValueError(), row(Status.TRIED)

    assert transition_after_handler(Claim(call(CONFIRM), before), error) == (error, before)


def test_done_and_pending_status_belong_to_their_operation() -> None:
    for operation in Operation:
        done = transition_after_handler(Claim(call(operation), None), Ok())
        pending = transition_after_handler(Claim(call(operation), None), PENDING)
        assert done.row is not None
        assert pending.row is not None
        assert RESOLUTIONS[operation, done.row.status] is rules.Resolution.DONE
        assert RESOLUTIONS[operation, pending.row.status] is rules.Resolution.PENDING
