"""Makes the calls of two branches overlap, and finds out whether they have.

A lock may end only a millisecond before the commit. So both calls of a pair have a slow commit, and
the second call is sent while the first one waits. Between them, the suite sends a duplicate of a
finished call, which runs no handler. Its prompt answer shows that the participant and its database
serve other calls during the wait, which a single worker or a single connection does not.

The wait is derived from the measured calls. If an answer is late, as on a busy machine, the pair
does not count, and the next pair gets a longer wait.

Calls with different payloads must also wait for each other, which shows that they share a row. A
late answer looks the same, but only the wait for a lock grows with the slow commit. So the second
answer must follow the first by about one wait, in pairs whose waits differ.
"""

import asyncio
from collections.abc import Sequence
from typing import NamedTuple

from trypact._shared.protocol.slow_commits import SLOW_COMMIT_MS_MAX, bounded_slow_commit_ms

from trypact_coordinator.core.events import Answer, Ok, Pending, Refused
from trypact_coordinator.core.transaction import Operation
from trypact_coordinator.testing.conformance.case_run import (
    CALLS_PER_SLOW_COMMIT,
    Branch,
    CaseRun,
    NotApplicable,
    NotChecked,
)

WAIVER = "lost-updates"
# The pairs that must overlap, because a delay of only the second call looks like a wait for a lock.
PAIRS = 2
PAIRS_MAX = 7
# The schedule of a pair, in parts of the wait.
_DUPLICATE_SENT_AT = 1 / 6
_SECOND_SENT_AT = 1 / 3
_DUPLICATE_ANSWERED_BY = 2 / 3
_SECOND_SENT_BY = 1 / 2
_FIRST_ANSWERED_BY = 3 / 2
_SECOND_FOLLOWS_WITHIN = 3 / 2
# The factor between the waits of pairs with different payloads, so that no one delay fits both.
_WAIT_GROWTH = 3

_ON_SQLITE = "supply production's kind of database, because SQLite runs one writer at a time"
_NO_WAIT = (
    "supply a fence that waits for `slow_commit_ms`, as the current SDK and the current routines "
    "of `trypact fence sql` do unless a call is pending"
)
_NO_OVERLAP = (
    "supply a participant that runs two calls at the same time, with several workers and "
    f"connections, and that answers a call within {SLOW_COMMIT_MS_MAX / 2_000:g} s"
)
_NO_SPARE_PAIR = "supply data for more open branches, so that late calls can be replaced"
_OTHER_ROWS = (
    "supply payloads that all change the same row, because these calls did not wait for each other"
)


class _Timed(NamedTuple):
    """An answer, with instants since the start of its pair in parts of the wait."""

    answer: Answer
    sent_at: float
    answered_at: float


class Overlap:
    """Sends pairs of calls of an operation. Create it after the case has measured lone calls.

    Args:
        case: the running case.
        operation: the operation of the pairs.
        finished: a branch for which this operation has already run.
        pairs_max: the most pairs for which the case has branches.
    """

    def __init__(
        self, case: CaseRun, operation: Operation, finished: Branch, pairs_max: int = PAIRS_MAX
    ) -> None:
        self._case = case
        self._operation = operation
        self._finished = finished
        self._wait_ms = case.slow_commit_ms(operation)
        self._pairs_max = pairs_max
        self._sent = 0
        self._overlapped = 0
        # The reason why no further pair can show a lost update.
        self._obstacle = known_obstacle(case, operation)

    @property
    def needs_pair(self) -> bool:
        """Whether the case must send another pair."""
        return not self._obstacle and self._overlapped < PAIRS and self._sent < self._pairs_max

    def require(self) -> None:
        """Raise NotChecked or NotApplicable unless the pairs could have shown a lost update."""
        if self._obstacle:
            raise self._obstacle
        if self._overlapped < PAIRS:
            raise NotChecked(_NO_OVERLAP if self._sent == PAIRS_MAX else _NO_SPARE_PAIR, WAIVER)

    async def send(self, pair: Sequence[Branch]) -> list[Answer]:
        """Send the calls of two branches once, and return their answers."""
        clock = asyncio.get_running_loop().time
        began_at = clock()
        wait_s = self._wait_ms / 1_000

        async def send_at(instant: float, branch: Branch) -> _Timed:
            await asyncio.sleep(instant * wait_s)
            sent_at = (clock() - began_at) / wait_s
            # The field also keeps the duplicate out of a batch.
            answer = await self._case.call(self._operation, branch, slow_commit_ms=self._wait_ms)
            return _Timed(answer, sent_at, (clock() - began_at) / wait_s)

        first, duplicate, second = await asyncio.gather(
            send_at(0, pair[0]),
            send_at(_DUPLICATE_SENT_AT, self._finished),
            send_at(_SECOND_SENT_AT, pair[1]),
        )
        self._sent += 1
        if isinstance(first.answer, Ok | Pending):
            self._judge(first, duplicate, second, is_alike=pair[0].payload == pair[1].payload)
        return [first.answer, second.answer]

    def _judge(self, first: _Timed, duplicate: _Timed, second: _Timed, *, is_alike: bool) -> None:
        is_on_schedule = (
            first.answered_at < _FIRST_ANSWERED_BY
            and isinstance(duplicate.answer, Ok | Refused)
            and duplicate.answered_at < _DUPLICATE_ANSWERED_BY
            and second.sent_at < _SECOND_SENT_BY
            and (is_alike or second.answered_at - first.answered_at < _SECOND_FOLLOWS_WITHIN)
        )
        # Calls that need the same row spend their two waits one after the other.
        waits_in_turn = 2
        ended_at = max(first.answered_at, second.answered_at)
        is_independent = isinstance(second.answer, Ok | Pending) and ended_at < waits_in_turn
        if first.answered_at < 1:
            self._case.findings.undelayed.add(self._operation)
            self._obstacle = NotChecked(_NO_WAIT, WAIVER)
        elif is_independent and not is_alike:
            self._obstacle = NotChecked(_OTHER_ROWS, WAIVER)
        elif is_on_schedule:
            self._overlapped += 1
            if not is_alike:
                self._wait_ms = bounded_slow_commit_ms(_WAIT_GROWTH * self._wait_ms)
        else:
            factor = max(2, CALLS_PER_SLOW_COMMIT * (first.answered_at - 1))
            self._wait_ms = bounded_slow_commit_ms(factor * self._wait_ms)


def known_obstacle(case: CaseRun, operation: Operation) -> NotApplicable | NotChecked | None:
    """Return the outcome for an operation whose calls cannot be made to overlap; else None."""
    description = case.findings.description
    if case.findings.has_external_effects:
        return NotChecked("the fence cannot delay an external effect", "external-effects")
    if operation in case.findings.undelayed:
        return NotChecked(_NO_WAIT, WAIVER)
    if not description.is_on_sqlite:
        return None
    if description.counter_operations:
        return NotApplicable("a counter locks its row on each kind of database")
    return NotChecked(_ON_SQLITE, WAIVER)
