"""Finds the branches that a bulk command may change.

A filter finds whole transactions. Its terms `participant` and `cause` also name branches, and a
command must leave the other branches of these transactions alone.
"""

import msgspec

from trypact_coordinator.core.causes import branch_cause_id, causes_of
from trypact_coordinator.core.transaction import SETTLED, Branch, Transaction


class Selection(msgspec.Struct, frozen=True):
    """The terms of a filter that name branches; "" for a missing term."""

    participant: str = ""
    cause: str = ""
    # The participant was removed, so that even its branches that are not stuck yet cannot end.
    skips_waiting: bool = False

    @property
    def names_branches(self) -> bool:
        """Whether some branches of a matching transaction may be left out."""
        return bool(self.participant or self.cause)

    def branches(self, tx: Transaction) -> list[Branch]:
        """Return the named branches that are unfinished or stuck."""
        return [
            branch
            for branch in tx.branches
            if (branch.stuck or branch.state not in SETTLED)
            and self.participant in ("", branch.spec.participant)
            and (not self.cause or self.cause == branch_cause_id(tx, branch))
        ]

    def skipped(self, tx: Transaction) -> list[Branch]:
        """Return the branches to skip; none if several causes leave the selection ambiguous."""
        if not self.names_branches and len(causes_of(tx)) > 1:
            return []
        return [branch for branch in self.branches(tx) if branch.stuck or self.skips_waiting]

    def cause_in(self, tx: Transaction) -> str:
        """Return the id of the first selected cause of a transaction; "" if it has none."""
        if not self.participant and self.cause in causes_of(tx):
            return self.cause
        return next(filter(None, (branch_cause_id(tx, each) for each in self.branches(tx))), "")

    def is_unfinished(self, tx: Transaction) -> bool:
        """Whether a transaction still has a named branch or cause, if the selection names any."""
        return not self.names_branches or bool(self.branches(tx) or self.cause_in(tx))


WHOLE_TRANSACTIONS = Selection()
