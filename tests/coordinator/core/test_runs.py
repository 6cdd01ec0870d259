"""Receipts of joined calls: their limits, and their stored form."""

import pytest
from trypact._shared.protocol.limits import JOINED_CALLS_MAX, RECEIPTS_MAX
from trypact_coordinator.core.errors import CallNotJoined, LimitExceeded
from trypact_coordinator.core.events import CommitRequested, RollbackRequested, ServiceCallEnded
from trypact_coordinator.core.step import step
from trypact_coordinator.core.transaction import Decision, Receipt, Transaction
from trypact_coordinator.journal import codec
from trypact_coordinator.journal.outcome import outcome_of

from tests.coordinator.server.scenario import POLICY, Scenario


def ended(call_id: str, caller_run_id: str) -> ServiceCallEnded:
    return ServiceCallEnded(call_id, run_id="service", caller_run_id=caller_run_id)


def commit(run_id: str, *call_ids: str) -> CommitRequested:
    return CommitRequested(call_ids=call_ids, run_id=run_id)


def with_receipts(count: int) -> Scenario:
    """Return a transaction with one call, which has ended for `run0` and each further run."""
    scenario = Scenario(interactive=True)
    for number in range(count):
        scenario.apply(ended("call", f"run{number}"))
    return scenario


def stored_and_loaded(tx: Transaction) -> Transaction:
    return codec.decode(tx.xid, codec.encode_spec(tx), codec.encode_progress(tx))


def test_oldest_receipt_is_kept_at_the_limit() -> None:
    scenario = with_receipts(RECEIPTS_MAX)
    # A duplicate EndCall takes no further place.
    scenario.apply(ended("call", "run1"))

    assert scenario.apply(commit("run0", "call")).tx.decision is Decision.CONFIRM


def test_oldest_receipt_is_replaced_beyond_the_limit() -> None:
    scenario = with_receipts(RECEIPTS_MAX + 1)

    assert len(scenario.tx.receipts) == RECEIPTS_MAX
    with pytest.raises(CallNotJoined):
        scenario.apply(commit("run0", "call"))
    for run_id in ("run1", f"run{RECEIPTS_MAX}"):
        assert scenario.apply(commit(run_id, "call")).tx.decision is Decision.CONFIRM


def test_two_runs_can_commit_with_the_most_calls() -> None:
    scenario = Scenario(interactive=True)
    call_ids = [f"call-{number}" for number in range(JOINED_CALLS_MAX)]
    for run_id in ("first", "second"):
        for call_id in call_ids:
            scenario.apply(ended(call_id, run_id))

    for run_id in ("first", "second"):
        assert scenario.apply(commit(run_id, *call_ids)).tx.decision is Decision.CONFIRM
    # The limit also holds after the decision.
    with pytest.raises(LimitExceeded, match=f"limit of {JOINED_CALLS_MAX} joined"):
        scenario.apply(ended("one-more", "third"))


def test_cancelled_transaction_stores_no_receipt() -> None:
    scenario = Scenario(interactive=True).apply(RollbackRequested())
    with_further_call = ServiceCallEnded("call", (), ("call/call",), "service", "first")

    assert step(scenario.tx, with_further_call, scenario.now, POLICY).record is None


def test_pruned_transaction_stores_no_receipt() -> None:
    scenario = with_receipts(1).apply(commit("run0", "call"))
    outcome = outcome_of(scenario.tx)

    assert not outcome.receipts
    assert step(outcome, ended("call", "run1"), scenario.now, POLICY).record is None


def test_codec_keeps_ended_calls_and_the_order_of_receipts() -> None:
    scenario = Scenario(interactive=True)
    scenario.apply(ended("call/call-2", "b"))
    scenario.apply(ended("call", "a"))
    scenario.apply(ended("without-header", ""))
    scenario.apply(ended("call/call-2", "a"))

    loaded = stored_and_loaded(scenario.tx)

    assert loaded == scenario.tx
    assert loaded.ended_calls == ("call/call-2", "call", "without-header")
    assert loaded.receipts == (
        Receipt("call/call-2", "b"),
        Receipt("call", "a"),
        Receipt("call/call-2", "a"),
    )
