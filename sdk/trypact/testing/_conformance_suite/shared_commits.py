"""The case that compares the calls of a handler with `shares_commit` in a batch with lone calls.

A round sends some calls one after another, then several at once, and then some more one after
another. Only a value on which all lone calls agree is expected of the batch, which excludes most
ids and timestamps, and a stock that runs out. A difference must also recur in the next batch.

The participant decides which calls form a batch. A round therefore counts only if Inspect shows
two fence rows that have changed in the same microsecond, which one local transaction has written.
"""

# ruff: noqa: D401 - the docstring of the case is its description for the report

import asyncio
from collections import Counter
from collections.abc import Mapping, Sequence
from decimal import Decimal
from itertools import pairwise
from typing import Any, NamedTuple

from trypact_coordinator.core.events import Answer, Ok, Pending, Refused

from trypact._enums import Operation
from trypact.testing._conformance_suite.case_run import Branch, CaseRun, Failed, NotChecked
from trypact.testing._conformance_suite.lost_updates import (
    LOST_UPDATE,
    NO_COUNTER,
    TOO_FEW,
    new_branches,
    open_branches,
    succeed_in_turn,
)
from trypact.testing._conformance_suite.state_numbers import (
    Position,
    added_words,
    common_steps,
    rounded_changes,
)
from trypact.testing._history import describe_answer

# The concurrent calls of a round, and its lone calls both before and after them.
CALLS = 6
LONE_CALLS = 2
# The rounds of an operation, and how many of them may form no batch.
ROUNDS_MAX = 5
MISSES_MAX = 2

DEPENDS_ON_BATCH = (
    "Calls that shared a local transaction did not end as they do alone. The handler, or a trigger "
    "of its tables, depends on something that the calls of a batch share: `now()` on PostgreSQL, a "
    "setting of the connection, or a cache of the thread. Remove `shares_commit` from the handler, "
    "or remove that dependency; see docs/how-to/choose-a-handler.md#what-the-calls-do-share."
)
_NO_BATCH = (
    "supply calls that share a commit, which needs PostgreSQL, MySQL or MariaDB at READ "
    "COMMITTED, a server for concurrent requests, and a quick handler that is not paused"
)
_UNSTEADY = "supply a payload whose calls have the same effect each time"
_WAIVER = "shared-commit"

# A number of the business state, or a word whose occurrences are counted.
_Measure = Position | str


class _Round(NamedTuple):
    """The observations of one round."""

    # The final answers of the lone calls, and of the concurrent calls.
    alone: Sequence[Ok | Refused]
    together: Sequence[Ok | Refused]
    # The business state before and after each lone call, and around the concurrent calls.
    lone_states: Sequence[tuple[Any, Any]]
    batch_states: tuple[Any, Any]
    # The most concurrent calls that one local transaction has committed.
    shared: int
    # The answers of the refused payload, alone and among the concurrent calls.
    refusals: Sequence[Ok | Refused] = ()


async def shared_commit(case: CaseRun) -> None:
    """Calls that share a commit end as they do alone."""
    marked = case.findings.description.shared_operations
    reasons = []
    # Confirm is the last, because it may use up a limited stock.
    for operation in (Operation.TRY, Operation.CANCEL, Operation.CONFIRM, Operation.DELIVER):
        if operation in marked:
            try:
                await _compare(case, operation)
            except NotChecked as reason:
                reasons.append(str(reason))
                if _NO_BATCH in reasons:
                    break
    if reasons:
        raise NotChecked("; ".join(dict.fromkeys(reasons)), _WAIVER)
    case.require_visible(*marked)


async def _compare(case: CaseRun, operation: Operation) -> None:
    """Run rounds until a batch ends as its calls do alone, or two differ in the same way."""
    suspected: Mapping[object, str] = {}
    misses = 0
    for _ in range(ROUNDS_MAX):
        observed = await _run_round(case, operation)
        if observed.shared <= 1:
            misses += 1
            if misses > MISSES_MAX:
                raise NotChecked(_NO_BATCH, _WAIVER)
            continue
        differences = {**_answer_differences(observed), **_state_differences(observed)}
        if not differences:
            _require_counter(operation, observed)
            return
        if repeated := [text for key, text in differences.items() if key in suspected]:
            before, after = observed.batch_states
            case.trace[:] = [
                _describe_batch(operation, observed),
                repeated[0],
                f"the business state was {before!r} and is {after!r}",
            ]
            raise Failed(DEPENDS_ON_BATCH)
        suspected = differences
    raise NotChecked(_UNSTEADY, _WAIVER)


def _require_counter(operation: Operation, observed: _Round) -> None:
    """Keep a round from passing if effects that no Cancel undoes could not be compared."""
    has_effects = any(before != after for before, after in observed.lone_states)
    is_final = operation in (Operation.CONFIRM, Operation.DELIVER)
    if is_final and has_effects and not _steps(observed):
        raise NotChecked(NO_COUNTER, _WAIVER)


def _describe_batch(operation: Operation, observed: _Round) -> str:
    name = operation.value.capitalize()
    return f"of {CALLS} concurrent calls of {name}, {observed.shared} shared a commit"


# ---------------------------------------------------------------- calls


async def _run_round(case: CaseRun, operation: Operation) -> _Round:
    """Observe an operation on new branches, and leave none of them open. Raises NotChecked."""
    case.trace.clear()
    before = await case.business_state()
    branches = await _prepare(case, operation)
    refused = []
    if operation is Operation.TRY and case.subject.refused_payload:
        refused = [case.branch("refused", case.subject.refused_payload) for _ in range(2)]
    observed = await _observe(case, operation, branches, refused)
    if operation is Operation.CONFIRM:
        await succeed_in_turn(case, operation, branches)
    elif operation is not Operation.DELIVER:
        await succeed_in_turn(case, Operation.CANCEL, [*branches, *refused])
        if (after := await case.business_state()) != before:
            case.trace[:] = [
                _describe_batch(operation, observed),
                f"the business state was {before!r}, and after all Cancels it is {after!r}",
            ]
            raise Failed(DEPENDS_ON_BATCH if observed.shared > 1 else LOST_UPDATE)
    if not all(isinstance(answer, Ok) for answer in observed.alone):
        raise NotChecked(TOO_FEW, _WAIVER)
    return observed


async def _prepare(case: CaseRun, operation: Operation) -> list[Branch]:
    """Return the branches of a round, ready for an operation. Raises NotChecked."""
    count = CALLS + 2 * LONE_CALLS
    if operation in (Operation.TRY, Operation.DELIVER):
        return new_branches(case, count)
    branches = await open_branches(case, count)
    if len(branches) < count:
        await succeed_in_turn(case, Operation.CANCEL, branches)
        raise NotChecked(TOO_FEW, _WAIVER)
    return branches


async def _observe(
    case: CaseRun, operation: Operation, branches: Sequence[Branch], refused: Sequence[Branch]
) -> _Round:
    """Send the calls of a round. Of two refused branches, the second joins the concurrent ones."""
    concurrent = branches[LONE_CALLS:-LONE_CALLS]
    refusals = [await _final_answer(case, operation, branch) for branch in refused[:1]]
    earlier, states_before = await _send_alone(case, operation, branches[:LONE_CALLS])

    # In the middle, because the first call and the last may miss the batch.
    sent = [*concurrent[: CALLS // 2], *refused[1:], *concurrent[CALLS // 2 :]]
    answers = await asyncio.gather(*(case.call(operation, branch) for branch in sent))
    first = dict(zip(sent, answers, strict=True))
    answered = [one for one in concurrent if isinstance(first[one], Ok | Pending | Refused)]
    shared = await _count_shared(case, answered)
    together = [await _final_answer(case, operation, one, first[one]) for one in concurrent]
    refusals += [await _final_answer(case, operation, one, first[one]) for one in refused[1:]]

    later, states_after = await _send_alone(case, operation, branches[-LONE_CALLS:])
    return _Round(
        alone=[*earlier, *later],
        together=together,
        lone_states=[*pairwise(states_before), *pairwise(states_after)],
        batch_states=(states_before[-1], states_after[0]),
        shared=shared,
        refusals=refusals,
    )


async def _send_alone(
    case: CaseRun, operation: Operation, branches: Sequence[Branch]
) -> tuple[list[Ok | Refused], list[Any]]:
    """Return the answers of calls in turn, and the business states before and after each."""
    answers = []
    states = [await case.business_state()]
    for branch in branches:
        answers.append(await _final_answer(case, operation, branch))
        states.append(await case.business_state())
    return answers, states


async def _final_answer(
    case: CaseRun, operation: Operation, branch: Branch, answer: Answer | None = None
) -> Ok | Refused:
    """Return a call's answer if it is final, and otherwise repeat the call."""
    while not isinstance(answer, Ok | Refused):
        answer = await case.call_until_final(operation, branch)
    return answer


async def _count_shared(case: CaseRun, branches: Sequence[Branch]) -> int:
    """Return the most branches whose rows one local transaction has written."""
    rows = (await case.inspect(*branches)).rows if branches else ()
    return max(Counter(row.changed_at for row in rows).values(), default=0)


# ---------------------------------------------------------------- comparisons


def _answer_differences(observed: _Round) -> dict[object, str]:
    """Describe the answers of concurrent calls that a lone call does not give."""
    differences: dict[object, str] = {}
    results = {answer.result for answer in observed.alone if isinstance(answer, Ok)}
    for answer in observed.together:
        if isinstance(answer, Refused):
            differences["refused"] = f"a call returned {describe_answer(answer)}, but OK alone"
        elif len(results) == 1 and answer.result not in results:
            differences["result"] = f"a call returned {answer.result!r}, but {min(results)!r} alone"
    # A reason may contain the remaining stock or the payload, so only the refusal is compared.
    match observed.refusals:
        case [Refused() as alone, Ok()]:
            refusal = describe_answer(alone)
            differences["accepted"] = f"the refused payload returned OK, but {refusal} alone"
    return differences


def _state_differences(observed: _Round) -> dict[object, str]:
    """Describe the counters that the concurrent calls have not changed as lone calls do."""
    differences: dict[object, str] = {}
    changed = _changes(*observed.batch_states)
    # A call that is refused, or that runs again alone, may have drawn an id for nothing.
    may_skip_ids = observed.shared < CALLS or bool(observed.refusals)
    for measure, step in _steps(observed).items():
        change = changed.get(measure, Decimal(0))
        may_be_id = isinstance(measure, int) and step > 0
        calls = change / step
        # The rounding of floats leaves a small remainder.
        if round(calls, 2) != CALLS and not (may_be_id and may_skip_ids and calls > CALLS):
            differences[measure] = (
                f"they changed {_describe_measure(measure)} by {change}, but each lone call "
                f"changes it by {step}"
            )
    return differences


def _steps(observed: _Round) -> dict[_Measure, Decimal]:
    """Return the counters, which are the measures that each lone call changes by the same step."""
    return common_steps([_changes(*states) for states in observed.lone_states])


def _changes(before: Any, after: Any) -> dict[_Measure, Decimal]:
    words = [(word, Decimal(count)) for word, count in added_words(before, after).items()]
    changes: dict[_Measure, Decimal] = dict(words)
    changes.update(rounded_changes(before, after).items())
    return changes


def _describe_measure(measure: _Measure) -> str:
    if isinstance(measure, str):
        return f"the occurrences of {measure!r} in the probe"
    return "the number of values in the probe" if measure is None else "a number of the probe"
