"""Groups stuck transactions by the call that fails and its error."""

import hashlib
import re
from collections.abc import Iterable

from trypact.v1 import admin_pb2

from trypact_coordinator.core.transaction import Transaction
from trypact_coordinator.server import wire
from trypact_coordinator.server.explain.progress import (
    first_failure_at,
    operation_name,
    was_refused,
)

# Causes are searched in this number of stuck transactions, which takes a few milliseconds.
CAUSES_SEARCH_MAX = 200
_XIDS_MAX = 3
_NUMBER = re.compile(r"\d+")

# (action, operation, whether it was refused, error)
_Call = tuple[str, str, bool, str]


def group_causes(stuck: Iterable[Transaction]) -> list[admin_pb2.Cause]:
    """Return the causes of stuck transactions, the most frequent one first.

    Args:
        stuck: the transactions, newest first.
    """
    causes: dict[_Call, admin_pb2.Cause] = {}
    since: dict[_Call, int] = {}
    for tx in stuck:
        call, failed_at = _failing_call(tx)
        key = (*call[:3], _without_numbers(call[3]))
        if key not in causes:
            action, operation, refused, reason = call
            causes[key] = admin_pb2.Cause(
                action=action, operation=operation, refused=refused, reason=reason
            )
        cause = causes[key]
        cause.transactions += 1
        if len(cause.xids) < _XIDS_MAX:
            cause.xids.append(tx.xid)
        since[key] = min(since.get(key, failed_at), failed_at)
    for key, at in since.items():
        if first := wire.timestamp(at):
            causes[key].since.CopyFrom(first)
    return sorted(causes.values(), key=lambda cause: -cause.transactions)


def cause_id(cause: admin_pb2.Cause) -> str:
    """Return a text that is the same for a cause whenever it is found."""
    parts = (cause.action, cause.operation, str(cause.refused), _without_numbers(cause.reason))
    return hashlib.sha256("\0".join(parts).encode()).hexdigest()


def _without_numbers(reason: str) -> str:
    """Replace numbers, because errors often contain a port, an amount or an id."""
    return _NUMBER.sub("0", reason)


def _failing_call(tx: Transaction) -> tuple[_Call, int]:
    """Return the call that needs an operator, and when it first failed."""
    branch = next((branch for branch in tx.branches if branch.stuck), None)
    if tx.frozen or branch is None:
        return ("", "", False, tx.stuck_reason), tx.created_at
    operation = operation_name(tx, branch)
    call = (branch.spec.action, operation, was_refused(tx, branch), branch.reason)
    return call, first_failure_at(tx, branch) or tx.created_at
