"""Describes a cause of stuck transactions by the call that fails and its error."""

from collections.abc import Sequence

from trypact.v1 import admin_pb2

from trypact_coordinator.core.causes import Cause, causes_of, is_outage
from trypact_coordinator.core.sentences import operation_name
from trypact_coordinator.core.transaction import Transaction
from trypact_coordinator.ports import CauseCount
from trypact_coordinator.server import wire
from trypact_coordinator.server.explain.explanation import Stall, branch_needs_repair, needs_repair
from trypact_coordinator.server.explain.headline import headline, outstanding_call
from trypact_coordinator.server.explain.progress import first_failure_at
from trypact_coordinator.server.explain.urgency import branch_needs_operator, needs_operator

_XIDS_MAX = 3


def describe_cause(
    count: CauseCount, examples: Sequence[Transaction], now: int, stall: Stall = None
) -> admin_pb2.Cause:
    """Describe a cause from some of its transactions, which are sorted newest first."""
    described = [_describe(tx, count.id) for tx in examples]
    cause = described[0][0]
    cause.id, cause.transactions = count.id, count.transactions
    cause.xids[:] = [tx.xid for tx in examples[:_XIDS_MAX]]
    cause.may_end_by_itself = not any(cause_needs_operator(tx, count.id, now) for tx in examples)
    cause.needs_repair = any(_cause_needs_repair(tx, count.id, now, stall) for tx in examples)
    if since := wire.timestamp(min(failed_at for _, failed_at in described)):
        cause.since.CopyFrom(since)
    return cause


def cause_needs_operator(tx: Transaction, cause_id: str, now: int) -> bool:
    """Return whether a transaction needs an operator for the cause with this id."""
    branch = _find_cause(tx, cause_id).branch
    if branch is None:
        return needs_operator(tx, now)
    return branch_needs_operator(tx, branch, now)


def _cause_needs_repair(tx: Transaction, cause_id: str, now: int, stall: Stall) -> bool:
    branch = _find_cause(tx, cause_id).branch
    if stall or branch is None:
        return needs_repair(tx, now, stall)
    return branch_needs_operator(tx, branch, now) or branch_needs_repair(tx, branch, now)


def cause_headline(tx: Transaction, cause_id: str) -> str:
    """Describe the cause with this id in one sentence."""
    branch = _find_cause(tx, cause_id).branch
    return headline(tx, ()) if branch is None else outstanding_call(tx, branch)


def _find_cause(tx: Transaction, cause_id: str) -> Cause:
    causes = causes_of(tx)
    # Another release may compute other ids. An unknown id therefore stands for the first cause.
    return causes.get(cause_id) or next(iter(causes.values()))


def _describe(tx: Transaction, cause_id: str) -> tuple[admin_pb2.Cause, int]:
    """Return the description of a cause in one transaction, and when it began there."""
    reason, branch = _find_cause(tx, cause_id)
    if branch is None:
        return admin_pb2.Cause(reason=reason), tx.created_at
    cause = admin_pb2.Cause(
        action=branch.spec.action,
        operation=operation_name(tx, branch),
        answer=wire.number(branch.last_answer),
        failure=wire.number(branch.failure),
        reason=reason,
        is_outage=is_outage(branch),
    )
    return cause, first_failure_at(tx, branch) or tx.created_at
