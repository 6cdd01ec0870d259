"""Identifies the cause of a stuck transaction: the call that fails, and its error.

The journal stores the id with each record, so that SQL can count and find all transactions of a
cause. A change of these rules is therefore a change of the stored format.
"""

import hashlib
import re

from trypact_coordinator.core.sentences import dispute, operation_name
from trypact_coordinator.core.transaction import Branch, Transaction

# Errors often contain a port, an amount or an id: a UUID, a hash or a number.
_VARIABLE = re.compile(r"(?i)[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{16,}|\d+")
# An error that begins like this has only the class of an exception. Its digits, such as those of a
# SQLSTATE, distinguish causes.
HANDLER_RAISED = "the handler raised"


def cause_id(tx: Transaction) -> str | None:
    """Return the id of a transaction's cause; None if it is not stuck."""
    if not tx.stuck:
        return None
    reason, branch = origin(tx)
    return branch_cause_id(tx, branch) if branch else _digest(reason)


def origin(tx: Transaction) -> tuple[str, Branch | None]:
    """Return why a transaction is stuck: a reason without a call, or the first failing branch."""
    if tx.frozen:
        return f"frozen: {tx.frozen}", None
    if reason := dispute(tx):
        return reason, None
    return "", next((branch for branch in tx.branches if branch.stuck), None)


def branch_cause_id(tx: Transaction, branch: Branch) -> str | None:
    """Return the id of a branch's cause; None if it is not stuck."""
    if not branch.stuck:
        return None
    if branch.is_contradicted:
        return _digest(dispute(tx))
    answer = int(branch.last_answer or 0)
    failure = int(branch.failure or 0)
    return _digest(branch.reason, branch.spec.action, operation_name(tx, branch), answer, failure)


def _digest(error: str, *call: object) -> str:
    constant = error if error.startswith(HANDLER_RAISED) else _VARIABLE.sub("0", error)
    text = "\0".join([*map(str, call), constant])
    return hashlib.sha256(text.encode(errors="replace")).hexdigest()[:12]
