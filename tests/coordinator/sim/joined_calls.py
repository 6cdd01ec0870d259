"""Orders whose initiator calls services that call further services, with invariants I13 and I14.

The coordinator, its journal and the participants have the faults of other simulations. In addition
runs stop halfway and are retried with other calls, calls arrive twice or late, responses are lost,
circuit breakers skip calls, and gateways and error handlers respond with a success. The checks
never read a receipt.
"""

import asyncio
from collections.abc import Callable, Coroutine
from enum import Enum
from typing import Any

from trypact_coordinator.core.errors import (
    AlreadyCancelled,
    AlreadyConfirmed,
    CallerError,
    CallNotJoined,
    CoordinatorError,
    JournalError,
    ParticipantMissing,
    TryUnsettled,
    XidConflict,
)
from trypact_coordinator.core.events import CommitRequested, ServiceCallEnded
from trypact_coordinator.core.policy import MILLISECOND
from trypact_coordinator.core.scopes import UNRESTRICTED, JoinedCall
from trypact_coordinator.core.transaction import (
    BranchSpec,
    BranchState,
    Decision,
    Kind,
    Spec,
    State,
    Transaction,
)
from trypact_coordinator.core.validation import fingerprint
from trypact_coordinator.runtime.api.initiators import Initiators
from trypact_coordinator.runtime.transactions.wait_conditions import WaitUntil
from trypact_coordinator.testing.crashable_coordinator import CoordinatorCrashed

from tests.coordinator.sim.chaos import BUSY_US
from tests.coordinator.sim.cluster import ClusterSimulation
from tests.coordinator.sim.participants import plan
from tests.coordinator.sim.process import SETTINGS, Process
from tests.coordinator.sim.services import (
    ACTIONS,
    BANK,
    CATALOG,
    OLD_BANK,
    PRICES,
    STOCK,
    Call,
    Reserve,
    Run,
    Service,
    service,
    work_of,
)
from tests.coordinator.sim.simulation import Simulation
from tests.coordinator.sim.workload import Job

# The longest delay of a late call, and the longest pause before an order is retried.
_LATE_US = 300_000
_REQUEST_ATTEMPTS = 30
_PRUNING_ROUNDS = 30

# All runs of these orders make the same calls, so a later run must get the Confirm too.
_STEADY_ORDERS = (
    service("order", (Reserve("goods"), Call(BANK))),
    service("order", (Call(STOCK), Call(service("checkout", (Call(PRICES), Call(BANK)))))),
)
# A run with a cold cache makes a further call first, which shifts the id of the other call.
_SHIFTING = ((Call(BANK),), (Call(PRICES), Call(BANK)), (Call(CATALOG), Call(BANK)))
_WITH_FALLBACK = (Call(BANK, has_fallback=True),)
_ORDERS = (
    *_STEADY_ORDERS,
    service("order", *_SHIFTING),
    service("order", (Call(STOCK), Call(BANK)), (Call(BANK), Call(STOCK))),
    service("order", (Reserve("goods"), Call(service("checkout", *_SHIFTING)))),
    service("order", (Call(service("checkout", (Call(BANK),), (Call(CATALOG), Call(BANK)))),)),
    service("order", _WITH_FALLBACK),
    service("order", (Call(service("checkout", _WITH_FALLBACK)), Reserve("goods"))),
    service("order", (Reserve("goods"), Call(OLD_BANK))),
    service("order", (Reserve("goods"), Call(BANK, ignores_status=True))),
    service("order", (Call(STOCK), Call(service("checkout", (Call(BANK),)), has_breaker=True))),
    service("order", (Call(STOCK), Call(service("gifts", (Call(STOCK, has_breaker=True),))))),
)


class Response(Enum):
    """The response to a call."""

    SUCCESS = "a success"
    # It is not the response of a service that has joined and finished.
    FALSE_SUCCESS = "a false success"
    ERROR = "an error"


class RunFailed(Exception):
    """A block ends with an error, and cancels the transaction."""


class RunStopped(Exception):
    """The process of a run has crashed, so the run sends no further request."""


class JoinedCalls(Simulation):
    """Each job is an order that its customer retries. In the end, closed orders run again."""

    option = " --joined-calls"

    def __init__(self, seed: int, jobs: int = 5, fault_rate: float | None = None) -> None:
        super().__init__(seed, 0, fault_rate)
        self.jobs = [self._draw_job(f"x{number}") for number in range(jobs)]
        self._orders = {job.spec.xid: self.rng.choice(_ORDERS) for job in self.jobs}
        # The probability of each fault of a call or a run. Two faults have higher probabilities,
        # because they leave complete calls behind that a later run could count as its own.
        self._fault_rate = self.rng.choice((0.0, 0.02, 0.05, 0.15))
        self._stop_at_end_rate = self.rng.choice((0.0, 0.5, 0.8))
        self._response_lost_rate = self.rng.choice((0.0, 0.1, 0.4))
        self._runs = 0
        # The xid and the incoming call of each block that has stopped after its last call.
        self._stopped_at_end: set[tuple[str, str]] = set()
        # Deliveries for which no caller waits.
        self._stragglers: list[asyncio.Task[Response]] = []
        # The transactions for which a run has received a Confirm.
        self._confirmed: set[str] = set()

    def _draw_job(self, xid: str) -> Job:
        timeout_ms = self.rng.choice((2_000, 10_000))
        spec = Spec(
            xid, "order", timeout_ms, fingerprint("order", timeout_ms, ()), interactive=True
        )
        until = self.rng.choice((WaitUntil.DECIDED, WaitUntil.SETTLED))
        starts_us = self.rng.randint(0, BUSY_US // 2)
        return Job(spec, (), (), "commit", until, starts_us, retries=self.rng.randint(1, 3))

    def _has_fault(self) -> bool:
        return self.faults.happens(self._fault_rate)

    # ------------------------------------------------------------ the initiator

    async def _client(self, job: Job) -> None:
        """Run an order, and retry it whatever the result, as after a lost response."""
        await asyncio.sleep(job.starts_us / 1e6)
        for _ in range(1 + job.retries):
            await self._run_order(job)
            await self.faults.pause(_LATE_US)

    async def _run_order(self, job: Job) -> bool:
        """Run the initiator's block once; return whether the run has received a Confirm."""
        xid = job.spec.xid
        order = self._orders[xid]
        run = Run(self._new_run_name(), self.rng.choice(order.variants))
        self.note(f"{run.name}: runs {xid}")
        try:
            await self._request(run, lambda initiators: initiators.begin(job.spec))
            run = await self._run_steps(xid, run)
            commit = run.last_request()
            assert isinstance(commit, CommitRequested)
            tx = await self._request(run, lambda to: to.commit(xid, commit, job.until))
        except RunStopped:
            return False
        except RunFailed:
            await self._cancel(xid, run)
            return False
        return self._check_outcome(run, tx)

    def _check_outcome(self, run: Run, tx: Transaction) -> bool:
        self.oracle.on_outcome(tx)
        if tx.decision is not Decision.CONFIRM:
            return False
        self.note(f"{run.name}: {tx.xid} is confirmed")
        order = self._orders[tx.xid]
        # The oracle checks that exactly the durable branches take effect at the participants.
        durable = self.oracle.durable(tx.xid)
        assert durable is not None
        work = work_of(durable)
        message = f"{tx.xid} for {order.work} was confirmed with {work}"
        self.oracle.check(work == order.work, order.invariant, message)
        self._confirmed.add(tx.xid)
        return True

    # ------------------------------------------------------------ blocks

    def _new_run_name(self) -> str:
        self._runs += 1
        return f"run{self._runs}"

    async def _run_steps(self, xid: str, run: Run) -> Run:
        """Return the run after the last step of its block. Raises RunFailed or RunStopped."""
        while True:
            if self._has_fault() or self._stops_at_end(xid, run):
                self.note(f"{run.name}: stops after {[*run.branch_ids, *run.call_ids]}")
                raise RunStopped
            match run.steps:
                case (Reserve(work), *_):
                    run = await self._try(xid, run, work)
                case (Call(called, has_breaker=True), *_) if self.faults.happens(0.3):
                    self.note(f"{run.name}: a breaker skips {called.name}")
                    run = run.after_skip()
                case (Call(called), *_):
                    run = await self._call(xid, run, called)
                case _:
                    if run.requires and not run.is_complete:
                        self.may_cancel(xid)
                    return run

    def _stops_at_end(self, xid: str, run: Run) -> bool:
        """Draw whether a run stops after its calls, once for a block, so that the next can end."""
        block = (xid, run.call_id)
        if run.steps or not run.call_ids or block in self._stopped_at_end:
            return False
        if not self.faults.happens(self._stop_at_end_rate):
            return False
        self._stopped_at_end.add(block)
        return True

    async def _try(self, xid: str, run: Run, work: str) -> Run:
        kind = Kind.SAGA if work == "credit" else Kind.TCC
        branch = BranchSpec(run.id_of(work), kind, ACTIONS[work], plan(1))
        call = JoinedCall(run.call_id, "") if run.call_id else None
        tried, _ = await self._request(run, lambda to: to.try_branch(xid, None, branch, call=call))
        self.oracle.on_try_result(xid, tried, ())
        if tried.state is BranchState.REFUSED:
            raise RunFailed
        return run.after_try(branch.id)

    async def _call(self, xid: str, run: Run, called: Service) -> Run:
        response = await self._send(xid, run, called)
        continued = run.after_error()
        # A run with a fallback uses it at once.
        while response is Response.ERROR and continued is None and self.rng.random() < 0.7:
            self.note(f"{run.name}: repeats {run.next_call_id}")
            response = await self._send(xid, run, called)
        self.note(f"{run.name}: receives {response.value} for {run.next_call_id}")
        if response is not Response.ERROR:
            return run.after_success(is_false=response is Response.FALSE_SUCCESS)
        if continued is None:
            raise RunFailed
        self.note(f"{run.name}: falls back")
        return continued

    async def _serve(self, xid: str, caller: Run, called: Service) -> Response:
        """Run the block of a service for one delivery of a call."""
        run = caller.delivery(self._new_run_name(), self.rng.choice(called.variants))
        self.note(f"{run.name}: {called.name} receives {xid}/{run.call_id} of {caller.name}")
        if not called.joins:
            self.note(f"{run.name}: does not join")
            return Response.FALSE_SUCCESS
        try:
            run = await self._run_steps(xid, run)
            ended = run.last_request()
            assert isinstance(ended, ServiceCallEnded)
            await self._request(run, lambda initiators: initiators.end_call(xid, ended))
        except RunStopped:
            return Response.ERROR
        except RunFailed:
            await self._cancel(xid, run)
            return Response.ERROR
        return Response.SUCCESS

    async def _cancel(self, xid: str, run: Run) -> None:
        """Cancel the transaction after a failed block, unless that request is lost."""
        if self.faults.happens(0.3):
            return
        self.may_cancel(xid)
        try:
            process = self.process()
            initiators = process.coordinator.initiators
            if run.call_id:
                call = JoinedCall(run.call_id, "")
                await process.call(initiators.fail_call(xid, call, "failed", UNRESTRICTED))
            else:
                await process.call(initiators.rollback(xid, "failed", (), WaitUntil.DECIDED))
        except (CoordinatorCrashed, CoordinatorError) as error:
            self.note(f"{run.name}: cannot cancel {xid}: {type(error).__name__}")

    # ------------------------------------------------------------ the network

    async def _send(self, xid: str, run: Run, called: Service) -> Response:
        """Send a call through proxies and gateways."""
        await self.faults.pause()
        if self._has_fault():
            self.note(f"{run.name}: {run.next_call_id} is delivered twice")
            self._deliver_late(xid, run, called)
        if self._has_fault():
            self.note(f"{run.name}: {run.next_call_id} is late")
            self._deliver_late(xid, run, called)
            return self.rng.choice((Response.ERROR, Response.FALSE_SUCCESS))
        if self._has_fault():
            self.note(f"{run.name}: a gateway responds in place of {called.name}")
            return Response.FALSE_SUCCESS
        response = await self._serve(xid, run, called)
        await self.faults.pause()
        if response is Response.ERROR and self.faults.happens(0.2):
            self.note(f"{run.name}: an error handler of {called.name} responds with a success")
            return Response.FALSE_SUCCESS
        if self.faults.happens(self._response_lost_rate):
            self.note(f"{run.name}: the response of {called.name} is lost")
            return Response.ERROR
        return response

    def _deliver_late(self, xid: str, run: Run, called: Service) -> None:
        async def deliver() -> Response:
            await self.faults.pause(self.rng.choice((0, _LATE_US)))
            return await self._serve(xid, run, called)

        self._stragglers.append(asyncio.ensure_future(deliver()))

    async def _request[ResultT](
        self, run: Run, request: Callable[[Initiators], Coroutine[Any, Any, ResultT]]
    ) -> ResultT:
        """Send a request to a coordinator, and retry it until it has a reply. Raises RunFailed."""
        for _ in range(_REQUEST_ATTEMPTS):
            try:
                process = self.process()
                reply = await process.call(request(process.coordinator.initiators))
            except (
                XidConflict,
                CallNotJoined,
                ParticipantMissing,
                AlreadyCancelled,
                AlreadyConfirmed,
            ) as error:
                self.note(f"{run.name}: {error.reason}: {error}")
                if not self._may_be_outdated(process):
                    self._check_rejection(run, error)
                raise RunFailed from error
            except (CoordinatorCrashed, CoordinatorError) as error:
                if isinstance(error, CallerError) and not isinstance(error, TryUnsettled):
                    raise AssertionError(f"{run.name}: {error.reason}: {error}") from error
                await self.faults.pause(200_000)
                continue
            if not self._has_fault():
                return reply
            self.note(f"{run.name}: the reply of the coordinator is lost")
            await self.faults.pause(_LATE_US)
        raise RunFailed

    def _may_be_outdated(self, process: Process) -> bool:
        """Whether a coordinator was replaced, which it cannot notice here before its next write."""
        return process.journal.epoch not in self.store.members

    def _check_rejection(self, run: Run, error: CallerError) -> None:
        lacks_evidence = isinstance(error, CallNotJoined | ParticipantMissing | AlreadyConfirmed)
        is_justified = not (lacks_evidence and run.is_complete)
        message = f"{run.name} is rejected, although its services have finished"
        self.oracle.check(is_justified, "receipts", message)

    # ------------------------------------------------------------ closed transactions

    async def _wait_until_closed(self, clients: list[asyncio.Future[None]]) -> None:
        await super()._wait_until_closed(clients)
        for straggler in self._stragglers:
            if straggler.done():
                straggler.result()

    async def _check_closed_reported(self) -> None:
        await super()._check_closed_reported()
        closed = {tx.xid for tx in self.rows() if tx.state is State.CONFIRMED and not tx.is_open}
        jobs = {job.spec.xid: job for job in self.jobs}
        repeated = [jobs[xid] for xid in sorted(closed & self._confirmed)]
        await self._check_repeated_runs(repeated)
        super()._check_end_state()
        await self._check_pruning(repeated)

    async def _check_repeated_runs(self, jobs: list[Job]) -> None:
        """Check that runs of closed transactions get the Confirm, and change nothing else."""
        before = self._observations()
        for job in jobs:
            self.note(f"{job.spec.xid} is closed, and is run again")
            is_confirmed = await self._run_order(job)
            may_fail = self._orders[job.spec.xid] not in _STEADY_ORDERS
            self.oracle.check(is_confirmed or may_fail, "runs", f"{job.spec.xid} is not repeatable")
        await asyncio.sleep(0.2)
        for subject, after in self._observations().items():
            self.oracle.check(after == before[subject], "closed", f"a run has changed {subject}")
        for job in jobs:
            is_loaded = any(job.spec.xid in p.coordinator._driver for p in self._alive())
            self.oracle.check(not is_loaded, "I8", f"{job.spec.xid} stays in memory")

    def _observations(self) -> dict[str, object]:
        """Return everything that a run of a closed transaction must not change."""
        closed = [tx for tx in self.rows() if tx.xid in self._confirmed and not tx.is_open]
        stats = [process.coordinator.stats for process in self._alive()]
        return {
            "the effects": +self.oracle.effects,
            "the rows": [(tx.branches, tx.due_at, tx.decided_at, tx.settled_at) for tx in closed],
            "the counters": [(each.started, dict(each.settled)) for each in stats],
        }

    async def _check_pruning(self, jobs: list[Job]) -> None:
        """Check that transactions are pruned while calls end, and that no EndCall restores one."""
        self.note("the retention ends")
        self.clock_offset += 2 * SETTINGS.retention_ms * MILLISECOND
        xids = [job.spec.xid for job in jobs]
        for _ in range(_PRUNING_ROUNDS):
            are_pruned = all(xid in self.store.outcomes for xid in xids)
            for xid in xids:
                await self._end_late_call(xid)
            if are_pruned:
                break
            await self.faults.pause(400_000)
        left = [tx.xid for tx in self.rows() if tx.xid in xids]
        self.oracle.check(not left, "retention", f"{left} are not pruned")

    async def _end_late_call(self, xid: str) -> None:
        ended = ServiceCallEnded("late", run_id="service", caller_run_id=self._new_run_name())
        try:
            process = self.process()
            await process.call(process.coordinator.initiators.end_call(xid, ended))
        except (CoordinatorCrashed, JournalError) as error:
            self.note(f"a late EndCall of {xid} fails: {type(error).__name__}: {error}")

    def _alive(self) -> list[Process]:
        return [process for process in self.processes if process.alive]

    def _check_end_state(self) -> None:
        """It was checked before the end of the retention."""


class JoinedCallsInCluster(JoinedCalls, ClusterSimulation):
    """The same orders with several coordinators, each of which may write a closed transaction."""

    option = " --joined-calls --cluster"

    def _may_be_outdated(self, process: Process) -> bool:
        """Return False, because a coordinator of a cluster serves requests only with its lease."""
        return False
