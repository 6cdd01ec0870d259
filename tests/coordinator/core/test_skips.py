"""The result of a skip, from the answer of a fence to the journal."""

import json
from itertools import pairwise

import pytest
from msgspec.structs import replace
from trypact._shared.protocol.limits import TIMELINE_ENTRIES_MAX
from trypact_coordinator.core.events import (
    DecideCommand,
    Inspected,
    Ok,
    PauseCommand,
    ResumeCommand,
    SkipCommand,
    SkippedRow,
    Unknown,
)
from trypact_coordinator.core.sentences import skip_advice
from trypact_coordinator.core.transaction import (
    BranchSpec,
    BranchState,
    Decision,
    Failure,
    FenceStatus,
    Kind,
    Operation,
    SkipResult,
)
from trypact_coordinator.ports import FencePage, Skip
from trypact_coordinator.runtime.reconciliation.fences import Found, Reading
from trypact_coordinator.transport.fence_wire import answer_of_body

from tests.coordinator.server.scenario import MONEY, POINTS, STOCK, Scenario

F, R = FenceStatus, SkipResult
CANCEL = DecideCommand("ada", "test", Decision.CANCEL)


def skip(scenario: Scenario, row: SkippedRow, branch_id: str = "stock") -> SkipResult | None:
    return scenario.apply(SkipCommand("ada", "test", branch_id, row=row)).tx.skip_result(branch_id)


@pytest.mark.parametrize(
    ("row", "result"),
    [
        (SkippedRow(True, F.TRIED), R.NOT_APPLIED),
        (SkippedRow(True, F.TRIED, may_be_cleaned=True), R.NOT_APPLIED),
        (SkippedRow(False, F.CONFIRMED), R.ALREADY_APPLIED),
        (SkippedRow(True, F.CONFIRM_PENDING), R.PENDING),
        (SkippedRow(True, F.MISSING), R.NOT_TRIED),
        (SkippedRow(True, F.MISSING, may_be_cleaned=True), R.NO_RECORD),
        (SkippedRow(False, F.CANCELLED), R.CONTRADICTED),
        (SkippedRow(False, None), R.CONTRADICTED),
    ],
)
def test_skip_of_a_confirm_reports_its_row(row: SkippedRow, result: SkipResult) -> None:
    scenario = Scenario(STOCK).confirmed_tries()

    assert skip(scenario, row) is result
    advice = skip_advice(scenario.tx, scenario.tx.branches[0])
    assert advice.endswith("Nothing is to be corrected.") is (result is R.ALREADY_APPLIED)
    assert ("committed early" in advice) is (result is R.PENDING)


def test_skip_of_a_cancel_has_nothing_to_undo_unless_the_try_has_succeeded() -> None:
    scenario = Scenario(STOCK, MONEY).answers("stock", Operation.TRY, Ok()).apply(CANCEL)

    assert skip(scenario, SkippedRow(True, F.MISSING), "money") is R.NOTHING_TO_UNDO
    assert skip(scenario, SkippedRow(True, F.MISSING), "stock") is R.NOT_TRIED


def test_skip_stays_contradicted_when_a_message_was_delivered_after_a_cancel() -> None:
    scenario = Scenario(STOCK, POINTS).apply(CANCEL).apply(Inspected((("points", F.DELIVERED),)))
    assert scenario.tx.stuck

    for _ in range(2):
        assert skip(scenario, SkippedRow(False, F.DELIVERED), "points") is R.CONTRADICTED
        assert not scenario.tx.stuck


@pytest.mark.parametrize(
    ("row", "state"),
    [
        (SkippedRow(False, F.CONFIRMED), BranchState.CONFIRMED),
        # A participant with a fence of its own may take a closed row for a success.
        (SkippedRow(True, F.TRIED), BranchState.SKIPPED),
    ],
)
def test_skip_follows_the_row_when_an_ok_arrives_first(row: SkippedRow, state: BranchState) -> None:
    scenario = Scenario(STOCK).confirmed_tries().answers("stock", Operation.CONFIRM, Ok())

    assert skip(scenario, row)
    assert scenario.tx.branches[0].state is state


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (SkippedRow(True, F.TRIED), SkippedRow(True, F.TRIED)),
        (None, SkippedRow(False, F.CONFIRMED)),
    ],
)
def test_repeated_skip_names_the_operator_who_may_have_corrected_the_data(
    first: SkippedRow | None, second: SkippedRow
) -> None:
    scenario = Scenario(STOCK, MONEY).confirmed_tries()
    scenario.apply(SkipCommand("bob", "test", "stock", row=first))

    skip(scenario, second, "stock")
    skip(scenario, second, "money")

    stock, money = (skip_advice(scenario.tx, each) for each in scenario.tx.branches)
    assert "But bob had skipped this branch before" in stock
    assert "had skipped" not in money


def test_skip_of_a_timer_is_not_lost_when_cleanup_precedes_the_end_of_its_delay() -> None:
    day_us = 86_400_000_000
    scenario = Scenario(replace(POINTS, delay_ms=30 * day_us // 1_000))
    skip(scenario, SkippedRow(True, F.MISSING), "points")
    now = scenario.now + 8 * day_us
    page = FencePage(rows=(), now=now, cleaned_until=now - 7 * day_us, next_cursor="")
    branches = [(scenario.tx, scenario.tx.branches[0])]

    reading = Reading()
    reading.add(branches, Found({"": page}, {}, is_complete=True), now)

    assert (reading.cleaned, reading.statuses) == (branches, {})


def test_pause_delays_the_messages_that_follow_a_skip() -> None:
    scenario = Scenario(STOCK, replace(POINTS, after=("stock",))).confirmed_tries()
    scenario.apply(PauseCommand("ada", "test"))

    skip(scenario, SkippedRow(True, F.TRIED))

    assert not scenario.tx.branches[1].in_flight
    assert scenario.apply(ResumeCommand("ada", "test")).tx.branches[1].in_flight


@pytest.mark.parametrize(
    ("kind", "operation"), [(Kind.SAGA, Operation.TRY), (Kind.MESSAGE, Operation.DELIVER)]
)
def test_skip_of_waiting_branches_keeps_the_order_of_the_others(
    kind: Kind, operation: Operation
) -> None:
    pivot = BranchSpec(id="pay", kind=Kind.SAGA, action="bank.pay", pivot=True)
    chain = [
        BranchSpec(id=name, kind=kind, action=f"shop.{name}", after=(previous,))
        for previous, name in pairwise(("pay", "pack", "reward", "label", "ship"))
    ]
    scenario = Scenario(pivot, *chain).answers("pay", Operation.TRY, Ok())

    for name in ("reward", "label"):
        skip(scenario, SkippedRow(True, F.MISSING), name)

    assert not scenario.tx.branches[-1].in_flight
    assert scenario.answers("pack", operation, Ok()).tx.branches[-1].in_flight


def test_full_timeline_keeps_the_result_of_a_skip() -> None:
    scenario = Scenario(STOCK, MONEY).confirmed_tries()

    for number in range(2 * TIMELINE_ENTRIES_MAX):
        scenario.apply((ResumeCommand if number % 2 else PauseCommand)("ada", "test"))
        if number == TIMELINE_ENTRIES_MAX:
            skip(scenario, SkippedRow(True, F.TRIED))

    assert scenario.tx.skip_result("stock") is R.NOT_APPLIED
    assert len(scenario.tx.timeline) <= TIMELINE_ENTRIES_MAX


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        ({"closed": True, "previous_status": "MISSING"}, SkippedRow(True, F.MISSING)),
        ({"closed": False, "previous_status": None}, SkippedRow(False, None)),
        ({"closed": True, "previous_status": None}, Failure.INVALID_ANSWER),
        ({"closed": False, "previous_status": "DONE"}, Failure.INVALID_ANSWER),
        ({}, Failure.INVALID_ANSWER),
    ],
)
def test_skip_over_http_needs_a_valid_answer(answer: dict[str, object], expected: object) -> None:
    request = Skip("a", "x", "b", "a.do", Kind.TCC, Operation.CONFIRM)
    body = {"now_us": 1, "cleaned_until_us": 0, **answer}

    found = answer_of_body(request, json.dumps(body).encode())

    assert (found.failure if isinstance(found, Unknown) else found.row) == expected
