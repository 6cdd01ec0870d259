"""A long outage costs no more than a short one, because a waiting record does not grow."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace
from trypact._shared.protocol.limits import (
    REPEATED_ANSWERS_MAX,
    TIMELINE_ENTRIES_MAX,
    TIMEOUT_MS_MAX,
    TRY_HANDLER_FAILURES_MAX,
)
from trypact_coordinator.core.events import (
    Answer,
    Ok,
    PauseCommand,
    Pending,
    Reconnected,
    Recovered,
    Refused,
    ResumeCommand,
    Retry,
    RetryCommand,
    TimerFired,
    Unknown,
    WakeCommand,
)
from trypact_coordinator.core.state_machine import OUTSTANDING_OPERATION
from trypact_coordinator.core.step import freeze
from trypact_coordinator.core.transaction import (
    BranchSpec,
    Decision,
    EntryKind,
    Failure,
    HandlerException,
    Kind,
    current_exception,
)
from trypact_coordinator.journal.codec import encode_progress

from tests.coordinator.server.scenario import POINTS, POLICY, SECOND, SMS, STOCK, Scenario

DOWN = Unknown("refused", Failure.UNREACHABLE)
PIVOT = BranchSpec("pay", Kind.SAGA, "card.charge", pivot=True)


def fail(scenario: Scenario, answer: Answer) -> None:
    """Answer the next call of the only branch."""
    if not scenario.tx.branches[0].in_flight:
        scenario.now = max(scenario.now, scenario.tx.branches[0].due_at)
        scenario.apply(TimerFired())
    (branch,) = scenario.tx.branches
    scenario.answers(branch.spec.id, OUTSTANDING_OPERATION[branch.state], answer, 0.01)


def waiting(spec: BranchSpec, *answers: Answer) -> Scenario:
    scenario = Scenario(spec)
    if not scenario.tx.decided and not spec.pivot:
        scenario.tx = replace(scenario.tx, deadline_at=scenario.now + 365 * 86_400 * SECOND)
    for answer in answers:
        fail(scenario, answer)
    return scenario


def raises(number: int) -> Unknown:
    exception = HandlerException("KeyError", message=f"order {number:04}")
    return Unknown(f"error {number:04}", Failure.HANDLER_FAILED, exception=exception)


def in_turn(*answers: Answer) -> Callable[[Scenario, int], None]:
    return lambda scenario, number: fail(scenario, answers[number % len(answers)])


def restarts(scenario: Scenario, number: int) -> None:
    fail(scenario, DOWN)
    scenario.apply(Reconnected("coordinator", "is back", scenario.tx.branches[0].spec.participant))
    fail(scenario, DOWN)
    scenario.apply(Recovered(number + 2))


OUTAGES = {
    "down": in_turn(DOWN),
    "changing text": lambda scenario, number: fail(scenario, raises(number)),
    "refusal": in_turn(Refused("no")),
    "retry": in_turn(Retry(2_000, "busy", Failure.OVERLOADED)),
    "full queue": in_turn(Retry(10_000, "full", Failure.QUEUE_FULL)),
    "changing failure": in_turn(DOWN, Unknown("late", Failure.TIMED_OUT), Refused("no", True)),
    "some polls fail": in_turn(Pending(), DOWN),
    "restarts": restarts,
}


@pytest.mark.parametrize(
    ("spec", "first", "outage"),
    [
        *(pytest.param(POINTS, (), name, id=f"message, {name}") for name in OUTAGES),
        pytest.param(POINTS, (Pending(),), "changing text", id="pending message"),
        pytest.param(STOCK, (Ok(),), "restarts", id="confirm"),
        pytest.param(STOCK, (), "down", id="try"),
        pytest.param(STOCK, (Pending(),), "down", id="pending try"),
        pytest.param(PIVOT, (), "restarts", id="pivot"),
        pytest.param(replace(SMS, retry_for_ms=TIMEOUT_MS_MAX), (), "down", id="notice"),
    ],
)
def test_record_of_the_800th_retry_is_about_as_large_as_that_of_the_20th(spec, first, outage):
    scenario, sizes = waiting(spec, *first), {}

    for number in range(1, 801):
        OUTAGES[outage](scenario, number)
        if number in (20, 800):
            sizes[number] = len(encode_progress(scenario.tx))

    assert scenario.tx.is_open
    assert sizes[800] <= 1.2 * sizes[20]


@pytest.mark.parametrize("first", [(raises(0),) * 3, (Pending(), raises(0))], ids=["stuck", "poll"])
def test_repeated_failure_changes_only_the_branch(first):
    scenario = waiting(POINTS, *first)
    timeline = scenario.tx.timeline

    fail(scenario, raises(1))

    (branch,) = scenario.tx.branches
    assert scenario.tx.timeline == timeline
    assert (branch.attempt, branch.reason) == (len(first) + 1, "error 0001")
    assert current_exception(scenario.tx, branch).message == "order 0001"
    fail(scenario, Unknown("no details", Failure.HANDLER_FAILED))
    assert current_exception(scenario.tx, scenario.tx.branches[0]) is None


def test_timeline_ends_with_the_latest_kind_of_failure_and_with_the_result_of_a_retry():
    scenario = waiting(POINTS, *[DOWN] * 20)

    for answer in (raises(1), DOWN, raises(2), DOWN):
        fail(scenario, answer)
        assert scenario.tx.timeline[-1].detail == answer.error
    fail(scenario.apply(RetryCommand("ann", "repaired")), DOWN)

    kinds = [entry.kind for entry in scenario.tx.timeline[-2:]]
    assert kinds == [EntryKind.RETRY_REQUESTED, EntryKind.ANSWERED]


def test_timeline_has_the_result_of_an_operators_wake():
    scenario = waiting(POINTS, Pending(), DOWN, DOWN)

    fail(scenario.apply(WakeCommand("ann", "paid")), DOWN)

    kinds = [entry.kind for entry in scenario.tx.timeline[-2:]]
    assert kinds == [EntryKind.WOKEN, EntryKind.ANSWERED]


def test_transaction_keeps_the_time_of_its_closing_through_a_freeze():
    scenario = waiting(POINTS, Ok())
    closed_at = scenario.tx.closed_at
    scenario.now += SECOND
    scenario.tx = freeze(scenario.tx, "a bug", scenario.now, POLICY).transaction

    scenario.apply(ResumeCommand("ann", "fixed"))

    assert scenario.tx.due_at is None
    assert 0 < scenario.tx.closed_at == closed_at


def test_failed_handlers_spend_the_budget_of_a_try_after_a_long_outage():
    scenario = waiting(STOCK, *[DOWN] * 2 * REPEATED_ANSWERS_MAX)

    for number in range(TRY_HANDLER_FAILURES_MAX):
        assert not scenario.tx.decided
        fail(scenario, raises(number))

    assert scenario.tx.decision is Decision.CANCEL


def test_calls_of_an_outage_do_not_count_as_polls():
    scenario = waiting(POINTS, *[DOWN] * 50, Pending())

    assert scenario.tx.branches[0].due_at == scenario.now + 5 * SECOND
    fail(scenario, Pending())
    assert scenario.tx.branches[0].due_at == scenario.now + 10 * SECOND


def test_timeline_is_limited_and_keeps_its_beginning():
    scenario = waiting(POINTS)

    for _ in range(TIMELINE_ENTRIES_MAX):
        scenario.apply(PauseCommand("ann", "again")).apply(ResumeCommand("ann", "again"))

    kinds = [entry.kind for entry in scenario.tx.timeline]
    assert len(kinds) <= TIMELINE_ENTRIES_MAX
    assert (kinds[0], kinds[-1]) == (EntryKind.BEGUN, EntryKind.RESUMED)
    omitted = next(each.number for each in scenario.tx.timeline if each.kind is EntryKind.OMITTED)
    kept = kinds.count(EntryKind.PAUSED) + kinds.count(EntryKind.RESUMED)
    assert kept + omitted == 2 * TIMELINE_ENTRIES_MAX
