"""The cases that run different branches at the same time, and look for a lost update.

The fence orders the calls of one branch. Calls of different branches that change the same row
depend on the handler's own locks, and a lock protects the row only if it lasts until the commit.

Each case makes one operation concurrent and keeps the others sequential, because a lost Try and a
lost Cancel would hide each other. A lock may end only a millisecond before the commit, so in the
first round the fence delays the commit of one call, and the other calls arrive during that wait.
If they may have missed it, as on a busy machine, each call of the second round has a slow commit.
"""

import asyncio
from collections.abc import Sequence
from decimal import Decimal
from typing import Any

from trypact_coordinator.core.events import Answer, Ok, Pending, Refused

from trypact.enums import Operation
from trypact.fence.fence import SLOW_COMMIT_S
from trypact.testing.conformance_suite.case_run import (
    CANCEL_MUST,
    CONFIRM_MUST,
    DELIVER_MUST,
    Branch,
    CaseRun,
    Failed,
    Skipped,
)
from trypact.testing.conformance_suite.state_numbers import Position, changes

# The concurrent calls of a round, and the rounds of a case.
CALLS = 6
ROUNDS = 2
# A slower call that receives a lock may read its row only after its predecessor's slow commit.
CALL_MAX_S = SLOW_COMMIT_S
# The decimal places to which changes are compared, because a probe may read floats.
_PLACES = 6
# A call that has waited for the row of a slow commit is answered within this time after it.
_PROMPT_S = 0.05

LOST_UPDATE = (
    "Calls of different branches ran at the same time, and an update was lost. The fence commits "
    "after the handler has returned, so a lock that the handler releases, or a cache that it "
    "evicts, no longer protects the row. A read and a write without a row lock fail in the same "
    "way. Lock the row with SELECT ... FOR UPDATE, or change it in one UPDATE. Otherwise take your "
    "lock before the first read, and release it and evict the cache after the fence's commit or "
    "rollback; see docs/how-to/fences.md#locks-and-caches."
)
TOO_FEW = "requires an action that accepts more open branches"
NO_COUNTER = "requires a number in the probe that each call changes by the same amount"
_NO_WAIT = "requires a fence that waits for `slow_commit`, as the current SDK and SQL routines do"
_MUST_SUCCEED = {
    Operation.CONFIRM: CONFIRM_MUST,
    Operation.CANCEL: CANCEL_MUST,
    Operation.DELIVER: DELIVER_MUST,
}


async def lost_update_in_try(case: CaseRun) -> None:
    """Concurrent Tries of different branches all take effect."""
    before, control = await case.business_state(), new_branches(case, CALLS)
    in_turn = [await case.call(Operation.TRY, branch) for branch in control]
    await succeed_in_turn(case, Operation.CANCEL, control)
    await case.expect_state(before, "The Cancels of several open branches did not undo them all.")
    for number in range(ROUNDS):
        case.trace.clear()
        branches = new_branches(case, CALLS)
        # The Tries are not repeated, because an action may postpone or fail all but the first.
        at_once = await _at_once(case, Operation.TRY, branches, is_slow=number == 0)
        try:
            await succeed_in_turn(case, Operation.CANCEL, branches)
        except Failed as failure:
            raise Failed(
                f"{failure} It had succeeded after sequential Tries. {LOST_UPDATE}"
            ) from None
        await case.expect_state(before, LOST_UPDATE)
        # Two claims of one seat are both undone, so only their answers show the lost update.
        is_alike = len({branch.payload for branch in (*control, *branches)}) == 1
        limit = sum(not isinstance(answer, Refused) for answer in in_turn)
        if is_alike and (accepted := sum(map(_is_accepted, at_once))) > limit:
            case.trace.append(f"{accepted} concurrent Tries succeeded, but {limit} sequential")
            raise Failed(LOST_UPDATE)
    _require_slow_commit(case, Operation.TRY)


async def lost_update_in_cancel(case: CaseRun) -> None:
    """Concurrent Cancels of different branches all take effect."""
    before = await case.business_state()
    for number in range(ROUNDS):
        branches = await open_branches(case, CALLS)
        case.trace.clear()
        await _finish_at_once(case, Operation.CANCEL, branches, is_slow=number == 0)
        await case.expect_state(before, LOST_UPDATE)
        if len(branches) <= 1:
            raise Skipped(TOO_FEW)
    _require_slow_commit(case, Operation.CANCEL)


async def lost_update_in_confirm(case: CaseRun) -> None:
    """Concurrent Confirms of different branches all take effect."""
    branches = await open_branches(case, _needed(CALLS) + 1)
    # At least one branch is cancelled, so that the case does not use up a limited stock.
    calls = next((n for n in range(CALLS, 1, -1) if _needed(n) < len(branches)), 0)
    confirmed = _needed(calls) if calls else 0
    await succeed_in_turn(case, Operation.CANCEL, branches[confirmed:])
    if not confirmed:
        raise Skipped(TOO_FEW)
    await _count(case, Operation.CONFIRM, branches[:confirmed], calls)


async def lost_update_in_delivery(case: CaseRun) -> None:
    """Concurrent deliveries of different branches all take effect."""
    await _count(case, Operation.DELIVER, new_branches(case, _needed(CALLS)), CALLS)


def _needed(calls: int) -> int:
    """Return the number of branches that `_count` needs for rounds of so many calls."""
    return 1 + ROUNDS * calls + calls


async def _count(
    case: CaseRun, operation: Operation, branches: Sequence[Branch], calls: int
) -> None:
    """Check an operation that no other undoes, by the counters in the business state.

    A counter is a number that each sequential call changes by the same step, before and after the
    concurrent rounds. That excludes a number which has a cap, wraps around or is a timestamp.
    """
    groups = [branches[1 + n * calls : 1 + (n + 1) * calls] for n in range(ROUNDS + 1)]
    case.trace.clear()
    states = [await case.business_state()]
    for group in (branches[:1], *groups[:ROUNDS], *([branch] for branch in groups[ROUNDS])):
        await _finish_at_once(case, operation, group, is_slow=group is groups[0])
        states.append(await case.business_state())
    first, *others = map(rounded_changes, states, states[1:])
    concurrent, sequential = others[:ROUNDS], others[ROUNDS:]
    counters = {
        at: step
        for at, step in first.items()
        if step and all(change.get(at) == step for change in sequential)
    }
    if not counters:
        raise Skipped(NO_COUNTER)
    for at, step in counters.items():
        counted = [change.get(at, 0) / step for change in concurrent]
        # The id of the last writer may fall short in one round, but catches up in a later one.
        if sum(counted) >= ROUNDS * calls:
            continue
        for n, count in enumerate(counted, 1):
            if count in range(1, calls):
                case.trace[:] = [
                    f"{calls} concurrent calls changed a number as much as {int(count)} in turn",
                    f"the business state was {states[n]!r} and is {states[n + 1]!r}",
                ]
                raise Failed(LOST_UPDATE)
    _require_slow_commit(case, operation)


def _require_slow_commit(case: CaseRun, operation: Operation) -> None:
    """Keep a case from passing if its calls could have shown a lost update only by chance."""
    if case.ignores_slow_commit:
        raise Skipped(_NO_WAIT)
    if case.fastest_s.get(operation, 0) >= CALL_MAX_S:
        case.unchecked.append("lost-updates")


def rounded_changes(before: Any, after: Any) -> dict[Position, Decimal]:
    """Return by how much each number differs between two states, without the errors of floats."""
    scale = 10**_PLACES
    return {at: Decimal(round(by * scale)) / scale for at, by in changes(before, after).items()}


def new_branches(case: CaseRun, count: int) -> list[Branch]:
    """Return branches of new transactions."""
    return [case.branch(f"b{number + 1}") for number in range(count)]


def _is_accepted(answer: Answer) -> bool:
    return isinstance(answer, Ok | Pending)


async def open_branches(case: CaseRun, count: int) -> list[Branch]:
    """Try branches in turn until a Try does not succeed, and return those before it."""
    opened = []
    for number in range(count):
        branch = case.branch(f"b{number + 1}")
        answer = await case.call(Operation.TRY, branch)
        if answer == Pending():
            answer = await case.call_until_final(Operation.TRY, branch)
        if not isinstance(answer, Ok):
            await case.expect_ok(Operation.CANCEL, branch, CANCEL_MUST)
            break
        opened.append(branch)
    return opened


async def _at_once(
    case: CaseRun, operation: Operation, branches: Sequence[Branch], *, is_slow: bool
) -> list[Answer]:
    """Send concurrent calls; with `is_slow`, all others during the slow commit of the first."""
    if not is_slow or not branches:
        slow_commit = case.has_missed_slow_commit and len(branches) > 1
        calls = (case.call(operation, branch, slow_commit=slow_commit) for branch in branches)
        return await asyncio.gather(*calls)
    clock = asyncio.get_running_loop().time
    began_at = clock()
    answered_at: dict[int, float] = {}

    async def send(number: int, branch: Branch) -> Answer:
        await asyncio.sleep(SLOW_COMMIT_S * number / (CALLS + 1))
        sent_at = clock()
        answer = await case.call(operation, branch, slow_commit=number == 0)
        answered_at[number] = clock()
        if number == 0 and isinstance(answer, Ok) and clock() - sent_at < SLOW_COMMIT_S:
            case.ignores_slow_commit = True
        return answer

    answers = await asyncio.gather(*(send(*numbered) for numbered in enumerate(branches)))
    delays = [at - answered_at[0] for number, at in answered_at.items() if number > 0]
    has_follower = any(-SLOW_COMMIT_S < delay < _PROMPT_S for delay in delays)
    # If a call's own work lasts as long as the wait, even a prompt follower may have read too late.
    work_s = answered_at[0] - began_at - SLOW_COMMIT_S
    case.has_missed_slow_commit = not has_follower or work_s >= SLOW_COMMIT_S
    return answers


async def succeed_in_turn(case: CaseRun, operation: Operation, branches: Sequence[Branch]) -> None:
    """Call an operation other than Try for one branch after another, and require success."""
    for branch in branches:
        await case.expect_ok(operation, branch, _MUST_SUCCEED[operation])


async def _finish_at_once(
    case: CaseRun, operation: Operation, branches: Sequence[Branch], *, is_slow: bool
) -> None:
    """Send concurrent calls, and repeat in turn those that have lost a conflict."""
    answers = zip(branches, await _at_once(case, operation, branches, is_slow=is_slow), strict=True)
    await succeed_in_turn(
        case, operation, [one for one, answer in answers if not isinstance(answer, Ok)]
    )
