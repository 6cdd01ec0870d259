"""Transactions settle after a slowdown of their participant, with few calls for each operation."""

import re
from typing import Any

import pytest
from trypact_coordinator.core.events import Retry
from trypact_coordinator.ports import LateAnswer
from trypact_coordinator.runtime.dispatch.dispatcher import Dispatcher
from trypact_coordinator.runtime.dispatch.in_flight_limit import InFlightLimit
from trypact_coordinator.runtime.transactions.driver import Driver

from tests import detecting_seeds
from tests.coordinator.sim import slow_participants
from tests.coordinator.sim.oracle import OracleFailed
from tests.coordinator.sim.slow_participants import Slowdown

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("silent_log")]


def assert_detected(failure: str) -> None:
    """Run seeds until one fails with a message that matches the regular expression `failure`."""

    def is_detected(seed: int) -> bool:
        try:
            Slowdown(seed).run()
        except OracleFailed as error:
            return re.match(failure, str(error)) is not None
        return False

    detecting_seeds.assert_detected(is_detected, range(1, 201))


@pytest.mark.parametrize("seeds", [range(1, 5), pytest.param(range(5, 13), marks=pytest.mark.soak)])
def test_transactions_settle_after_a_slowdown_with_few_calls(seeds: range):
    late_answers = sum(Slowdown(seed).run().late_answers for seed in seeds)
    assert late_answers > 0


def test_slowdown_detects_ignored_late_answers(monkeypatch: pytest.MonkeyPatch):
    on_answer = Dispatcher._on_sent_answer

    def ignores(*arguments: Any) -> None:
        if not isinstance(arguments[-1], LateAnswer):
            on_answer(*arguments)

    monkeypatch.setattr(Dispatcher, "_on_sent_answer", ignores)
    assert_detected("repeated")


def test_slowdown_detects_late_answers_ignored_after_eviction(monkeypatch: pytest.MonkeyPatch):
    async def ignore(self: Driver, xid: str, event: Any) -> None:
        pass

    monkeypatch.setattr(Driver, "_load_and_answer", ignore)
    assert_detected("repeated")


def test_slowdown_detects_queued_calls_sent_after_their_result(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(Dispatcher, "_drop_if_obsolete", lambda *_: False)
    assert_detected("repeated")


def test_slowdown_detects_overload_answers_treated_as_responses(monkeypatch: pytest.MonkeyPatch):
    def ignore(after_ms: int, reason: str, overloaded: bool) -> Retry:
        return Retry(after_ms, reason)

    monkeypatch.setattr(slow_participants, "Retry", ignore)
    assert_detected("idle")


@pytest.mark.soak
def test_slowdown_detects_retries_faster_than_the_participant(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(InFlightLimit, "on_failure", lambda *_, is_overload: None)
    assert_detected("queue")
