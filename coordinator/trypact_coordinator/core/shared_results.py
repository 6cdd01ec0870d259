"""Selects the results of other branches that a call carries."""

from collections.abc import Sequence
from typing import NamedTuple

from trypact._shared.protocol.limits import CONFIRM_RESULTS_BYTES_MAX

from trypact_coordinator.core.transaction import Branch, BranchSpec, Operation, Role

# The field names and the punctuation of one shared result in a call.
_ENTRY_BYTES = 48


class SharedResult(NamedTuple):
    """The result of another branch's Try."""

    # The id of the other branch, as the receiving branch names it.
    branch_id: str
    action: str
    # None if it does not fit into the call. A handler that reads it then fails.
    result: bytes | None


def shared_results(
    spec: BranchSpec, branches: Sequence[Branch], operation: Operation
) -> tuple[SharedResult, ...]:
    """Return the shared results for a call of a branch.

    Each call has those of the branches in its `after`. A Confirm also has those of the branches
    that name it in theirs, except the steps after a pivot, which may run later than the Confirm.
    """
    is_confirm = operation is Operation.CONFIRM
    if not (spec.after or is_confirm):
        return ()
    sharing = [each for each in branches if each.spec.share_result and (each.tried or each.result)]
    if not sharing:
        return ()
    earlier = [each for each in sharing if each.spec.id in spec.after]
    followers = [
        each
        for each in sharing
        if is_confirm and spec.id in each.spec.after and each.role is not Role.RETRIABLE
    ]
    omitted = _too_large(followers, earlier) if followers else set()
    return tuple(
        SharedResult(
            each.spec.id_for(spec),
            each.spec.action,
            None if each.spec.id in omitted else each.result,
        )
        for each in (*earlier, *followers)
    )


def _too_large(followers: Sequence[Branch], earlier: Sequence[Branch]) -> set[str]:
    """Return the ids of the followers whose results do not fit into a Confirm; the largest ones.

    Their number has no limit, because most Confirms read none of them. A larger call would be
    rejected by the participant for ever, even if its handler reads no result.
    """
    free_bytes = CONFIRM_RESULTS_BYTES_MAX - sum(len(each.result) for each in earlier)
    free_bytes -= sum(
        len(each.spec.id) + len(each.spec.action) + _ENTRY_BYTES for each in followers
    )
    omitted = set()
    for each in sorted(followers, key=lambda each: len(each.result)):
        free_bytes -= len(each.result)
        if free_bytes < 0:
            omitted.add(each.spec.id)
    return omitted
