"""Groups stuck transactions by the call that fails and its error."""

import hashlib
import re
from collections.abc import Iterable

from trypact.v1 import admin_pb2

from trypact_coordinator.core.sentences import dispute, operation_name
from trypact_coordinator.core.transaction import Transaction
from trypact_coordinator.server import wire
from trypact_coordinator.server.explain.progress import first_failure_at

# Causes are searched in this number of stuck transactions, which takes a few milliseconds.
CAUSES_SEARCH_MAX = 200
_XIDS_MAX = 3
_NUMBER = re.compile(r"\d+")


def group_causes(stuck: Iterable[Transaction]) -> list[admin_pb2.Cause]:
    """Return the causes of stuck transactions, the most frequent one first.

    Args:
        stuck: the transactions, newest first.
    """
    causes: dict[str, admin_pb2.Cause] = {}
    since: dict[str, int] = {}
    for tx in stuck:
        found, failed_at = _cause_of(tx)
        key = cause_id(found)
        cause = causes.setdefault(key, found)
        cause.transactions += 1
        if len(cause.xids) < _XIDS_MAX:
            cause.xids.append(tx.xid)
        since[key] = min(since.get(key, failed_at), failed_at)
    for key, at in since.items():
        if first := wire.timestamp(at):
            causes[key].since.CopyFrom(first)
    return sorted(causes.values(), key=lambda cause: -cause.transactions)


def cause_id(cause: admin_pb2.Cause) -> str:
    """Return a string that is the same for a cause whenever it is found."""
    # Errors often contain a port, an amount or an id.
    error = _NUMBER.sub("0", cause.reason)
    parts = (cause.action, cause.operation, str(cause.answer), str(cause.failure), error)
    return hashlib.sha256("\0".join(parts).encode()).hexdigest()


def _cause_of(tx: Transaction) -> tuple[admin_pb2.Cause, int]:
    """Return the call that needs an operator, and when it first failed."""
    branch = next((branch for branch in tx.branches if branch.stuck), None)
    if (reason := tx.frozen or dispute(tx)) or branch is None:
        return admin_pb2.Cause(reason=reason), tx.created_at
    cause = admin_pb2.Cause(
        action=branch.spec.action,
        operation=operation_name(tx, branch),
        answer=wire.number(branch.last_answer),
        failure=wire.number(branch.failure),
        reason=branch.reason,
    )
    return cause, first_failure_at(tx, branch) or tx.created_at
