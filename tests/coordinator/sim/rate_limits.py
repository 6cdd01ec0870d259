"""Runs in which participants have rate limits, and an operator pauses one of them.

During the pause, orders are paid and reach their deadlines, and coordinators crash at the end of
grace periods. After the faults, buyers and refunds compete for one limit.
"""

import asyncio
from collections import Counter, defaultdict
from typing import Any

from msgspec.structs import replace
from trypact_coordinator.core.errors import CoordinatorError
from trypact_coordinator.core.events import Answer, Retry
from trypact_coordinator.core.extensions import is_in_grace
from trypact_coordinator.core.policy import MILLISECOND, SECOND, deadline
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import (
    NEVER,
    BranchSpec,
    BranchState,
    CancelCause,
    EntryKind,
    Kind,
    Operation,
    Spec,
    State,
    Transaction,
)
from trypact_coordinator.ports import Instance, RateLimit, Write
from trypact_coordinator.runtime.dispatch.shared_rate import LATE_US
from trypact_coordinator.runtime.transactions.wait_conditions import WaitUntil
from trypact_coordinator.testing.crashable_coordinator import (
    CoordinatorCrashed,
    CrashableCoordinator,
)

from tests.coordinator.sim.chaos import BUSY_US
from tests.coordinator.sim.cluster import ClusterSimulation
from tests.coordinator.sim.oracle import Key
from tests.coordinator.sim.participants import plan
from tests.coordinator.sim.payments import PAGE, PaymentOracle, Payments, PaymentSite
from tests.coordinator.sim.process import POLICY
from tests.coordinator.sim.workload import PAY, SITES

PER_SECOND = 20
# The last participant has a limit only while it is paused.
LIMITED = SITES[:-1]
# The transactions of the rush. The first two calls of a flaky Try fail.
BUYER, REFUND, FLAKY = "buyer", "refund", "flaky"
_RUSH = {REFUND: 8, FLAKY: 1, BUYER: 24}


class LimitOracle(PaymentOracle):
    """Also checks the rate, the pause, and that waiting has no cost."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.sent: Counter[tuple[Key, Operation]] = Counter()
        self.polled_at: dict[str, int] = {}
        # The participant whose pause all coordinators have confirmed, and since when.
        self.paused, self.paused_us = "", NEVER
        self._sent_us: dict[str, list[int]] = defaultdict(list)

    def on_sent(self, call: Call, now_us: int, terms: int) -> None:
        """Check a call that a coordinator has sent, given the number of terms until now."""
        key, site = (call.xid, call.branch_id), call.branch.participant
        self.sent[key, call.operation] += 1
        if (call.branch_id, call.operation) == (PAY, Operation.TRY):
            self.polled_at[call.xid] = self.store.now_us()
        if call.operation is Operation.CANCEL and not self.sent[key, Operation.TRY]:
            return
        # A pivot may have had its turn just before the pause.
        is_paused = site == self.paused and now_us > self.paused_us + LATE_US
        self.check(not is_paused, "pause", f"{call.operation.name} of {key} was sent")
        if site in LIMITED and not (self.clock_set_back_us or self.clock_set_forward_us):
            self._sent_us[site].append(now_us)
            count = sum(at > now_us - SECOND for at in self._sent_us[site])
            # The bound allows one more call for each term, because a new term may send at once.
            most = PER_SECOND * (SECOND + LATE_US) // SECOND + terms
            self.check(count <= most, "rate", f"{site} has got {count} calls in a second")

    def on_record(self, write: Write, before: Transaction | None) -> None:
        super().on_record(write, before)
        tx = write.record.transaction
        for branch in tx.branches:
            key = (tx.xid, branch.spec.id)
            sent = sum(self.sent[key, operation] for operation in Operation)
            has_waited = any(
                each.kind is EntryKind.RATE_LIMITED and each.branch_id == branch.spec.id
                for each in tx.timeline
            )
            is_fair = not has_waited or branch.failures <= sent
            self.check(is_fair, "waiting", f"{key} has more failures than calls")
        is_given_up = tx.spec.name == FLAKY and tx.cancellation is not None
        self.check(not is_given_up, "waiting", f"{tx.xid} has spent its budget in a queue")

    def _check_outcome(self, tx: Transaction) -> None:
        super()._check_outcome(tx)
        pay, why = tx.branch(PAY), tx.cancellation
        assert pay is not None
        if not (why and why.cause is CancelCause.DEADLINE and pay.spec.participant in LIMITED):
            return
        paid_at = self.paid_at.get(tx.xid, NEVER)
        margin_us = 500 * MILLISECOND + self.clock_set_back_us + self.clock_set_forward_us
        is_in_time = paid_at < deadline(tx.created_at, tx.spec.timeout_ms) - margin_us
        is_held = tx.decided_at < self._reserved_until(tx.xid) and not tx.paused
        if is_in_time and is_held and pay.state is not BranchState.TRIED:
            is_polled = self.polled_at[tx.xid] >= paid_at - self.clock_set_back_us
            self.check(is_polled, "last poll", f"{tx.xid} is paid, and cancelled without a poll")


class FlakySite(PaymentSite):
    """A site at which the first two calls of a flaky Try fail."""

    def handle(self, call: Call) -> Answer:
        if call.transaction_name == FLAKY and call.operation is Operation.TRY and call.attempt < 3:
            return Retry(5)
        return super().handle(call)


class RateLimited(Payments):
    """A run with all faults and with orders that are paid later, under rate limits."""

    option = " --rate-limits"
    oracle_type = LimitOracle
    site_type = FlakySite
    policy = replace(POLICY, grace_ms=1_500)
    oracle: LimitOracle

    def __init__(self, seed: int, jobs: int = 4, fault_rate: float | None = None) -> None:
        super().__init__(seed, jobs, fault_rate)
        # No participant is poisoned, because under a limit its retries would delay healthy calls.
        self.poisoned = None
        # In the other runs, memory is so scarce that calls wait in the journal.
        self._has_rush = self.rng.random() < 0.5
        if self._has_rush:
            roomy = {"max_active_transactions": 200, "records_in_flight_max": 64}
            self.settings = replace(self.settings, **roomy)
        # The names of the transactions whose calls the rush has sent, in order.
        self._rush_calls: list[str] = []

    async def _supervise(self) -> None:
        for row in list(self.store.objects[Instance].values()):
            if row.participant in LIMITED:
                self.store.put(replace(row, rate_limits=(("do", RateLimit("api", PER_SECOND)),)))
        await super()._supervise()

    def sent(self, process: CrashableCoordinator, call: Call) -> None:
        self.oracle.on_sent(call, self.loop.now_us, self.started)
        if call.transaction_name in (BUYER, REFUND):
            self._rush_calls.append(call.transaction_name)
        super().sent(process, call)

    # ------------------------------------------------------------ the pause

    async def _inject_faults(self) -> None:
        await asyncio.gather(super()._inject_faults(), self._pause())

    async def _pause(self) -> None:
        await self.faults.pause(BUSY_US)
        site = self.rng.choice([*self._unpaid().values()] or SITES)
        await self._set_rate(site, 0)
        for xid in self._unpaid():
            if self.rng.random() < 0.7:
                self.note(f"the buyer of {xid} pays")
                self.oracle.paid_at.setdefault(xid, self.store.now_us())
        self.oracle.paused, self.oracle.paused_us = site, self.loop.now_us
        ends_us = self.loop.now_us + self.rng.choice((1, 8, 12)) * SECOND
        while self.loop.now_us < ends_us:
            await asyncio.sleep(0.1)
            self._crash_at_end_of_grace()
        self.oracle.paused = ""
        await self._set_rate(site, None)

    def _unpaid(self) -> dict[str, str]:
        """Return the participant of each open payment page, by xid."""
        branches = ((tx.xid, branch) for tx in self.rows() for branch in tx.branches)
        return {xid: branch.spec.participant for xid, branch in branches if branch.result == PAGE}

    async def _set_rate(self, site: str, per_second: float | None) -> None:
        """Repeat the command until all coordinators have confirmed it."""
        while True:
            self.note(f"operator: the rate of {site} is {per_second}")
            await self.faults.pause(100_000)
            started = [each for each in self.processes if each.alive and each.coordinator.term]
            try:
                if started and (process := self.rng.choice(started)):
                    setting = process.coordinator.rates.set(site, "", per_second)
                    if await process.call(setting):
                        return
            except CoordinatorCrashed, CoordinatorError:
                continue

    def _crash_at_end_of_grace(self) -> None:
        """Let an outage or a takeover cover the end of some grace periods."""
        soon = self.store.now_us() + 100 * MILLISECOND
        ending = [tx for tx in self.rows() if is_in_grace(tx) and tx.deadline_at <= soon]
        for process in self.processes:
            is_driving = any(tx.epoch == self._epoch_of(process) for tx in ending)
            if process.alive and is_driving and self.rng.random() < 0.5:
                process.crash("at the end of a grace period")

    def _epoch_of(self, process: CrashableCoordinator) -> int:
        return process.coordinator.term.epoch if process.coordinator.term else 0

    # ------------------------------------------------------------ the rush

    async def _wait_until_closed(self, clients: list[asyncio.Future[None]]) -> None:
        await super()._wait_until_closed(clients)
        if not self._has_rush:
            return
        await self._rush()
        await super()._wait_until_closed(clients)
        # The calls of each rank have waited until its last call.
        order = "".join(name[0] for name in self._rush_calls)
        is_fair = "b" * 10 not in order.rstrip("b")
        self.oracle.check(is_fair, "rank", f"buyers starve refunds: {order}")
        self.oracle.check("rr" not in order.rstrip("r"), "rank", f"refunds delay buyers: {order}")

    async def _rush(self) -> None:
        """Start refunds and then buyers at one coordinator, faster than their limit allows."""
        process = [each for each in self.processes if each.alive][-1]
        action, payload = f"{LIMITED[0]}.do", plan(0)
        branches = {
            REFUND: BranchSpec("b", Kind.MESSAGE, action, payload),
            FLAKY: BranchSpec("b", Kind.SAGA, action, payload, retry_for_ms=250),
            BUYER: BranchSpec("b", Kind.SAGA, action, payload),
        }
        execute = process.coordinator.initiators.execute
        specs = [Spec(f"{k}{n}", k, 30_000, b"f") for k, most in _RUSH.items() for n in range(most)]
        await asyncio.gather(
            *(execute(spec, (branches[spec.name],), WaitUntil.BEGUN) for spec in specs)
        )
        self._rush_calls.clear()
        while any(tx.state is State.TRYING for tx in self.rows()):  # noqa: ASYNC110
            await asyncio.sleep(0.1)


class RateLimitedInCluster(RateLimited, ClusterSimulation):
    """The same with several coordinators, which share each rate through the journal."""

    option = " --cluster --rate-limits"
