"""Sends calls to participants, with bounded queues for each action.

The concurrency of each participant is limited, and a part of it is reserved for calls after a
decision. So a participant that hangs does not delay others, and new transactions do not delay
decided ones. Retries of decided calls get at most half of the concurrency, so that Tries are still
sent while many Confirms keep failing. The actions of a participant take turns.

A queued call keeps its transaction in memory. Admission control limits the other calls, but neither
deliveries nor retries, so a backlog of these waits in the journal.

New attempts follow the rate at which an instance answers; see `InFlightLimit`.
"""

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple, Protocol

import msgspec
from msgspec.structs import replace

from trypact_coordinator.core.enum_members import TRY
from trypact_coordinator.core.events import (
    Answer,
    Answered,
    DatabaseChosen,
    Ok,
    Pending,
    Refused,
    Retry,
    Unknown,
)
from trypact_coordinator.core.policy import MILLISECOND
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import (
    BranchSpec,
    Decision,
    Failure,
    Operation,
    participant_of,
)
from trypact_coordinator.ports import Clock, Endpoint, LateAnswer, Transport
from trypact_coordinator.runtime.dispatch.circuit_breaker import CircuitBreaker, CircuitState
from trypact_coordinator.runtime.dispatch.in_flight_limit import InFlightLimit
from trypact_coordinator.runtime.load import Load
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.runtime.stats import (
    FAILED,
    SERIES_ERRORS,
    SERIES_OK,
    SERIES_REFUSED,
    Attempts,
    RuntimeStats,
)


class Route(Protocol):
    """The endpoints of one participant."""

    def next_endpoint(self, now: int, branch: BranchSpec | None = None) -> Endpoint | None:
        """Return the next endpoint that serves a branch; None if no such instance may be called."""
        ...

    def live(self, now: int, branch: BranchSpec | None = None) -> Sequence[Endpoint]:
        """Return the endpoints of the instances that send heartbeats, and serve a branch."""
        ...

    def has_address(self, address: str) -> bool:
        """Return whether an instance with a valid credential is registered at an address."""
        ...

    def on_unreachable(self, endpoint: Endpoint) -> None:
        """Avoid an endpoint until the next heartbeat of its instance."""
        ...


class Routes(Protocol):
    """The endpoints of all participants."""

    def route(self, participant: str) -> Route | None:
        """Return the route of a participant, valid until it is removed; None if unregistered."""
        ...


# Above this number of endpoints of one action, those without calls in flight are removed.
INSTANCES_MAX = 64

# After a timeout or an overload, an instance gets one call in this time while others have capacity.
AVOID_MS = 5_000

# The share of the calls in flight, to a participant and to each instance, that retries can use.
RETRY_SHARE = 0.5

# From this share of the memory for transactions on, deliveries and retries behind a backlog are
# deferred. It is below the share at which admission control starts to reject transactions.
BACKLOG_MEMORY_SHARE = 0.25
# Long enough for the driver to remove the transaction of a deferred call from memory.
BACKLOG_DEFERRAL_MS = 10_000

# Further instances do not raise the calls in flight to a participant above this share of the active
# transactions. Otherwise one that hangs on many instances would make the coordinator reject all.
IN_FLIGHT_SHARE = 0.25

# The answers to calls that are not sent.
_QUEUE_FULL = Retry(0, "the participant's queue is full", Failure.QUEUE_FULL)
_QUEUE_TIMEOUT = Retry(0, "the call timed out in the participant's queue", Failure.QUEUE_FULL)
_NO_INSTANCE = Retry(0, "no instance of the participant is live", Failure.NO_INSTANCE)
# Replaces each answer of an instance after its removal.
_REMOVED = Unknown("the instance was removed during the call", Failure.UNREACHABLE)

# Receives the xid and the answer of each call.
AnswerHandler = Callable[[str, Answered], None]


class QueueStatus(msgspec.Struct, frozen=True, gc=False):
    """The state of one participant's queues."""

    in_flight: int
    queued: int
    breaker: CircuitState
    # The queued calls that are retries. New transactions do not wait for them.
    queued_retries: int = 0


class Traffic(NamedTuple):
    """The calls to one participant: in flight, and ended with and without a response."""

    in_flight: int
    responses: int
    failures: int


class ParticipantQueue:
    """The route and the actions of one participant, with its number of calls in flight."""

    def __init__(self, name: str, attempts: Attempts) -> None:
        self.name = name
        self.attempts = attempts
        # None until the participant has registered.
        self.route: Route | None = None
        # The number of its live instances at its last call, at least 1. It multiplies the limits.
        self.instances = 1
        self.in_flight = 0
        self.retries_in_flight = 0
        # The numbers of calls that have ended with and without a response.
        self.responses = 0
        self.failures = 0
        # The number of queued calls of all actions.
        self.queued = 0
        # Rotated, so that each action gets its share of the concurrency.
        self.queues: deque[ActionQueue] = deque()

    def has_capacity(self, concurrency: int) -> bool:
        """Whether fewer than so many calls for each instance are in flight."""
        return self.in_flight < concurrency * self.instances

    @property
    def circuit(self) -> CircuitState:
        """CLOSED if the circuits of all actions are closed."""
        states = {queue.breaker.state for queue in self.queues if not queue.database}
        worst_first = (CircuitState.OPEN, CircuitState.HALF_OPEN)
        return next((state for state in worst_first if state in states), CircuitState.CLOSED)


class ActionQueue:
    """The queued calls of one action in one database, and its circuit breaker."""

    def __init__(
        self, participant: ParticipantQueue, database: str, settings: RuntimeSettings
    ) -> None:
        self.database = database
        self.participant = participant
        self.instances: dict[Endpoint, InstanceCalls] = {}
        # In the order of their priority.
        self.retries: deque[Call] = deque()
        self.decided: deque[Call] = deque()
        self.new: deque[Call] = deque()
        # The latest call without a response.
        self.last_error = Unknown("")
        self.breaker = CircuitBreaker(
            settings.breaker_failures, settings.breaker_open_ms * MILLISECOND
        )

    def circuit_open(self, after_ms: int) -> Retry:
        """Return the answer to a call that the breaker defers, with the failure that opened it."""
        why = f"the circuit breaker is open; last error: {self.last_error.error}"
        return Retry(after_ms, why, self.last_error.failure)


class InstanceCalls:
    """The calls of one action that are in flight to one instance of its participant."""

    def __init__(self, endpoint: Endpoint, queue: ActionQueue, concurrency: int) -> None:
        self.endpoint = endpoint
        self.queue = queue
        self.in_flight = 0
        self.retries_in_flight = 0
        self.limit = InFlightLimit(concurrency)
        # When a handler last returned a result.
        self.worked_at = 0
        # 0 unless a call has ended with a timeout or an overload since then.
        self.avoided_until = 0
        self.is_removed = False

    def is_avoided(self, now: int) -> bool:
        """Whether the instance may be hung, and is not due for a call that shows it."""
        return bool(self.avoided_until) and (now < self.avoided_until or self.in_flight > 0)

    def on_timeout(self, now: int) -> None:
        """Send fewer calls after one has ended with a timeout or an overload."""
        self.limit.on_timeout(self.in_flight)
        self.avoided_until = now + AVOID_MS * MILLISECOND

    def has_capacity(self, is_retry: bool) -> bool:
        """Whether a further call may be sent."""
        if is_retry and self.retries_in_flight >= self.limit.calls * RETRY_SHARE:
            return False
        return self.in_flight < self.limit.calls


class Dispatcher:
    """Sends the core's calls; each gets exactly one answer, in a later turn of the event loop.

    Args:
        transport: sends a call to an endpoint.
        routes: the endpoints of participants.
        clock: the journal's time.
        settings: limits of the queues.
        stats: counts the result of each call.
        load: the memory that transactions use.
        defer: runs a function in a later turn of the event loop.
        on_answer: called with the answer of each call, and with late answers.
        is_outstanding: whether a call that was queued must still be sent.
        on_reconnect: called with a participant's name when it answers after its circuit was open.
        may_send: whether this coordinator has its lease; otherwise calls are queued until `resume`.
    """

    def __init__(
        self,
        transport: Transport,
        routes: Routes,
        clock: Clock,
        settings: RuntimeSettings,
        stats: RuntimeStats,
        load: Load,
        defer: Callable[[Callable[[], None]], object],
        on_answer: AnswerHandler,
        is_outstanding: Callable[[Call], bool],
        on_reconnect: Callable[[str], None],
        may_send: Callable[[], bool],
    ) -> None:
        self._transport = transport
        self._routes = routes
        self._clock = clock
        self._settings = settings
        self._stats = stats
        self._load = load
        self._defer = defer
        self._on_answer = on_answer
        self._is_outstanding = is_outstanding
        self._on_reconnect = on_reconnect
        self._may_send = may_send
        # Whether `may_send` has kept calls in the queues.
        self._is_paused = False
        # Maximum calls in flight for each instance, and the maximum of new ones among them.
        self._concurrency = 0
        self._new_concurrency = 0
        # The number of instances of a participant that multiply these.
        self._instances_max = 0
        self.share_concurrency(1)
        self._participants: dict[str, ParticipantQueue] = {}
        self._queues: dict[tuple[str, str], ActionQueue] = {}

    def share_concurrency(self, coordinators: int) -> None:
        """Divide the maximum calls in flight to an instance by the number of coordinators."""
        settings = self._settings
        self._concurrency = max(settings.participant_concurrency // coordinators, 1)
        reserved = settings.participant_reserved // coordinators
        self._new_concurrency = max(self._concurrency - reserved, 1)
        in_flight_max = int(settings.max_active_transactions * IN_FLIGHT_SHARE)
        self._instances_max = in_flight_max // self._concurrency

    def dispatch(self, calls: Sequence[Call]) -> None:
        """Send calls, or queue them until their participant has capacity."""
        now = self._clock.now()
        may_send = self._may_send()
        self._is_paused |= not may_send
        for call in calls:
            key = (call.branch.action, call.database)
            queue = self._queues.get(key) or self._add_queue(*key)
            participant = queue.participant
            # Separate limits: many new calls must not cause rejections of decided ones.
            if _is_new(call):
                waiting, concurrency = queue.new, self._new_concurrency
            else:
                waiting = queue.retries if _is_retry(call) else queue.decided
                concurrency = self._concurrency
            has_capacity = may_send and not waiting and participant.has_capacity(concurrency)
            if has_capacity and self._send(queue, call, now):
                continue
            is_unadmitted = call.operation is Operation.DELIVER or waiting is queue.retries
            if is_unadmitted and self._must_defer_backlog(queue, waiting, call):
                answer = replace(_QUEUE_FULL, after_ms=BACKLOG_DEFERRAL_MS)
                if queue.breaker.state is not CircuitState.CLOSED:
                    answer = queue.circuit_open(BACKLOG_DEFERRAL_MS)
                self._defer_call(participant, call, answer)
            elif len(waiting) < self._settings.participant_queue_max:
                waiting.append(call)
                participant.queued += 1
            else:
                self._defer_call(participant, call, _QUEUE_FULL)

    def _must_defer_backlog(self, queue: ActionQueue, waiting: deque[Call], call: Call) -> bool:
        """Whether memory is scarce, and the action has an open circuit or a long queue.

        Only a long queue defers a pivot, because its initiator and all reservations wait for it.
        """
        is_open = queue.breaker.state is not CircuitState.CLOSED and not call.branch.pivot
        has_backlog = is_open or len(waiting) >= self._concurrency
        return has_backlog and self._load.memory_use(self._settings) >= BACKLOG_MEMORY_SHARE

    def resume(self) -> None:
        """Send the calls that were queued because `may_send` was false."""
        if self._is_paused:
            self._is_paused = False
            for participant in self._participants.values():
                self._send_queued(participant)

    def queue_status(self, participant: str) -> QueueStatus:
        """Return the state of a participant's queues."""
        status = self._participant(participant)
        retries = sum(len(queue.retries) for queue in status.queues)
        return QueueStatus(status.in_flight, status.queued, status.circuit, retries)

    def traffic(self) -> dict[str, Traffic]:
        """Return the calls of each participant."""
        return {
            name: Traffic(each.in_flight, each.responses, each.failures)
            for name, each in self._participants.items()
        }

    def on_instances_removed(self, name: str) -> None:
        """End the calls to a participant's removed instances, so that they are retried.

        Also removes the empty queues of a participant that is no longer registered.
        """
        participant = self._participant(name)
        route = participant.route = self._routes.route(name)
        for queue in participant.queues:
            for endpoint in list(queue.instances):
                if route is None or not route.has_address(endpoint.address):
                    queue.instances.pop(endpoint).is_removed = True
                    self._transport.disconnect(endpoint)
        if route is None and not participant.queued:
            del self._participants[name], self._stats.attempts[name]
            self._queues = {
                a: q for a, q in self._queues.items() if q.participant is not participant
            }

    def _participant(self, name: str) -> ParticipantQueue:
        participant = self._participants.get(name)
        if participant is None:
            participant = ParticipantQueue(name, self._stats.attempts_for(name))
            self._participants[name] = participant
        return participant

    def _add_queue(self, action: str, database: str) -> ActionQueue:
        participant = self._participant(participant_of(action))
        queue = ActionQueue(participant, database, self._settings)
        participant.queues.append(queue)
        self._queues[action, database] = queue
        return queue

    def _send_queued(self, participant: ParticipantQueue) -> None:
        """Send queued calls while the participant has capacity, decided ones first."""
        if not self._may_send():
            self._is_paused = True
            return
        now = self._clock.now()
        participant.queues.rotate()
        for queue in participant.queues:
            self._send_while(queue, queue.retries, self._concurrency, now)
        for queue in participant.queues:
            self._send_while(queue, queue.decided, self._concurrency, now)
        for queue in participant.queues:
            self._send_while(queue, queue.new, self._new_concurrency, now)

    def _send_while(
        self, queue: ActionQueue, waiting: deque[Call], concurrency: int, now: int
    ) -> None:
        """Send the calls of one queue while the participant has capacity."""
        while waiting and queue.participant.has_capacity(concurrency):
            # A late answer to an earlier attempt may have made the call unnecessary.
            if self._is_outstanding(waiting[0]) and not self._send(queue, waiting[0], now):
                return
            waiting.popleft()
            queue.participant.queued -= 1

    def _send(self, queue: ActionQueue, call: Call, now: int) -> bool:
        """Send a call, or defer it; return False if it must wait for capacity."""
        participant, breaker, is_retry = queue.participant, queue.breaker, _is_retry(call)
        retries_max = self._concurrency * participant.instances * RETRY_SHARE
        if is_retry and participant.retries_in_flight >= retries_max:
            return False
        if call.operation is TRY:
            left_us = call.not_after - now
            if left_us <= 0:
                self._defer_call(participant, call, _QUEUE_TIMEOUT)
                return True
            is_deferrable = breaker.state is not CircuitState.CLOSED and _is_new(call)
            if is_deferrable and (wait_us := breaker.retry_in_us(now)):
                self._defer_call(participant, call, queue.circuit_open(wait_us // MILLISECOND + 1))
                return True
            left_ms = left_us // MILLISECOND or 1
            if left_ms < call.timeout_ms:
                call = replace(call, timeout_ms=left_ms)
        instance = self._next_instance(queue, call.branch, is_retry, now)
        if instance is None:
            answer = without_endpoint(participant.route, call.branch, now)
            if answer.failure is Failure.NO_HANDLER:
                # No response would close the circuit, which counts for the whole participant.
                breaker.succeeded()
            self._defer_call(participant, call, answer)
            return True
        if not instance.has_capacity(is_retry):
            return False
        participant.in_flight += 1
        instance.in_flight += 1
        if is_retry:
            participant.retries_in_flight += 1
            instance.retries_in_flight += 1
        self._transport.send(call, instance.endpoint, partial(self._on_sent_answer, instance, now))
        return True

    def _next_instance(
        self, queue: ActionQueue, branch: BranchSpec, is_retry: bool, now: int
    ) -> InstanceCalls | None:
        """Return the next instance with capacity, an avoided one last. Else any, or None."""
        participant = queue.participant
        if participant.route is None:
            participant.route = self._routes.route(participant.name)
            if participant.route is None:
                return None
        participant.instances = min(len(participant.route.live(now)), self._instances_max) or 1
        first = endpoint = participant.route.next_endpoint(now, branch)
        avoided = None
        while endpoint is not None:
            instance = queue.instances.get(endpoint) or self._add_instance(queue, endpoint)
            if instance.has_capacity(is_retry):
                if not instance.is_avoided(now):
                    return instance
                if avoided is None or instance.worked_at > avoided.worked_at:
                    avoided = instance
            endpoint = participant.route.next_endpoint(now, branch)
            if endpoint == first:
                return avoided or instance
        return None

    def _add_instance(self, queue: ActionQueue, endpoint: Endpoint) -> InstanceCalls:
        if len(queue.instances) >= INSTANCES_MAX:
            queue.instances = {k: each for k, each in queue.instances.items() if each.in_flight}
        # A database that hangs must leave capacity for the others.
        concurrency = (self._concurrency // 4 or 1) if queue.database else self._concurrency
        instance = InstanceCalls(endpoint, queue, concurrency)
        queue.instances[endpoint] = instance
        return instance

    def _on_sent_answer(
        self, instance: InstanceCalls, sent_at: int, call: Call, answer: Answer | LateAnswer
    ) -> None:
        """Process the answer of a call that was sent."""
        participant = instance.queue.participant
        if isinstance(answer, LateAnswer):
            # The call is not in flight any more, so `instance` may not be marked as removed.
            if participant.route and participant.route.has_address(instance.endpoint.address):
                late = Answered(call.branch.id, call.operation, call.attempt, answer.answer)
                self._on_answer(call.xid, late)
            return
        participant.in_flight -= 1
        instance.in_flight -= 1
        if _is_retry(call):
            participant.retries_in_flight -= 1
            instance.retries_in_flight -= 1
        now, result = self._clock.now(), SERIES_OK
        if instance.is_removed:
            answer = _REMOVED
        else:
            self._update_limits(instance, answer, now)
        if type(answer) is Ok:
            participant.attempts[call.operation, Ok] += 1
        elif type(answer) is not DatabaseChosen:
            has_failed = type(answer) is Refused and answer.failed
            participant.attempts[call.operation, FAILED if has_failed else type(answer)] += 1
            result = _series_position(call, answer)
        if type(answer) is not DatabaseChosen:
            self._stats.on_call(call.transaction_name, call.branch.action, result, now - sent_at)
        self._on_answer(call.xid, Answered(call.branch.id, call.operation, call.attempt, answer))
        if participant.queued:
            self._send_queued(participant)

    def _update_limits(self, instance: InstanceCalls, answer: Answer, now: int) -> None:
        """Update the circuit breaker and the limit of calls in flight after an answer."""
        queue, limit = instance.queue, instance.limit
        # An error of a handler is a response too, and proves that the participant works.
        if type(answer) is Unknown and not answer.responded:
            queue.breaker.failed(now)
            queue.last_error = answer
            queue.participant.failures += 1
            instance.on_timeout(now)
            serves_others = queue.database and answer.failure is Failure.DATABASE_UNAVAILABLE
            if answer.unavailable and not serves_others and queue.participant.route is not None:
                queue.participant.route.on_unreachable(instance.endpoint)
            return
        queue.participant.responses += 1
        if type(answer) is Retry and answer.failure is Failure.OVERLOADED:
            instance.on_timeout(now)
        elif limit.calls < self._concurrency:
            limit.on_response()
        if type(answer) is not Retry:
            instance.worked_at, instance.avoided_until = now, 0
        if queue.breaker.failures and queue.breaker.succeeded():
            for other in queue.participant.queues:
                other.breaker.succeeded()
            self._on_reconnect(queue.participant.name)

    def _defer_call(self, participant: ParticipantQueue, call: Call, answer: Retry) -> None:
        """Answer a call that was not sent, in a later turn of the event loop."""
        participant.attempts[call.operation, None] += 1
        self._stats.on_call(call.transaction_name, call.branch.action, SERIES_ERRORS, None)
        answered = Answered(call.branch.id, call.operation, call.attempt, answer)
        self._defer(partial(self._on_answer, call.xid, answered))


def without_endpoint(route: Route | None, branch: BranchSpec, now: int) -> Retry:
    """Return the answer to a call for which a route has no endpoint."""
    if route is None or not route.live(now):
        return _NO_INSTANCE
    return Retry(0, not_served(branch), Failure.NO_HANDLER)


def not_served(branch: BranchSpec) -> str:
    """Describe a branch whose participant has only live instances with other actions or kinds."""
    return f"no live instance serves {branch.action} ({branch.kind.name.lower()})"


def _is_new(call: Call) -> bool:
    """Whether the transaction can still be cancelled instead; false once a pivot was sent."""
    return call.operation is TRY and call.decision is Decision.UNDECIDED and not call.branch.pivot


def _series_position(call: Call, answer: Answer) -> int:
    """Return how the traffic counts an answer other than Ok. Only a Try may be refused."""
    if type(answer) is Refused and call.operation is TRY and not answer.failed:
        return SERIES_REFUSED
    return SERIES_OK if type(answer) is Pending else SERIES_ERRORS


def _is_retry(call: Call) -> bool:
    """Whether the call repeats an operation that no deadline ends."""
    return call.attempt > 1 and not _is_new(call)
