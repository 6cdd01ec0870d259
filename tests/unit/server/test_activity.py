"""The traffic of the last 15 minutes, and the causes of stuck transactions."""

from msgspec.structs import replace
from trypact.v1 import admin_pb2
from trypact_coordinator.core.causes import cause_id
from trypact_coordinator.core.events import Ok, Refused, Unknown
from trypact_coordinator.core.transaction import Operation, State
from trypact_coordinator.ports import CauseCount
from trypact_coordinator.runtime.stats import RuntimeStats
from trypact_coordinator.server.explain.causes import describe_cause
from trypact_coordinator.server.monitoring.activity import INTERVALS, ActivityHistory

from tests.unit.server.scenario import MONEY, STOCK, Scenario


def test_activity_has_the_traffic_of_each_interval() -> None:
    stats = RuntimeStats()
    history = ActivityHistory(stats)
    stats.settled[State.CONFIRMED] += 2
    history.end_interval()
    stats.settled[State.CANCELLED] += 1
    calls = stats.attempts_for("inventory")
    calls[Operation.TRY, Ok] += 3
    calls[Operation.CONFIRM, Unknown] += 1

    response = history.response()

    assert [(each.confirmed, each.cancelled) for each in response.traffic] == [(2, 0), (0, 1)]
    (inventory,) = response.participants
    assert inventory.participant == "inventory"
    assert (list(inventory.calls), list(inventory.failed_calls)) == ([0, 4], [0, 1])


def test_activity_is_limited_to_the_latest_intervals() -> None:
    stats = RuntimeStats()
    history = ActivityHistory(stats)
    stats.settled[State.CONFIRMED] += 1
    for _ in range(INTERVALS):
        history.end_interval()

    response = history.response()

    assert len(response.traffic) == INTERVALS
    assert not any(each.confirmed for each in response.traffic)


def test_activity_estimates_durations_from_the_histogram() -> None:
    stats = RuntimeStats()
    history = ActivityHistory(stats)
    assert history.response().median_duration_us == 0

    for _ in range(99):
        stats.transaction_seconds.observe(0.09)
    stats.transaction_seconds.observe(200_000)

    response = history.response()
    assert 50_000 < response.median_duration_us < 100_000
    assert 50_000 < response.p99_duration_us <= 100_000


def test_causes_group_stuck_transactions_by_call_and_error() -> None:
    def stuck(xid: str, reason: str) -> Scenario:
        scenario = Scenario(STOCK).confirmed_tries()
        scenario.answers("stock", Operation.CONFIRM, Refused(reason), 1)
        scenario.tx = replace(scenario.tx, spec=replace(scenario.tx.spec, xid=xid))
        return scenario

    failing = Scenario(MONEY).confirmed_tries().fails_until_stuck("money", Operation.CONFIRM)
    same = [stuck(f"x{number}", f"hold {number} has expired") for number in range(4)]

    ids = ("0b9cf1de-aaaa-4bcd-8e2f-1c2d3e4f5a6b", "deadbeef00112233aa", "7")
    with_ids = [stuck("y", f"hold {each} has expired") for each in ids]
    other = stuck("z", "hold 1 was released")

    first = describe_cause(CauseCount("a", 4, 0), [scenario.tx for scenario in same])
    second = describe_cause(CauseCount("b", 1, 0), [failing.tx])

    assert len({cause_id(each.tx) for each in (*same, *with_ids)}) == 1
    assert len({cause_id(each.tx) for each in (same[0], other, failing)}) == 3
    assert cause_id(Scenario(STOCK).confirmed_tries().tx) is None
    assert (first.action, first.operation) == ("inventory.reserve", "Confirm")
    assert first.answer == admin_pb2.ANSWER_KIND_REFUSED
    assert (first.reason, first.transactions) == ("hold 0 has expired", 4)
    assert list(first.xids) == ["x0", "x1", "x2"]
    assert first.since.ToMicroseconds() == same[0].now
    assert (second.action, second.answer) == ("balance.freeze", admin_pb2.ANSWER_KIND_UNKNOWN)
