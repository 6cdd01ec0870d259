"""The state of a transaction and of its branches, as an initiator receives it."""

from dataclasses import dataclass
from typing import Any, NamedTuple, TypeVar, overload

from trypact._base_errors import Refuse, UnknownBranch
from trypact._enums import BranchState, Decision, Kind, State
from trypact.payload import decode

ValueT = TypeVar("ValueT")


class BranchOutcome(NamedTuple):
    """The state of a branch.

    >>> outcome = await client.execute("order", [tcc("inventory.reserve", {"pieces": 2})])
    >>> branch = outcome.branch("reserve")
    >>> str(branch.state), branch.result
    ('confirmed', b'{"pieces":2}')
    """

    id: str
    kind: Kind
    action: str
    state: BranchState
    # The undecoded result of Try or Deliver.
    result: bytes = b""
    # The reason of a refusal, or the last error.
    reason: str = ""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The state of a transaction and its branches.

    >>> outcome = await client.execute("order", [tcc("inventory.reserve", {"pieces": 2})])
    >>> outcome.confirmed, outcome.settled, outcome.result("reserve")
    (True, True, {'pieces': 2})
    """

    xid: str
    name: str
    state: State
    decision: Decision
    # The reason of a Cancel; empty otherwise.
    reason: str = ""
    # The branch whose refusal cancelled the transaction; empty otherwise.
    refused_branch_id: str = ""
    branches: tuple[BranchOutcome, ...] = ()
    # The branch whose failure cancelled the transaction; empty otherwise.
    failed_branch_id: str = ""

    @property
    def confirmed(self) -> bool:
        """Whether the decision is Confirm."""
        return self.decision is Decision.CONFIRM

    @property
    def cancelled(self) -> bool:
        """Whether the decision is Cancel."""
        return self.decision is Decision.CANCEL

    @property
    def settled(self) -> bool:
        """Whether all tcc and saga branches are done. Deliveries may still be in progress."""
        return self.state is State.CONFIRMED or self.state is State.CANCELLED

    @property
    def refusal(self) -> Refuse | None:
        """The refusal that cancelled the transaction, with its `code` and `text`; else None."""
        return Refuse(self.reason) if self.refused_branch_id else None

    def branch(self, branch_id: str) -> BranchOutcome:
        """Return the state of one branch. Raises UnknownBranch."""
        for branch in self.branches:
            if branch.id == branch_id:
                return branch
        known = ", ".join(repr(branch.id) for branch in self.branches) or "none"
        raise UnknownBranch(f"transaction {self.xid} has no branch {branch_id!r}; it has: {known}")

    @overload
    def result(self, branch_id: str, as_type: type[ValueT]) -> ValueT: ...
    @overload
    def result(self, branch_id: str, as_type: Any = Any) -> Any: ...
    def result(self, branch_id: str, as_type: Any = Any) -> Any:
        """Return the result of a branch's Try or Deliver, decoded as the given type.

        Without a type, the result is a plain JSON value. It is None if the participant returned
        nothing. Raises UnknownBranch, and PayloadError if the result does not fit the type.
        """
        return decode(self.branch(branch_id).result, as_type)
