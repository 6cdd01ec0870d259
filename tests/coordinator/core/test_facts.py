"""Facts of a transaction: they outlive its timeline, and have the same numbers on the wire."""

from enum import IntEnum
from typing import Any

import pytest
from trypact._shared.protocol.limits import JOINED_CALLS_MAX, TIMELINE_ENTRIES_MAX
from trypact.v1 import admin_pb2, transaction_pb2
from trypact_coordinator.core.errors import LimitExceeded, XidConflict
from trypact_coordinator.core.events import (
    CommitRequested,
    Ok,
    PauseCommand,
    Registered,
    ResumeCommand,
    RollbackRequested,
    ServiceCallEnded,
)
from trypact_coordinator.core.transaction import (
    AnswerKind,
    BranchSpec,
    CancelCause,
    Decision,
    EntryKind,
    Failure,
    Kind,
    Operation,
    SkipResult,
)

from tests.coordinator.server.scenario import Scenario

CREDIT = BranchSpec("Sell/credit", Kind.TCC, "balance.credit")


@pytest.mark.parametrize(
    ("enum", "wire", "prefix"),
    [
        (Failure, transaction_pb2.Failure, "FAILURE_"),
        (AnswerKind, admin_pb2.AnswerKind, "ANSWER_KIND_"),
        (EntryKind, admin_pb2.EntryKind, "ENTRY_KIND_"),
        (CancelCause, admin_pb2.CancelCause, "CANCEL_CAUSE_"),
        (SkipResult, admin_pb2.SkipResult, "SKIP_RESULT_"),
    ],
)
def test_enum_has_the_numbers_of_the_wire(enum: type[IntEnum], wire: Any, prefix: str) -> None:
    members = {prefix + member.name: member.value for member in enum}

    assert dict(wire.items()) == {f"{prefix}UNSPECIFIED": 0} | members


def with_omitted_call() -> Scenario:
    """Return a transaction whose timeline has dropped the entries of a call and its branch."""
    scenario = Scenario(interactive=True)

    def fill_half_of_the_timeline() -> None:
        for _ in range(TIMELINE_ENTRIES_MAX // 4):
            scenario.apply(PauseCommand("ann", "again")).apply(ResumeCommand("ann", "again"))

    fill_half_of_the_timeline()
    scenario.apply(Registered(CREDIT)).answers(CREDIT.id, Operation.TRY, Ok())
    scenario.apply(ServiceCallEnded("Sell", (CREDIT.id,), caller_run_id="order"))
    fill_half_of_the_timeline()
    kinds = {entry.kind for entry in scenario.tx.timeline}
    assert kinds == {EntryKind.BEGUN, EntryKind.PAUSED, EntryKind.RESUMED, EntryKind.OMITTED}
    return scenario


def test_commit_accepts_ended_call_when_timeline_has_dropped_it() -> None:
    scenario = with_omitted_call().apply(CommitRequested(call_ids=("Sell",), run_id="order"))

    assert scenario.tx.decision is Decision.CONFIRM


def test_ended_call_rejects_late_branch_when_timeline_has_dropped_it() -> None:
    late = BranchSpec("Sell/late", Kind.TCC, "balance.credit")

    with pytest.raises(XidConflict, match="has a call that ended without a branch"):
        with_omitted_call().apply(Registered(late))


def test_cancelled_branch_stays_tried_when_timeline_has_dropped_its_answer() -> None:
    scenario = with_omitted_call().apply(RollbackRequested())
    scenario.answers(CREDIT.id, Operation.CANCEL, Ok())

    assert scenario.tx.branches[0].tried


def test_ended_calls_are_limited() -> None:
    scenario = Scenario(interactive=True)
    for number in range(JOINED_CALLS_MAX):
        scenario.apply(ServiceCallEnded(f"call{number}"))

    scenario.apply(ServiceCallEnded("call0"))
    with pytest.raises(LimitExceeded, match=f"limit of {JOINED_CALLS_MAX} joined"):
        scenario.apply(ServiceCallEnded("one-more"))
