"""Alert rules: promtool accepts them, and each alert fires for its own fault only."""

import json
import re
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from tests.support.commands import usage_error
from tests.support.repository import ROOT
from tests.system.deploy.prometheus import ALERTS, FOLDER, promtool, rules

pytestmark = pytest.mark.reads_repository


# Series -> values in promtool's notation, ten seconds apart. None: the series is missing.
Series = dict[str, str | None]

AVAILABLE = "trypact_participant_available{participant=inventory}"
REJECTIONS = "trypact_participant_outage_rejections{participant=inventory}"
OUTBOX_AGE = "trypact_outbox_oldest_message_age_seconds{trypact_name=orders}"
RELAY_UP = "trypact_relay_up{trypact_name=orders}"
LIMIT_AGE = "trypact_rate_limit_queue_age_seconds{participant=inventory,limit=inventory/psp}"
LOOKUPS = "trypact_topic_lookups_total"
PENDING_TRIES = "trypact_branch_attempts_total{operation=try,outcome=pending}"
CANCELLING_AGE = "trypact_oldest_open_transaction_age_seconds{state=cancelling}"
LAST_WAKE = "trypact_last_wake_timestamp_seconds{action=shop.pay}"
LAST_POLLED = "trypact_last_polled_result_timestamp_seconds{action=shop.pay}"

HEALTHY: Series = {
    "up": "1+0x90",
    # A failover of the journal.
    "trypact_coordinator_ready": "1+0x56 0 0 0 0 1+0x29",
    "trypact_coordinator_lacks_participants": "0+0x90",
    "trypact_stuck_transactions": "0+0x90",
    "trypact_branches_stuck_total{participant=inventory}": "0+0x90",
    # Another participant's branches became stuck earlier.
    "trypact_branches_stuck_total{participant=coupon}": "3+0x90",
    "trypact_journal_lost_history": "0+0x90",
    "trypact_fence_differences{participant=inventory}": "0+0x90",
    "trypact_tls_certificate_remaining_seconds": "2592000-60x90",
    # Taken over in time.
    "trypact_shards_without_coordinator": "0 16 0+0x88",
    "trypact_requests_not_forwarded_total": "0 9 9+0x88",
    "trypact_participant_orphaned_transactions{participant=inventory}": "0+0x90",
    "trypact_fence_cleanup_lag_seconds{participant=inventory}": "21600+10x90",
    "trypact_journal_pruning_lag_seconds{table=outcomes}": "60+0x90",
    "trypact_purge_lag_seconds{trypact_cleaner=inbox}": "60+0x90",
    # A deploy of a minute, with the relay.
    OUTBOX_AGE: "1+0x9 stale _x5 70 1+0x72",
    "trypact_outbox_dead_messages{trypact_name=orders}": "0+0x90",
    "trypact_subscriptions": "2+0x90",
    LOOKUPS: "0+1x90",
    "trypact_inbox_dead_messages{trypact_name=parcels}": "0+0x90",
    # An undecided transaction may stay open for long; a decided one must settle.
    "trypact_oldest_open_transaction_age_seconds{state=trying}": "40+10x90",
    "trypact_oldest_open_transaction_age_seconds{state=confirming}": "1+0x90",
    "trypact_oldest_open_transaction_age_seconds{state=confirmed}": "20+0x90",
    "trypact_transactions_started_total": "0+100x90",
    PENDING_TRIES: "0+20x90",
    "trypact_transactions_settled_total{outcome=confirmed}": "0+99x90",
    "trypact_transactions_settled_total{outcome=cancelled}": "0+1x90",
    "trypact_transactions_failed_total{participant=inventory}": "0+0x90",
    "trypact_transactions_rejected_total{reason=OVERLOADED}": "0+0x90",
    "trypact_transactions_rejected_total{reason=PARTICIPANT_UNAVAILABLE}": "0+0x90",
    "trypact_transactions_rejected_total{reason=UNKNOWN_ACTION}": "0+1x90",
    "trypact_journal_commit_seconds_bucket{le=0.005}": "0+30x90",
    "trypact_journal_commit_seconds_bucket{le=+Inf}": "0+30x90",
    # A restart of 40 s, with rejections.
    AVAILABLE: "1+0x9 0+0x3 1+0x76",
    REJECTIONS: "0+0x9 1+1x3 0+0x76",
    # Retired, and no longer used.
    "trypact_participant_available{participant=coupon}": "1 0+0x89",
    "trypact_participant_outage_rejections{participant=coupon}": "0+0x90",
    # Some polls overtake their webhooks.
    LAST_WAKE: "0+10x90",
    LAST_POLLED: "5+10x90",
    # A backlog of 14 minutes.
    LIMIT_AGE: "240+10x60 0+0x29",
    # A fault of less than a minute.
    "trypact_participant_unresponsive{participant=inventory}": "0 0 1 1 0+0x86",
}

# Alert -> changed series, and the alert's summary after ten minutes.
FAULTS: dict[str, tuple[Series, str]] = {
    "TrypactDown": (
        {**dict.fromkeys(HEALTHY), "up": "0+0x90"},
        "The coordinator at c:7080 is down.",
    ),
    "TrypactMissing": (
        dict.fromkeys(("up", "trypact_stuck_transactions"), "1 1 stale"),
        "Prometheus finds no coordinator.",
    ),
    "TrypactParticipantUnavailable": (
        {AVAILABLE: "1 0+0x89", REJECTIONS: "0 0 1+0x88"},
        "Requests are rejected because inventory is unavailable.",
    ),
    "TrypactNotReady": (
        {"trypact_coordinator_ready": "1 0+0x89"},
        "The coordinator at c:7080 is not ready and rejects requests.",
    ),
    "TrypactParticipantCutOff": (
        {"trypact_coordinator_lacks_participants": "0 1+0x89"},
        "c:7080 cannot reach a participant that another one reaches.",
    ),
    "TrypactStuck": (
        {"trypact_stuck_transactions": "2+0x90"},
        "2 transactions are stuck and need an operator.",
    ),
    "TrypactParticipantStuck": (
        {
            "trypact_branches_stuck_total{participant=inventory}": "0+0x40 1+0x49",
            "trypact_stuck_transactions": "2+0x90",
        },
        "Transactions have become stuck because of inventory.",
    ),
    "TrypactTransactionsFailing": (
        {"trypact_transactions_failed_total{participant=inventory}": "0+1x90"},
        "Transactions are cancelled because inventory fails.",
    ),
    "TrypactWebhookBroken": (
        {LAST_WAKE: "-3600+0x90"},
        "Polls find results of shop.pay, but no wake arrives.",
    ),
    "TrypactJournalLostHistory": (
        {"trypact_journal_lost_history": "1+0x90"},
        "The journal of c:7080 has lost history.",
    ),
    "TrypactFenceDiffers": (
        {"trypact_fence_differences{participant=inventory}": "20+0x90"},
        "The fence of inventory differs from the journal.",
    ),
    "TrypactCertificateExpires": (
        {"trypact_tls_certificate_remaining_seconds": "86400-60x90"},
        "The TLS certificate of c:7080 expires soon.",
    ),
    "TrypactDecidedTransactionsDelayed": (
        {"trypact_oldest_open_transaction_age_seconds{state=confirming}": "0+10x90"},
        "A decided transaction has not settled after 10m 0s.",
    ),
    "TrypactNoTransactionsSettling": (
        {
            "trypact_transactions_settled_total{outcome=confirmed}": "7+0x90",
            "trypact_transactions_settled_total{outcome=cancelled}": "7+0x90",
        },
        "Transactions start at c:7080, but none settles.",
    ),
    "TrypactJournalUnavailable": (
        {"trypact_stuck_transactions": None},
        "The coordinator at c:7080 cannot read its journal.",
    ),
    "TrypactShardsWithoutCoordinator": (
        {"trypact_shards_without_coordinator": "16+0x90"},
        "No coordinator drives the transactions of 16 shards.",
    ),
    "TrypactCoordinatorsDisconnected": (
        {"trypact_requests_not_forwarded_total": "0+1x90"},
        "c:7080 cannot reach another coordinator.",
    ),
    "TrypactParticipantUnresponsive": (
        {"trypact_participant_unresponsive{participant=inventory}": "1+0x89"},
        "inventory does not respond to calls.",
    ),
    "TrypactDeliveriesDelayed": (
        {"trypact_oldest_open_transaction_age_seconds{state=confirmed}": "3600+10x90"},
        "A delivery is still pending after 1h 10m 0s.",
    ),
    "TrypactOrphanedReservations": (
        {"trypact_participant_orphaned_transactions{participant=inventory}": "3+0x90"},
        "inventory has orphaned reservations of 3 transactions.",
    ),
    "TrypactPruningLags": (
        {"trypact_journal_pruning_lag_seconds{table=outcomes}": "3600+10x90"},
        "c:7080 prunes 1h 10m 0s too late.",
    ),
    "TrypactOutboxDelayed": (
        {OUTBOX_AGE: "0+10x90"},
        "A message has waited in the outbox orders for 10m 0s.",
    ),
    "TrypactOutboxMetricsMissing": (
        {OUTBOX_AGE: "0 0 stale"},
        "No process reports the outbox orders any more.",
    ),
    "TrypactRelayDown": (
        {RELAY_UP: "1 1 stale", OUTBOX_AGE: "0 0 stale"},
        "No relay reads the outbox orders.",
    ),
    "TrypactRelayMissing": (
        {LOOKUPS: "0+0x90"},
        "Participants subscribe to topics, but no relay has reached the coordinator.",
    ),
    "TrypactEventsSkipped": (
        {"trypact_outbox_skipped_events{trypact_name=orders,topic=order.payed}": "_x30 1+0x59"},
        "The topic order.payed has no subscriber, so its events are skipped.",
    ),
    "TrypactOutboxDeadMessages": (
        {"trypact_outbox_dead_messages{trypact_name=orders}": "2+0x90"},
        "The outbox orders has 2 dead messages.",
    ),
    "TrypactInboxDeadMessages": (
        {"trypact_inbox_dead_messages{trypact_name=parcels}": "2+0x90"},
        "The inbox parcels has 2 dead messages.",
    ),
    "TrypactPurgeLags": (
        {"trypact_purge_lag_seconds{trypact_cleaner=inbox}": "3600+10x90"},
        "The inbox of c:7080 keeps old messages.",
    ),
    "TrypactFenceCleanupLags": (
        {"trypact_fence_cleanup_lag_seconds{participant=inventory}": "86400+10x90"},
        "Fence cleanup of inventory has not completed for a day.",
    ),
    "TrypactRequestsRejected": (
        {"trypact_transactions_rejected_total{reason=UNAUTHENTICATED}": "0+0x30 0+99x59"},
        "50% of the initiators' requests are rejected.",
    ),
    "TrypactRateLimitBacklog": (
        {LIMIT_AGE: "360+10x90"},
        "Calls have waited for the rate limit inventory/psp for 16m 0s.",
    ),
    "TrypactJournalCommitSlow": (
        {
            "trypact_journal_commit_seconds_bucket{le=0.005}": "0+0x90",
            "trypact_journal_commit_seconds_bucket{le=0.5}": "0+0x90",
            "trypact_journal_commit_seconds_bucket{le=1}": "0+30x90",
        },
        "The 99th percentile of journal commits is 995ms.",
    ),
}
INSTANCE = {"instance": "c:7080"}
ALERT_LABELS = {
    "TrypactParticipantUnavailable": {"participant": "inventory"},
    "TrypactParticipantStuck": {"participant": "inventory"},
    "TrypactTransactionsFailing": {"participant": "inventory"},
    "TrypactFenceDiffers": {"participant": "inventory"},
    "TrypactParticipantUnresponsive": {"participant": "inventory"},
    "TrypactOrphanedReservations": {"participant": "inventory"},
    "TrypactFenceCleanupLags": {"participant": "inventory"},
    "TrypactRateLimitBacklog": {"participant": "inventory", "limit": "inventory/psp"},
    "TrypactOutboxDelayed": {"trypact_name": "orders"},
    "TrypactOutboxMetricsMissing": {"trypact_name": "orders"},
    "TrypactRelayDown": {"trypact_name": "orders"},
    "TrypactEventsSkipped": {"trypact_name": "orders", "topic": "order.payed"},
    "TrypactOutboxDeadMessages": {"trypact_name": "orders"},
    "TrypactInboxDeadMessages": {"trypact_name": "parcels"},
    "TrypactWebhookBroken": {"action": "shop.pay"},
    "TrypactPurgeLags": {"trypact_cleaner": "inbox"},
}


def series_with_labels(name: str) -> str:
    """Return a series in promtool's notation, with the labels of every scrape."""
    family, _, labels = name.removesuffix("}").partition("{")
    own = dict(pair.split("=") for pair in labels.split(",") if pair)
    pairs = {"job": "trypact", **INSTANCE, **own}
    labelled = ",".join(f'{key}="{value}"' for key, value in pairs.items())
    return f"{family}{{{labelled}}}"


def expected_alert(name: str, summary: str, job: str) -> dict[str, Any]:
    rule = rules()[name]
    description = rule["annotations"]["description"].replace(
        "{{ $labels.participant }}", "inventory"
    )
    # Alerts about the whole journal have no instance.
    instance = {} if re.search(r"absent\(|by \(job(?!, instance)", rule["expr"]) else INSTANCE
    return {
        "exp_labels": {
            "job": job,
            **instance,
            **rule["labels"],
            **ALERT_LABELS.get(name, {}),
        },
        "exp_annotations": {**rule["annotations"], "summary": summary, "description": description},
    }


def run_promtool_test(
    folder: Path,
    changes: Series,
    fires: dict[str, str],
    seconds: Sequence[int] = (600,),
    job: str = "trypact",
) -> str:
    """Test the alerts against the changed series; return promtool's errors."""
    history = {name: values for name, values in {**HEALTHY, **changes}.items() if values}
    test = {
        "interval": "10s",
        "input_series": [
            {"series": series_with_labels(n), "values": v} for n, v in history.items()
        ],
        "alert_rule_test": [
            {
                "eval_time": f"{second}s",
                "alertname": name,
                "exp_alerts": [expected_alert(name, fires[name], job)] if name in fires else [],
            }
            for name in rules()
            for second in seconds
        ],
    }
    # JSON is YAML.
    page = folder / "history.yml"
    rule_test = {"rule_files": [str(ALERTS)], "evaluation_interval": "10s", "tests": [test]}
    page.write_text(json.dumps(rule_test))
    result = promtool("test", "rules", page)
    return "" if result.returncode == 0 else result.stdout + result.stderr


@pytest.mark.promtool
def test_promtool_accepts_alerts_and_scrape_config(tmp_path: Path) -> None:
    shutil.copytree(FOLDER, tmp_path, dirs_exist_ok=True)
    (tmp_path / "token").touch()
    for arguments in (("rules", ALERTS), ("config", tmp_path / "prometheus.yml")):
        result = promtool("check", *arguments)

        assert result.returncode == 0, result.stdout + result.stderr


def test_every_alert_has_a_fault_in_this_test() -> None:
    assert set(rules()) == set(FAULTS)


def test_each_alert_links_the_section_that_lists_it_with_its_severity() -> None:
    page = "docs/how-to/monitor.md"
    sections = re.findall(r"(?ms)^### (.*?)\n(.*?)(?=^#|\Z)", (ROOT / page).read_text())

    listed = {
        name: (f"{page}#{heading.lower().replace(' ', '-')}", severity)
        for heading, text in sections
        for name, severity in re.findall(r"(?m)^\| `(Trypact\w+)` \| (\w+) \|", text)
    }
    assert listed == {
        name: (rule["annotations"].get("runbook_url"), rule["labels"]["severity"])
        for name, rule in rules().items()
    }


@pytest.mark.promtool
def test_no_alert_fires_for_healthy_coordinator(tmp_path: Path) -> None:
    assert run_promtool_test(tmp_path, {}, {}) == ""


@pytest.mark.one_case
@pytest.mark.promtool
@pytest.mark.parametrize(
    "changes",
    [
        pytest.param(
            {
                "trypact_transactions_started_total": "7+0x29 8+0x60",
                "trypact_transactions_settled_total{outcome=confirmed}": "7+0x90",
                "trypact_transactions_settled_total{outcome=cancelled}": "0+0x90",
                "trypact_transactions_rejected_total{reason=UNKNOWN_ACTION}": "0+0x90",
                PENDING_TRIES: "_x30 1 2 3 3 4+0x3 5+0x7 6+0x15 7+0x28",
            },
            id="one unpaid order in a quiet shop",
        ),
        pytest.param(
            {CANCELLING_AGE: "1+0x39 1800+10x20 0+0x29"}, id="a refund of three minutes at expiry"
        ),
        pytest.param({CANCELLING_AGE: "1803+0x90"}, id="unpaid orders expire all the time"),
    ],
)
def test_no_alert_fires_for_orders_that_are_paid_later(changes: Series, tmp_path: Path) -> None:
    assert run_promtool_test(tmp_path, changes, {}, range(300, 900, 60)) == ""


@pytest.mark.promtool
def test_alert_fires_when_the_cancel_of_an_expired_order_does_not_finish(tmp_path: Path) -> None:
    summary = "A decided transaction has not settled after 36m 40s."
    fires = {"TrypactDecidedTransactionsDelayed": summary}

    assert run_promtool_test(tmp_path, {CANCELLING_AGE: "0+0x19 1800+10x70"}, fires) == ""


@pytest.mark.one_case
@pytest.mark.parametrize("name", FAULTS)
@pytest.mark.promtool
def test_alert_fires_only_for_its_own_fault(tmp_path: Path, name: str) -> None:
    changes, summary = FAULTS[name]
    fires = {name: summary}
    if name == "TrypactParticipantStuck":
        fires["TrypactStuck"] = FAULTS["TrypactStuck"][1]

    assert run_promtool_test(tmp_path, changes, fires) == ""


@pytest.mark.promtool
def test_rejections_are_reported_when_no_transaction_starts(tmp_path: Path) -> None:
    changes: Series = {
        "trypact_transactions_rejected_total{reason=UNAUTHENTICATED}": "0+1x90",
        "trypact_transactions_started_total": "7+0x90",
    }
    fires = {"TrypactRequestsRejected": "100% of the initiators' requests are rejected."}

    assert run_promtool_test(tmp_path, changes, fires, seconds=(240,)) == ""


def at_second_coordinator(name: str) -> str:
    return name.replace("}", ",instance=d:7080}")


BROKEN_WEBHOOKS: dict[str, Series] = {
    "one payment in a quiet shop": {LAST_WAKE: "-86400+0x90", LAST_POLLED: "_x10 100+0x80"},
    "the last wake was six days ago": {LAST_WAKE: f"{-6 * 86400}+0x90"},
    "the coordinator restarts": {LAST_WAKE: "-3600+0x9 stale", LAST_POLLED: "_x20 200+0x9 stale"},
    "another coordinator polls": {
        LAST_WAKE: "-3600+0x90",
        LAST_POLLED: None,
        at_second_coordinator(LAST_POLLED): "5+10x90",
    },
    "only another action is woken": {
        LAST_WAKE: "-3600+0x90",
        LAST_WAKE.replace("shop.pay", "shop.ship"): "0+10x90",
    },
}
WORKING_WEBHOOKS: dict[str, Series] = {
    "the shop has no webhook": {LAST_WAKE: None},
    "the last wake was eight days ago": {LAST_WAKE: f"{-8 * 86400}+0x90"},
    "no buyer pays": {LAST_WAKE: "-3600+0x90", LAST_POLLED: "-7200+0x90"},
    "the wake follows the poll": {LAST_WAKE: "-3600+0x49 500+0x40", LAST_POLLED: "0+0x90"},
    "the wake follows at a coordinator that then ends": {
        LAST_WAKE: "-3600+0x90",
        LAST_POLLED: "0+0x90",
        at_second_coordinator(LAST_WAKE): "_x20 200 stale",
    },
    "a restart repeats the woken call": {LAST_WAKE: "0 stale", LAST_POLLED: "_x12 120+0x78"},
}


@pytest.mark.soak
@pytest.mark.parametrize("case", [*BROKEN_WEBHOOKS, *WORKING_WEBHOOKS])
@pytest.mark.promtool
def test_webhook_alert_fires_only_if_polls_find_results_without_wakes(
    tmp_path: Path, case: str
) -> None:
    name, changes = "TrypactWebhookBroken", (BROKEN_WEBHOOKS | WORKING_WEBHOOKS)[case]
    fires = {name: FAULTS[name][1]} if case in BROKEN_WEBHOOKS else {}

    assert run_promtool_test(tmp_path, changes, fires, seconds=(810, 900)) == ""


def of_relay(name: str, instance: str = "r:7085") -> str:
    return f"{name}{{job=trypact-relay,trypact_name=orders,instance={instance}}}"


RELAYS_DOWN: dict[str, Series] = {
    "it has never started": {of_relay("up"): "0+0x90"},
    "it has never read its table": {
        of_relay("up"): "1+0x90",
        of_relay("trypact_relay_up"): "0+0x90",
    },
    "it has crashed": {of_relay("up"): "1 0+0x89", of_relay("trypact_relay_up"): "1 stale"},
}
NO_RELAY_NEEDED: dict[str, Series] = {
    "nothing is subscribed": {
        "trypact_subscriptions": "0+0x90",
        LOOKUPS: "0+0x90",
        OUTBOX_AGE: None,
    },
    "only a transaction has used a topic": {LOOKUPS: "0 0 1+0x88", OUTBOX_AGE: None},
    "nothing happens": {
        LOOKUPS: "0+0x90",
        "trypact_transactions_started_total": "0+0x90",
        "trypact_transactions_rejected_total{reason=UNKNOWN_ACTION}": "0+0x90",
    },
    "one of two relays is down": {
        of_relay("up"): "1 0+0x89",
        of_relay("trypact_relay_up"): "1 stale",
        of_relay("up", "s:7085"): "1+0x90",
        of_relay("trypact_relay_up", "s:7085"): "1+0x90",
    },
}


@pytest.mark.soak
@pytest.mark.parametrize("case", [*RELAYS_DOWN, *NO_RELAY_NEEDED])
@pytest.mark.promtool
def test_relay_alerts_fire_only_if_events_may_wait(tmp_path: Path, case: str) -> None:
    name, changes = "TrypactRelayDown", (RELAYS_DOWN | NO_RELAY_NEEDED)[case]
    fires = {name: FAULTS[name][1]} if case in RELAYS_DOWN else {}

    assert run_promtool_test(tmp_path, changes, fires, (900,), job="trypact-relay") == ""


OUTAGES: dict[str, Series] = {
    "the first sample has the rejection": {AVAILABLE: "_x30 0+0x59", REJECTIONS: "_x30 1+0x59"},
    "the coordinator restarts": {
        AVAILABLE: "0+0x20 stale _x5 0+0x63",
        REJECTIONS: "1+0x20 stale _x5 0+0x63",
    },
    "its pod is replaced": {
        AVAILABLE: "0+0x20 stale",
        REJECTIONS: "1+0x20 stale",
        at_second_coordinator(AVAILABLE): "_x25 0+0x65",
        at_second_coordinator(REJECTIONS): "_x25 0+0x65",
    },
    "only one coordinator has called a fixed URL": {
        AVAILABLE: "0+0x90",
        REJECTIONS: "1+0x90",
        at_second_coordinator(AVAILABLE): "1+0x90",
        at_second_coordinator(REJECTIONS): "0+0x90",
    },
}


@pytest.mark.soak
@pytest.mark.parametrize("case", OUTAGES)
@pytest.mark.promtool
def test_single_rejection_of_an_unavailable_participant_pages(tmp_path: Path, case: str) -> None:
    name = "TrypactParticipantUnavailable"

    assert run_promtool_test(tmp_path, OUTAGES[case], {name: FAULTS[name][1]}, (400, 900)) == ""


@pytest.mark.parametrize("end", ["1+0x59", "stale"], ids=["back", "removed"])
@pytest.mark.promtool
def test_alert_for_an_unavailable_participant_ends_with_its_outage(
    tmp_path: Path, end: str
) -> None:
    changes: Series = {AVAILABLE: f"0+0x30 {end}", REJECTIONS: "1+0x30 stale"}

    assert run_promtool_test(tmp_path, changes, {}, seconds=(310, 600)) == ""


@pytest.mark.promtool
def test_no_alert_fires_for_a_stray_request_each_minute(tmp_path: Path) -> None:
    stray = " ".join(f"{count}+0x5" for count in range(15))
    changes: Series = {
        "trypact_transactions_rejected_total{reason=UNKNOWN_ACTION}": stray,
        "trypact_transactions_started_total": "7+0x90",
    }

    assert run_promtool_test(tmp_path, changes, {}, seconds=(300, 600)) == ""


@pytest.mark.promtool
def test_no_alert_fires_after_a_short_restart(tmp_path: Path) -> None:
    burst = "0+0x10 9000 18000 27000+0x77"
    changes: Series = {
        "trypact_transactions_rejected_total{reason=PARTICIPANT_UNAVAILABLE}": burst,
        "trypact_transactions_failed_total{participant=inventory}": burst,
        "trypact_requests_not_forwarded_total": burst,
        "trypact_branches_stuck_total{participant=inventory}": burst,
        # Until the slow retry of the last one.
        "trypact_stuck_transactions": "0+0x10 5+0x9 0+0x69",
    }

    assert run_promtool_test(tmp_path, changes, {}, seconds=range(100, 600, 10)) == ""


@pytest.mark.promtool
def test_missing_alert_is_reported(tmp_path: Path) -> None:
    assert "TrypactStuck" in run_promtool_test(tmp_path, {}, {"TrypactStuck": "2 transactions"})


def test_alert_descriptions_contain_valid_commands() -> None:
    descriptions = " ".join(rule["annotations"]["description"] for rule in rules().values())
    commands = re.findall(r"`trypact ([^`]+)`", descriptions)

    assert commands
    for command in commands:
        words = command.replace("{{ $labels.participant }}", "inventory").split()
        assert usage_error(words) == "", command
