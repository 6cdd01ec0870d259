"""Holds back the calls of actions with a rate limit, and passes each on when its turn has come.

A waiting call keeps its transaction in memory. While memory is scarce, further calls of a long lane
are postponed instead, so that they wait in the journal.
"""

import asyncio
import math
import zlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from msgspec.structs import replace

from trypact_coordinator.core.events import Postponed, TurnGranted
from trypact_coordinator.core.extensions import is_in_grace
from trypact_coordinator.core.policy import MILLISECOND, SECOND, Policy, last_poll_at
from trypact_coordinator.core.polls import is_polled
from trypact_coordinator.core.rate_limits import is_waiting, was_never_tried
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import (
    CANCELLABLE,
    NEVER,
    Branch,
    Operation,
    Transaction,
)
from trypact_coordinator.ports import Clock, LimitQueue, ObjectStore
from trypact_coordinator.runtime.dispatch.pacer import CATCH_UP_US, Lane, Pacer, Rank, Release
from trypact_coordinator.runtime.dispatch.rate_limits import Limit, LimitStatus, RateLimits
from trypact_coordinator.runtime.dispatch.shared_rate import LATE_US, SharedRate

# The interval at which waiting calls are checked for a wake, a decision and a changed limit.
REVIEW_US = 500 * MILLISECOND
# Admission control assumes that a call under a paused limit would wait this long.
PAUSE_US = 60 * SECOND
# The delay of a postponed call, before its jitter. Half of the minimum is long enough for an
# eviction. A raised rate reaches all calls after the maximum.
POSTPONED_US_MIN = 10 * SECOND
POSTPONED_US_MAX = 300 * SECOND
# The delay also grows with the age of the queue, up to this value, so that a large backlog is not
# loaded again and again.
_BY_AGE_US_MAX = 60 * SECOND


class Sender(Protocol):
    """The part of `Dispatcher` that sends the calls."""

    def dispatch(self, calls: Sequence[Call]) -> None:
        """Send or queue calls, and pass those with a limit to `Pacing.hold`."""
        ...

    def send_now(self, call: Call, now: int) -> bool:
        """Send a call regardless of its limit; return False if no instance has capacity."""
        ...

    def is_too_long(self, calls: int, call: Call | None) -> bool:
        """Return whether a call with this many calls ahead of it must wait in the journal."""
        ...


@dataclass(slots=True, eq=False)
class _Waiting:
    """A call, or the request of a pivot or a replay for its turn."""

    since: int
    xid: str = ""
    branch_id: str = ""
    call: Call | None = None
    replay: asyncio.Future[None] | None = None
    # The transaction from which the call's lane was derived, and until when that lane is valid.
    ranked_for: Transaction | None = None
    ranked_until: int = 0

    @property
    def attempt(self) -> int:
        return self.call.attempt if self.call else 0


@dataclass(slots=True, eq=False)
class _Queue:
    """A pacer with its timers."""

    pacer: Pacer[_Waiting]
    shared: SharedRate | None = None
    timer_at: int = NEVER
    review_at: int = 0


class Pacing:
    """Enforces the rate limits.

    Args:
        limits: the current limit of each action.
        sender: sends the calls.
        shared: the journal's objects if other coordinators may use the same limits.
        clock: the journal's time.
        policy: the timeouts of calls.
        peek: returns a transaction if it is in memory.
        on_event: called with an xid and an event for the core, in a later turn of the event loop.
        may_send: whether this coordinator has its lease.

    Attributes:
        other_queues: the waiting calls of the other coordinators, as of their last heartbeats.
    """

    def __init__(
        self,
        limits: RateLimits,
        sender: Sender,
        shared: ObjectStore | None,
        clock: Clock,
        policy: Policy,
        peek: Callable[[str], Transaction | None],
        on_event: Callable[[str, Postponed | TurnGranted], None],
        may_send: Callable[[], bool],
    ) -> None:
        self.limits = limits
        self.other_queues: Sequence[LimitQueue] = ()
        self._sender = sender
        self._shared = shared
        self._clock = clock
        self._policy = policy
        self._peek = peek
        self._on_event = on_event
        self._may_send = may_send
        self._queues: dict[str, _Queue] = {}
        # The actions whose participant chooses a database for each branch.
        self._choosing_actions: set[str] = set()
        # By xid, the end of the turn of a pivot whose first call has only chosen its database.
        self._kept_turns: dict[str, int] = {}
        self._is_closed = False

    @property
    def _loop(self) -> asyncio.AbstractEventLoop:
        return asyncio.get_running_loop()

    # ------------------------------------------------------------ requests

    def hold(self, call: Call, now: int) -> bool:
        """Take over a call; return False if it needs no turn."""
        tx, limit = self._peek(call.xid), self.limits.of(call.branch.action)
        branch = tx.branch(call.branch.id) if tx else None
        if tx is None or branch is None or limit is None:
            return False
        if call.branch.pivot and now <= self._kept_turns.pop(call.xid, call.turn_until):
            return False
        if limit.per_second and self._only_chooses(call):
            return False
        if call.operation is Operation.CANCEL and was_never_tried(tx, branch):
            return False
        self._add(limit, _Waiting(now, call.xid, call.branch.id, call), tx, branch)
        return True

    def request_turn(self, tx: Transaction, branch_id: str) -> None:
        """Send `TurnGranted` for a pivot when its call can leave; see `StepResult.turn_for`."""
        waiting, branch = _Waiting(self._clock.now(), tx.xid, branch_id), tx.branch(branch_id)
        if branch and (limit := self.limits.of(branch.spec.action)):
            self._add(limit, waiting, tx, branch)
        else:
            self._grant(waiting, waiting.since)

    async def wait_for_turn(self, action: str, operation: Operation, until: int) -> bool:
        """Wait until a replay may be sent; return False if that is not before an instant."""
        if (limit := self.limits.of(action)) is None:
            return True
        now, turn = self._clock.now(), self._loop.create_future()
        queue = self._queue_of(limit, now)
        lane = Lane(Rank.OTHER, action, operation, limit.requests)
        queue.pacer.add(lane, _Waiting(now, replay=turn), now)
        self._send_due(queue, now)
        try:
            await asyncio.wait([turn], timeout=(until - now) / SECOND)
            return turn.done()
        finally:
            turn.cancel()

    def on_first_answer(self, call: Call, *, has_chosen: bool) -> None:
        """Note whether the participant has answered a call without a database by choosing one.

        Such a call runs no handler, so the following ones are not charged.
        """
        if not has_chosen:
            self._choosing_actions.discard(call.branch.action)
            return
        self._choosing_actions.add(call.branch.action)
        if call.turn_until:
            now = self._clock.now()
            self._kept_turns = {xid: at for xid, at in self._kept_turns.items() if now <= at}
            self._kept_turns[call.xid] = call.turn_until

    async def close(self) -> None:
        """Send no further call."""
        self._is_closed = True
        for queue in self._queues.values():
            if queue.shared:
                await queue.shared.close()

    # ------------------------------------------------------------ the state

    def wait_us(self, action: str, transaction_name: str) -> int:
        """Return about how long the first Try of an action would wait for its limit."""
        if (limit := self.limits.of(action)) is None:
            return 0
        if not limit.per_second:
            return PAUSE_US
        now = self._clock.now()
        pacer = self._queue_of(limit, now).pacer
        lane = Lane(Rank.AWAITED, action, Operation.TRY, limit.requests, transaction_name)
        rivals = sum(each.key == limit.key and each.is_awaited for each in self.other_queues)
        return pacer.wait_us(lane) * (1 + rivals)

    def queues(self) -> tuple[LimitQueue, ...]:
        """Return the waiting calls of this coordinator."""
        pacers = (queue.pacer for queue in self._queues.values())
        return tuple(
            LimitQueue(each.name, len(each), each.waiting_since, each.requests(Rank.AWAITED) > 0)
            for each in pacers
            if each
        )

    def statuses(self) -> list[LimitStatus]:
        """Return the state of each limit at all coordinators."""
        return self.limits.statuses((*self.queues(), *self.other_queues), self._clock.now())

    def waiting_branches(self) -> set[tuple[str, str]]:
        """Return the xid and the id of each branch whose call waits in memory."""
        return {(waiting.xid, waiting.branch_id) for _, waiting in self._all_waiting()}

    def _all_waiting(self) -> Iterator[tuple[Pacer[_Waiting], _Waiting]]:
        for queue in self._queues.values():
            for _, waiting in queue.pacer:
                yield queue.pacer, waiting

    # ------------------------------------------------------------ the clock of a test

    def next_call_at(self) -> int:
        """Return the earliest instant at which the rates allow a waiting call, or NEVER."""
        pacers = (queue.pacer for queue in self._queues.values())
        return min((each.free_at for each in pacers if each and each.per_second), default=NEVER)

    def requested_call_at(self, *, with_first_calls: bool) -> int:
        """Return `next_call_at` only for the limits with a woken call, or with a first call.

        Retries and other polls never count, because they can keep a queue filled for ever.
        """
        earliest = NEVER
        for pacer, waiting in self._all_waiting():
            tx = self._peek(waiting.xid)
            branch = tx.branch(waiting.branch_id) if tx else None
            is_first = with_first_calls and waiting.attempt <= 1
            if branch and (is_first or branch.woken_attempt) and pacer.per_second:
                earliest = min(earliest, pacer.free_at)
        return earliest

    def age(self, by_us: int) -> None:
        """Let time pass for the limits.

        The journal's row would keep the real time, so the limits are no longer shared.
        """
        self._shared = None
        for _, waiting in self._all_waiting():
            waiting.since -= by_us
        for queue in self._queues.values():
            queue.pacer.free_at -= by_us
            queue.pacer.waiting_since -= by_us
            queue.shared = None

    def run_now(self) -> None:
        """Review the waiting calls and send those that are due, without waiting for a timer."""
        for queue in list(self._queues.values()):
            queue.review_at = 0
            self._run(queue, self._clock.now())

    # ------------------------------------------------------------ waiting

    def _queue_of(self, limit: Limit, now: int) -> _Queue:
        """Return the queue of a limit, with its current rate."""
        if (queue := self._queues.get(limit.key)) is None:
            queue = self._queues[limit.key] = _Queue(Pacer(limit.key, limit.per_second))
            if self._shared:
                on_reserved = partial(self._on_reserved, queue)
                queue.shared = SharedRate(queue.pacer, self._shared, self._clock, on_reserved)
        elif queue.pacer.per_second != limit.per_second:
            queue.pacer.set_rate(limit.per_second, now)
            if queue.shared:
                queue.shared.discard()
        return queue

    def _add(self, limit: Limit, waiting: _Waiting, tx: Transaction, branch: Branch) -> None:
        now = self._clock.now()
        queue = self._queue_of(limit, now)
        pacer, lane = queue.pacer, self._rank(waiting, tx, branch, limit.requests, now)
        if self._sender.is_too_long(pacer.calls_ahead(lane), waiting.call):
            # Calls that were postponed together must not return together.
            jitter = 1 - zlib.crc32(f"{tx.xid}/{tx.version}".encode()) / 2**33
            self._postpone(pacer, lane, waiting, now, round(_delay_us(pacer, lane, now) * jitter))
            return
        pacer.add(lane, waiting, now)
        # A backlog needs no immediate attempt if its timer is due soon, because that timer sends
        # it.
        if len(pacer) == 1 or queue.timer_at > now + CATCH_UP_US:
            self._send_due(queue, now)

    def _rank(
        self, waiting: _Waiting, tx: Transaction, branch: Branch, requests: int, now: int
    ) -> Lane:
        """Return the lane of a call, and remember for how long it is right."""
        operation = waiting.call.operation if waiting.call else Operation.TRY
        rank, until = Rank.OTHER, NEVER if tx.decided else tx.deadline_at
        # A branch that fails for reasons of its own, such as a locked row, must not delay a buyer.
        has_failed = branch.failures > 0
        if not is_polled(tx, branch):
            if operation in (Operation.TRY, Operation.CONFIRM) and not has_failed:
                rank = Rank.AWAITED
        elif not tx.decided:
            last_at = last_poll_at(self._policy, branch.spec.action, tx.deadline_at)
            if is_in_grace(tx):
                rank = Rank.LAST_POLL
            elif branch.woken_attempt and not has_failed:
                rank = Rank.AWAITED
            elif now >= last_at:
                rank = Rank.LAST_POLL
            else:
                until = last_at
        waiting.ranked_for, waiting.ranked_until = tx, until
        action, name = branch.spec.action, tx.spec.name
        return Lane(rank, action, operation, requests, name, branch.database, has_failed)

    def _review(self, queue: _Queue, now: int, lane: Lane, waiting: _Waiting) -> Lane | None:
        """Return the current lane of a call; None if it no longer waits in this queue."""
        limit = self.limits.of(lane.action)
        if limit is None or (limit.key, limit.requests) != (queue.pacer.name, lane.requests):
            self._loop.call_soon(self._resubmit, lane, waiting)
            return None
        self._queue_of(limit, now)
        if waiting.replay:
            return None if waiting.replay.done() else lane
        if self._peek(waiting.xid) is waiting.ranked_for and now < waiting.ranked_until:
            return lane
        found = self._if_still_due(queue.pacer, lane, waiting, now)
        return self._rank(waiting, *found, lane.requests, now) if found else None

    def _resubmit(self, lane: Lane, waiting: _Waiting) -> None:
        """Handle a call whose limit was removed or replaced."""
        tx = self._peek(waiting.xid)
        branch = tx.branch(waiting.branch_id) if tx else None
        now, limit = self._clock.now(), self.limits.of(lane.action)
        if waiting.replay:
            # The replay is not queued again, because `wait_for_turn` times out and its caller
            # retries.
            return
        if tx is None or branch is None or not is_waiting(branch, lane.operation, waiting.attempt):
            return
        if limit:
            self._add(limit, waiting, tx, branch)
        elif waiting.call:
            self._sender.dispatch([replace(waiting.call, waited_us=now - waiting.since)])
        else:
            self._grant(waiting, now)

    def _if_still_due(
        self, pacer: Pacer[_Waiting], lane: Lane, waiting: _Waiting, now: int
    ) -> tuple[Transaction, Branch] | None:
        """Return the transaction and the branch of a call that must still be sent, or end it."""
        tx = self._peek(waiting.xid)
        branch = tx.branch(waiting.branch_id) if tx else None
        if tx is None or branch is None or not is_waiting(branch, lane.operation, waiting.attempt):
            return None
        # A poll keeps its place at the deadline, which will wait for it.
        is_late = now >= tx.deadline_at and not is_polled(tx, branch)
        is_cancellable = lane.operation is Operation.TRY and branch.role in CANCELLABLE
        if tx.paused or (is_cancellable and (tx.decided or is_late)):
            self._postpone(pacer, lane, waiting, now, 0)
            return None
        return tx, branch

    def _postpone(
        self, pacer: Pacer[_Waiting], lane: Lane, waiting: _Waiting, now: int, delay_us: int
    ) -> None:
        branch_id, waited_us = waiting.branch_id, now - waiting.since
        event = Postponed(
            branch_id, lane.operation, waiting.attempt, pacer.name, waited_us, delay_us
        )
        self._loop.call_soon(self._on_event, waiting.xid, event)

    # ------------------------------------------------------------ sending

    def _on_timer(self, queue: _Queue, timer_at: int) -> None:
        if timer_at == queue.timer_at:
            queue.timer_at = NEVER
            self._run(queue, self._clock.now())

    def _on_reserved(self, queue: _Queue) -> None:
        self._run(queue, self._clock.now())

    def _run(self, queue: _Queue, now: int) -> None:
        if now >= queue.review_at:
            queue.review_at = now + REVIEW_US
            queue.pacer.regroup(partial(self._review, queue, now))
        self._send_due(queue, now)

    def _send_due(self, queue: _Queue, now: int) -> None:
        """Send the calls that the rate allows, and set the timer for the next one."""
        pacer, shared, next_at = queue.pacer, queue.shared, NEVER
        if self._is_closed:
            return
        if pacer.per_second and self._may_send():
            send = partial(self._send, pacer, now)
            while pacer and pacer.free_at <= now:
                available = shared.available(now) if shared else math.inf
                requests = pacer.send_next(send, now, available) if available else None
                if requests is None:
                    # If all lanes are blocked, the timer polls, because no event reports free
                    # capacity.
                    next_at = now + CATCH_UP_US if available else NEVER
                    break
                if shared:
                    shared.use(requests)
            else:
                next_at = pacer.free_at
            if shared and pacer:
                next_at = min(next_at, shared.prepare(now))
        self._set_timer(queue, min(next_at, max(queue.review_at, now + 1)), now)

    def _set_timer(self, queue: _Queue, at: int, now: int) -> None:
        if queue.pacer and at < queue.timer_at:
            queue.timer_at = at
            self._loop.call_later((at - now) / SECOND, self._on_timer, queue, at)

    def _send(self, pacer: Pacer[_Waiting], now: int, lane: Lane, waiting: _Waiting) -> Release:
        # After an operator has changed the rate, no call leaves until the next review has adopted
        # it.
        limit = self.limits.of(lane.action)
        if limit is None or (limit.key, limit.per_second) != (pacer.name, pacer.per_second):
            return Release.BLOCKED
        if waiting.replay:
            if waiting.replay.done():
                return Release.FREE
            waiting.replay.set_result(None)
        elif not self._if_still_due(pacer, lane, waiting, now):
            return Release.FREE
        elif waiting.call is None:
            self._grant(waiting, now)
        elif not self._sender.send_now(replace(waiting.call, waited_us=now - waiting.since), now):
            return Release.BLOCKED
        elif self._only_chooses(waiting.call):
            return Release.FREE
        return Release.SENT

    def _only_chooses(self, call: Call) -> bool:
        return not call.database and call.branch.action in self._choosing_actions

    def _grant(self, pivot: _Waiting, now: int) -> None:
        self._loop.call_soon(self._on_event, pivot.xid, TurnGranted(pivot.branch_id, now + LATE_US))


def _delay_us(pacer: Pacer[_Waiting], lane: Lane, now: int) -> int:
    """Return a delay after which a postponed call is back before its lane is empty."""
    by_age_us = (now - pacer.waiting_since) // 4
    if pacer.per_second:
        by_age_us = max(min(by_age_us, _BY_AGE_US_MAX), pacer.wait_us(lane) // 2)
    return min(max(by_age_us, POSTPONED_US_MIN), POSTPONED_US_MAX)
