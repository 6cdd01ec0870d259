"""The cases that run different branches at the same time, and look for a lost update.

The fence orders the calls of one branch. Calls of different branches that change the same row
depend on the handler's own locks, and a lock protects the row only if it lasts until the commit.

Each case makes one operation concurrent and keeps the others sequential, because a lost Try and a
lost Cancel would hide each other. It first sends pairs of calls that are made to overlap, and then
a burst of ordinary calls, which a batch handler receives as one batch.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from itertools import islice
from typing import Any, NamedTuple

from trypact_coordinator.core.events import Answer, Ok, Pending, Refused
from trypact_coordinator.core.transaction import Operation
from trypact_coordinator.testing.conformance.case_run import (
    CANCEL_MUST,
    Branch,
    CaseRun,
    Failed,
    NotChecked,
    is_unanswered,
)
from trypact_coordinator.testing.conformance.overlap import (
    PAIRS,
    PAIRS_MAX,
    WAIVER,
    Overlap,
    known_obstacle,
)
from trypact_coordinator.testing.conformance.state_numbers import common_steps, rounded_changes

# The calls of a burst and of a pair, and the lone calls that are measured before them.
CALLS = 6
_PAIR = 2
_MEASURED_CALLS = 2
# The branches that `_count` needs: beside its pairs, if no pair is late, and at most.
_UNPAIRED = _MEASURED_CALLS + 2 * CALLS
_COUNTED_MIN = _UNPAIRED + PAIRS * _PAIR
_COUNTED_MAX = _UNPAIRED + PAIRS_MAX * _PAIR

LOST_UPDATE = (
    "Calls of different branches ran at the same time, and an update was lost. The fence commits "
    "after the handler has returned, so a lock that the handler releases, or a cache that it "
    "evicts, no longer protects the row. A read and a write without a row lock fail in the same "
    "way. Lock the row with SELECT ... FOR UPDATE, or change it in one UPDATE. Otherwise take your "
    "lock before the first read, and release it and evict the cache after the fence's commit or "
    "rollback; see docs/how-to/fences.md#locks-and-caches. A batch handler must also apply each "
    "of its calls, even if several of them change the same row."
)
TOO_FEW = (
    f"supply a payload and data with which the action accepts {_COUNTED_MIN + 1} open branches"
)
_TOO_FEW_TO_FINISH = f"{TOO_FEW}, or waive this if a row never has so many, as with a seat"
NO_COUNTER = (
    "supply payloads with one amount, and a probe with a number that each call changes by the same "
    "step, without checksums, ids or timestamps"
)

_Send = Callable[[Sequence[Branch]], Awaitable[list[Answer]]]


class _Change(NamedTuple):
    """The business state around a lone call, or around several concurrent calls."""

    calls: int
    before: Any
    after: Any


async def lost_update_in_try(case: CaseRun) -> None:
    """Concurrent Tries of different branches all take effect."""
    case.require_visible(Operation.TRY)
    before = await case.business_state()
    # Each pair repeats one of these calls, so the trace needs other ids for them.
    control = [case.branch(f"earlier{number + 1}") for number in range(CALLS)]
    in_turn = [await case.call(Operation.TRY, branch) for branch in control]
    limit = sum(not isinstance(answer, Refused) for answer in in_turn)
    await succeed_in_turn(case, Operation.CANCEL, control)
    await case.expect_state(before, "The Cancels of several open branches did not undo them all.")
    payloads = {branch.payload for branch in control}
    overlap = Overlap(case, Operation.TRY, control[0])
    for calls, send in _rounds(case, Operation.TRY, overlap):
        branches = new_branches(case, calls)
        # The Tries are not retried, because an action may postpone or fail all but the first.
        accepted = sum(map(_is_accepted, await send(branches)))
        try:
            await succeed_in_turn(case, Operation.CANCEL, branches)
        except Failed as failure:
            raise Failed(
                f"{failure} It had succeeded after sequential Tries. {LOST_UPDATE}"
            ) from None
        await case.expect_state(before, LOST_UPDATE)
        # Two claims of one seat are both undone, so only their answers show the lost update.
        payloads.update(branch.payload for branch in branches)
        if len(payloads) == 1 and accepted > limit:
            case.trace.append(f"{accepted} concurrent Tries succeeded, but {limit} sequential")
            raise Failed(LOST_UPDATE)
    overlap.require()
    is_one_seat = len(payloads) == 1 and limit == 1
    if sum(map(_is_accepted, in_turn)) < _PAIR and not is_one_seat:
        raise NotChecked(TOO_FEW, WAIVER)


async def lost_update_in_cancel(case: CaseRun) -> None:
    """Concurrent Cancels of different branches all take effect."""
    case.require_visible(Operation.CANCEL)
    before = await case.business_state()
    measured = await _open_at_least(case, Operation.CANCEL, _PAIR, _MEASURED_CALLS)
    await succeed_in_turn(case, Operation.CANCEL, measured)
    overlap = Overlap(case, Operation.CANCEL, measured[0])
    for calls, send in _rounds(case, Operation.CANCEL, overlap):
        branches = await _open_at_least(case, Operation.CANCEL, _PAIR, calls)
        await _finish(case, Operation.CANCEL, branches, send)
        await case.expect_state(before, LOST_UPDATE)
    overlap.require()


async def lost_update_in_confirm(case: CaseRun) -> None:
    """Concurrent Confirms of different branches all take effect."""
    case.require_visible(Operation.CONFIRM)
    # At least one branch is cancelled, so that the case does not use up a limited stock.
    branches = await _open_at_least(case, Operation.CONFIRM, _COUNTED_MIN + 1, _COUNTED_MAX + 1)
    pairs_max = (len(branches) - 1 - _UNPAIRED) // _PAIR
    unused = iter(branches)
    overlap, changes = await _count(case, Operation.CONFIRM, unused, pairs_max)
    await succeed_in_turn(case, Operation.CANCEL, list(unused))
    _judge_counts(case, overlap, changes)


async def lost_update_in_delivery(case: CaseRun) -> None:
    """Concurrent deliveries of different branches all take effect."""
    await check_only_operation(case)


async def check_only_operation(case: CaseRun) -> None:
    """Look for a lost update in an action without a Cancel: a message or a local pivot."""
    operation = case.first_operation
    case.require_visible(operation)
    overlap, changes = await _count(case, operation, iter(new_branches(case, _COUNTED_MAX)))
    _judge_counts(case, overlap, changes)


def _rounds(case: CaseRun, operation: Operation, overlap: Overlap) -> Iterator[tuple[int, _Send]]:
    """Yield the number of calls of each round, and the function that sends them."""
    while overlap.needs_pair:
        case.trace.clear()
        yield _PAIR, overlap.send
    case.trace.clear()
    yield CALLS, partial(_at_once, case, operation)


async def _count(
    case: CaseRun, operation: Operation, unused: Iterator[Branch], pairs_max: int = PAIRS_MAX
) -> tuple[Overlap, list[_Change]]:
    """Observe an operation that no other undoes: in lone calls, in rounds, and alone again."""
    initial = await case.business_state()
    changes: list[_Change] = []

    async def observe(branches: Sequence[Branch], send: _Send) -> None:
        before = changes[-1].after if changes else initial
        await _finish(case, operation, branches, send)
        changes.append(_Change(len(branches), before, await case.business_state()))

    send_plainly = partial(_at_once, case, operation)
    measured = list(islice(unused, _MEASURED_CALLS))
    for branch in measured:
        await observe([branch], send_plainly)
    overlap = Overlap(case, operation, measured[0], pairs_max)
    for calls, send in _rounds(case, operation, overlap):
        await observe(list(islice(unused, calls)), send)
    for branch in islice(unused, CALLS):
        await observe([branch], send_plainly)
    return overlap, changes


def _judge_counts(case: CaseRun, overlap: Overlap, changes: Sequence[_Change]) -> None:
    """Compare the rounds with the lone calls, by the numbers that count the calls.

    Each lone call changes such a number by the same step, before and after the rounds. That
    excludes a number which has a cap, wraps around or is a timestamp.
    """
    lone = [rounded_changes(each.before, each.after) for each in changes if each.calls == 1]
    rounds = [each for each in changes if each.calls > 1]
    concurrent = [rounded_changes(each.before, each.after) for each in rounds]
    steps = common_steps(lone)
    has_counted_all = False
    for at, step in steps.items():
        counts = [round(change.get(at, 0) / step, 2) for change in concurrent]
        # The id of the last writer may fall short in one round, but catches up in a later one.
        if sum(counts) >= sum(each.calls for each in rounds):
            has_counted_all = True
            continue
        for (calls, before, after), count in zip(rounds, counts, strict=True):
            if count in range(1, calls):
                case.trace[:] = [
                    f"{calls} concurrent calls had the effect of {int(count)} sequential calls",
                    f"the business state was {before!r} and is {after!r}",
                ]
                raise Failed(LOST_UPDATE)
    overlap.require()
    # If the payloads differ, a number without a steady step may be the balance itself.
    is_unsteady = any(all(change.get(at) for change in lone) for at in lone[0].keys() - steps)
    is_alike = len({branch.payload for branch in new_branches(case, CALLS)}) == 1
    if not has_counted_all or (is_unsteady and not is_alike):
        raise NotChecked(NO_COUNTER, WAIVER)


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
        if isinstance(answer, Pending) or is_unanswered(answer):
            answer = await case.call_until_final(Operation.TRY, branch)
        if not isinstance(answer, Ok):
            await case.expect_ok(Operation.CANCEL, branch, CANCEL_MUST)
            break
        opened.append(branch)
    return opened


async def _open_at_least(
    case: CaseRun, operation: Operation, needed: int, wanted: int
) -> list[Branch]:
    """Return up to `wanted` open branches. With too few, cancel them and raise NotChecked."""
    branches = await open_branches(case, wanted)
    if len(branches) < needed:
        await succeed_in_turn(case, Operation.CANCEL, branches)
        # The waiver is not that of the Try, which can lose an update even with a single seat.
        raise known_obstacle(case, operation) or NotChecked(_TOO_FEW_TO_FINISH, "open-branches")
    return branches


async def _at_once(case: CaseRun, operation: Operation, branches: Sequence[Branch]) -> list[Answer]:
    if len(branches) > 1 and case.can_send_batch(operation):
        return (await case.call_together(operation, branches)).answers
    return await asyncio.gather(*(case.call(operation, branch) for branch in branches))


async def succeed_in_turn(case: CaseRun, operation: Operation, branches: Sequence[Branch]) -> None:
    """Call an operation for one branch after another, and require success."""
    for branch in branches:
        await case.expect_ok(operation, branch, case.why_ok(operation))


async def _finish(
    case: CaseRun, operation: Operation, branches: Sequence[Branch], send: _Send
) -> None:
    """Send concurrent calls, and retry in turn those that have lost a conflict."""
    answers = zip(branches, await send(branches), strict=True)
    await succeed_in_turn(
        case, operation, [one for one, answer in answers if not isinstance(answer, Ok)]
    )
