"""The state of a transaction and of its branches, as an initiator receives it."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, NamedTuple, overload

from trypact._action import TypedAction
from trypact._base_errors import AlreadyConfirmed, Refuse, UnknownBranch
from trypact._branch import Branch
from trypact._enums import BranchState, Decision, Kind, State
from trypact._shared.protocol.ids import LOCAL_COMMIT
from trypact.payload import decode

_SUCCEEDED = (
    BranchState.TRIED,
    BranchState.CONFIRMING,
    BranchState.CONFIRMED,
    BranchState.DELIVERED,
)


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
    # The undecoded result of Try or Deliver. It is provisional in the state `trying`.
    result: bytes = b""
    # The reason of a refusal, or the last error.
    reason: str = ""


class Submitted(NamedTuple):
    """The arguments of an `execute` with which its outcome finds and decodes results."""

    # As the caller has passed them, and in the same order with their ids.
    branches: Sequence[Branch] = ()
    with_ids: Sequence[Branch] = ()
    # The return type of the function `store`.
    value_type: Any = Any

    def attach(self, outcome: Outcome) -> Outcome:
        """Return the outcome, which now has these arguments."""
        object.__setattr__(outcome, "_submitted", self)
        return outcome


class _HasSubmitted:
    # No field of the dataclass, because applications convert outcomes to JSON and pickle them.
    __slots__ = ("_submitted",)
    _submitted: Submitted


# With the default Any, a function that takes an `Outcome` would fit each overload of `execute`.
@dataclass(frozen=True, slots=True)
class Outcome[ValueT = object](_HasSubmitted):
    """The state of a transaction and its branches.

    Its type parameter is the type of `value`.

    >>> outcome = await client.execute("order", [tcc("inventory.reserve", {"pieces": 2})])
    >>> outcome.confirmed, outcome.settled, outcome.result("reserve")
    (True, True, {'pieces': 2})
    """

    # The transaction's id.
    xid: str
    # The name that the initiator gave the transaction, such as "order.submit".
    name: str
    # Trying, confirming, cancelling, confirmed or cancelled.
    state: State
    # Confirm, Cancel or undecided.
    decision: Decision
    # The reason of a Cancel; empty otherwise.
    reason: str = ""
    # The branch whose refusal cancelled the transaction; empty otherwise.
    refused_branch_id: str = ""
    # The state of each branch.
    branches: tuple[BranchOutcome, ...] = ()
    # The branch whose failure cancelled the transaction; empty otherwise.
    failed_branch_id: str = ""
    # The `deadline` in microseconds since 1970-01-01T00:00Z; 0 for none.
    deadline_us: int = 0

    @property
    def deadline(self) -> datetime | None:
        """When the undecided transaction expires; None after its decision or its pivot."""
        return datetime.fromtimestamp(self.deadline_us / 1e6, UTC) if self.deadline_us else None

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

    @property
    def value(self) -> ValueT:
        """The stored result of the `store` function, which is the same for each duplicate call.

        It has the type of the function's return annotation. Without an annotation, and in the
        outcome of `get` or `wait`, it is a plain JSON value.

        Raises:
            AlreadyConfirmed: the coordinator no longer has the result, for example after the
                retention period.
            UnknownBranch: the transaction is not confirmed, or had no `store` function.
            PayloadError: the stored result does not fit the return annotation.
        """
        if not self.confirmed:
            raise UnknownBranch(f"transaction {self.xid} is {self.state}, so it has no value")
        # Even None is stored as JSON, so an empty result is a missing result.
        stored = self.branch(LOCAL_COMMIT).result if self.branches else b""
        if not stored:
            raise AlreadyConfirmed(
                f"transaction {self.xid} is confirmed, but the coordinator no longer has the "
                "result of its function; read your rows by this xid"
            )
        value: ValueT = decode(stored, self._request().value_type)
        return value

    def branch(self, branch: TypedAction[Any, Any] | Branch | str) -> BranchOutcome:
        """Return the state of a branch.

        Args:
            branch: an Action that exactly one branch has, the object that was passed to `execute`,
                or the branch's id.

        Returns:
            The branch's state, with its undecoded result and its reason.

        Raises:
            UnknownBranch: the outcome has no such branch.
        """
        if isinstance(branch, TypedAction):
            found = self._branches_of(branch)
            if len(found) != 1:
                raise UnknownBranch(
                    f"transaction {self.xid} has {len(found)} branches of {branch.name}, not one"
                )
            return found[0]
        branch_id = self._id_of(branch) if isinstance(branch, Branch) else branch
        for each in self.branches:
            if each.id == branch_id:
                return each
        known = ", ".join(repr(each.id) for each in self.branches) or "none"
        raise UnknownBranch(f"transaction {self.xid} has no branch {branch_id!r}; it has: {known}")

    @overload
    def result[ResultT](self, branch: TypedAction[Any, ResultT] | Branch[ResultT]) -> ResultT: ...
    @overload
    def result[ResultT](self, branch: Branch | str, as_type: type[ResultT]) -> ResultT: ...
    @overload
    def result(self, branch: Branch | str, as_type: Any = Any) -> Any: ...
    def result(self, branch: TypedAction[Any, Any] | Branch | str, as_type: Any = Any) -> Any:
        """Return the result of a branch's Try or Deliver.

        Args:
            branch: an Action that exactly one branch has, the object that was passed to `execute`,
                or the branch's id.
            as_type: the type to decode the result to. If `branch` is an Action, or was made from an
                Action, the default is that action's result type.

        Returns:
            The decoded result. Without a type it is a plain JSON value, or None if the participant
            has returned none. Without an Action, a pending Try has its provisional result until the
            decision.

        Raises:
            UnknownBranch: the outcome has no such branch, or the branch of an Action has not
                succeeded.
            PayloadError: the result does not fit the type.
        """
        found = self.branch(branch)
        declared = _result_type(branch)
        data = found.result if declared is Any else self._final_result(found)
        return decode(data, declared if as_type is Any else as_type)

    def results[ResultT](self, action: TypedAction[Any, ResultT]) -> list[ResultT]:
        """Return the results of all branches of an action.

        Args:
            action: the action, which has the type of the results.

        Returns:
            The decoded results, in the order of the branches.

        Raises:
            UnknownBranch: one of these branches has not succeeded, or the coordinator no longer has
                the transaction's branches.
            PayloadError: a result does not fit the type.
        """
        if not self.branches:
            raise UnknownBranch(f"the outcome of transaction {self.xid} has no branches")
        return [
            decode(self._final_result(each), action.result) for each in self._branches_of(action)
        ]

    @overload
    def provisional[ResultT](
        self, action: TypedAction[Any, ResultT] | Branch[ResultT]
    ) -> ResultT: ...
    @overload
    def provisional(self, action: str) -> Any: ...
    def provisional(self, action: TypedAction[Any, Any] | Branch | str) -> Any:
        """Return the provisional result of a pending Try, such as a payment page.

        Args:
            action: an Action that exactly one branch has, the object that was passed to `execute`,
                or the branch's id.

        Returns:
            The decoded value with which the Try has returned `Pending`.

        Raises:
            UnknownBranch: the outcome has no such branch, the transaction is decided, or the Try is
                not pending with a result.
            PayloadError: the result does not fit the type.
        """
        found = self.branch(action)
        is_pending = found.state is BranchState.TRYING and self.decision is Decision.UNDECIDED
        if not (is_pending and found.result):
            raise UnknownBranch(
                f"branch {found.id!r} of transaction {self.xid} ({self.state}) is {found.state}, "
                "and has no provisional result"
            )
        return decode(found.result, _result_type(action))

    def _branches_of(self, action: TypedAction[Any, Any]) -> list[BranchOutcome]:
        return [each for each in self.branches if each.action == action.name]

    def _final_result(self, branch: BranchOutcome) -> bytes:
        # A cancelled branch keeps its result, but a provisional result ends with the decision.
        has_kept_result = branch.result and (self.cancelled or branch.state is BranchState.SKIPPED)
        if branch.state not in _SUCCEEDED and not has_kept_result:
            remedy = "; `provisional` returns that of a pending Try" if branch.result else ""
            raise UnknownBranch(
                f"branch {branch.id!r} of transaction {self.xid} is {branch.state}, so it has no "
                f"result{remedy}"
            )
        return branch.result

    def _request(self) -> Submitted:
        try:
            return self._submitted
        except AttributeError:
            return Submitted()

    def _id_of(self, branch: Branch) -> str:
        request = self._request()
        for given, named in zip(request.branches, request.with_ids, strict=True):
            if given is branch:
                return named.id
        if not branch.id:
            raise UnknownBranch(
                f"this branch of {branch.action} has no id, and was not passed to the `execute` "
                "that returned this outcome; pass the same object, or the branch's id"
            )
        return branch.id


def _result_type(branch: TypedAction[Any, Any] | Branch | str) -> Any:
    if isinstance(branch, TypedAction):
        return branch.result
    return branch.result_type if isinstance(branch, Branch) else Any
