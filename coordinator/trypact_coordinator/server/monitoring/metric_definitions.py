"""Names, types, help texts and labels of all metrics.

The reference page is generated from this table, and tests compare the dashboard and the alerts with
it. A released name never changes its meaning.
"""

from enum import Enum

import msgspec


class MetricType(Enum):
    """The type of a Prometheus metric."""

    COUNTER = "counter"
    GAUGE = "gauge"
    HISTOGRAM = "histogram"


class Metric(msgspec.Struct, frozen=True):
    """One metric. Its unit is part of its name."""

    kind: MetricType
    help: str
    labels: tuple[str, ...] = ()


METRICS = {
    "trypact_transactions_started_total": Metric(
        MetricType.COUNTER,
        "Transactions started, counted when their first record is in the journal.",
    ),
    "trypact_transactions_settled_total": Metric(
        MetricType.COUNTER,
        "Transactions settled (all tcc and saga branches done), by outcome: confirmed or "
        "cancelled. Deliveries may still be pending.",
        ("outcome",),
    ),
    "trypact_transactions_failed_total": Metric(
        MetricType.COUNTER,
        "Transactions cancelled because a participant failed, not because it refused: an error of "
        "a handler, a payload that does not fit, or no OK in time.",
        ("participant",),
    ),
    "trypact_transactions_rejected_total": Metric(
        MetricType.COUNTER,
        "Rejected requests to start a transaction, to add a branch or to commit, and reads "
        "without a valid token, by the reason of the error.",
        ("reason",),
    ),
    "trypact_transaction_duration_seconds": Metric(
        MetricType.HISTOGRAM, "Time until a transaction with a tcc or saga branch is settled."
    ),
    "trypact_branch_attempts_total": Metric(
        MetricType.COUNTER,
        "Calls to participants by outcome: ok, refused (for a business reason), failed (the "
        "payload does not fit), retry, pending, unknown (an error or a timeout), or not_sent "
        "(queue full or no instance registered).",
        ("participant", "operation", "outcome"),
    ),
    "trypact_wakes_total": Metric(
        MetricType.COUNTER,
        "Wakes of an action's branches, even of finished ones. Wakes by operators and wakes of "
        "unknown or pruned transactions are not counted.",
        ("action",),
    ),
    "trypact_last_wake_timestamp_seconds": Metric(
        MetricType.GAUGE,
        "When this coordinator last counted a wake, in seconds since 1970.",
        ("action",),
    ),
    "trypact_polled_results_total": Metric(
        MetricType.COUNTER,
        "Pending Tries that returned OK to a poll that no wake had caused.",
        ("action",),
    ),
    "trypact_last_polled_result_timestamp_seconds": Metric(
        MetricType.GAUGE,
        "When this coordinator last counted a polled result, in seconds since 1970.",
        ("action",),
    ),
    "trypact_open_transactions": Metric(
        MetricType.GAUGE,
        "Transactions that are neither closed nor scheduled, by state. Those in the states "
        "confirmed and cancelled are settled and have pending deliveries.",
        ("state",),
    ),
    "trypact_oldest_open_transaction_age_seconds": Metric(
        MetricType.GAUGE,
        "Age of the oldest open transaction in each state; 0 if there is none.",
        ("state",),
    ),
    "trypact_stuck_transactions": Metric(
        MetricType.GAUGE,
        "Transactions that are stuck. Those that stay stuck for two minutes need an operator.",
    ),
    "trypact_branches_stuck_total": Metric(
        MetricType.COUNTER,
        "Branches that became stuck, even if a retry has succeeded since.",
        ("participant",),
    ),
    "trypact_journal_commit_seconds": Metric(MetricType.HISTOGRAM, "Duration of a journal commit."),
    "trypact_journal_batch_size": Metric(MetricType.HISTOGRAM, "Records in a journal commit."),
    "trypact_journal_pruning_lag_seconds": Metric(
        MetricType.GAUGE,
        "How long ago the retention of the oldest row may have ended, in this coordinator's part "
        "of a table: transactions, outcomes or audit. Normally up to a minute.",
        ("table",),
    ),
    "trypact_participant_available": Metric(
        MetricType.GAUGE,
        "1 if a registered participant has a live instance that a coordinator has reached, or a "
        "fixed URL that is not down; otherwise 0.",
        ("participant",),
    ),
    "trypact_participant_outage_rejections": Metric(
        MetricType.GAUGE,
        "Requests that this coordinator has rejected because a participant is unavailable; 0 again "
        "when it is available.",
        ("participant",),
    ),
    "trypact_participant_queue_length": Metric(
        MetricType.GAUGE,
        "Calls queued for a participant, without those that wait for a rate limit.",
        ("participant",),
    ),
    "trypact_rate_limit_requests_per_second": Metric(
        MetricType.GAUGE,
        "The rate that a limit allows now; 0 during a pause. `limit` is PARTICIPANT/NAME, or "
        "PARTICIPANT for the rate that an operator has set for all its calls.",
        ("participant", "limit"),
    ),
    "trypact_rate_limit_queue_length": Metric(
        MetricType.GAUGE,
        "Calls that wait for a rate limit in the memory of all coordinators. A long backlog has "
        "further calls in the journal.",
        ("participant", "limit"),
    ),
    "trypact_rate_limit_queue_age_seconds": Metric(
        MetricType.GAUGE,
        "For how long calls have waited for a rate limit without a break, at any coordinator.",
        ("participant", "limit"),
    ),
    "trypact_participant_unresponsive": Metric(
        MetricType.GAUGE,
        "1 if the last 8 calls of one of a participant's actions had no response, else 0.",
        ("participant",),
    ),
    "trypact_participant_clock_offset_seconds": Metric(
        MetricType.GAUGE,
        "How far the clock of a participant's instance is ahead of the journal's; that of the live "
        "instance with the largest difference.",
        ("participant",),
    ),
    "trypact_participant_orphaned_transactions": Metric(
        MetricType.GAUGE,
        "Transactions with a reservation of the participant that no Confirm or Cancel will end.",
        ("participant",),
    ),
    "trypact_fence_cleanup_lag_seconds": Metric(
        MetricType.GAUGE,
        "Time since the last complete run of fence cleanup ended, or since the participant's first "
        "registration; normally about an hour. 0 without a live instance.",
        ("participant",),
    ),
    "trypact_subscriptions": Metric(
        MetricType.GAUGE, "Subscriptions, each of one participant to one topic."
    ),
    "trypact_topic_lookups_total": Metric(
        MetricType.COUNTER,
        "Lookups of a topic's subscribers for a transaction or a relay, and reports of relays. It "
        "stays constant while no relay runs and no transaction has a message to a topic.",
    ),
    "trypact_transactions_in_memory": Metric(
        MetricType.GAUGE,
        "Transactions in the coordinator's memory. Waiting ones are only in the journal.",
    ),
    "trypact_tls_certificate_remaining_seconds": Metric(
        MetricType.GAUGE,
        "Time until the coordinator's TLS certificate expires; 0 or less if clients reject it. "
        "Absent without TLS.",
    ),
    "trypact_journal_lost_history": Metric(
        MetricType.GAUGE,
        "1 from the detection of a restored backup, or of a failover that may have lost commits, "
        "until `trypact reconcile --apply`; otherwise 0.",
    ),
    "trypact_fence_differences": Metric(
        MetricType.GAUGE,
        "Branches whose fence differs from the journal, in a sample of recent transactions that "
        "one coordinator compares every 5 minutes.",
        ("participant",),
    ),
    "trypact_coordinator_epoch": Metric(
        MetricType.GAUGE, "Epoch of the coordinator; each start raises it by 1 or more."
    ),
    "trypact_coordinator_ready": Metric(
        MetricType.GAUGE, "1 while this coordinator is ready, and 0 while it rejects all requests."
    ),
    "trypact_coordinator_lacks_participants": Metric(
        MetricType.GAUGE,
        "1 while this coordinator leaves work to another one that reaches more participants.",
    ),
    "trypact_coordinators": Metric(
        MetricType.GAUGE, "Coordinators that use the journal, according to this one."
    ),
    "trypact_shards_without_coordinator": Metric(
        MetricType.GAUGE,
        "Shards of the journal whose coordinator has failed, and that no other one has taken over.",
    ),
    "trypact_requests_not_forwarded_total": Metric(
        MetricType.COUNTER,
        "Requests that were rejected because the coordinator that drives their transaction could "
        "not be reached. Clients retry them.",
    ),
}
