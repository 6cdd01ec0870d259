"""The coordinator processes of the simulation, with short intervals and small limits."""

import random
from collections.abc import Callable, Mapping

from trypact_coordinator.core.policy import Policy
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.testing.crashable_coordinator import CrashableCoordinator
from trypact_coordinator.transport.loopback import EndpointHandler, FenceHandler

from tests.coordinator.sim.faults import FaultyJournal
from tests.coordinator.sim.holds import COMPENSATION_HOLD_MS
from tests.support.virtual_loop import StandaloneLoop

POLICY = Policy(
    call_timeout_ms=200,
    lost_pivot_call_ms=1_000,
    default_timeout_ms=2_000,
    backoff_base_ms=20,
    backoff_cap_ms=500,
    stuck_retry_interval_ms=1_000,
    attempts_until_stuck=4,
    notice_attempts=3,
    pending_poll_interval_ms=150,
    compensation_hold_ms=COMPENSATION_HOLD_MS,
)
SETTINGS = RuntimeSettings(
    clean_fences_every_ms=0,
    max_active_transactions=8,
    evict_after_ms=100,
    sweep_every_ms=50,
    sweep_page_size=2,
    recovery_scan_interval_ms=500,
    participant_concurrency=3,
    probe_interval_ms=20,
    heartbeat_timeout_ms=1 << 40,
    inspect_in_doubt_every_ms=300,
    records_in_flight_max=6,
    records_in_batch_max=3,
)


class Process(CrashableCoordinator):
    """A coordinator process whose local clock starts at a random time."""

    journal: FaultyJournal

    def __init__(
        self,
        name: str,
        loop: StandaloneLoop,
        journal: FaultyJournal,
        networks: Mapping[str, EndpointHandler],
        rng: random.Random,
        note: Callable[[str], None],
        sent: Callable[[CrashableCoordinator, Call], None],
        settings: RuntimeSettings = SETTINGS,
        fence_handlers: Mapping[str, FenceHandler] | None = None,
        policy: Policy = POLICY,
    ) -> None:
        origin_us = rng.randint(0, 1 << 40)
        super().__init__(
            name, loop, journal, networks, policy, settings, note, sent, origin_us, fence_handlers
        )
