"""The SDK's enums and errors, compared with the wire protocol and the coordinator."""

import pickle
import time

import pytest
import trypact
from trypact import _enums as enums
from trypact import errors
from trypact._client import xids
from trypact._outcome import BranchOutcome, Outcome
from trypact.v1 import initiator_pb2, transaction_pb2
from trypact_coordinator.core import errors as core_errors


def test_fence_package_raises_attribute_error_for_unknown_names() -> None:
    with pytest.raises(AttributeError, match="OracleFence"):
        _ = trypact.fence.OracleFence


@pytest.mark.parametrize(
    ("enum", "wire_enum", "prefix"),
    [
        (enums.Kind, transaction_pb2.BranchKind, "BRANCH_KIND_"),
        (enums.DeliverOn, transaction_pb2.DeliverOn, "DELIVER_ON_"),
        (enums.Operation, transaction_pb2.Operation, "OPERATION_"),
        (enums.Decision, transaction_pb2.Decision, "DECISION_"),
        (enums.State, transaction_pb2.TransactionState, "TRANSACTION_STATE_"),
        (enums.BranchState, transaction_pb2.BranchState, "BRANCH_STATE_"),
        (enums.WaitUntil, initiator_pb2.WaitUntil, "WAIT_UNTIL_"),
    ],
)
def test_enums_match_the_wire_enums(
    enum: type[enums.WireEnum], wire_enum: object, prefix: str
) -> None:
    wire = {name: number for name, number in wire_enum.items() if number}  # type: ignore[attr-defined]
    # Only `execute(store=...)` sends this value, and no response contains it.
    wire.pop("WAIT_UNTIL_PIVOT_SENT", None)

    assert {prefix + member.name: member.number for member in enum} == wire
    assert all(enums.from_wire(enum, number) in enum for number in wire.values())
    assert enums.from_wire(enum, 0) is None


def test_enum_members_are_readable_strings() -> None:
    assert f"{enums.Decision.CONFIRM} {enums.BranchState.NOT_NEEDED}" == "confirm not needed"
    assert enums.Kind.TCC == "tcc"


def subclasses(root: type) -> set[type]:
    return {root}.union(*(subclasses(branch) for branch in root.__subclasses__()))


def test_errors_cover_every_reason_of_the_coordinator() -> None:
    never_sent = {core_errors.CallerError, core_errors.NothingToChange}
    # These end the start of a coordinator, or answer a command of an operator.
    not_for_the_sdk = {
        *subclasses(core_errors.SchemaMismatch),
        *subclasses(core_errors.CannotListen),
        core_errors.BadSetting,
        core_errors.JournalLocked,
        core_errors.JournalMoved,
        core_errors.BranchSettled,
        core_errors.CauseChanged,
        core_errors.SkipUnacknowledged,
        core_errors.ParticipantInUse,
        core_errors.UnknownToken,
    }
    of_the_wire = subclasses(core_errors.CoordinatorError) - never_sent - not_for_the_sdk
    reasons = {found.reason: found.status for found in of_the_wire}  # type: ignore[attr-defined]
    known = {reason: errors.by_code(reason) for reason in reasons}

    assert [reason for reason, found in known.items() if found is None] == []
    # The SDK retries by status, so the class must agree with it.
    for reason, status in reasons.items():
        if status == "UNAVAILABLE" and reason != "PARTICIPANT_UNAVAILABLE":
            assert issubclass(known[reason] or object, errors.CoordinatorUnavailable), reason


def test_errors_docstring_shows_the_class_tree() -> None:
    drawn = [
        line.strip("│├└─ ").split()[0]
        for line in (errors.__doc__ or "").splitlines()
        if "─" in line or line.strip() == "TrypactError"
    ]
    real = {found.__name__ for found in subclasses(errors.TrypactError)}

    assert len(drawn) == len(set(drawn))
    assert set(drawn) == {name for name in real if hasattr(errors, name)}


OUTCOME = Outcome(
    xid="17",
    name="order",
    state=enums.State.CANCELLED,
    decision=enums.Decision.CANCEL,
    reason="no money",
    refused_branch_id="pay",
    branches=(BranchOutcome("pay", enums.Kind.TCC, "bank.pay", enums.BranchState.REFUSED),),
)


@pytest.mark.parametrize(
    "error",
    [
        errors.TransactionCancelled(OUTCOME),
        errors.TransactionFailed(OUTCOME),
        errors.BranchRefused("17", "pay", "bank.pay", "no money"),
        errors.OutcomeUnknown("17", "no answer"),
        errors.OutcomeUnknown("17", "transaction 17 is undecided after 4 s", OUTCOME),
        errors.PayloadError("sku", "is missing"),
        errors.Refuse("no money"),
        errors.RetryLater(2.0, "busy"),
        errors.XidConflict("17 exists"),
    ],
)
def test_errors_can_be_pickled(error: errors.TrypactError) -> None:
    copy = pickle.loads(pickle.dumps(error))

    assert type(copy) is type(error)
    assert str(copy) == str(error)
    assert vars(copy) == vars(error)


def test_transaction_cancelled_has_branch_and_reason() -> None:
    error = errors.TransactionCancelled(OUTCOME)

    assert str(error) == "transaction 17 was cancelled by branch 'pay': no money"
    assert (error.xid, error.refused_branch_id, error.reason) == ("17", "pay", "no money")


def test_error_default_message_is_its_docstring() -> None:
    assert str(errors.TryUnsettled()) == (
        "The transaction cannot be confirmed, because a Try has not succeeded yet."
    )


@pytest.mark.parametrize("after", [-0.001, 3600.001, float("inf"), float("nan")])
def test_retry_later_rejects_negative_and_too_long_delays(after: float) -> None:
    with pytest.raises(ValueError, match="after must be between 0 and 3600 seconds"):
        errors.RetryLater(after)
    assert (errors.RetryLater(0).after, errors.RetryLater(3600).after) == (0, 3600)


def test_outcome_raises_unknown_branch_with_known_ids() -> None:
    with pytest.raises(errors.UnknownBranch, match="has no branch 'x'; it has: 'pay'"):
        OUTCOME.branch("x")
    assert OUTCOME.result("pay") is None


def test_new_xid_is_a_uuid7_that_sorts_by_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "time_ns", lambda: 0x0123_4567_89AB * 1_000_000)
    early = xids.new_xid()
    monkeypatch.setattr(time, "time_ns", lambda: 0x0123_4567_89AC * 1_000_000)
    late = xids.new_xid()

    assert early.startswith("01234567-89ab-7")
    assert early[19] in "89ab"
    assert early < late
    assert len({xids.new_xid() for _ in range(100)}) == 100
