"""One simulated run: the real coordinator with random clients, participants and faults.

A run has two phases. In the first one, clients and operators work while processes crash, the
network loses and duplicates requests, the journal fails and clocks jump. In the second one there
are no faults, and every transaction must close. The oracle checks the invariants throughout.
"""

import asyncio
import hashlib
import random
from typing import Any

import structlog
from trypact.fence._rules import Status
from trypact_coordinator.core.errors import (
    AlreadyCancelled,
    AlreadyConfirmed,
    CallerError,
    CoordinatorError,
    TryUnsettled,
    XidConflict,
)
from trypact_coordinator.core.events import (
    CommitRequested,
    Ok,
    OperatorCommand,
    Refused,
    ResumeCommand,
    SkipCommand,
)
from trypact_coordinator.core.skips import is_skip_unrecorded
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import (
    SETTLED,
    BranchState,
    Decision,
    Kind,
    Operation,
    Transaction,
)
from trypact_coordinator.journal.memory import MemoryStore
from trypact_coordinator.ports import Instance
from trypact_coordinator.runtime.transactions.wait_conditions import DecisionStatus, WaitUntil
from trypact_coordinator.testing.crashable_coordinator import (
    CoordinatorCrashed,
    CrashableCoordinator,
)

from tests.coordinator.sim.chaos import BUSY_US, Chaos
from tests.coordinator.sim.faults import Faults, FaultyJournal, Network
from tests.coordinator.sim.oracle import Oracle, OracleFailed
from tests.coordinator.sim.participants import Site
from tests.coordinator.sim.process import POLICY, SETTINGS, Process
from tests.coordinator.sim.workload import (
    SITES,
    SUBSCRIBERS,
    TOPIC,
    Job,
    draw_jobs,
    draw_repeated_runs,
)
from tests.support.virtual_loop import StandaloneLoop

EPOCH_US = 1_800_000_000_000_000
# Longer than the retry interval of stuck branches.
CONVERGE_US = 60_000_000
HEALTHY_US = 20_000_000
KINDS = tuple(Kind)


class Simulation:
    """The run of one seed. `run` raises OracleFailed if an invariant is violated."""

    # The command-line option of `tests.coordinator.sim` for this kind of simulation.
    option = ""
    oracle_type = Oracle
    site_type = Site
    network_type = Network
    chaos_type = Chaos
    policy = POLICY
    settings = SETTINGS

    def __init__(self, seed: int, jobs: int = 7, fault_rate: float | None = None) -> None:
        self.seed = seed
        self.rng = random.Random(seed)
        self.loop = StandaloneLoop(random.Random(seed + 1), self._at_each_event)
        self.trace: list[tuple[int, str]] = []
        self.clock_offset = EPOCH_US
        self.store = MemoryStore(lambda: self.loop.now_us + self.clock_offset, f"seed-{seed}")
        self.oracle = self.oracle_type(self.store, self.note, POLICY.notice_attempts)
        self.faults = Faults(self.rng, fault_rate)
        self.sites = {name: self.site_type(name, self.oracle) for name in SITES}
        self.networks = {
            name: self.network_type(site, self.faults, self._report, POLICY.call_timeout_ms)
            for name, site in self.sites.items()
        }
        self.jobs = draw_jobs(self.rng, jobs, BUSY_US)
        self.poisoned = self.rng.choice((None, None, None, *SITES))
        self.processes: list[Process] = []
        self.started = 0
        # The number of the event, commit or call at which a process crashes; 0 for none.
        self.crash_at_event = 0
        self.crash_at_commit = 0
        self.commits = 0
        self.committed = asyncio.Event()
        self.crash_at_send = 0
        self.sends = 0
        # Transactions that the oracle does not check at the end.
        self.exempt: set[str] = set()
        self.has_lost_history = False
        self.ended = False
        self.main: asyncio.Task[None]

    # ------------------------------------------------------------ the run

    def run(self) -> str:
        """Run the simulation and return a hash of its trace."""
        configured = structlog.get_config() if structlog.is_configured() else None
        silent = structlog.make_filtering_bound_logger(50)
        structlog.configure(wrapper_class=silent, processors=[_drop])
        asyncio.set_event_loop(self.loop)
        self.loop.set_exception_handler(self._unexpected)
        try:
            self.main = self.loop.create_task(self._main())
            self.loop.run_until_complete(self.main)
            return hashlib.sha256(repr(self.trace).encode()).hexdigest()
        finally:
            self.ended = True
            self.loop.run_until_complete(self._end())
            asyncio.set_event_loop(None)
            self.loop.close()
            structlog.reset_defaults()
            if configured:
                structlog.configure(**configured)

    def note(self, line: str) -> None:
        """Add a line to the trace."""
        self.trace.append((self.loop.now_us, line))

    async def _main(self) -> None:
        for site in SITES:
            topics = ((TOPIC, "do"),) if site in SUBSCRIBERS else ()
            row = Instance(site, "i1", site, (("do", KINDS),), EPOCH_US, topics=topics)
            self.store.put(row)
        chaos = asyncio.ensure_future(self._inject_faults())
        supervisor = asyncio.ensure_future(self._supervise())
        poller = asyncio.ensure_future(self._poll_decisions())
        # In some runs, two clients execute the same transaction at once.
        duplicates = [job for job in self.jobs if not job.spec.interactive][
            : self.rng.choice((0, 0, 1))
        ]
        self.jobs += duplicates + draw_repeated_runs(random.Random(self.seed + 2), self.jobs)
        clients = [asyncio.ensure_future(self._client(job)) for job in self.jobs]
        await asyncio.sleep(BUSY_US / 1e6)
        await chaos
        self._stop_faults()
        await self._wait_until_closed(clients)
        poller.cancel()
        await self._check_closed_reported()
        supervisor.cancel()
        self._check_end_state()

    async def _inject_faults(self) -> None:
        await self.chaos_type(self).run_all()

    async def _end(self) -> None:
        """Cancel all tasks, including those of crashed processes."""
        # Otherwise each cancelled call would make room for a queued one.
        for process in self.processes:
            process.crash("at the end of the run")
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _unexpected(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if not isinstance(error, OracleFailed):
            self.oracle.failures.append(f"bug: {context['message']}: {error!r}")
            self.note(f"VIOLATED bug: {context['message']}: {error!r}")

    def _at_each_event(self) -> None:
        if self.ended or self.main.done():
            return
        if self.store.loss and not self.has_lost_history:
            self.oracle.check(False, "I9", f"false alarm: {self.store.loss}")
        if self.oracle.failures:
            raise OracleFailed(self.oracle.failures[0])
        if self.crash_at_event and self.loop.events >= self.crash_at_event:
            self.crash_at_event = 0
            self._crash_one("between two events")
        if not self.loop.events % 16:
            self._check_bounds()

    # ------------------------------------------------------------ coordinators

    def crash_at(self, journal: FaultyJournal, where: str) -> None:
        self.commits += 1
        self.committed.set()
        if self.crash_at_commit and self.commits >= self.crash_at_commit and self.faults.enabled:
            for process in self.processes:
                if process.journal is journal and process.alive:
                    self.crash_at_commit = 0
                    process.crash(where)

    def sent(self, process: CrashableCoordinator, call: Call) -> None:
        """Crash a process right after it has sent a call, if that was drawn."""
        self.sends += 1
        if self.crash_at_send and self.sends >= self.crash_at_send and self.faults.enabled:
            self.crash_at_send = 0
            self.loop.call_soon(process.crash, "after a send")

    def _crash_one(self, why: str) -> None:
        alive = [process for process in self.processes if process.alive]
        if alive and self.faults.enabled:
            self.rng.choice(alive).crash(why)

    async def start_process(self) -> None:
        self.store.crash()
        self.started += 1
        process = Process(
            f"c{self.started}",
            self.loop,
            FaultyJournal(self.oracle, self.faults, self.crash_at),
            self.networks,
            self.rng,
            self.note,
            self.sent,
            self.settings,
            {site: network.call_fence for site, network in self.networks.items()},
            self.policy,
        )
        self.processes.append(process)
        await process.start()

    async def _supervise(self) -> None:
        while True:
            if not any(process.alive for process in self.processes):
                await self.start_process()
            await self.faults.pause(self.rng.choice((10_000, 300_000, 1_500_000)))

    def process(self) -> Process:
        """Return the coordinator that a client connects to: usually the newest one."""
        alive = [process for process in self.processes if process.alive]
        if not alive:
            raise CoordinatorCrashed
        return self.connect(alive[-1] if self.rng.random() < 0.8 else self.rng.choice(alive))

    def connect(self, process: Process) -> Process:
        """Return a client's connection to a coordinator."""
        return process

    async def _report(self, xid: str, branch_id: str, answer: Ok | Refused) -> None:
        try:
            process = self.process()
            await process.call(
                process.coordinator.initiators.report(xid, branch_id, Operation.TRY, answer)
            )
        except (CoordinatorCrashed, CoordinatorError) as error:
            self.note(f"report of {xid}/{branch_id} lost: {type(error).__name__}")

    def may_cancel(self, xid: str) -> None:
        self.oracle.cancel_causes.setdefault(xid, set()).add("cancel")

    def revive(self, site: Site) -> None:
        if not site.up:
            self.note(f"{site.name}: up")
            site.up = True

    def _stop_faults(self) -> None:
        self.note("faults end")
        self.faults.stop()
        self.crash_at_event = self.crash_at_commit = self.crash_at_send = 0
        for site in self.sites.values():
            self.revive(site)

    # ------------------------------------------------------------ clients

    async def _client(self, job: Job) -> None:
        await asyncio.sleep(job.starts_us / 1e6)
        request = self._interact if job.spec.interactive else self._execute
        if job.retries == 0 and self.rng.random() < 0.3:
            await self._settle_unknown(job)
        failures = 0
        while True:
            try:
                await request(job)
                return
            except CoordinatorCrashed:
                await self.faults.pause(100_000)
            except AlreadyCancelled:
                self.oracle.on_decision(job.spec.xid, Decision.CANCEL)
                return
            except AlreadyConfirmed:
                self.oracle.on_decision(job.spec.xid, Decision.CONFIRM)
                return
            except XidConflict as error:
                self.note(f"client of {job.spec.xid}: {error}")
                self.oracle.on_conflict(job.spec.xid, job.branches + job.deliveries)
                return
            except CallerError as error:
                raise AssertionError(f"{job.spec.xid}: {type(error).__name__}: {error}") from error
            except CoordinatorError as error:
                self.note(f"client of {job.spec.xid}: {type(error).__name__}")
                await self.faults.pause(100_000)
            failures += 1
            if failures > job.retries:
                self.note(f"client of {job.spec.xid} vanishes")
                return

    async def _execute(self, job: Job) -> None:
        process = self.process()
        self.note(f"client: executes {job.spec.xid} at {process.name}")
        call = process.coordinator.initiators.execute
        tx = await process.call(call(job.spec, job.branches, job.until))
        self.oracle.on_outcome(tx)
        self.oracle.check(tx.decided, "I3", f"{tx.xid} answered before it was decided")
        if job.until is WaitUntil.SETTLED:
            why = f"{tx.xid} answered before it was settled or stuck"
            self.oracle.check(tx.settled or tx.stuck, "I3", why)

    async def _interact(self, job: Job) -> None:
        process, xid = self.process(), job.spec.xid
        coordinator = process.coordinator
        self.note(f"client: {xid} ({job.ending}) at {process.name}")
        await process.call(coordinator.initiators.begin(job.spec))
        for count, branch in enumerate(job.branches, 1):
            sent = job.sent_with(job.branches[:count])
            tried, _ = await process.call(
                coordinator.initiators.try_branch(xid, job.spec, branch, sent)
            )
            self.oracle.on_try_result(xid, tried, sent)
            if tried.state is BranchState.REFUSED:
                self.oracle.on_decision(xid, Decision.CANCEL)
                return
        if job.ending == "vanish":
            return
        if job.ending == "rollback":
            self.may_cancel(xid)
            call = coordinator.initiators.rollback(
                xid, "changed my mind", job.deliveries, job.until
            )
        else:
            run = CommitRequested(job.deliveries, tuple(branch.id for branch in job.branches))
            call = coordinator.initiators.commit(xid, run, job.until)
        try:
            self.oracle.on_end_of_run(await process.call(call), job.branches + job.deliveries)
        except TryUnsettled:
            # A crash lost the result of a Try, so the client retries its requests.
            raise CoordinatorCrashed from None

    async def _settle_unknown(self, job: Job) -> None:
        """Request the decision of an xid that may not have begun yet, which cancels it."""
        xid = job.spec.xid
        self.may_cancel(xid)
        try:
            process = self.process()
            decided = await process.call(
                process.coordinator.initiators.decision(xid, cancel_if_unknown=True)
            )
        except CoordinatorCrashed, CoordinatorError:
            return
        self.oracle.on_decision_status(xid, decided)

    async def _poll_decisions(self) -> None:
        """Request decisions repeatedly, as the cleaners of fences do."""
        while True:
            await self.faults.pause(400_000)
            xid = self.rng.choice(self.jobs).spec.xid
            try:
                await self._check_decision_status(xid, self.process())
            except (CoordinatorCrashed, CoordinatorError) as error:
                self.note(f"no decision status of {xid}: {type(error).__name__}")

    async def _check_decision_status(self, xid: str, process: Process) -> DecisionStatus:
        status = await process.call(
            process.coordinator.initiators.decision(xid, cancel_if_unknown=False)
        )
        self.oracle.on_decision_status(xid, status)
        return status

    # ------------------------------------------------------------ convergence

    async def _wait_until_closed(self, clients: list[asyncio.Future[None]]) -> None:
        started_at = self.loop.now_us
        while True:
            await asyncio.sleep(0.1)
            await self._follow_advice()
            waited_us = self.loop.now_us - started_at
            open_xids = [tx.xid for tx in self.rows() if self._is_open(tx)]
            blocked = {xid for xid in open_xids if self._is_stuck_on_poisoned_site(xid)}
            waiting = [c for c, job in zip(clients, self.jobs, strict=True) if not c.done()]
            healthy = set(open_xids) - blocked
            if not healthy and waited_us > 4_000_000:
                still = [c for c in waiting if self._job_of(c, clients).spec.xid not in blocked]
                if not still:
                    break
            # Work that fails at the poisoned site is not healthy. It must become stuck (L1), which
            # takes longer than the bound of L3 if its retries are deferred as a backlog.
            only_failing = healthy and all(map(self._fails_on_poisoned_site, healthy))
            is_beside_poison = self.poisoned and not only_failing
            bound, invariant = (HEALTHY_US, "L3") if is_beside_poison else (CONVERGE_US, "L1")
            if waited_us > bound:
                self.oracle.check(False, invariant, f"still open: {sorted(healthy) or waiting}")
        self._check_stuck(blocked)
        for client in clients:
            if client.done():
                client.result()

    async def _check_closed_reported(self) -> None:
        """Check that every transaction is reported as closed."""
        if not any(process.alive for process in self.processes):
            # The last fault was a crash, after the last transaction had closed.
            await asyncio.sleep(5)
        alive = [process for process in self.processes if process.alive]
        for process in alive:
            # Lazy records may still be in the writer's queue.
            await process.call(process.coordinator.writer.flush())
        for tx in self.rows():
            if tx.xid not in self.exempt:
                try:
                    status = await self._check_decision_status(tx.xid, self.connect(alive[-1]))
                except CoordinatorCrashed:
                    self.oracle.check(False, "L5", f"no coordinator reports {tx.xid}")
                else:
                    self.oracle.check(status.closed, "closed", f"{tx.xid} is not reported closed")

    def _job_of(self, client: Any, clients: list[Any]) -> Job:
        return self.jobs[clients.index(client)]

    async def _follow_advice(self) -> None:
        """Resume the paused transactions, and redo the skips that only a fence has recorded."""
        for tx in self.rows():
            commands: list[OperatorCommand] = [
                SkipCommand("ops", "repeated", branch.spec.id)
                for branch in filter(is_skip_unrecorded, tx.branches)
            ]
            if tx.paused:
                commands.append(ResumeCommand(actor="ops", reason="faults ended"))
            for act in commands:
                try:
                    process = self.process()
                    await process.call(process.coordinator.operators.run_command(tx.xid, act))
                except (CoordinatorCrashed, CoordinatorError) as error:
                    self.note(f"operator: {type(error).__name__}")

    def rows(self) -> list[Transaction]:
        return [tx for tx, _ in self.store.transactions.values()]

    def _is_open(self, tx: Transaction) -> bool:
        return not tx.settled or any(b.state not in SETTLED for b in tx.branches)

    def _is_stuck_on_poisoned_site(self, xid: str) -> bool:
        tx = self.oracle.durable(xid)
        if tx is None or not tx.decided or self.poisoned is None:
            return False
        return any(b.spec.participant == self.poisoned and b.stuck for b in tx.branches)

    def _fails_on_poisoned_site(self, xid: str) -> bool:
        tx = self.oracle.durable(xid)
        if tx is None or not tx.decided:
            return False
        unsettled = (b for b in tx.branches if b.state not in SETTLED)
        return any(b.spec.participant == self.poisoned and b.failures for b in unsettled)

    def _check_stuck(self, blocked: set[str]) -> None:
        """Check that transactions blocked by the poisoned site have a reason, and exempt them."""
        for xid in sorted(blocked):
            tx = self.oracle.durable(xid)
            assert tx is not None
            self.oracle.check(tx.stuck, "L1", f"{xid} is stuck without a reason")
            self.exempt.add(xid)

    def _check_end_state(self) -> None:
        known = {tx.xid for tx in self.rows()}
        for tx in self.rows():
            self.oracle.check_topics(tx, SUBSCRIBERS)
            if tx.xid not in self.exempt:
                self.oracle.check_at_rest(tx)
            skipped = any(b.state is BranchState.SKIPPED for b in tx.branches)
            if skipped:
                self.exempt.add(tx.xid)
        for site in self.sites.values():
            checked = {key: row for key, row in site.fence.items() if key[0] not in self.exempt}
            for key, row in checked.items():
                self.oracle.check(key[0] in known, "L2", f"{key} is not in the journal")
                tcc = self._kind_of(key) is Kind.TCC
                open_row = row.status is Status.TRY_PENDING or (tcc and row.status is Status.TRIED)
                self.oracle.check(
                    not open_row, "L2", f"{site.name} still has a reservation of {key}"
                )
                is_undone = key not in site.in_review
                self.oracle.check(is_undone, "I2", f"{site.name} has kept the writes of {key}")

    def _kind_of(self, key: tuple[str, str]) -> Kind:
        tx = self.oracle.durable(key[0])
        branch = tx.branch(key[1]) if tx else None
        assert branch is not None
        return branch.spec.kind

    def _check_bounds(self) -> None:
        """Check I8: the limits on memory, queues and calls in flight."""
        for process in self.processes:
            if not process.alive:
                continue
            coordinator = process.coordinator
            in_memory = len(coordinator._driver)
            most = self.settings.max_active_transactions + len(self.jobs)
            self.oracle.check(in_memory <= most, "I8", f"{in_memory} transactions in memory")
            for site in SITES:
                status = coordinator.operators.queue_status(site)
                fits = status.in_flight <= SETTINGS.participant_concurrency * self._instances(site)
                self.oracle.check(fits, "I8", f"{status.in_flight} calls in flight to {site}")

    def _instances(self, site: str) -> int:
        """Return how many instances a participant can have; each adds to its limit of calls."""
        return 1


def _drop(logger: object, name: str, event: object) -> Any:
    """Drop log events, which the trace contains already."""
    raise structlog.DropEvent


def run_seed(seed: int, kind: type[Simulation] = Simulation) -> Simulation:
    """Run one seed. Raises OracleFailed with the command that reproduces the run."""
    simulation = kind(seed)
    try:
        simulation.run()
    except (OracleFailed, AssertionError) as error:
        repro = f"python -m tests.coordinator.sim --seed {seed} --verbose{kind.option}"
        raise OracleFailed(f"{error}\nseed {seed}: {repro}") from error
    return simulation
