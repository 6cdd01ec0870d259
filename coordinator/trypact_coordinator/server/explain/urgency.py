"""Decides whether a stuck transaction is worth an alert, because it will not end by itself.

An operator who looks earlier gets the advice of `explanation.needs_repair`, which includes this
rule.
"""

from trypact_coordinator.core.policy import SECOND
from trypact_coordinator.core.transaction import AnswerKind, Branch, Doubt, EntryKind, Transaction
from trypact_coordinator.server.explain.progress import first_failure_at

# A restart of a few seconds can make a branch stuck, and its next call follows up to 66 s later.
# The alerts in deploy/prometheus/alerts.yml wait equally long.
ALERT_AGE_US = 120 * SECOND


def needs_operator(tx: Transaction, now: int) -> bool:
    """Return whether a transaction is stuck, and waiting cannot help or has not helped."""
    if tx.frozen:
        return True
    if tx.doubt is Doubt.NOT_INSPECTED:
        # The fences are read again, and a participant may only be restarting.
        recoveries = (entry.at for entry in tx.timeline if entry.kind is EntryKind.RECOVERED)
        return now - next(recoveries, tx.created_at) >= ALERT_AGE_US
    return tx.is_in_doubt or any(branch_needs_operator(tx, each, now) for each in tx.branches)


def branch_needs_operator(tx: Transaction, branch: Branch, now: int) -> bool:
    """Return whether a branch is stuck, and waiting cannot help or has not helped."""
    if not branch.stuck:
        return False
    is_refused = branch.last_answer is AnswerKind.REFUSED
    if branch.is_contradicted or is_refused or tx.paused or branch.closed_for:
        return True
    # A long timeline may have omitted the first failure.
    return now - (first_failure_at(tx, branch) or tx.created_at) >= ALERT_AGE_US
