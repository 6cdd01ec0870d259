"""Dispatcher: limits, order and results of calls."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace
from trypact_coordinator.core.events import Answer, Answered, Ok, Refused, Retry, Unknown
from trypact_coordinator.core.policy import MILLISECOND, Policy
from trypact_coordinator.core.state_machine import OUTSTANDING_OPERATION
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import (
    AnswerKind,
    Branch,
    Decision,
    Entry,
    EntryKind,
    Failure,
    HandlerException,
    Operation,
    Role,
    State,
    Transaction,
)
from trypact_coordinator.journal.memory import MemoryJournal
from trypact_coordinator.journal_conformance.sample_transactions import full_transaction
from trypact_coordinator.ports import Endpoint, LateAnswer
from trypact_coordinator.runtime.dispatch.dispatcher import (
    AVOID_MS,
    NEW_QUEUES_MAX,
    UNRESPONSIVE_FAILURES,
    Dispatcher,
)
from trypact_coordinator.runtime.dispatch.in_flight_limit import CALLS_MIN, InFlightLimit
from trypact_coordinator.runtime.dispatch.pacing import Pacing, Sender
from trypact_coordinator.runtime.dispatch.rate_limits import RateLimits
from trypact_coordinator.runtime.dispatch.refusal_rates import RefusalRates
from trypact_coordinator.runtime.load import Load
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.runtime.stats import FAILED, RuntimeStats

from tests.coordinator.runtime.scripted import SECOND, HandClock, HandTransport, branch, call

DEADLINE_AT = 60 * SECOND
SETTINGS = RuntimeSettings(participant_concurrency=4, probe_interval_ms=0)


class Route:
    """A route with the given endpoints, in turn."""

    def __init__(self, *endpoints: str) -> None:
        self.endpoints = list(endpoints)
        self.unreachable: list[str] = []
        self.live_count = 1

    def live(self, now: int) -> list[Endpoint]:
        return [Endpoint(address) for address in self.endpoints[: self.live_count]]

    def next_endpoint(self, now: int, branch: object = None, after: str = "") -> Endpoint | None:
        if not self.endpoints:
            return None
        if after:
            return Endpoint((2 * self.endpoints)[self.endpoints.index(after) + 1])
        self.endpoints.append(self.endpoints.pop(0))
        return Endpoint(self.endpoints[-1])

    def same_endpoint(
        self, now: int, branch: object, tried: Endpoint, is_leaving: bool
    ) -> Endpoint | None:
        return tried if tried.address in self.endpoints else None

    def has_address(self, address: str) -> bool:
        return address in self.endpoints

    def on_unreachable(self, endpoint: Endpoint) -> None:
        self.unreachable.append(endpoint.address)


class Routes:
    """Where each participant is."""

    def __init__(self) -> None:
        self.routes = {"inventory": Route("i:1"), "coupon": Route("c:1")}

    def route(self, participant: str) -> Route | None:
        return self.routes.get(participant)


class Bench:
    """A dispatcher whose dependencies the test controls."""

    def __init__(self, settings: RuntimeSettings = SETTINGS) -> None:
        self.clock = HandClock()
        self.transport = HandTransport()
        self.routes = Routes()
        self.deferred: list[Callable[[], None]] = []
        self.answers: list[Answered] = []
        self.stats = RuntimeStats()
        self.load = Load()
        self.reconnected: list[str] = []
        self.answered_late: set[str] = set()
        self.may_send = True
        # The result of the previous attempt of each call.
        self.exception: HandlerException | None = None
        self.previous_answer = AnswerKind.UNKNOWN
        self._calls: dict[str, Call] = {}
        self.dispatcher = Dispatcher(
            self.transport,
            self.routes,
            self.clock,
            settings,
            self.stats,
            RefusalRates(lambda _action: True),
            self.load,
            lambda _seconds, function: self.deferred.append(function),
            lambda _xid, answered: self.answers.append(answered),
            self._transaction,
            self.reconnected.append,
            lambda: self.may_send,
            self._without_limits,
        )

    def _without_limits(self, sender: Sender) -> Pacing:
        limits = RateLimits({}, MemoryJournal().objects)
        return Pacing(limits, sender, None, self.clock, Policy(), self._transaction, print, bool)

    def dispatch(
        self,
        operation: Operation,
        branch_id: str = "b",
        action: str = "inventory.reserve",
        attempt: int = 1,
    ) -> None:
        self.submit(replace(call(operation, branch_id, action=action), attempt=attempt))

    def submit(self, new: Call) -> None:
        self._calls[new.branch_id] = new
        self.dispatcher.dispatch([new])

    def _transaction(self, xid: str) -> Transaction:
        """Return a transaction that waits for all calls without a late answer."""
        states = {operation: state for state, operation in OUTSTANDING_OPERATION.items()}
        branches = tuple(
            Branch(each.branch, Role.TCC, states[each.operation], each.attempt, in_flight=True)
            for each in self._calls.values()
            if each.branch_id not in self.answered_late
        )
        return replace(
            full_transaction(),
            branches=tuple(replace(each, last_exception=self.exception) for each in branches),
            timeline=tuple(
                Entry(
                    0, EntryKind.ANSWERED, each.spec.id, Operation.TRY, answer=self.previous_answer
                )
                for each in branches
            ),
            state=State.TRYING,
            decided_at=0,
            deadline_at=DEADLINE_AT,
        )

    def limit_instances(self, calls: int) -> dict[str, InFlightLimit]:
        """Limit the calls of inventory.reserve to each instance."""
        queue = self.dispatcher._add_queue("inventory.reserve", "")
        limits = {}
        for endpoint in ("i:1", "i:2"):
            instance = self.dispatcher._add_instance(queue, Endpoint(endpoint))
            instance.limit.calls = calls
            limits[endpoint] = instance.limit
        return limits

    def run_deferred(self) -> None:
        while self.deferred:
            self.deferred.pop(0)()

    def sent_ids(self) -> list[str]:
        return [call.branch_id for call in self.transport.sent]


@pytest.mark.parametrize("state", ["healthy", "full", "failing", "retried"])
def test_first_confirm_prefers_the_instance_of_its_try_unless_that_cannot_serve(state: str) -> None:
    bench = Bench()
    route = bench.routes.routes["inventory"] = Route("i:1", "i:2")
    route.live_count = 2
    limits = bench.limit_instances(4)
    bench.dispatch(Operation.TRY)
    bench.transport.answer(Unknown("timeout") if state == "failing" else Ok())
    if state == "full":
        limits["i:1"].calls = 0

    bench.dispatch(Operation.CONFIRM, attempt=2 if state == "retried" else 1)

    assert bench.transport.endpoints == ["i:1", "i:1" if state == "healthy" else "i:2"]


@pytest.mark.parametrize(
    ("answer", "expected"), [(AnswerKind.UNKNOWN, "i:2"), (AnswerKind.PENDING, "i:1")]
)
def test_confirm_follows_a_retried_try_but_not_a_poll(answer: AnswerKind, expected: str) -> None:
    bench = Bench()
    bench.routes.routes["inventory"] = Route("i:1", "i:2")
    bench.previous_answer = answer
    for attempt in (1, 2):
        bench.dispatch(Operation.TRY, attempt=attempt)
        bench.transport.answer(Ok())

    bench.dispatch(Operation.CONFIRM)

    assert bench.transport.endpoints == ["i:1", "i:2", expected]


def test_dispatcher_multiplies_its_limit_by_the_live_instances() -> None:
    bench = Bench()
    route = bench.routes.routes["inventory"] = Route("i:1", "i:2", "i:3")
    route.live_count = 3
    bench.dispatcher.share_concurrency(2)

    for number in range(8):
        bench.dispatch(Operation.CONFIRM, f"b{number}")

    status = bench.dispatcher.queue_status("inventory")
    assert (status.in_flight, status.queued) == (3 * SETTINGS.participant_concurrency // 2, 2)


def test_dispatcher_returns_participant_answer() -> None:
    bench = Bench()
    bench.dispatch(Operation.TRY)
    assert bench.transport.endpoints[0] == "i:1"
    bench.transport.answer(Ok(b"r"))
    assert bench.answers == [Answered("b", Operation.TRY, 1, Ok(b"r"), 6 * SECOND)]


def test_coordinators_share_the_concurrency_of_a_participant() -> None:
    bench = Bench()
    bench.dispatcher.share_concurrency(2)
    for operation in (Operation.TRY, Operation.CONFIRM):
        for number in range(3):
            bench.dispatch(operation, f"{operation.name}{number}")
    assert bench.sent_ids() == ["TRY0", "TRY1"]


def test_confirm_and_cancel_are_sent_before_new_tries() -> None:
    bench = Bench()
    for number in range(4):
        bench.dispatch(Operation.CONFIRM, f"confirm{number}")
    bench.dispatch(Operation.TRY, "try")
    bench.dispatch(Operation.CANCEL, "cancel")
    bench.transport.answer(Ok())
    assert bench.sent_ids()[-1] == "cancel"


def test_participant_at_its_limit_does_not_delay_others() -> None:
    bench = Bench()
    for number in range(5):
        bench.dispatch(Operation.TRY, f"try{number}")
    bench.dispatch(Operation.TRY, "other", "coupon.use")
    assert bench.sent_ids()[-1] == "other"


def test_queued_try_is_not_sent_after_the_deadline() -> None:
    bench = Bench()
    for number in range(5):
        bench.dispatch(Operation.TRY, f"try{number}")
    bench.clock.us = DEADLINE_AT
    bench.transport.answer(Ok())
    bench.run_deferred()
    assert "try4" not in bench.sent_ids()
    assert [(a.branch_id, type(a.answer)) for a in bench.answers] == [("try0", Ok), ("try4", Retry)]


def test_timeout_of_a_queued_try_starts_when_it_is_sent() -> None:
    bench = Bench()
    for number in range(5):
        bench.dispatch(Operation.TRY, f"try{number}")
    bench.clock.us = 30 * SECOND
    for _ in range(5):
        bench.transport.answer(Unknown("no answer"))
    last = bench.transport.sent[-1]
    assert (last.timeout_ms, last.not_after) == (5_000, 35 * SECOND)
    assert bench.answers[-1].not_after == last.not_after


def test_error_of_handler_is_a_response() -> None:
    bench = Bench()
    for _ in range(3 * UNRESPONSIVE_FAILURES):
        bench.dispatch(Operation.CONFIRM)
        bench.transport.answer(Unknown("KeyError", Failure.HANDLER_FAILED))
    assert not bench.dispatcher.queue_status("inventory").is_unresponsive


def test_unresponsive_action_delays_no_calls_of_other_actions() -> None:
    bench = Bench()
    for _ in range(UNRESPONSIVE_FAILURES):
        bench.dispatch(Operation.TRY, "hanging", "inventory.count")
        bench.transport.answer(Unknown("DEADLINE_EXCEEDED"))
    assert bench.dispatcher.queue_status("inventory").is_unresponsive

    bench.dispatch(Operation.TRY, "healthy", "inventory.reserve")
    bench.run_deferred()
    assert bench.sent_ids()[-1] == "healthy"


def test_response_ends_the_outage_of_all_actions() -> None:
    bench = Bench()
    for action in ("inventory.count", "inventory.reserve"):
        for _ in range(UNRESPONSIVE_FAILURES):
            bench.dispatch(Operation.TRY, "b", action)
            bench.transport.answer(Unknown("UNAVAILABLE"))
    bench.dispatch(Operation.CANCEL, "probe", "inventory.count")
    bench.transport.answer(Ok())
    assert not bench.dispatcher.queue_status("inventory").is_unresponsive
    assert bench.reconnected == ["inventory"]


def test_queued_calls_of_a_participant_are_sent_in_turn_by_action() -> None:
    bench = Bench()
    for number in range(4):
        bench.dispatch(Operation.CONFIRM, f"busy{number}", "inventory.count")
    for number in range(3):
        bench.dispatch(Operation.CONFIRM, f"count{number}", "inventory.count")
    bench.dispatch(Operation.CONFIRM, "reserve", "inventory.reserve")
    for _ in range(2):
        bench.transport.answer(Unknown("DEADLINE_EXCEEDED"))
    assert set(bench.sent_ids()[-2:]) == {"count0", "reserve"}


def test_late_answer_is_returned_and_frees_no_capacity() -> None:
    bench = Bench()
    bench.dispatch(Operation.CONFIRM)
    done = bench.transport.callbacks[0]
    bench.transport.answer(Unknown("DEADLINE_EXCEEDED"))
    done(LateAnswer(Ok()))
    assert bench.answers[-1] == Answered("b", Operation.CONFIRM, 1, Ok())
    assert bench.dispatcher.queue_status("inventory").in_flight == 0


def test_queued_call_is_not_sent_after_a_late_answer() -> None:
    bench = Bench()
    for number in range(6):
        bench.dispatch(Operation.CONFIRM, f"confirm{number}")
    bench.answered_late.add("confirm4")
    bench.transport.answer(Ok())
    assert bench.sent_ids()[-2:] == ["confirm3", "confirm5"]
    assert bench.dispatcher.queue_status("inventory").queued == 0


def test_retry_after_an_exception_goes_to_the_next_instance_with_capacity() -> None:
    bench = Bench()
    bench.routes.routes["inventory"] = route = Route("i:1", "i:2", "i:3")
    route.live_count = 3
    bench.limit_instances(calls=4)
    bench.exception = HandlerException(instance="i:1")
    for number in range(3):
        bench.dispatch(Operation.CONFIRM, f"confirm{number}", attempt=2)
    assert bench.transport.endpoints == ["i:2", "i:2", "i:3"]


def test_calls_skip_an_instance_at_its_limit() -> None:
    bench = Bench()
    bench.routes.routes["inventory"] = Route("i:1", "i:2")
    limits = bench.limit_instances(calls=1)
    for number in range(3):
        bench.dispatch(Operation.CONFIRM, f"confirm{number}")
    assert sorted(bench.transport.endpoints) == ["i:1", "i:2"]
    assert bench.dispatcher.queue_status("inventory").queued == 1
    limits["i:2"].calls = 2
    bench.dispatcher.resume()
    assert bench.transport.endpoints[-1] == "i:2"


@pytest.mark.parametrize(
    "failure", [Unknown("timeout"), Retry(0, "busy", Failure.OVERLOADED)], ids=["timeout", "busy"]
)
def test_hung_instance_gets_one_call_at_a_time_until_it_answers(failure: Answer) -> None:
    bench = Bench()
    bench.routes.routes["inventory"] = Route("hung", "healthy")
    bench.dispatch(Operation.CONFIRM)
    bench.transport.answer(failure)

    def calls_to_hung() -> int:
        before = len(bench.transport.endpoints)
        for _ in range(2):
            bench.dispatch(Operation.CONFIRM)
        return bench.transport.endpoints[before:].count("hung")

    def answer_all() -> None:
        while bench.dispatcher.queue_status("inventory").in_flight:
            bench.transport.answer(Ok())

    assert calls_to_hung() == 0
    answer_all()
    bench.clock.us += AVOID_MS * MILLISECOND
    assert (calls_to_hung(), calls_to_hung()) == (1, 0)
    answer_all()
    assert (calls_to_hung(), calls_to_hung()) == (1, 1)


def test_overload_of_an_instance_lowers_its_limit() -> None:
    bench = Bench()
    bench.routes.routes["inventory"] = Route("i:1", "i:2")
    limits = bench.limit_instances(calls=4 * CALLS_MIN)
    for answer in (Retry(0, "the office is closed"), Retry(0, "busy", Failure.OVERLOADED)):
        bench.dispatch(Operation.TRY)
        bench.transport.answer(answer)

    assert sorted(limit.calls for limit in limits.values()) == [2 * CALLS_MIN, 4 * CALLS_MIN]
    assert not bench.dispatcher.queue_status("inventory").is_unresponsive


@pytest.mark.parametrize(
    "decided",
    [
        replace(call(), branch=replace(branch("pivot"), pivot=True)),
        replace(call(branch_id="after the pivot"), decision=Decision.CONFIRM),
    ],
    ids=lambda call: call.branch_id,
)
def test_pivot_and_later_tries_are_sent_like_decided_calls(decided: Call) -> None:
    bench = Bench()
    for number in range(5):
        bench.dispatch(Operation.TRY, f"try{number}")
    bench.submit(decided)
    bench.transport.answer(Ok())
    assert bench.sent_ids()[-1] == decided.branch_id


def test_participant_is_called_only_with_registered_instance() -> None:
    bench = Bench()
    late = Route()
    bench.dispatch(Operation.TRY, "before", "points.add")
    bench.routes.routes["points"] = late
    bench.dispatch(Operation.TRY, "nowhere", "points.add")
    late.endpoints.append("p:1")
    bench.dispatch(Operation.TRY, "there", "points.add")
    bench.run_deferred()

    assert bench.sent_ids() == ["there"]
    assert [answered.branch_id for answered in bench.answers] == ["before", "nowhere"]


def test_call_to_unregistered_participant_is_retried() -> None:
    bench = Bench()
    bench.dispatch(Operation.CONFIRM, "b", "ghost.act")
    bench.run_deferred()
    assert bench.answers[0].answer == Retry(
        0, "no instance of the participant is live", Failure.NO_INSTANCE
    )


def test_queue_status_counts_calls_in_flight_and_queued() -> None:
    bench = Bench()
    for number in range(5):
        bench.dispatch(Operation.TRY, f"try{number}")
    status = bench.dispatcher.queue_status("inventory")
    assert (status.in_flight, status.queued) == (4, 1)
    assert replace(status, queued=0) == replace(
        bench.dispatcher.queue_status("coupon"), in_flight=4
    )


def test_calls_are_counted_by_result() -> None:
    bench = Bench()
    bench.dispatch(Operation.TRY)
    bench.transport.answer(Ok())
    for answer in (Refused("sold_out"), Refused("invalid payload", failed=True)):
        bench.dispatch(Operation.TRY)
        bench.transport.answer(answer)
    bench.dispatch(Operation.CONFIRM)
    bench.transport.answer(Unknown("UNAVAILABLE"))
    bench.dispatch(Operation.CONFIRM, "b", "ghost.act")
    counts = {
        (participant, *key): count
        for participant, attempts in bench.stats.attempts.items()
        for key, count in attempts.items()
        if count
    }
    assert counts == {
        ("inventory", Operation.TRY, Ok): 1,
        ("inventory", Operation.TRY, Refused): 1,
        ("inventory", Operation.TRY, FAILED): 1,
        ("inventory", Operation.CONFIRM, Unknown): 1,
        ("ghost", Operation.CONFIRM, None): 1,
    }


def test_calls_are_queued_without_a_valid_lease() -> None:
    bench = Bench()
    bench.dispatch(Operation.CONFIRM, "a")
    bench.may_send = False
    bench.dispatch(Operation.CONFIRM, "b")
    bench.transport.answer(Ok())
    assert [call.branch_id for call in bench.transport.sent] == ["a"]

    bench.may_send = True
    bench.dispatcher.resume()

    assert [call.branch_id for call in bench.transport.sent] == ["a", "b"]


@pytest.mark.parametrize(("memory_use", "queued"), [(0.24, 3), (0.25, 2)])
def test_dispatcher_defers_deliveries_behind_a_long_queue_when_memory_is_scarce(
    memory_use: float, queued: int
) -> None:
    bench = Bench()
    bench.dispatcher.share_concurrency(2)
    bench.load.active_bytes = int(memory_use * SETTINGS.active_bytes_max)

    for number in range(5):
        bench.dispatch(Operation.DELIVER, f"message{number}")
    bench.run_deferred()

    assert bench.dispatcher.queue_status("inventory").queued == queued
    deferred = [Retry(10_000, "the participant's queue is full", Failure.QUEUE_FULL)] * (3 - queued)
    assert [each.answer for each in bench.answers] == deferred


@pytest.mark.parametrize(("memory_use", "sent", "queued"), [(0.24, 4, 2), (0.25, 1, 1)])
def test_dispatcher_keeps_few_large_deliveries_when_memory_is_scarce(
    memory_use: float, sent: int, queued: int
) -> None:
    bench = Bench()
    bench.load.active_bytes = int(memory_use * SETTINGS.active_bytes_max)

    for number in range(6):
        small = call(Operation.DELIVER, f"message{number}")
        bench.submit(replace(small, branch=replace(small.branch, payload=b"x" * 256 * 1024)))
    bench.run_deferred()

    status = bench.dispatcher.queue_status("inventory")
    assert (status.in_flight, status.queued, len(bench.answers)) == (
        sent,
        queued,
        6 - sent - queued,
    )
    bench.transport.answer(Ok())
    assert len(bench.transport.sent) == sent + 1


def test_new_instance_gets_the_calls_that_wait_for_a_hung_one() -> None:
    bench = Bench()
    for number in range(5):
        bench.dispatch(Operation.CONFIRM, f"b{number}")
    route = bench.routes.routes["inventory"]
    route.endpoints, route.live_count = ["i:1", "i:2"], 2

    bench.dispatcher.resume()

    assert bench.transport.endpoints == ["i:1"] * 4 + ["i:2"]


def test_dispatcher_forgets_invented_databases_but_not_busy_ones() -> None:
    bench = Bench()
    for number in range(2):
        bench.submit(replace(call(branch_id=f"in flight {number}"), database="busy"))
    for number in range(NEW_QUEUES_MAX + 10):
        bench.submit(replace(call(), database=str(number)))
        bench.transport.answer(Ok(), -1)

    assert len(bench.dispatcher._queues["inventory.reserve"]) < 20
    bench.submit(replace(call(branch_id="next"), database="busy"))
    assert "next" not in bench.sent_ids()
    bench.transport.answer(Ok())
    assert "next" in bench.sent_ids()
