"""Bugs in the rule of `core.runs`, which both the model and the simulator must detect."""

from collections.abc import Callable, Sequence
from typing import Any

import pytest
from msgspec.structs import replace
from trypact_coordinator.core import runs, step
from trypact_coordinator.core.draft import Draft
from trypact_coordinator.core.events import ServiceCallEnded
from trypact_coordinator.core.transaction import Receipt, Transaction

from tests.coordinator.sim.services import Run

# The messages of the checks. The first bugs confirm wrong work, the others reject a valid run.
WRONG_WORK = "I13: .* was confirmed with"
MISSING_WORK = "I14: .* was confirmed with"
VALID_RUN_REJECTED = "receipts: .* although its services have finished"


def accept_receipt_of_any_run(monkeypatch: pytest.MonkeyPatch) -> None:
    correct = runs._first_unproven_call

    def accepts(tx: Transaction, run: runs.Run) -> str | None:
        receipts = tuple(Receipt(each.call_id, run.run_id) for each in tx.receipts)
        return correct(replace(tx, receipts=receipts), run)

    monkeypatch.setattr(runs, "_first_unproven_call", accepts)


def accept_call_without_receipt(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        runs, "_first_unproven_call", lambda tx, run: next(iter(run.failed_call_ids), None)
    )


def ignore_failed_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    correct = runs._first_unproven_call
    monkeypatch.setattr(
        runs, "_first_unproven_call", lambda tx, run: correct(tx, replace(run, failed_call_ids=()))
    )


def ignore_required_participants(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runs, "_missing_requirements", lambda tx, run: [])


def accept_participant_outside_of_the_call(monkeypatch: pytest.MonkeyPatch) -> None:
    def missing(tx: Transaction, run: runs.Run) -> list[str]:
        return sorted(set(run.requires) - {branch.spec.participant for branch in tx.branches})

    monkeypatch.setattr(runs, "_missing_requirements", missing)


def cover_unlisted_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a run cover each ended call, even if the run has received an error for it."""
    correct = runs._require_same_branches

    def covers(
        tx: Transaction,
        prefix: str,
        branch_ids: Sequence[str],
        call_ids: Sequence[str],
        added: Sequence[str],
    ) -> None:
        correct(tx, prefix, branch_ids, (*call_ids, *tx.ended_calls), added)

    monkeypatch.setattr(runs, "_require_same_branches", covers)


def check_receipts_only_at_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    correct = runs._first_unproven_call

    def skips(tx: Transaction, run: runs.Run) -> str | None:
        return None if isinstance(run, ServiceCallEnded) else correct(tx, run)

    monkeypatch.setattr(runs, "_first_unproven_call", skips)


def reuse_run_id_of_caller(monkeypatch: pytest.MonkeyPatch) -> None:
    """Plant a bug of a library, with which all deliveries of a call share their receipts."""
    monkeypatch.setattr(Run, "id", property(lambda run: run.caller_run_id or run.name))


def write_receipt_lazily(monkeypatch: pytest.MonkeyPatch) -> None:
    def ended(draft: Draft, event: ServiceCallEnded) -> None:
        step._service_call_ended(draft, event)
        draft._forced = False

    _replace_handler(monkeypatch, ended)


def keep_one_receipt_for_each_call(monkeypatch: pytest.MonkeyPatch) -> None:
    def ended(draft: Draft, event: ServiceCallEnded) -> None:
        step._service_call_ended(draft, event)
        latest = {receipt.call_id: receipt for receipt in draft.tx.receipts}
        draft.update(receipts=tuple(latest.values()))

    _replace_handler(monkeypatch, ended)


def store_no_receipt_after_confirm(monkeypatch: pytest.MonkeyPatch) -> None:
    def ended(draft: Draft, event: ServiceCallEnded) -> None:
        receipts = draft.tx.receipts
        step._service_call_ended(draft, event)
        if draft.tx.decided:
            draft.update(receipts=receipts)

    _replace_handler(monkeypatch, ended)


def _replace_handler(
    monkeypatch: pytest.MonkeyPatch, handler: Callable[[Draft, ServiceCallEnded], None]
) -> None:
    event_type: type[Any] = ServiceCallEnded
    monkeypatch.setitem(step._HANDLERS, event_type, handler)
