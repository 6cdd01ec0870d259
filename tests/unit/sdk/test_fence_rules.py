"""The fence's rules as pure functions."""

import pytest
from trypact.call import PENDING, FenceRequest, Ok, Pending, Refused
from trypact.enums import Kind, Operation
from trypact.errors import FenceUnavailable, Refuse, TryTooLate
from trypact.fence import rules
from trypact.fence.rules import (
    RESOLUTIONS,
    CallOutcome,
    Row,
    RowUpdate,
    Status,
    outcome_of_handler,
    resolve,
)

TRY, CONFIRM, CANCEL, DELIVER = Operation
DELIVERIES = {Status.DELIVER_PENDING, Status.DELIVERED}


def call(operation: Operation, not_after_us: int = 0) -> FenceRequest:
    return FenceRequest("x", "b", "inventory.reserve", Kind.TCC, operation, not_after_us)


def resolved(operation: Operation, status: Status) -> CallOutcome | None:
    """The outcome of a call whose row has the given status."""
    row = Row("inventory.reserve", "tcc", status, b"first", "why")
    return resolve(call(operation), row, inserted=False, now_us=0)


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
    assert isinstance(outcome.answer, Refused)


def test_resolve_runs_handler_on_existing_row_only_after_a_try_or_a_refused_delivery() -> None:
    runs = {pair for pair in RESOLUTIONS if resolved(*pair) is None}

    assert runs == {
        (CONFIRM, Status.TRIED),
        (CANCEL, Status.TRIED),
        (CANCEL, Status.TRY_PENDING),
        (DELIVER, Status.REFUSED),
    }


def test_resolve_returns_stored_result_to_try_but_not_to_confirm() -> None:
    assert resolved(TRY, Status.CONFIRMED) == CallOutcome(Ok(b"first"))
    assert resolved(CONFIRM, Status.CONFIRMED) == CallOutcome(Ok())
    assert resolved(TRY, Status.REFUSED) == CallOutcome(Refused("why"))
    assert resolved(CANCEL, Status.CANCEL_PENDING) == CallOutcome(Pending())


def test_resolve_runs_handler_after_insert_except_for_cancel() -> None:
    outcomes = {
        operation: resolve(call(operation), None, inserted=True, now_us=0)
        for operation in (TRY, CANCEL, DELIVER)
    }

    assert outcomes == {TRY: None, CANCEL: CallOutcome(Ok()), DELIVER: None}


def test_resolve_rolls_back_insert_of_late_try() -> None:
    assert resolve(call(TRY, not_after_us=7), None, inserted=True, now_us=7) is None
    late = resolve(call(TRY, not_after_us=7), None, inserted=True, now_us=8)

    assert late is not None
    assert late.rolled_back
    assert isinstance(late.answer, TryTooLate)


def test_resolve_raises_unavailable_when_row_has_vanished() -> None:
    outcome = resolve(call(TRY), None, inserted=False, now_us=0)

    assert outcome is not None
    assert outcome.rolled_back
    assert isinstance(outcome.answer, FenceUnavailable)


@pytest.mark.parametrize(
    ("operation", "inserted", "result", "update"),
    [
        (TRY, True, b"", None),
        (TRY, True, b"r", RowUpdate(Status.TRIED, b"r")),
        (DELIVER, True, b"r", RowUpdate(Status.DELIVERED, b"r")),
        (CONFIRM, False, b"r", RowUpdate(Status.CONFIRMED)),
        (CANCEL, False, b"", RowUpdate(Status.CANCELLED)),
    ],
)
def test_handler_result_updates_row_only_if_it_differs(
    operation: Operation, inserted: bool, result: bytes, update: RowUpdate | None
) -> None:
    kept = result if operation in rules.WITH_RESULT else b""

    outcome = outcome_of_handler(call(operation), result, is_done=inserted)

    assert outcome == CallOutcome(Ok(kept), update)


def test_handler_refusal_is_stored_for_try_and_rolled_back_for_others() -> None:
    refused = {
        operation: outcome_of_handler(call(operation), Refuse("no"), is_done=True)
        for operation in Operation
    }

    assert refused.pop(TRY) == CallOutcome(Refused("no"), RowUpdate(Status.REFUSED, reason="no"))
    assert set(refused.values()) == {CallOutcome(Refused("no"), rolled_back=True)}


def test_handler_exception_is_rolled_back() -> None:
    error = ValueError()

    outcome = outcome_of_handler(call(TRY), error, is_done=True)

    assert outcome == CallOutcome(error, rolled_back=True)


def test_done_and_pending_status_belong_to_their_operation() -> None:
    for operation in Operation:
        done = outcome_of_handler(call(operation), b"", is_done=False)
        pending = outcome_of_handler(call(operation), PENDING, is_done=False)
        assert done.update is not None
        assert pending.update is not None
        assert RESOLUTIONS[operation, done.update.status] is rules.Resolution.DONE
        assert RESOLUTIONS[operation, pending.update.status] is rules.Resolution.PENDING
