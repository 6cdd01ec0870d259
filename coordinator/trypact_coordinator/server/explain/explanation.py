"""Describes a transaction in plain text, for operators.

The text states what the transaction is doing, which participant blocks it and since when, what
happens next and when, and which commands are safe. `trypact tx explain` and `tx show` print it.
"""

import shlex
from collections.abc import Container, Iterator

from trypact._protocol.connection_faults import HTTP_PARTICIPANT, PARTICIPANT, Fault

from trypact_coordinator.core.policy import SECOND
from trypact_coordinator.core.reconciliation import proven_decision
from trypact_coordinator.core.sentences import both_sides, cancel_reason, dispute, skip_advice
from trypact_coordinator.core.skips import is_skip_unrecorded
from trypact_coordinator.core.state_machine import operation_of_branch
from trypact_coordinator.core.transaction import (
    CONNECTION_FAULTS,
    SETTLED,
    VOTING,
    AnswerKind,
    Branch,
    BranchState,
    CancelCause,
    Decision,
    Doubt,
    Failure,
    Operation,
    Role,
    State,
    Transaction,
)
from trypact_coordinator.durations import in_words
from trypact_coordinator.server.explain.progress import (
    blocking_branches,
    can_be_retried,
    cancelled_deliveries,
    deadline_note,
    failed_calls,
    first_failure_at,
    incomplete_branches,
    is_paused_by_loss,
    next_attempt_at,
    next_delivery,
)
from trypact_coordinator.server.explain.urgency import branch_needs_operator, needs_operator
from trypact_coordinator.text import abridged, one_line, plural

# Further blocking branches are counted instead of described.
_DESCRIBED_MAX = 5
# From this number of failed calls on, the text names what to check.
_FAILED_CALLS_MIN = 2
_CHECK_LOG = "check the log of {participant}"
_PENDING_IS_NO_RETRY = (
    "Only an ExternalFence runs a handler again after PENDING; to be called again, any other "
    "handler must raise RetryLater instead."
)
# The repair for each failure. The others are backpressure, which ends without an operator.
_REPAIRS: dict[Failure | None, str] = {
    Failure.PARTICIPANT_ERROR: f"{_CHECK_LOG}, and correct the error above",
    Failure.HANDLER_FAILED: "find the exception in the log of {participant} and fix the handler",
    Failure.DATABASE_UNAVAILABLE: "check the database of {participant}",
    Failure.NO_HANDLER: "deploy a release of {participant} that serves {action}",
    Failure.TRY_TOO_LATE: _CHECK_LOG,
    Failure.UNREACHABLE: (
        "start {participant} or check the network between it and the coordinator "
        "(`trypact participant ping {participant}`)"
    ),
    Failure.TIMED_OUT: _CHECK_LOG,
    Failure.NO_ANSWER: _CHECK_LOG,
    Failure.CALL_KEY_REJECTED: "check that {participant} is registered with this coordinator",
    Failure.INVALID_ANSWER: "correct the answers of {participant}",
    Failure.NO_INSTANCE: "start {participant}",
    **{
        failure: f"for {{participant}}, {PARTICIPANT.remedy(fault)}"
        for failure, fault in CONNECTION_FAULTS.items()
    },
}
# The same for a participant that is called over HTTP.
_HTTP_REPAIRS: dict[Failure | None, str] = {
    **_REPAIRS,
    Failure.INVALID_ANSWER: "check the URL of {participant}, its proxy and its answers",
    **{
        failure: f"for {{participant}}, {HTTP_PARTICIPANT.remedy(fault)}"
        for failure, fault in {
            **CONNECTION_FAULTS,
            Failure.CALL_KEY_REJECTED: Fault.CALL_KEY_REJECTED,
        }.items()
    },
}
# Where a ping needs another repair than a call.
_PING_REPAIRS: dict[Failure | None, str] = {
    Failure.UNREACHABLE: "start {participant}, or check its address, its proxy and the network",
    Failure.TIMED_OUT: "check whether {participant} or its database hangs, and the network",
    Failure.NO_HANDLER: "check that the address leads to {participant}, and that it serves Inspect",
    Failure.NO_INSTANCE: (
        "start {participant}, or remove an instance that will not return with "
        "`trypact participant remove {participant} --instance NAME`"
    ),
}


def ping_remedy(participant: str, failure: Failure, *, is_http: bool) -> str:
    """Return the repair for a ping that has failed."""
    repairs = (_HTTP_REPAIRS if is_http else _REPAIRS) | _PING_REPAIRS
    return repairs.get(failure, _CHECK_LOG).format(participant=participant)


def explain(
    tx: Transaction,
    now: int,
    stall: tuple[float, str] | None = None,
    over_http: Container[str] = (),
) -> str:
    """Describe a transaction at `now` (microseconds, the journal's clock).

    `stall` is set while the journal accepts no writes: for how many seconds, and the error.
    `over_http` has the participants with a URL.
    Paragraphs are separated by empty lines. Each is one line, which the caller wraps.
    """
    paragraphs = [_headline(tx, now), *_suspension(tx)]
    if stall and tx.is_open:
        paragraphs.append(_journal_stall(*stall))
    elif dispute(tx) and not tx.frozen:
        paragraphs += _dispute(tx, now)
    else:
        advice = _advice(tx, _repair(tx, over_http), now)
        paragraphs += [*_blocking(tx, now), *_next(tx, now), *_incomplete(tx), advice]
    return "\n\n".join(paragraph for paragraph in paragraphs if paragraph)


# ---------------------------------------------------------------- current state


def _headline(tx: Transaction, now: int) -> str:
    title = f"Transaction {tx.xid}" + (f" ({tx.spec.name})" if tx.spec.name else "")
    if tx.doubt is Doubt.PAYLOADS_LOST:
        return f"{title} was found in the fences {_ago(tx.created_at, now)}."
    if tx.is_in_doubt:
        return f"{title} started {_ago(tx.created_at, now)} and is in doubt."
    if tx.state is State.TRYING:
        return f"{title} started {_ago(tx.created_at, now)} and is undecided. {_tries(tx)}"
    if tx.settled:
        return f"{title} {_outcome(tx, now)}"
    if tx.state is State.CONFIRMING:
        return (
            f"{title} is being confirmed; the decision was made {_ago(tx.decided_at, now)}. "
            f"{_settled_branches(tx)}"
        )
    return (
        f"{title} is being cancelled; the decision was made {_ago(tx.decided_at, now)}, "
        f"because {_cancel_reason(tx)}. {_settled_branches(tx)}"
    )


def _tries(tx: Transaction) -> str:
    tried = _voting_branches(tx)
    if not tried:
        return "It has no branch with a Try yet."
    done = sum(branch.state is BranchState.TRIED for branch in tried)
    if done < len(tried):
        return f"{done} of {plural(len(tried), 'Try', 'Tries')} returned OK so far."
    if tx.auto_commit:
        return "Every Try returned OK."
    return "Every Try so far returned OK; the initiator has neither committed nor rolled back."


def _outcome(tx: Transaction, now: int) -> str:
    if not tx.branches and not tx.spec.name:
        return (
            f"was cancelled {_ago(tx.settled_at, now)}, before any request started it. "
            "A late request to start it is rejected."
        )
    duration = in_words(tx.settled_at - tx.created_at)
    when = f"{_ago(tx.settled_at, now)}, {duration} after it started"
    incomplete = _incomplete_summary(tx)
    if tx.scheduled:
        incomplete = f"{incomplete} It is scheduled, and {next_delivery(tx, now)}.".lstrip()
    if any(branch.is_contradicted for branch in tx.branches):
        incomplete = f"{incomplete} A participant's data may not match this outcome.".lstrip()
    if tx.state is State.CONFIRMED:
        return f"was confirmed {when}. {incomplete or 'All its branches are done.'}"
    undone = incomplete or "All its reservations were released."
    pivots = {branch.spec.id for branch in tx.branches if branch.spec.pivot}
    if any(e.answer is AnswerKind.PENDING and e.branch_id in pivots for e in tx.timeline):
        undone += " Its pending pivot had no Cancel, so only its completer can have undone it."
    return f"was cancelled {when}, because {_cancel_reason(tx)}. {undone}"


def _incomplete_summary(tx: Transaction) -> str:
    """Count pending, failed and skipped branches of a settled transaction; "" without any."""
    parts = incomplete_branches(tx)
    return f"The outcome is final, but {' and '.join(parts)}." if parts else ""


def _cancel_reason(tx: Transaction) -> str:
    reason = _quoted(cancel_reason(tx))
    if branch_id := tx.refused_branch_id or tx.failed_branch_id:
        action = f" ({branch.spec.action})" if (branch := tx.branch(branch_id)) else ""
        verb = "was refused" if tx.refused_branch_id else "failed"
        return f"branch {branch_id}{action} {verb}: {reason}"
    if (why := tx.cancellation) and why.cause is CancelCause.OPERATOR:
        return f"operator {one_line(why.actor)} cancelled it: {_quoted(why.detail)}"
    return reason


def _suspension(tx: Transaction) -> Iterator[str]:
    if tx.frozen:
        yield (
            f"It is frozen because an invariant was violated: {_quoted(tx.frozen)}. The "
            "coordinator makes no further calls and no decision for it, so an operator is needed."
        )
    elif is_paused_by_loss(tx) and tx.is_open:
        yield (
            "The coordinator paused it, because it was stuck when the journal lost history. If an "
            "operator has corrected a branch by hand since, another call would repeat the effect."
        )
    elif tx.paused and not tx.settled:
        yield f"An operator paused it: no calls are made until it is resumed.{deadline_note(tx)}"
    elif tx.paused and tx.is_open:
        yield "An operator paused it: nothing is delivered until it is resumed."


# ---------------------------------------------------------------- what blocks it


def _journal_stall(seconds: float, error: str) -> str:
    """Describe a journal that accepts no writes. Answers received meanwhile are not in `tx`."""
    because = f": {one_line(error)}" if error else ""
    return (
        f"The journal has accepted no writes for {in_words(int(seconds * SECOND))}{because}. "
        "Until it does, nothing is decided, and answers received since then are not shown here. "
        "What to do: repair the journal. The transaction then continues automatically."
    )


def _blocking(tx: Transaction, now: int) -> Iterator[str]:
    if tx.frozen:
        return
    blocking = blocking_branches(tx)
    # A stuck message is described even if it does not block the outcome.
    blocking += [branch for branch in tx.branches if branch.stuck and branch not in blocking]
    blocking.sort(key=lambda branch: not branch_needs_operator(tx, branch, now))
    for branch in blocking[:_DESCRIBED_MAX]:
        yield _blocking_branch(tx, branch, now)
    more = len(blocking) - _DESCRIBED_MAX
    if more > 0:
        yield f"{plural(more, 'more branch is', 'more branches are')} not settled either."


def _blocking_branch(tx: Transaction, branch: Branch, now: int) -> str:
    operation = operation_of_branch(tx, branch)
    if operation is None:
        return ""
    participant = branch.spec.participant
    call = f"{operation.name.capitalize()} of branch {branch.spec.id} ({branch.spec.action})"
    failed = failed_calls(tx, branch)
    since = _ago(first_failure_at(tx, branch), now)
    if branch.state is BranchState.TRYING and operation is Operation.CANCEL:
        return (
            f"{call} waits until its Try, whose result is unknown, can no longer be running. "
            f"{_next_attempt(tx, branch, now)}"
        )
    if branch.pending:
        is_overdue = branch_needs_operator(tx, branch, now)
        missing = " The report is missing, so an operator is needed." if is_overdue else ""
        return (
            f"{participant} accepted {call} {since} and has not reported the result yet.{missing} "
            f"{_next_attempt(tx, branch, now)}"
        )
    if not failed:
        return f"{call} {_first_call(tx, branch, now)}.{_outlook(tx, branch, now)}"
    if branch.stuck and branch.last_answer is AnswerKind.REFUSED:
        return (
            f"{participant} refused {call} {since}: {_quoted(branch.reason)}. This operation must "
            f"not be refused, so an operator is needed. {_next_attempt(tx, branch, now)}"
        )
    blocked = "A delivery" if tx.settled else "It"
    return (
        f"{blocked} is blocked by {participant}: {call} first failed {since}. "
        f"{plural(failed, 'attempt has', 'attempts have')} failed, the last with "
        f"{_quoted(branch.reason)}.{_outlook(tx, branch, now)} "
        f"{_next_attempt(tx, branch, now)}{_retry_limit(tx, branch, now)}"
    )


def _first_call(tx: Transaction, branch: Branch, now: int) -> str:
    participant = branch.spec.participant
    if branch.in_flight and branch.due_at < now:
        return f"is queued for {participant}, which is busy or does not respond"
    if branch.in_flight:
        return f"was sent to {participant} and times out {_in(branch.due_at, now)}"
    return f"is due {_in(next_attempt_at(tx, branch) or branch.due_at, now)}"


def _outlook(tx: Transaction, branch: Branch, now: int) -> str:
    """State whether a stuck branch needs an operator, or may still end by itself."""
    if not branch.stuck:
        return ""
    if branch_needs_operator(tx, branch, now):
        return " An operator is needed."
    if branch.failure in (Failure.NO_INSTANCE, Failure.UNREACHABLE):
        return f" It continues automatically when {branch.spec.participant} is back."
    return " It may still end by itself."


def _retry_limit(tx: Transaction, branch: Branch, now: int) -> str:
    """State when retries of a failing branch end, if its initiator set a limit."""
    ends = []
    if branch.spec.attempts_max:
        attempt = "attempt" if branch.spec.is_delivery else "failed attempt"
        ends.append(f"after {plural(branch.spec.attempts_max, attempt, attempt + 's')}")
    if branch.retry_until:
        ends.append(_in(branch.retry_until, now))
    if not ends or (tx.decided and not branch.spec.is_delivery):
        return ""
    then = "" if branch.spec.is_delivery else "; the transaction is then cancelled"
    return f" Retries end {' or '.join(ends)}{then}."


def _next_attempt(tx: Transaction, branch: Branch, now: int) -> str:
    if branch.in_flight and branch.due_at < now:
        return "Another attempt is queued."
    if branch.in_flight:
        return f"Another attempt is in progress and times out {_in(branch.due_at, now)}."
    if tx.paused:
        return "The next attempt is made after it is resumed."
    return f"Next attempt: {_in(next_attempt_at(tx, branch), now)}."


# ---------------------------------------------------------------- what happens next


def _next(tx: Transaction, now: int) -> Iterator[str]:
    if tx.frozen:
        return
    blocking = blocking_branches(tx)
    candidates = tx.branches if tx.settled else _non_deliveries(tx)
    later = [b.spec.id for b in candidates if b.state not in SETTLED and b not in blocking]
    if tx.pivot_sent:
        yield (
            f"The pivot {_pivot(tx).spec.id} was sent, so only its result decides: OK confirms the "
            "transaction, a refusal cancels it. The deadline and operators cannot."
        )
    elif not tx.decided:
        rule = ""
        if tx.auto_commit:
            rule = "It is confirmed once every Try returns OK, and cancelled if one is refused. "
        yield f"{rule}If it is still undecided, its deadline cancels it {_in(tx.deadline_at, now)}."
    elif not tx.settled:
        outcome = "confirmed" if tx.decision is Decision.CONFIRM else "cancelled"
        if later:
            yield f"These branches follow: {abridged(later)}."
        yield f"It is {outcome} as soon as every tcc and saga branch is settled."
    else:
        if blocking or later:
            yield "Only deliveries remain. They cannot change the outcome."
        if later:
            yield f"These deliveries wait for other branches: {abridged(later)}."


def _incomplete(tx: Transaction) -> Iterator[str]:
    skipped = [b.spec.id for b in tx.branches if b.state is BranchState.SKIPPED]
    if skipped:
        yield f"Skipped by an operator: {abridged(skipped)}."
    yield from (skip_advice(tx, branch) for branch in tx.branches)
    if ids := [branch.spec.id for branch in cancelled_deliveries(tx)]:
        yield f"The initiator cancelled these deliveries before they were due: {abridged(ids)}."
    for branch in tx.branches:
        if branch.state is BranchState.UNDELIVERED:
            yield (
                f"Delivery of {branch.spec.id} ({branch.spec.action}) failed permanently after "
                f"{plural(branch.attempt, 'attempt', 'attempts')}: {_quoted(branch.reason)}."
            )


# ---------------------------------------------------------------- what an operator can do


def _advice(tx: Transaction, repair: str, now: int) -> str:
    if tx.frozen:
        return (
            "What to do: keep a copy of the journal, check the participants' own records for this "
            "xid, and report a bug with the output of "
            f"`trypact tx show {shlex.quote(tx.xid)} -o json`. "
            "No command changes a frozen transaction."
        )
    if not tx.is_open:
        return _advice_closed(tx)
    if unrecorded := next(filter(is_skip_unrecorded, tx.branches), None):
        return (
            f"What to do: {_skip(tx, unrecorded)} again, because the journal lacks the skip that "
            "has closed the fence row. No retry can succeed."
        )
    stuck = next((b for b in tx.branches if b.stuck), None)
    if stuck and is_paused_by_loss(tx):
        return (
            f"What to do: check the data of {stuck.spec.participant}. Only if its effect was "
            f"corrected by hand, {_skip(tx, stuck)}. If calls remain, "
            f"{_command(tx, 'resume')} resumes them."
        )
    if tx.paused:
        return f"What to do: {_command(tx, 'resume')} resumes its calls."
    if not tx.decided:
        return f"What to do: {_advice_undecided(tx, repair)}"
    if stuck:
        return f"What to do: {_advice_stuck(tx, stuck, repair, now)}"
    if not any(can_be_retried(tx, branch) for branch in tx.branches):
        return "What to do: nothing; it continues automatically."
    return f"What to do: {repair} {_command(tx, 'retry')} retries immediately."


def _advice_stuck(tx: Transaction, stuck: Branch, repair: str, now: int) -> str:
    if stuck.pending:
        return _find_report(stuck)
    retry = f"{_command(tx, 'retry')} retries immediately."
    if not needs_operator(tx, now):
        return f"{repair} {retry}"
    return (
        f"repair {stuck.spec.participant}, then {retry} Only if that is impossible, "
        f"{_skip(tx, stuck)}, which reports what is left to correct by hand. "
        "The decision cannot be changed."
    )


def _skip(tx: Transaction, branch: Branch) -> str:
    return f"run {_command(tx, 'skip-branch', branch.spec.id)}"


def _command(tx: Transaction, name: str, *branch_ids: str) -> str:
    """Return an operator's command, with its ids quoted for a shell."""
    return f"`trypact tx {name} {shlex.join([tx.xid, *branch_ids])} --reason ...`"


def _advice_closed(tx: Transaction) -> str:
    why = tx.cancellation
    if why and why.last_answer is AnswerKind.PENDING and (pending := tx.branch(why.branch_id)):
        return (
            f"What to do: find out why {pending.spec.participant} did not report the result of "
            f"{pending.spec.action} before the deadline. {_PENDING_IS_NO_RETRY}"
        )
    if failed := tx.branch(tx.failed_branch_id):
        return f"What to do: find the error in the log of {failed.spec.participant}, and repair it."
    has_skip = any(branch.state is BranchState.SKIPPED for branch in tx.branches)
    return "" if has_skip else "No action is needed."


def _find_report(branch: Branch) -> str:
    return (
        f"if the result is overdue, find out why {branch.spec.participant} has not reported the "
        f"result of {branch.spec.action}, and complete the operation there with its completer. "
        f"{_PENDING_IS_NO_RETRY}"
    )


def _repair(tx: Transaction, over_http: Container[str]) -> str:
    """Describe how to repair the branch with the most failures, if that is necessary."""
    for branch in blocking_branches(tx):
        if branch.pending:
            return _find_report(branch)
        # Such an error, for example another fence, can need an operator from the start.
        calls_min = 1 if branch.failure is Failure.PARTICIPANT_ERROR else _FAILED_CALLS_MIN
        if branch.failure in _REPAIRS and failed_calls(tx, branch) >= calls_min:
            spec = branch.spec
            repairs = _HTTP_REPAIRS if spec.participant in over_http else _REPAIRS
            advice = repairs[branch.failure].format(
                participant=spec.participant, action=spec.action
            )
            return f"{advice}. The transaction then continues automatically."
    return "nothing; it continues automatically."


def _advice_undecided(tx: Transaction, repair: str) -> str:
    if tx.pivot_sent:
        retry = f"{_command(tx, 'retry')} retries immediately."
        pivot = _pivot(tx)
        if pivot.pending:
            return _find_report(pivot)
        return f"check that {pivot.spec.participant} responds. {retry}"
    cancel = f"{_command(tx, 'cancel')} cancels it"
    if not tx.auto_commit and not blocking_branches(tx):
        return (
            f"nothing, unless the initiator has stopped. Then {cancel}. Do not confirm it: "
            "without a Commit, some of its branches may be missing."
        )
    return f"{repair} {cancel}."


def _dispute(tx: Transaction, now: int) -> Iterator[str]:
    """Describe how the fences differ from the journal, and how an operator resolves that."""
    sides = f" Branch {both_sides(tx)}." if tx.branches else ""
    state = "An operator is needed" if needs_operator(tx, now) else "It waits"
    yield f"{state}, because {dispute(tx)}.{sides}"
    if tx.is_in_doubt and (tx.spec.interactive or tx.doubt is Doubt.PAYLOADS_LOST):
        yield (
            "It may have had further branches. `trypact reconcile -o wide` lists those that have "
            "reached a participant; run it before and after the decision."
        )
    ids = [branch.spec.id for branch in _non_deliveries(tx)]
    confirm = _command(tx, "confirm", *ids)
    cancel = _command(tx, "cancel")
    decide = f"run {confirm} or {cancel}" if ids else f"run {cancel}"
    match tx.doubt:
        case Doubt.NOT_INSPECTED if proven_decision(tx):
            yield (
                "What to do: the fences show a Confirm, but a participant does not return the "
                "result of its Try. The transaction continues when it does. To continue with an "
                f"empty result, run {confirm}."
            )
        case Doubt.NOT_INSPECTED:
            yield (
                "What to do: start the participants whose state is not known. The transaction then "
                "continues automatically. If a participant lacks Inspect, or has deleted the row, "
                f"find the decision in its data and in that of the initiator, and {decide}."
            )
        case Doubt.NO_EVIDENCE | Doubt.CONTRADICTION:
            yield f"What to do: find the outcome that the initiator has received, and {decide}."
        case Doubt.PAYLOADS_LOST:
            yield (
                f"What to do: choose the outcome, and {decide}. No handler is called. Each branch "
                "whose row does not show that outcome stays stuck: skip it, and then complete or "
                "undo it by hand."
            )
        case _:
            branch = next(branch for branch in tx.branches if branch.is_contradicted)
            yield (
                f"What to do: {_skip(tx, branch)}, and then correct the data of "
                f"{branch.spec.participant} by hand. The decision cannot be changed."
            )


# ---------------------------------------------------------------- helpers


def _non_deliveries(tx: Transaction) -> list[Branch]:
    return [branch for branch in tx.branches if not branch.spec.is_delivery]


def _voting_branches(tx: Transaction) -> list[Branch]:
    """Return the branches that are tried before the decision."""
    return [branch for branch in tx.branches if branch.role in VOTING]


def _pivot(tx: Transaction) -> Branch:
    return next(branch for branch in tx.branches if branch.role is Role.PIVOT)


def _settled_branches(tx: Transaction) -> str:
    branches = _non_deliveries(tx)
    settled = sum(branch.state in SETTLED for branch in branches)
    return f"{settled} of {plural(len(branches), 'branch is', 'branches are')} settled."


def _quoted(text: str) -> str:
    return f"“{one_line(text)}”" if text.strip() else "no reason was given"


def _ago(at: int, now: int) -> str:
    if not at:
        # A long timeline omits entries.
        return "some time ago"
    return f"{in_words(now - at)} ago"


def _in(at: int, now: int) -> str:
    return f"in {in_words(at - now)}" if at > now else "now"
