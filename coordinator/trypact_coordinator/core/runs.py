"""The rule that a commit confirms only what its own run has seen.

A run is one execution of a block: that of the initiator, or that of a service which has joined a
call. A transaction can have many runs, because a request is repeated after a crash, and proxies
deliver calls twice. At its end, a run lists its branches and the calls that it takes for a success.

A response does not show that a service has joined, because a gateway or an error handler can send
it too. The id of a call does not show which request it was, because the runs may make different
calls. So each call carries the id of its run, and the service passes that id on when it ends the
call. The resulting `Receipt` is valid for this run alone. Decision 0026 has the alternatives.
"""

from collections.abc import Container, Sequence

from trypact_coordinator.core.errors import AlreadyConfirmed, CallNotJoined, XidConflict
from trypact_coordinator.core.events import CallEnded
from trypact_coordinator.core.sentences import with_state
from trypact_coordinator.core.topics import as_submitted
from trypact_coordinator.core.transaction import ANY_RUN, Decision, Receipt, Transaction


def receipt_for(ended: CallEnded) -> Receipt | None:
    """Return the receipt that the end of a call leaves, or None if the call has named no run."""
    if ended.caller_run_id:
        return Receipt(ended.call_id, ended.caller_run_id)
    # A service of release 0.3 does not read the header. A newer one has not received it: either its
    # caller is of release 0.3 and needs no receipt, or a proxy has dropped it, which must not pass.
    return None if ended.run_id else Receipt(ended.call_id, ANY_RUN)


def require_complete(
    tx: Transaction,
    prefix: str,
    run_id: str,
    branch_ids: Sequence[str],
    call_ids: Sequence[str],
    added: Sequence[str] = (),
) -> None:
    """Check that a run has evidence for its calls, and accounts for all branches with its prefix.

    Args:
        tx: the transaction.
        prefix: the id of the run's incoming call and a slash; empty for the initiator.
        run_id: empty for a run of release 0.3, whose calls need no receipts.
        branch_ids: the branches that the run has added.
        call_ids: the calls that the run takes for a success.
        added: the deliveries that are added together with this request.

    Raises XidConflict for other branches. For a call without a receipt, it raises CallNotJoined, or
    AlreadyConfirmed after a Confirm, because the caller must not report that the order has failed.
    """
    unproven = _first_call_without_receipt(tx, run_id, call_ids)
    # Checked first, because a call that has not joined is often the cause of the other branches.
    if unproven is not None and not tx.decided:
        raise CallNotJoined(
            f"{_describe(tx, unproven)}. Join the transaction in the called service, or make the "
            "call outside of the transaction if it changes nothing that a Cancel would have to "
            "undo. If the service does join, then a gateway or an error handler has responded in "
            "its place, it has responded before the end of its block, or a proxy has dropped the "
            "header `trypact-run`"
        )
    _require_same_branches(tx, prefix, branch_ids, call_ids, added)
    # A cancelled transaction stores no receipts. Its runs get the Cancel when they commit.
    if unproven is not None and tx.decision is Decision.CONFIRM:
        raise AlreadyConfirmed(
            f"{_describe(tx, unproven)}. An earlier run has confirmed the transaction, but the "
            "results of this run may be wrong. A service must also join a repeated call"
        )


def is_in_call(branch_id: str, call_ids: Container[str]) -> bool:
    """Return whether a branch id begins with one of the call ids and a slash."""
    return any(
        branch_id[:end] in call_ids for end, character in enumerate(branch_id) if character == "/"
    )


def _first_call_without_receipt(
    tx: Transaction, run_id: str, call_ids: Sequence[str]
) -> str | None:
    if not run_id:
        return None
    finished = {each.call_id for each in tx.receipts if each.run_id in (run_id, ANY_RUN)}
    return next((call_id for call_id in call_ids if call_id not in finished), None)


def _describe(tx: Transaction, call_id: str) -> str:
    return (
        f"the call {call_id!r} of {with_state(tx)} has a successful response, but no service has "
        "joined and finished it in this run"
    )


def _require_same_branches(
    tx: Transaction,
    prefix: str,
    branch_ids: Sequence[str],
    call_ids: Sequence[str],
    added: Sequence[str],
) -> None:
    """Raise XidConflict unless the branches with a prefix are those of the run and of its calls.

    A caller does not see the branches of its calls. They count only if the called service has
    ended the call, because a service may have stopped between a debit and its credit.
    """
    known = [as_submitted(branch.spec).id for branch in tx.branches]
    listed = {*branch_ids, *added}
    calls = set(call_ids)
    ended = set(tx.ended_calls)
    for other in (id_ for id_ in known if id_.startswith(prefix) and id_ not in listed):
        if not is_in_call(other, calls):
            raise XidConflict(
                f"{with_state(tx)} has a branch {other!r} of another run or of a failed call"
            )
        if not tx.decided and not is_in_call(other, ended):
            raise XidConflict(
                f"{with_state(tx)} has a branch {other!r} of a call that its service has not "
                "completed"
            )
    if missing := sorted(listed.difference(known, added)):
        raise XidConflict(f"{with_state(tx)} has no branch {missing[0]!r}")
