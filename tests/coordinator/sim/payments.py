"""Runs with orders that are paid later: provisional results, webhooks and extensions.

Buyers pay at any time or never. Their webhooks are lost, repeated or forged, and initiators and
operators extend the orders, during the faults and after them.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from trypact import _call as sdk
from trypact_coordinator.core.errors import CallerError, CoordinatorError
from trypact_coordinator.core.events import Answer, ExtendCommand, Pending, WakeCommand
from trypact_coordinator.core.policy import MILLISECOND, SECOND, WAKE_INTERVAL_US, deadline
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import (
    NEVER,
    BranchState,
    CancelCause,
    Decision,
    Operation,
    Transaction,
)
from trypact_coordinator.ports import Write
from trypact_coordinator.testing.crashable_coordinator import CoordinatorCrashed

from tests.coordinator.sim.chaos import BUSY_US
from tests.coordinator.sim.cluster import ClusterSimulation
from tests.coordinator.sim.oracle import Key, Oracle
from tests.coordinator.sim.participants import HandlerResult, Site
from tests.coordinator.sim.simulation import Simulation
from tests.coordinator.sim.workload import PAY, STOCK, Job, draw_payment

ORDERS = 4
PAGE = b"page"
# A payment must count if it precedes the deadline by this time without faults. That is enough for
# a takeover after the last fault, and for the last poll.
_CALM_US = 3 * SECOND


class PaymentOracle(Oracle):
    """Also checks what wakes and extensions have promised, and where a provisional result goes."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.paid_at: dict[str, int] = {}
        # The latest acknowledged deadline of each extended order.
        self.extended_until: dict[str, int] = {}
        self.faults_ended_at = NEVER

    def on_shared_results(self, key: Key, results: Any) -> None:
        self.check(
            all(each.result != PAGE for each in results), "provisional", f"{key} has got the page"
        )
        super().on_shared_results(key, results)

    def on_wake(self, xid: str) -> None:
        """Check that the call for an acknowledged wake would survive a crash."""
        tx = self.durable(xid)
        pay = tx and tx.branch(PAY)
        if tx and pay and pay.pending and not (tx.decided or tx.paused or pay.in_flight):
            # The journal has the record that made the call due, or the answer of a later call.
            wait_us = pay.due_at - self.store.now_us() - self.clock_set_back_us
            is_due = wait_us <= WAKE_INTERVAL_US + self.clock_set_forward_us
            self.check(is_due, "wake", f"{xid} is paid and woken, but polled in {wait_us} us")

    def on_extension(self, tx: Transaction, timeout_ms: int) -> None:
        """Note an acknowledged extension."""
        self.note(f"reply: {tx.xid} is extended to {timeout_ms} ms")
        until = deadline(tx.created_at, timeout_ms)
        self.extended_until[tx.xid] = max(until, self.extended_until.get(tx.xid, 0))
        self._check_extension(self.durable(tx.xid) or tx)

    def on_record(self, write: Write, before: Transaction | None) -> None:
        super().on_record(write, before)
        tx = write.record.transaction
        if (pay := tx.branch(PAY)) is None:
            return
        is_open = pay.state is BranchState.TRYING and not tx.decided
        self.check(is_open or pay.result != PAGE, "provisional", f"{tx.xid} has kept the page")
        self._check_extension(tx)
        if tx.decided and not (before and before.decided):
            self._check_outcome(tx)

    def _reserved_until(self, xid: str) -> int:
        return self.reservation_ends_at.get((xid, STOCK), NEVER)

    def _check_extension(self, tx: Transaction) -> None:
        # A reservation that is made after the extension may still shorten the deadline.
        until = min(self.extended_until.get(tx.xid, 0), self._reserved_until(tx.xid))
        self.check(tx.deadline_at >= until, "extension", f"{tx.xid} has its old deadline")

    def _check_outcome(self, tx: Transaction) -> None:
        why = tx.cancellation
        if why is None:
            is_held = tx.decided_at <= self._reserved_until(tx.xid)
            self.check(is_held, "expiry", f"{tx.xid} is confirmed with an expired reservation")
        elif why.cause in (CancelCause.DEADLINE, CancelCause.GIVEN_UP) and not tx.paused:
            since = max(self.paid_at.get(tx.xid, NEVER), self.faults_ended_at)
            # The coordinators' clocks, which set the deadline, do not follow the database's back.
            since += self.clock_set_back_us
            self.check(since > tx.deadline_at - _CALM_US, "sale", f"{tx.xid} is paid and cancelled")


class PaymentSite(Site):
    """A site whose payments are external steps: each Try reads the provider, and none reports."""

    oracle: PaymentOracle

    def handle(self, call: Call) -> Answer:
        if call.branch_id != PAY or call.operation is not Operation.TRY:
            return super().handle(call)
        if call.xid in self.oracle.paid_at and (answer := super().complete(call)):
            return answer
        answer = super().handle(call)
        # An empty provisional result keeps the earlier one.
        return Pending(PAGE if call.attempt % 2 else b"") if answer == Pending() else answer

    def complete(self, call: Call) -> Answer | None:
        return None if call.branch_id == PAY else super().complete(call)

    def _reserve(self, key: Key, call: Call) -> HandlerResult:
        result = super()._reserve(key, call)
        held_ms = call.branch.payload.decode().partition(":")[2]
        if call.branch_id == STOCK and held_ms.isdigit() and isinstance(result, sdk.Ok):
            ends_at = self.oracle.store.now_us() + int(held_ms) * MILLISECOND
            self.oracle.reservation_ends_at[key] = ends_at
        return result


class Payments(Simulation):
    """A run with all faults, and with further orders that are paid later."""

    option = " --payments"
    oracle_type = PaymentOracle
    site_type = PaymentSite
    oracle: PaymentOracle

    def __init__(self, seed: int, jobs: int = 2, fault_rate: float | None = None) -> None:
        super().__init__(seed, jobs, fault_rate)
        self.jobs += [draw_payment(self.rng, f"order{n}", BUSY_US) for n in range(ORDERS)]

    def _stop_faults(self) -> None:
        super()._stop_faults()
        self.oracle.faults_ended_at = self.store.now_us()

    async def _client(self, job: Job) -> None:
        clients = [super()._client(job)]
        if any(branch.id == PAY for branch in job.branches):
            clients += [self._buyer(job), self._extender(job)]
        await asyncio.gather(*clients)

    async def _during(self, job: Job) -> None:
        """Wait until some time in the life of an order."""
        life_us = job.spec.timeout_ms * MILLISECOND
        await asyncio.sleep((job.starts_us + self.rng.randint(0, life_us * 5 // 4)) / 1e6)

    async def _buyer(self, job: Job) -> None:
        xid = job.spec.xid
        await self._during(job)
        tx = self.oracle.durable(xid)
        has_page = tx is not None and any(branch.result == PAGE for branch in tx.branches)
        if has_page and self.rng.random() < 0.8:
            self.note(f"the buyer of {xid} pays")
            self.oracle.paid_at.setdefault(xid, self.store.now_us())
        for _ in range(self.rng.choice((0, 1, 1, 3))):
            await self._webhook(job)
            await self.faults.pause(500_000)

    async def _webhook(self, job: Job) -> None:
        xid, pay = job.spec.xid, next(branch for branch in job.branches if branch.id == PAY)
        name = self.rng.choice((pay.id, pay.action, ""))

        def wake(coordinator: Any) -> Awaitable[Any]:
            if name:
                return coordinator.initiators.wake(xid, name)
            return coordinator.operators.run_command(xid, WakeCommand("ops", "paid"))

        if await self._send(f"wake of {xid}", wake) and xid in self.oracle.paid_at:
            self.oracle.on_wake(xid)

    async def _extender(self, job: Job) -> None:
        xid = job.spec.xid
        timeout_ms = job.spec.timeout_ms + self.rng.choice((500, 3_000, 6_000))
        command = self.rng.choice((None, None, ExtendCommand("ops", "a transfer", timeout_ms)))

        def extend(coordinator: Any) -> Awaitable[Any]:
            if command:
                return coordinator.operators.run_command(xid, command)
            return coordinator.initiators.extend(xid, timeout_ms)

        if self.rng.random() < 0.6:
            await self._during(job)
            self.oracle.requested_timeouts_ms.setdefault(xid, set()).add(timeout_ms)
            tx = await self._send(f"extension of {xid}", extend)
            if tx and tx.decision is not Decision.CONFIRM:
                self.oracle.on_extension(tx, timeout_ms)

    async def _send(self, what: str, request: Callable[[Any], Awaitable[Any]]) -> Any:
        """Return the reply to a request; None if it is rejected, or if three attempts fail."""
        for _ in range(3):
            self.note(what)
            try:
                process = self.process()
                return await process.call(request(process.coordinator))
            except (CoordinatorCrashed, CoordinatorError) as error:
                self.note(f"{what}: {type(error).__name__}")
                if isinstance(error, CallerError):
                    break
            await self.faults.pause(100_000)
        return None


class LatePayments(Payments):
    """Buyers pay at the last time that must count, and all their webhooks are lost."""

    async def _during(self, job: Job) -> None:
        last_us = job.spec.timeout_ms * MILLISECOND - _CALM_US - 50 * MILLISECOND
        await asyncio.sleep((job.starts_us + max(last_us, 0)) / 1e6)

    async def _webhook(self, job: Job) -> None:
        self.note(f"the webhook of {job.spec.xid} is lost")


class PaymentsInCluster(Payments, ClusterSimulation):
    """The same with several coordinators, which forward wakes and extensions to each other."""

    option = " --cluster --payments"
