"""Commits the calls of a batch handler so that a refused call affects no other call.

A handler may have written for a call before it refuses or postpones that call, so such a run never
commits. The last transaction of its batch reruns the accepted calls and stores the refusals. Both
share one commit, because an accepted call may have taken what a refused call lacked.

The writes of one refused call may also have caused the refusal of another. So several refusals
stand only if a run of just these calls refuses them all and writes no row. Otherwise these calls
run individually.

The accepted calls have one rerun, because a later run could refuse the call that has caused an
earlier refusal. The libraries for other languages follow the same rules.

Rejected alternatives:

* The library cannot set a savepoint for each call, because the loop is in the handler, and one
  statement may write for many calls. A savepoint around the whole run would add a round trip to
  each batch, and resets neither an ORM's session nor its commit hooks.
* If all calls ran alone after any refusal, each would need its own commit just when a popular item
  sells out.
* A driver's row counts cannot replace the database's counters, because they miss the writes of
  functions and of `WITH ... UPDATE`. Nor can a comparison of two runs, because a handler that
  writes one sum for all calls changes the same rows in both.
* An option for handlers that check before they write would save their rerun, but a wrong promise
  would leave wrong rows without an error.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from trypact._call import IncomingCall
from trypact._enums import Operation
from trypact.errors import HandlerAnswer, Refuse, RetryLater
from trypact.fence._rules import (
    RUN_INDIVIDUALLY,
    CallResult,
    Claim,
    HandlerResult,
    Key,
    Transition,
    key_of,
)
from trypact.fence._store import ClaimHandler, LocalTransaction, Work

# Runs the handler under the guard, whose checks must pass before a refusal is examined.
GuardedRun = Callable[[], Sequence[HandlerResult]]
# Invokes a GuardedRun for these claims, and may raise to roll the transaction back.
Trial = Callable[[LocalTransaction[Any], Sequence[Claim], GuardedRun], Sequence[HandlerResult]]
# Claims the calls, runs their handler, and commits.
Commit = Callable[[Sequence[IncomingCall], Work, Trial | None], list[Transition]]


class _Run(NamedTuple):
    """A run of the handler that was rolled back."""

    claims: Sequence[Claim]
    # The answer of each refused or postponed call.
    refusals: Mapping[Key, HandlerAnswer]
    # The run has refused all its calls, and the database has counted no write.
    is_verified: bool = False


class _Discarded(Exception):
    """Rolls a run back."""

    def __init__(self, run: _Run) -> None:
        super().__init__()
        self.run = run


class BatchRefusals:
    """Chooses the local transactions of each batch of one fence."""

    def __init__(self) -> None:
        # The handlers whose last batch has refused several calls without a write.
        self._sold_out: set[tuple[str, Operation]] = set()

    def answer(self, commit: Commit, calls: Sequence[IncomingCall], work: Work) -> list[CallResult]:
        """Return the results of a batch. Raises the errors of `commit`."""
        name = (calls[0].action, calls[0].operation)
        # Counting writes costs a query, which pays only if all calls are likely to be refused.
        counts_writes = name in self._sold_out
        self._sold_out.discard(name)
        try:
            transitions = commit(calls, work, partial(_run_trial, counts_writes=counts_writes))
        except _Discarded as discarded:
            first = discarded.run
        else:
            return [transition.result for transition in transitions]
        is_refused = any(isinstance(answer, Refuse) for answer in first.refusals.values())
        if len(first.refusals) == 1 or not is_refused:
            return _commit_rerun(commit, calls, work, first)
        refused = [claim for claim in first.claims if key_of(claim.call) in first.refusals]
        if counts_writes and refused == first.claims:
            last = first
        else:
            last = _rerun_refused(commit, [claim.call for claim in refused], work)
        if last.is_verified and last.claims == refused:
            self._sold_out.add(name)
            return _commit_rerun(commit, calls, work, first._replace(refusals=last.refusals))
        return _commit_without_refused(commit, calls, work, first)


def _run_trial(
    transaction: LocalTransaction[Any],
    claims: Sequence[Claim],
    run: GuardedRun,
    *,
    counts_writes: bool,
) -> Sequence[HandlerResult]:
    """Return the results of a run. Raises _Discarded if it refuses or postpones a call."""
    writes_before = transaction.count_writes() if counts_writes else None
    results = run()
    refusals = {
        key_of(claim.call): result
        for claim, result in zip(claims, results, strict=True)
        if isinstance(result, HandlerAnswer)
    }
    if not refusals:
        return results
    is_verified = (
        writes_before is not None
        and len(refusals) == len(claims)
        and transaction.count_writes() == writes_before
    )
    raise _Discarded(_Run(claims, refusals, is_verified))


def _rerun_refused(commit: Commit, refused: Sequence[IncomingCall], work: Work) -> _Run:
    """Run the handler with only the refused calls, and roll back whatever it answers."""

    def run_and_discard(
        transaction: LocalTransaction[Any], claims: Sequence[Claim], run: GuardedRun
    ) -> Sequence[HandlerResult]:
        _run_trial(transaction, claims, run, counts_writes=True)
        raise _Discarded(_Run(claims, {}))

    try:
        commit(refused, work, run_and_discard)
    except _Discarded as discarded:
        return discarded.run
    # Duplicates or Cancels have answered all these calls since the first run.
    return _Run([], {})


def _commit_without_refused(
    commit: Commit, calls: Sequence[IncomingCall], work: Work, first: _Run
) -> list[CallResult]:
    """Commit the accepted calls together, and return RUN_INDIVIDUALLY for the refused calls."""
    others = [call for call in calls if key_of(call) not in first.refusals]
    accepted = [claim for claim in first.claims if key_of(claim.call) not in first.refusals]
    results = iter(_commit_rerun(commit, others, work, _Run(accepted, {})) if others else ())
    return [RUN_INDIVIDUALLY if key_of(call) in first.refusals else next(results) for call in calls]


def _commit_rerun(
    commit: Commit, calls: Sequence[IncomingCall], work: Work, earlier: _Run
) -> list[CallResult]:
    """Commit the refusals of an earlier run together with a rerun of its accepted calls."""
    rerun = work._replace(handler=partial(_rerun_accepted, work.handler, earlier))
    return [transition.result for transition in commit(calls, rerun, None)]


def _rerun_accepted(
    handler: ClaimHandler[Any], earlier: _Run, claims: Sequence[Claim], handle: object
) -> list[HandlerResult]:
    """Run the handler for only the accepted calls, and return a result for every call.

    The refusals are valid only if all accepted calls succeed again. If one does not, this raises
    its HandlerAnswer, and the batch fails.
    """
    if claims != earlier.claims:
        raise RetryLater(reason="a branch has changed or expired since the first run")
    results: dict[Key, HandlerResult] = dict(earlier.refusals)
    if accepted := [claim for claim in claims if key_of(claim.call) not in results]:
        for claim, result in zip(accepted, handler(accepted, handle), strict=True):
            if isinstance(result, HandlerAnswer):
                raise result
            results[key_of(claim.call)] = result
    return [results[key_of(claim.call)] for claim in claims]
