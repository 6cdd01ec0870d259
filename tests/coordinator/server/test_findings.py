"""The findings of the overview and of `trypact cluster`."""

import re

import pytest
from msgspec.structs import replace
from trypact.v1 import admin_pb2, registry_pb2
from trypact.v1.admin_pb2 import Coordinator
from trypact_coordinator.ports import TrafficCounts
from trypact_coordinator.runtime.dispatch.rate_limits import BACKLOG_AGE_US, LimitStatus
from trypact_coordinator.runtime.participants.view import ParticipantView
from trypact_coordinator.runtime.stats import ANONYMOUS
from trypact_coordinator.server.explain.findings import (
    FENCE_CLEANUP_LAG_MS_MAX,
    OUTBOX_AGE_MS_MAX,
    PRUNING_LAG_MS_MAX,
    Facts,
    findings,
)

from tests.support.repository import ROOT

STOCK = ParticipantView("stock", (), (), frozenset({"1"}))
REACHES = Coordinator(name="a", release="1", reached_participants=["stock"])
CUT_OFF = Coordinator(name="b", release="1", unreachable_participants=["stock"])
ISOLATED = Coordinator(name="a", release="1", unreachable=["b"])


def orders(ok: int, refused: int = 0, failed: int = 0, rejected: int = 0) -> Facts:
    rejections = {"OVERLOADED": rejected} if rejected else {}
    return Facts(recent=TrafficCounts({"order": [ok, refused, failed]}, {}, rejections))


def anonymous(rejected: int) -> Facts:
    return Facts(recent=TrafficCounts(rejections={ANONYMOUS: rejected}))


def calls(ok: int, failed: int) -> Facts:
    return Facts(
        participants=[STOCK], recent=TrafficCounts(by_action={"stock.reserve": [ok, 0, failed]})
    )


def relay(*, is_silent: bool = False, **figures: int) -> Facts:
    backlog = registry_pb2.OutboxBacklog(outbox="orders", **figures)
    age_ms = 180_000 if is_silent else 0
    return Facts(
        relays=[admin_pb2.RelayReport(backlog=backlog, age_ms=age_ms, is_silent=is_silent)]
    )


# The start of the only finding -> its facts.
CASES = {
    "urgent: The journal has lost history": Facts(loss="a failover"),
    "urgent: The journal differs from the fence of stock": Facts(
        [Coordinator(name="a", release="1", differing_fences=["stock"])]
    ),
    "urgent: The journal cannot be read": Facts(stuck=None, recent=None),
    "urgent: Coordinator a is not ready": Facts([Coordinator(name="a", release="1", problem="x")]),
    "urgent: Coordinator b does not respond": Facts([ISOLATED, Coordinator(name="b")]),
    "warning: Coordinator b does not respond": Facts([REACHES, Coordinator(name="b")]),
    "warning: Coordinator b cannot be reached from a": Facts([ISOLATED, CUT_OFF]),
    "urgent: No coordinator drives the transactions of 3 shards": Facts([Coordinator(shards=3)]),
    "urgent: No instance of a, b, c, d, e and 2 more is live": Facts(
        participants=[replace(STOCK, name=name, live=frozenset()) for name in "abcdefg"]
    ),
    "urgent: 1 participant cannot be reached: stock": Facts([CUT_OFF], [STOCK]),
    "warning: 1 participant cannot be reached from b: stock": Facts([REACHES, CUT_OFF], [STOCK]),
    "warning: The release of stock has no handler for order.paid": Facts(
        participants=[replace(STOCK, unserved_topics=("order.paid",))]
    ),
    "warning: The rate limit stock is paused": Facts(
        # The pause of a participant also pauses its declared limits.
        limits=[LimitStatus("stock", 0, None, 0), LimitStatus("stock/erp", 0, 8)]
    ),
    "warning: The rate limit stock/erp allows 8 requests a second, and has had a queue": Facts(
        limits=[
            LimitStatus("stock/erp", 8, 8, None, 20, BACKLOG_AGE_US),
            LimitStatus("stock/mail", 8, 8, None, 20, BACKLOG_AGE_US - 1),
        ]
    ),
    "urgent: No relay of orders has reported for 3 minutes": relay(is_silent=True, dead_messages=1),
    "warning: Events of orders have waited": relay(oldest_age_ms=OUTBOX_AGE_MS_MAX + 1),
    "warning: Messages of orders are dead": relay(dead_messages=1),
    "urgent: Events of orders are rejected": relay(rejected_events=1),
    "warning: Events of orders were skipped": relay(skipped_events=1),
    "urgent: 10 requests were rejected": orders(90, rejected=10),
    "warning: 10 requests were rejected": orders(91, rejected=10),
    "warning: 9 requests were rejected": orders(0, rejected=9),
    "warning: 1000 requests without a known token were rejected": anonymous(1000),
    "urgent: 2 transactions were cancelled": orders(18, failed=2),
    "warning: 2 transactions were cancelled": orders(19, failed=2),
    "warning: No transaction of order was confirmed": orders(0, refused=10),
    "warning: Calls to stock have failed": calls(10, 10),
    "urgent: 2 transactions are stuck": Facts(stuck=2),
    "warning: A failover can lose decisions": Facts(asynchronous_standbys=["db2"]),
    "warning: Reservations of stock are orphaned": Facts(
        participants=[replace(STOCK, orphaned_xids=("x",))]
    ),
    "warning: Journal pruning lags": Facts(
        [Coordinator(name="a", release="1", pruning_lag_ms=PRUNING_LAG_MS_MAX + 1)]
    ),
    "warning: Fence cleanup of stock fails": Facts(
        participants=[replace(STOCK, cleanup_lag_ms=FENCE_CLEANUP_LAG_MS_MAX)]
    ),
}


def lines(facts: Facts) -> list[str]:
    return [f"{'urgent' if each.urgent else 'warning'}: {each.summary}" for each in findings(facts)]


@pytest.mark.parametrize("expected", CASES)
def test_findings_report_a_problem(expected: str) -> None:
    assert [line[: len(expected)] for line in lines(CASES[expected])] == [expected]


def test_findings_have_a_case_for_each_kind() -> None:
    kinds = {each.kind for facts in CASES.values() for each in findings(facts)}

    assert kinds == set(admin_pb2.FindingKind.values()) - {admin_pb2.FINDING_KIND_UNSPECIFIED}


def test_findings_ignore_business_refusals_and_single_failed_calls() -> None:
    healthy = Facts([REACHES], [STOCK])

    for facts in (healthy, orders(1, refused=99), orders(0, refused=9), calls(11, 10), calls(0, 9)):
        assert lines(facts) == []
    assert lines(anonymous(9)) == []
    assert lines(relay(open_messages=10_000, oldest_age_ms=OUTBOX_AGE_MS_MAX)) == []


def test_findings_list_urgent_problems_before_warnings() -> None:
    assert lines(Facts([REACHES, CUT_OFF], [STOCK], stuck=1)) == [
        "urgent: 1 transaction is stuck",
        "warning: 1 participant cannot be reached from b: stock",
    ]


@pytest.mark.parametrize(
    ("metric", "limit_ms"),
    [
        ("trypact_journal_pruning_lag_seconds", PRUNING_LAG_MS_MAX),
        ("trypact_fence_cleanup_lag_seconds", FENCE_CLEANUP_LAG_MS_MAX),
    ],
)
def test_findings_have_the_limits_of_the_alerts(metric: str, limit_ms: int) -> None:
    alerts = (ROOT / "deploy/prometheus/alerts.yml").read_text()

    assert re.findall(rf"{metric}\) > (\d+)", alerts) == [str(limit_ms // 1000)]


def test_finding_of_failed_calls_does_not_claim_open_transactions() -> None:
    (finding,) = findings(calls(10, 10))

    assert finding.advice.endswith("transactions that are still affected, if any.")


def test_failed_calls_are_no_finding_when_their_participant_was_removed() -> None:
    assert findings(replace(calls(0, 10), participants=[])) == []
