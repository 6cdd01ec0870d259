"""The rule that a commit confirms only what its own run has seen, and all that the run needs.

A run is one execution of a block: that of the initiator, or that of a service which has joined a
call. A transaction can have many runs, because a request is repeated after a crash, and proxies
deliver calls twice. At its end, a run lists its branches and the calls that it takes for a success.

A response does not show that a service has joined, because a gateway or an error handler can send
it too. The id of a call does not show which request it was, because the runs may make different
calls. So each call carries the id of its run, and the service passes that id on when it ends the
call. The resulting `Receipt` is valid for this run alone. Decision 0026 has the alternatives.

A library cannot list a call that a circuit breaker, a cache or another thread has hidden from it.
So a run also names the participants or actions that it requires, and each needs a branch
(decision 0057).
"""

from collections.abc import Container, Sequence

from trypact._protocol.text import shorten

from trypact_coordinator.core.errors import (
    AlreadyConfirmed,
    CallNotJoined,
    ParticipantMissing,
    XidConflict,
)
from trypact_coordinator.core.events import CommitRequested, ServiceCallEnded
from trypact_coordinator.core.sentences import with_state
from trypact_coordinator.core.topics import as_submitted
from trypact_coordinator.core.transaction import Decision, Transaction

# The last request of a run.
Run = ServiceCallEnded | CommitRequested

# Limits the names that an error quotes, so that its remedy fits into the reason of a Cancel.
_QUOTED_BYTES_MAX = 160

_SKIPPED_CALL_CAUSES = (
    "If every run fails, check the spelling of the name, the services to which the client "
    "propagates, and the thread of the call. Otherwise a fallback or a cache has replaced the "
    "call, or the service has added no branch"
)
_FAILED_CALL_REMEDY = (
    "A block commits after such a call only if it has retried the call successfully with the same "
    "id, or has declared it optional"
)
_MISSING_RECEIPT_REMEDY = (
    "Join the transaction in the called service, or make the call outside of the transaction if it "
    "changes nothing that a Cancel would have to undo. If the service does join, then a gateway or "
    "an error handler has responded in its place, it has responded before the end of its block, or "
    "a proxy has dropped the header `trypact-run`"
)


def require_complete(tx: Transaction, run: Run, added: Sequence[str] = ()) -> None:
    """Check that a run has its participants and receipts, and accounts for all of its branches.

    Args:
        tx: the transaction.
        run: lists the run's branches, calls and required participants or actions.
        added: the deliveries that are added together with this request.

    Raises ParticipantMissing, CallNotJoined for a call that has failed or lacks its receipt, and
    XidConflict for other branches. After a Confirm, a run that accounts for all branches gets
    AlreadyConfirmed in place of the first two, because it must not report that the order has
    failed. Any other run gets XidConflict, because it may be another order with the same xid.
    """
    missing = _missing_requirements(tx, run)
    unproven = _first_unproven_call(tx, run)
    # Checked first, because a skipped or unproven call often explains the unlisted branches.
    if missing and not tx.decided:
        cause = (
            _SKIPPED_CALL_CAUSES
            if unproven is None
            else f"Also, {_explain_call(tx, run, unproven)}"
        )
        raise ParticipantMissing(f"{_describe_missing(tx, missing)}. {cause}")
    if unproven is not None and not tx.decided:
        raise CallNotJoined(_explain_call(tx, run, unproven))
    prefix = f"{run.call_id}/" if isinstance(run, ServiceCallEnded) else ""
    _require_same_branches(tx, prefix, run.branch_ids, run.call_ids, added)
    # A cancelled transaction stores no receipts. Its runs get the Cancel when they commit.
    if tx.decision is Decision.CONFIRM and (missing or unproven is not None):
        gap = (
            _describe_missing(tx, missing)
            if unproven is None
            else _describe_call(tx, run, unproven)
        )
        raise AlreadyConfirmed(
            f"{gap}. An earlier run has confirmed the transaction, but the results of this run may "
            "be wrong. A service must also join a retried call"
        )


def is_in_call(branch_id: str, call_ids: Container[str]) -> bool:
    """Return whether a branch id begins with one of the call ids and a slash."""
    return any(
        branch_id[:end] in call_ids for end, character in enumerate(branch_id) if character == "/"
    )


def _missing_requirements(tx: Transaction, run: Run) -> list[str]:
    """Return the entries of `requires` without a tcc or saga branch of the run or of its calls.

    The answer to the Try is not read here, because a recovery can have lost it. No transaction is
    confirmed before each of its Tries is OK.
    """
    if not run.requires:
        return []
    own, calls = set(run.branch_ids), set(run.call_ids)
    tries = (branch.spec for branch in tx.branches if not branch.spec.is_delivery)
    of_run = (spec for spec in tries if spec.id in own or is_in_call(spec.id, calls))
    present = {name for spec in of_run for name in (spec.participant, spec.action)}
    return sorted(set(run.requires) - present)


def _first_unproven_call(tx: Transaction, run: Run) -> str | None:
    """Return a call that has failed or has no receipt for this run.

    A receipt does not save a failed call, because its caller may have paid in another way.
    """
    if run.failed_call_ids:
        return run.failed_call_ids[0]
    finished = {each.call_id for each in tx.receipts if each.run_id == run.run_id}
    return next((call_id for call_id in run.call_ids if call_id not in finished), None)


def _describe_missing(tx: Transaction, missing: Sequence[str]) -> str:
    nouns = (f"the {'action' if '.' in name else 'participant'} {name!r}" for name in missing)
    names = shorten(" and ".join(nouns), _QUOTED_BYTES_MAX)
    return f"transaction {tx.xid} requires {names}, but this run has no such branch"


def _describe_call(tx: Transaction, run: Run, call_id: str) -> str:
    name = shorten(dict(run.call_names).get(call_id, call_id), _QUOTED_BYTES_MAX)
    call = f"the call {name!r} of {with_state(tx)}"
    if call_id in run.failed_call_ids:
        return f"{call} has failed"
    return (
        f"{call} has a successful response, but no service has joined and finished it in this run"
    )


def _explain_call(tx: Transaction, run: Run, call_id: str) -> str:
    remedy = _FAILED_CALL_REMEDY if call_id in run.failed_call_ids else _MISSING_RECEIPT_REMEDY
    return f"{_describe_call(tx, run, call_id)}. {remedy}"


def _require_same_branches(
    tx: Transaction,
    prefix: str,
    branch_ids: Sequence[str],
    call_ids: Sequence[str],
    added: Sequence[str],
) -> None:
    """Raise XidConflict unless the branches with a prefix are those of the run and of its calls.

    A caller does not see the branches of its calls. The EndCall that has left the call's receipt
    has accounted for them.
    """
    known = [as_submitted(branch.spec).id for branch in tx.branches]
    listed = {*branch_ids, *added}
    calls = set(call_ids)
    for other in (id_ for id_ in known if id_.startswith(prefix) and id_ not in listed):
        if not is_in_call(other, calls):
            raise XidConflict(
                f"{with_state(tx)} has a branch {other!r} of another run or of a failed call"
            )
    if missing := sorted(listed.difference(known, added)):
        raise XidConflict(f"{with_state(tx)} has no branch {missing[0]!r}")
