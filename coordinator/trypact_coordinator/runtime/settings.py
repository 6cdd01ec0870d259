"""Limits and intervals of the runtime."""

from collections.abc import Mapping
from typing import Any, NamedTuple

import msgspec


class Application(NamedTuple):
    """The web application in whose process a coordinator is embedded."""

    # The names of its participants. No other participant may register.
    participants: frozenset[str]
    # The addresses of the instances in this process, each with an `OpenStream`. Another thread adds
    # and removes them. They get each first call, so that a deploy does not mix two releases.
    endpoints: Mapping[str, Any]
    # The loopback address that its workers share.
    address: str


class RuntimeSettings(msgspec.Struct, frozen=True):
    """Limits and intervals of the driver, the dispatcher, the registry and the sweeper."""

    # None for a server.
    application: Application | None = None

    # The maximum number of transactions in memory; above it, new ones are rejected.
    max_active_transactions: int = 20_000
    # The same for their payloads and results. The process needs about four times as much memory,
    # for records, calls and replies with copies of them.
    active_bytes_max: int = 128 * 1024 * 1024
    # A transaction that only waits for a timer later than this is removed from memory.
    evict_after_ms: int = 1_000
    sweep_every_ms: int = 250
    sweep_page_size: int = 256
    # How often the sweeper looks for transactions with lost calls, which have no timer.
    recovery_scan_interval_ms: int = 60_000
    # How often a sample of recent transactions is compared with the fences, and how often the
    # fences of transactions in doubt are read again.
    reconcile_every_ms: int = 300_000
    inspect_in_doubt_every_ms: int = 2_000
    # The pause between two rounds of fence cleanup, and the longest round. 0 in simulations.
    clean_fences_every_ms: int = 10_000
    # Whether a new fence replaces the known one when no live instance has that any more.
    any_fence: bool = False
    # Whether the ids of fences are not checked at all, as in the testing kit.
    ignores_fence_ids: bool = False
    # The minimum age of the rows that cleanup deletes.
    fence_retention_ms: int = 24 * 3600 * 1000
    # How long a closed transaction is kept.
    retention_ms: int = 7 * 24 * 3600 * 1000
    # How long its outcome is kept after that.
    outcome_retention_ms: int = 90 * 24 * 3600 * 1000
    # How long a row of the audit log is kept.
    audit_retention_ms: int = 400 * 24 * 3600 * 1000

    # The maximum number of calls in flight to a participant, for each of its live instances.
    participant_concurrency: int = 256
    # A call that an instance has not processed counts as in flight to it for at least this long.
    probe_interval_ms: int = 500

    # The time without a heartbeat after which other coordinators take over the transactions of one.
    lease_ms: int = 3_000
    # The longest interval of renewals, even with a long lease: the others may have a shorter one.
    renewal_interval_max_ms: int = 500
    # How often coordinators exchange registrations and tokens. A token that another one revokes is
    # rejected after this time. Its open streams are checked every 2 s, so they end within 5 s.
    registry_exchange_interval_ms: int = 2_500

    # Participants send heartbeats at this interval. After `heartbeat_timeout_ms` without one, an
    # instance gets no calls.
    heartbeat_interval_ms: int = 5_000
    heartbeat_timeout_ms: int = 15_000

    # With this many records in flight to the journal, new transactions are rejected. It is four
    # full batches, because half of that limit processed a burst at about half the rate.
    records_in_flight_max: int = 2_048
    records_in_batch_max: int = 512
    bytes_in_batch_max: int = 8 * 1024 * 1024
