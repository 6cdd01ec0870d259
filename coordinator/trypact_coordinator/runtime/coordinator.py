"""Transport-independent coordinator API, used by the gRPC services, the simulator and tests.

`Coordinator` creates the runtime's components, and converts requests into events for the driver.
Replies are sent when the requested change is durable. Methods with an argument `rights` raise
NotAllowed if the caller lacks a right to the transaction, or to something that the request names.
"""

import asyncio
import contextlib
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial

import msgspec
import structlog
from msgspec.structs import replace
from trypact.protocol import connection_faults
from trypact.protocol.connection_faults import Fault
from trypact.protocol.limits import (
    ACTOR_BYTES_MAX,
    PAGE_SIZE_MAX,
    REASON_BYTES_MAX,
    REMAINING_COUNT_MAX,
    RESULT_BYTES_MAX,
)

from trypact_coordinator.audit import AuditEntry
from trypact_coordinator.core.errors import (
    InvalidArgument,
    LimitExceeded,
    NothingToChange,
    ParticipantInUse,
    ShuttingDown,
    UnknownBranch,
    UnknownParticipant,
    UnknownTransaction,
)
from trypact_coordinator.core.events import (
    Answered,
    CallEnded,
    CancelDeliveryRequested,
    CommitRequested,
    DecideCommand,
    Ok,
    OperatorCommand,
    Refused,
    Registered,
    Reported,
    RollbackRequested,
    Unknown,
)
from trypact_coordinator.core.policy import SECOND, ClockStep, Policy
from trypact_coordinator.core.scopes import INITIATOR, UNRESTRICTED, JoinedCall, Rights
from trypact_coordinator.core.sentences import already_cancelled
from trypact_coordinator.core.state_machine import OUTSTANDING_OPERATION
from trypact_coordinator.core.step import tombstone
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.topics import is_never_sent, not_yet_admitted
from trypact_coordinator.core.transaction import (
    CONNECTION_FAULTS,
    NEVER,
    Branch,
    BranchSpec,
    Decision,
    Failure,
    Operation,
    Spec,
    Transaction,
)
from trypact_coordinator.core.validation import (
    check_deliveries,
    check_size,
    check_xid,
)
from trypact_coordinator.ports import (
    Backlog,
    CauseCount,
    DecisionStatus,
    Health,
    Ids,
    Instance,
    Journal,
    Member,
    Page,
    Query,
    Term,
    Transport,
)
from trypact_coordinator.runtime.access.audit_log import AuditLog
from trypact_coordinator.runtime.access.tokens import Tokens
from trypact_coordinator.runtime.admission.controller import AdmissionController
from trypact_coordinator.runtime.admission.starter import Starter
from trypact_coordinator.runtime.clock import JournalClock
from trypact_coordinator.runtime.cluster.history_check import HistoryCheck
from trypact_coordinator.runtime.cluster.membership import Lease, Membership
from trypact_coordinator.runtime.cluster.reachability import Reachability
from trypact_coordinator.runtime.cluster.readiness import Readiness
from trypact_coordinator.runtime.dispatch.dispatcher import Dispatcher, QueueStatus
from trypact_coordinator.runtime.dispatch.retry_on_reconnect import RetryOnReconnect
from trypact_coordinator.runtime.jobs import Jobs, Stage
from trypact_coordinator.runtime.load import Load
from trypact_coordinator.runtime.participants.instance_names import with_free_name
from trypact_coordinator.runtime.participants.registry import Registry
from trypact_coordinator.runtime.participants.registry_exchange import (
    EXCHANGE_PAUSE_S,
    RegistryExchange,
)
from trypact_coordinator.runtime.participants.url_probe import UrlProbe
from trypact_coordinator.runtime.reconciliation.fences import Fences
from trypact_coordinator.runtime.reconciliation.reconciler import Reconciler
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.runtime.stats import RuntimeStats
from trypact_coordinator.runtime.transactions.driver import Driver
from trypact_coordinator.runtime.transactions.failpoints import Failpoints
from trypact_coordinator.runtime.transactions.group_commit import GroupCommit
from trypact_coordinator.runtime.transactions.pruner import Pruner
from trypact_coordinator.runtime.transactions.sweeper import Sweeper
from trypact_coordinator.runtime.transactions.wait_conditions import (
    CONDITION_FOR,
    WaitUntil,
    decision_status,
    exists,
    settled_or_conflicting,
    tried,
)

log = structlog.get_logger(__name__)

PING_TIMEOUT_MS = 2_000


class PingResult(msgspec.Struct, frozen=True):
    """The result of a health check of one participant instance."""

    instance: str
    endpoint: str
    # None if the instance is serving.
    error: Unknown | None
    round_trip_us: int


class Coordinator:
    """Runs transactions over a journal and a transport.

    Create it inside a running event loop. Call `start` once and `stop` once.

    Args:
        journal: not open; `start` opens it.
        transport: sends calls to participants.
        ids: generates ids.
        clock: the journal's time.
        policy: the core's durations and budgets.
        settings: the runtime's limits and intervals.
        failpoints: places at which crash tests kill the process.
        machine_time: the machine's clock; see `AuditLog`.

    Attributes:
        starter: starts transactions.
        asynchronous_standbys: of the journal, as last read; see `DatabaseStatus`.
        readiness: whether requests may be served; the server of the requests starts it.
        jobs: runs all periodic work of this term, including that of the server.
        fatal: set to the error with which this coordinator must stop. A new coordinator can
            replace it if the error `permits_new_term`.
    """

    def __init__(
        self,
        journal: Journal,
        transport: Transport,
        ids: Ids,
        clock: JournalClock,
        policy: Policy,
        settings: RuntimeSettings,
        failpoints: Failpoints | None = None,
        machine_time: Callable[[], int] | None = None,
    ) -> None:
        self.ids = ids
        self.clock = clock
        self.stats = stats = RuntimeStats()
        self.jobs = Jobs()
        self.fatal = self.jobs.fatal
        self.term: Term | None = None
        self.asynchronous_standbys: tuple[str, ...] = ()
        self.objects = journal.objects
        self._journal = journal
        self._settings = settings
        self._transport = transport
        self._load = load = Load()
        self._retry_on_reconnect = RetryOnReconnect(self.find, self.run_operator_command, clock.now)
        self.tokens = Tokens(journal.objects, clock, self._on_tokens_changed)
        self.registry = self._create_registry(policy, settings)
        self._url_probe = UrlProbe(
            transport, self.registry.on_url_reachable, self._retry_on_reconnect.on_reconnect
        )
        self.audit = AuditLog(journal.audit, clock, settings.audit_retention_ms, machine_time)
        self.policy = replace(policy, action_timeouts_ms=self.registry.action_timeouts_ms)
        self._lease = Lease(settings, clock.elapsed)
        self._dispatcher = self._create_dispatcher(settings)
        self.registry_exchange = self._create_registry_exchange(settings)
        self._admission = AdmissionController(
            load, settings, stats, clock.elapsed, self._dispatcher.queue_status
        )
        self.writer = GroupCommit(journal, self._observe_time, settings, stats, load, clock.elapsed)
        self._driver = self._create_driver(settings, failpoints or Failpoints())
        self.history = HistoryCheck(settings, self._driver.suspend_deadlines, journal)
        self.membership = self._create_membership()
        self.pruner = Pruner(journal, self.audit, clock, settings, self.membership.position)
        self._sweeper = self._create_sweeper(settings)
        self.reconciler = self._create_reconciler()
        self.readiness = self._create_readiness()
        self._callbacks: set[asyncio.Task[str]] = set()
        self.starter = self._create_starter()

    @property
    def secret(self) -> str:
        """A random text that only the coordinators of the journal have; "" before the start."""
        return self.term.incarnation if self.term else ""

    def _create_registry(self, policy: Policy, settings: RuntimeSettings) -> Registry:
        return Registry(
            self._journal.objects,
            self._journal.find,
            self.clock,
            settings,
            self._retry_on_reconnect.on_reconnect,
            self._request_exchange,
            self.tokens,
            self._on_instances_removed,
            policy.call_timeout_ms,
        )

    def _create_dispatcher(self, settings: RuntimeSettings) -> Dispatcher:
        return Dispatcher(
            self._transport,
            self.registry,
            self.clock,
            settings,
            self.stats,
            self._load,
            asyncio.get_running_loop().call_soon,
            self._on_answer,
            self._is_outstanding,
            self._retry_on_reconnect.on_reconnect,
            self._lease.is_valid,
        )

    def _create_registry_exchange(self, settings: RuntimeSettings) -> RegistryExchange:
        return RegistryExchange(
            self._journal, self.registry, self.tokens, self.clock, settings, self._probe_urls
        )

    def _create_driver(self, settings: RuntimeSettings, failpoints: Failpoints) -> Driver:
        return Driver(
            self._journal,
            self.writer,
            self._dispatcher,
            self.clock,
            self.policy,
            settings.evict_after_ms,
            failpoints,
            self.stats,
            self._load,
            self.jobs.fail,
        )

    def _create_membership(self) -> Membership:
        return Membership(
            self._journal.cluster,
            self._lease,
            self._health,
            lambda: not (self.readiness.problem or self.readiness.lacks_participants),
            self._on_renewed,
            self._on_taken_over,
        )

    def _create_readiness(self) -> Readiness:
        reachability = Reachability(
            self._transport,
            self._dispatcher.traffic,
            self.registry.live_addresses,
            timeout_ms=round(self._lease.duration_s * 1000 / 2),
        )
        return Readiness(
            self._lease,
            self.membership,
            self.writer,
            reachability,
            self.registry.live_credentials,
            self.stats,
            lambda: self._sweeper.read_error,
            self._postpone_expiry,
            self.jobs,
        )

    def _create_starter(self) -> Starter:
        return Starter(
            self._journal,
            self._driver,
            self._admission,
            self.registry,
            self.registry_exchange,
            self.readiness,
            self.tokens.reserved_prefixes,
            self.clock,
            self.policy,
        )

    def _create_sweeper(self, settings: RuntimeSettings) -> Sweeper:
        return Sweeper(
            self._journal, self._driver, self.writer.flush, self._load, self.clock, settings
        )

    def _create_reconciler(self) -> Reconciler:
        clock, policy, position = self.clock, self.policy, self.membership.position
        fences = Fences(self._transport, self.registry, clock, policy)
        return Reconciler(self._journal, self._driver, fences, clock, policy, position)

    # ------------------------------------------------------------ lifecycle

    async def start(self, owner: str, address: str = "") -> Term:
        """Open the journal and accept requests; recovery continues in the background.

        Args:
            owner: the name of this coordinator, which it keeps after a restart.
            address: where clients and other coordinators reach it.

        Raises JournalError if the journal cannot be opened.
        """
        began_at, term_id = self.clock.elapsed(), self.ids.new()
        self.term = term = await self._journal.open(owner, address, term_id)
        self._lease.renewed(began_at)
        self.clock.observe(term.database_time)
        await self.membership.start(term, term_id, address)
        self._follow_clocks(self.membership.members)
        self._driver.start_term(term.epoch, term.lost_epoch)
        self._sweeper.add_shards(term.shards)
        self.pruner.start()
        instances = await self.registry.load()
        await self.tokens.load()
        self.registry.apply_tokens()
        await self._read_database_status()
        self.history.start(term, term_id, instances)
        self.writer.start()
        self._start_jobs(term)
        log.info("coordinator started", name=owner, epoch=term.epoch)
        return term

    def _start_jobs(self, term: Term) -> None:
        """Start the periodic work. The server adds readiness, the traffic history and alerts."""
        every, settings, lease = self.jobs.every, self._settings, self._lease
        exchange, sweeper, reconciler = self.registry_exchange, self._sweeper, self.reconciler
        sweep_s, sample_s = settings.sweep_every_ms / 1000, settings.reconcile_every_ms / 1000

        every(lease.interval_s, self.membership.renew, Stage.LEASE, vital=True, wake=lease.wake)
        every(EXCHANGE_PAUSE_S, exchange.run_when_due, vital=True)
        if self._journal.cluster:
            status_s = exchange.interval_s + EXCHANGE_PAUSE_S
            every(status_s, self._follow_cluster, vital=True, delay_s=exchange.interval_s)
        every(sweep_s, sweeper.sweep, vital=True, wake=sweeper.wake)
        # Apart from the sweep, because deletions are slow during a backup of PostgreSQL.
        every(sweep_s, self._prune, vital=True)
        # No transaction depends on the sample. A fatal error would stop every coordinator in turn,
        # because the next one then compares the same rows.
        every(sample_s, reconciler.sample, delay_s=sample_s)
        if term.lost_epoch:
            doubt_s = settings.inspect_in_doubt_every_ms / 1000
            every(doubt_s, reconciler.repairer.recover_decisions, vital=True, wake=reconciler.wake)

    async def stop(self, grace_ms: int) -> None:
        """Reject new transactions, wait up to `grace_ms` for the active ones, and close everything.

        Another coordinator or the next start resumes transactions that are still open then. Others
        need less time than a lease for it, so this one does not wait longer for its transactions.
        """
        if self.membership.has_others():
            grace_ms = min(grace_ms, round(self._lease.duration_s * 1000))
        self.starter.is_stopping = True
        self.history.stop()
        self.membership.is_stopping = True
        await self.jobs.stop(Stage.RUNTIME)
        self.registry_exchange.close()
        if not self.fatal.done():
            await self.registry_exchange.save_heartbeats()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(grace_ms / 1000):
                    await self._driver.wait_until_empty()
        self._driver.fail_all(ShuttingDown())
        await self._url_probe.close()
        await self._retry_on_reconnect.close()
        await self.starter.close()
        await asyncio.gather(*map(_cancel, self._callbacks))
        await self._transport.close()
        await self.writer.close()
        await self.tokens.close()
        await self.audit.close()
        await self.jobs.stop(Stage.LEASE)
        await self._journal.close()
        if self.term is not None:
            # The ratio shows how well group commit batched the records.
            batches, records = self.stats.batch_records.count, self.stats.batch_records.total
            log.info("coordinator stopped", batches=batches, records=int(records))

    async def recovered(self) -> None:
        """Return once all transactions that earlier epochs left in flight are resumed."""
        await self._sweeper.recovered.wait()

    # ------------------------------------------------------------ between the components

    async def _prune(self) -> None:
        await self.recovered()
        await self.pruner.prune()

    async def _follow_cluster(self) -> None:
        await self._read_database_status()
        coordinators = sum(1 for member in self.membership.members if member.name)
        self._dispatcher.share_concurrency(max(coordinators, 1))

    def _health(self) -> Health:
        health = self.readiness.health()
        return replace(
            health, time=self.clock.now(), registry_time=self.registry_exchange.loaded_at
        )

    def _on_taken_over(self, shards: Sequence[int]) -> None:
        self._sweeper.add_shards(shards)
        self.reconciler.on_taken_over()
        self._url_probe.reset()
        # Their holder may have acknowledged heartbeats that it could not save.
        self._postpone_expiry(self._lease.duration_s)

    def _postpone_expiry(self, outage_s: float) -> None:
        self.registry.postpone_expiry(round(outage_s * SECOND))

    def _probe_urls(self) -> None:
        self._url_probe.check(self.registry.urls(), self._dispatcher.traffic())

    def _request_exchange(self) -> None:
        self.registry_exchange.request()

    def _on_tokens_changed(self) -> None:
        self.registry.apply_tokens()
        self.registry_exchange.request()

    def _on_instances_removed(self, participant: str) -> None:
        self._dispatcher.on_instances_removed(participant)
        if self.registry.live_addresses(participant):
            self._retry_on_reconnect.on_reconnect(participant)

    def _observe_time(self, database_time: int) -> None:
        if step := self.clock.observe(database_time):
            log.warning("the journal's clock was set forward", seconds=step.seconds)
            self._on_clock_step(step)

    def _follow_clocks(self, members: Sequence[Member]) -> ClockStep | None:
        if step := self.clock.follow(max((each.health.time for each in members), default=0)):
            log.warning("time advances to that of another coordinator", seconds=step.seconds)
        return step

    def _on_clock_step(self, step: ClockStep) -> None:
        self._driver.on_clock_step(step)
        self.registry.postpone_expiry(step.after - step.before)

    async def _read_database_status(self) -> None:
        if self._journal.cluster is None:
            return
        status = await self._journal.cluster.read_status()
        # An idle coordinator writes no batch, but compares the times of heartbeats with its clock.
        self._observe_time(status.time)
        if status.asynchronous_standbys and not self.asynchronous_standbys:
            log.warning(
                "a failover can lose decisions, because no standby of the journal is synchronous",
                standbys=", ".join(status.asynchronous_standbys),
                remedy="set synchronous_standby_names; see docs/how-to/postgresql-standby.md",
            )
        self.asynchronous_standbys = status.asynchronous_standbys
        self.history.loss = status.loss

    async def _on_renewed(self, members: Sequence[Member]) -> None:
        if step := self._follow_clocks(members):
            self._on_clock_step(step)
        self._dispatcher.resume()
        await self.history.on_members(members)

    def _on_answer(self, xid: str, answered: Answered) -> None:
        self._driver.on_answer(xid, answered)

    def _is_outstanding(self, call: Call) -> bool:
        return self._driver.is_outstanding(call)

    # ------------------------------------------------------------ initiators

    async def execute(
        self,
        spec: Spec,
        branches: tuple[BranchSpec, ...],
        until: WaitUntil,
        rights: Rights = UNRESTRICTED,
    ) -> Transaction:
        """Run a one-shot transaction, or join the existing one with the same xid and content.

        Returns it when it is decided or settled. Raises CallerError, Overloaded, ShuttingDown or
        JournalError.
        """
        return await self.starter.submit_and_wait(
            spec, branches, settled_or_conflicting(spec, branches, until, rights), rights
        )

    async def begin(self, spec: Spec, rights: Rights = UNRESTRICTED) -> Transaction:
        """Start an interactive transaction, or join the existing one with the same content."""
        return await self.starter.submit_and_wait(spec, (), exists, rights)

    async def try_branch(
        self,
        xid: str,
        spec: Spec | None,
        branch: BranchSpec,
        deliveries: tuple[BranchSpec, ...] = (),
        rights: Rights = UNRESTRICTED,
        call: JoinedCall | None = None,
    ) -> Branch:
        """Register a branch durably, call its Try, and return the branch with the answer.

        A repeated request returns the same answer, even after the decision, so that a repeated run
        of the initiator takes the same path.

        Args:
            xid: the id of an interactive transaction.
            spec: starts the transaction if it does not exist, in the same record as the branch.
            branch: tcc or saga.
            deliveries: registered with the branch, in case the decision precedes Commit or
                Rollback.
            rights: of the caller.
            call: the incoming call of a joined service; None for the initiator.

        Raises AlreadyCancelled if the transaction is cancelled before the participant answers, or
        because the participant cannot process the call.
        """
        if spec is not None and spec.xid != xid:
            raise InvalidArgument("begin.xid", f"is {spec.xid!r}, but xid is {xid!r}")
        if branch.is_delivery:
            raise InvalidArgument("branch.kind", "has no Try", "tcc or saga; commit takes others")
        if call is not None:
            _check_joining(call, spec, branch, deliveries)
        if spec is None:
            tx = await self.get(xid, rights, call)
        else:
            check_deliveries(deliveries)
            tx = await self.starter.submit_and_wait(spec, (branch, *deliveries), exists, rights)
        is_new = tx.branch(branch.id) is None and not tx.decided
        # A repeated Try returns the result.
        if is_new or not rights.owns(tx):
            rights.require_branches((branch,))
        if is_new:
            await self.registry_exchange.check_registered(lambda: self.registry.check((branch,)))
        new = await self._new_deliveries(xid, deliveries, rights)
        await self._driver.initiator_request(
            xid, Registered(branch, new, rights.name if call else "")
        )
        tx = await self._driver.wait(xid, lambda tx: tx.decided or tried(tx, branch.id))
        registered = tx.branch(branch.id)
        if registered is None:
            raise UnknownBranch(f"transaction {xid} has no branch {branch.id!r}")
        if tx.decision is Decision.CANCEL and not (
            tx.refused_branch_id == branch.id or registered.tried
        ):
            raise already_cancelled(tx)
        return registered

    async def end_call(
        self, xid: str, ended: CallEnded, rights: Rights = UNRESTRICTED, secret: str = ""
    ) -> None:
        """Record that a call is complete. Raises XidConflict if it has other branches."""
        await self._authorize(xid, rights, JoinedCall(ended.call_id, secret))
        await self._driver.initiator_request(xid, ended)

    async def fail_call(self, xid: str, call: JoinedCall, reason: str, rights: Rights) -> None:
        """Decide Cancel, because a joined service has failed. Raises AlreadyConfirmed."""
        check_size("failure", reason, REASON_BYTES_MAX)
        await self._authorize(xid, rights, call)
        await self._driver.initiator_request(xid, RollbackRequested(reason, actor=rights.name))

    async def commit(
        self, xid: str, run: CommitRequested, until: WaitUntil, rights: Rights = UNRESTRICTED
    ) -> Transaction:
        """Decide Confirm.

        Raises AlreadyCancelled, XidConflict unless the transaction has exactly the branches of the
        run, or TryUnsettled unless every Try is OK.
        """
        await self._authorize(xid, rights)
        new = await self._new_deliveries(xid, run.deliveries, rights)
        branch_ids = (*run.branch_ids, *(delivery.id for delivery in run.deliveries))
        await self._driver.initiator_request(xid, CommitRequested(new, branch_ids, run.call_ids))
        return await self._driver.wait(xid, CONDITION_FOR[until])

    async def rollback(
        self,
        xid: str,
        reason: str,
        deliveries: tuple[BranchSpec, ...],
        until: WaitUntil,
        rights: Rights = UNRESTRICTED,
    ) -> Transaction:
        """Decide Cancel. Raises AlreadyConfirmed."""
        check_size("reason", reason, REASON_BYTES_MAX)
        await self._authorize(xid, rights)
        new = await self._new_deliveries(xid, deliveries, rights)
        await self._driver.initiator_request(xid, RollbackRequested(reason, new))
        return await self._driver.wait(xid, CONDITION_FOR[until])

    async def cancel_delivery(
        self, xid: str, branch_id: str, rights: Rights = UNRESTRICTED
    ) -> bool:
        """Cancel a delayed delivery durably; return False if it may have been sent."""
        await self._authorize(xid, rights)
        tx = await self._driver.request(xid, CancelDeliveryRequested(branch_id, rights.name))
        return is_never_sent(tx.branches, branch_id)

    async def get(
        self, xid: str, rights: Rights = UNRESTRICTED, call: JoinedCall | None = None
    ) -> Transaction:
        """Return the durable state of a transaction to its owner, or to the service of a call.

        Raises UnknownTransaction.
        """
        tx = await self._find(xid)
        if call is None:
            rights.require_owner(tx)
        else:
            rights.require_call(tx, call)
        return tx

    async def _authorize(self, xid: str, rights: Rights, call: JoinedCall | None = None) -> None:
        """Check the caller before a request. The owner never changes, so this is no race."""
        if not rights.is_unrestricted:
            await self.get(xid, rights, call)

    async def _find(self, xid: str) -> Transaction:
        check_xid(xid)
        tx = self._driver.peek(xid)
        if tx is not None:
            return tx
        if xid in self._driver:
            return await self._driver.wait(xid, exists)
        loaded = await self._journal.load(xid)
        if loaded is None:
            raise UnknownTransaction(f"transaction {xid} does not exist")
        return loaded

    async def wait(self, xid: str, until: WaitUntil, rights: Rights = UNRESTRICTED) -> Transaction:
        """Return the transaction when it is decided or settled. Raises UnknownTransaction."""
        check_xid(xid)
        await self._authorize(xid, rights)
        return await self._driver.wait(xid, CONDITION_FOR[until])

    async def decision(
        self, xid: str, cancel_if_unknown: bool, rights: Rights = UNRESTRICTED
    ) -> DecisionStatus:
        """Return the decision for an xid, and whether it is durably settled and closed.

        An xid that does not exist is UNKNOWN, which does not mean Cancel: it may still be started.
        With `cancel_if_unknown` it is durably cancelled first, so that it cannot be started later.
        """
        check_xid(xid)
        if cancel_if_unknown:
            rights.require(INITIATOR)
        if xid not in self._driver and await self._journal.load(xid) is None:
            if not cancel_if_unknown:
                return DecisionStatus(Decision.UNKNOWN)
            if xid not in self._driver:
                rights.require_xid(xid, self.tokens.reserved_prefixes())
                now, epoch = self.clock.now(), self._driver.epoch
                self._driver.open(xid, tombstone(xid, now, epoch, self.policy, rights.name))
        tx = await self._driver.wait(xid, exists)
        rights.require_decision(tx)
        stored = await self._journal.load(xid) if tx.settled else None
        if stored is not None:
            await self._journal.flush(xid)
        return decision_status(tx, stored)

    async def decisions(
        self, xids: Sequence[str], rights: Rights = UNRESTRICTED, began_until: int = NEVER
    ) -> list[DecisionStatus]:
        """Return the durable status of each xid. Raises InvalidArgument or LimitExceeded.

        A status that the caller may not read is WITHHELD. An error would end the cleanup of a fence
        that several participants share. A transaction that began after `began_until` is reported
        as not settled.
        """
        if len(xids) > PAGE_SIZE_MAX:
            raise LimitExceeded("xids", f"has {len(xids)}", f"at most {PAGE_SIZE_MAX}")
        for xid in xids:
            check_xid(xid)
        unknown, withheld = DecisionStatus(Decision.UNKNOWN), DecisionStatus(Decision.WITHHELD)
        # Most transactions have the same initiator and participants.
        may_read = cache(rights.may_read_decision)
        found: dict[str, DecisionStatus] = {}
        for xid, stored in (await self._journal.decisions(xids)).items():
            if not may_read(stored.initiator, stored.participants):
                found[xid] = withheld
            elif stored.created_at > began_until:
                found[xid] = DecisionStatus(stored.status.decision)
            else:
                found[xid] = stored.status
        return [found.get(xid, unknown) for xid in xids]

    async def report(
        self,
        xid: str,
        branch_id: str,
        operation: Operation,
        answer: Ok | Refused,
        rights: Rights = UNRESTRICTED,
    ) -> tuple[Decision, bool]:
        """Complete a PENDING operation with the participant's answer.

        Returns the decision, and whether the operation was outstanding.
        """
        if isinstance(answer, Ok):
            check_size("answer.ok.result", answer.result, RESULT_BYTES_MAX)
        else:
            check_size("answer.refused.reason", answer.reason, REASON_BYTES_MAX)
        tx = await self._find(xid)
        rights.require_decision(tx)
        branch = tx.branch(branch_id)
        if branch is None:
            raise UnknownBranch(f"transaction {xid} has no branch {branch_id!r}")
        rights.require_participant(branch.spec.participant)
        is_outstanding = OUTSTANDING_OPERATION.get(branch.state) is operation
        tx = await self._driver.request(xid, Reported(branch_id, operation, answer))
        return tx.decision, is_outstanding

    # ------------------------------------------------------------ operators

    async def run_operator_command(self, xid: str, command: OperatorCommand) -> Transaction:
        """Execute an operator's command; its reason is added to the timeline."""
        with contextlib.suppress(NothingToChange):
            async with self.audit.command(command.audit):
                check_xid(xid)
                if not command.reason.strip():
                    remedy = "why you do this, for the timeline"
                    raise InvalidArgument("reason", "is missing", remedy)
                check_size("reason", command.reason, REASON_BYTES_MAX)
                check_size("actor", command.actor, ACTOR_BYTES_MAX)
                if isinstance(command, DecideCommand):
                    await self.reconciler.repairer.inspect_if_in_doubt(xid)
                return await self._driver.request(xid, command)
        return await self.get(xid)

    async def find(self, query: Query, cursor: str, limit: int) -> Page:
        """Search the journal; transactions in memory are returned in their current state."""
        if not 1 <= limit <= PAGE_SIZE_MAX:
            raise InvalidArgument("page_size", f"is {limit}", f"1 to {PAGE_SIZE_MAX}")
        page = await self._journal.find(query, cursor, limit)
        current = tuple(self._driver.peek(tx.xid) or tx for tx in page.transactions)
        return Page(current, page.next_cursor)

    async def count(self, query: Query, cursor: str) -> int:
        """Count the matches of a search after a cursor, up to REMAINING_COUNT_MAX."""
        return await self._journal.count(query, cursor, REMAINING_COUNT_MAX)

    async def open_by_coordinator(self) -> Mapping[int, int]:
        """Return the number of open transactions that each coordinator drives, by its epoch."""
        if cluster := self._journal.cluster:
            return await cluster.open_by_coordinator()
        return {self._lease.epoch: sum(each.count for each in (await self.backlog()).open)}

    async def backlog(self) -> Backlog:
        """Count the open and the stuck transactions in the journal."""
        return await self._journal.backlog()

    async def causes(self) -> Sequence[CauseCount]:
        """Count the stuck transactions in the journal by their cause."""
        return await self._journal.causes()

    async def examples(self, cause: CauseCount) -> Sequence[Transaction]:
        """Return the three newest transactions of a cause and its oldest one, as stored."""
        newest = await self._journal.find(Query(cause=cause.id), "", 3)
        if not newest.next_cursor:
            return newest.transactions
        oldest = Query(cause=cause.id, created_before=cause.oldest_at + 1)
        return newest.transactions + (await self._journal.find(oldest, "", 1)).transactions

    def __len__(self) -> int:
        """Return the number of transactions in memory; `stop` waits for them."""
        return len(self._driver)

    def queue_status(self, participant: str) -> QueueStatus:
        """Return the state of a participant's queue."""
        return self._dispatcher.queue_status(participant)

    async def register(
        self, instance: Instance, audit: AuditEntry | None = None, *, conceals: bool = False
    ) -> tuple[str, str]:
        """Register an instance durably and call it back; return its name, and a warning or "".

        Without the call, an address that only the participant can reach would be noticed when its
        first transactions time out. With `conceals`, the call follows in the background, so that
        neither the result nor the duration shows what listens at an endpoint.

        `audit` is written if the endpoint is new. Raises InvalidArgument, LimitExceeded or
        NotAllowed.
        """
        if instance.is_http:
            raise InvalidArgument("endpoint", "is a URL", "HOST:PORT, or `trypact participant add`")
        await self._transport.check_endpoint(instance.endpoint)
        instance = await self.registry.with_own_name(instance)
        holder = self.registry.holder_of_name(instance)
        instance, renamed = await with_free_name(
            instance, holder, None if conceals else self._transport
        )
        write_audit = partial(self.audit.write, audit) if audit else None
        differs = await self.registry.register(instance, write_audit)
        warning = "; ".join(filter(None, (renamed, differs)))
        if conceals:
            calling = asyncio.create_task(self._call_back(instance))
            self._callbacks.add(calling)
            calling.add_done_callback(self._callbacks.discard)
            return instance.instance, warning
        unreachable = await self._call_back(instance)
        return instance.instance, "; ".join(filter(None, (unreachable, warning)))

    async def register_url(self, instance: Instance, audit: AuditEntry) -> tuple[str, str]:
        """Register a participant that is called over HTTP; see `Registry.register_url`."""
        async with self.audit.command(audit):
            if not instance.is_http:
                raise InvalidArgument("url", "does not start with https:// or http://")
            await self._transport.check_endpoint(instance.endpoint)
            # Only now, because an invalid URL may contain a password.
            audit = replace(audit, detail=instance.endpoint)
            return await self.registry.register_url(instance, audit)

    async def _call_back(self, instance: Instance) -> str:
        """Return and log a warning if a new instance cannot be called."""
        failed = await self._transport.ping(instance.endpoint, PING_TIMEOUT_MS)
        # The health service is optional.
        if failed is None or failed.failure is Failure.NO_HANDLER:
            return ""
        remedy = connection_faults.PARTICIPANT.remedy(
            CONNECTION_FAULTS.get(failed.failure, Fault.UNREACHABLE)
        )
        log.warning(
            "registered instance cannot be called",
            participant=instance.participant,
            instance=instance.instance,
            endpoint=instance.endpoint,
            why=failed.error,
            remedy=remedy,
        )
        return (
            f"the coordinator cannot call {instance.participant!r} at {instance.endpoint}: "
            f"{failed.error}. Transactions that call it will fail; {remedy}"
        )

    async def remove_participant(self, name: str, audit: AuditEntry | None = None) -> None:
        """Remove a participant from the registry. Raises UnknownParticipant or ParticipantInUse."""

        async def has_open_transactions() -> bool:
            await self.writer.flush()
            page = await self._journal.find(Query(participant=name, open=True), "", 1)
            return bool(page.transactions)

        async with self.audit.command(audit):
            removed = await self.registry.remove(name, has_open_transactions, audit)
            # Other coordinators start transactions with it until they have loaded the removal.
            await self.wait_for_other_coordinators()
            if await has_open_transactions():
                await self.registry.restore(removed)
                raise ParticipantInUse(
                    f"open transactions call {name!r}, which another coordinator has started "
                    "during its removal. It is registered again, but may have missed messages "
                    "to its topics"
                )

    async def wait_for_other_coordinators(self) -> None:
        """Return once they have loaded the registrations that were saved until now."""
        await self.membership.wait_for_registries(self.clock.now())

    async def remove_instance(
        self, participant: str, instance: str, audit: AuditEntry | None = None
    ) -> None:
        """Remove one instance from the registry. Raises UnknownParticipant."""
        async with self.audit.command(audit):
            await self.registry.remove_instance(participant, instance, audit)

    async def ping(self, participant: str, timeout_ms: int = PING_TIMEOUT_MS) -> list[PingResult]:
        """Check the health of all instances of a participant. Raises UnknownParticipant."""
        for view in self.registry.overview():
            if view.name == participant:
                pings = (self._ping(instance, timeout_ms) for instance in view.instances)
                return await asyncio.gather(*pings)
        raise UnknownParticipant(f"no participant {participant!r} is registered")

    async def _ping(self, instance: Instance, timeout_ms: int) -> PingResult:
        sent_at = self.clock.elapsed()
        failed = await self._transport.ping(instance.endpoint, timeout_ms)
        round_trip_us = round((self.clock.elapsed() - sent_at) * 1e6)
        return PingResult(instance.instance, instance.endpoint, failed, round_trip_us)

    async def _new_deliveries(
        self, xid: str, deliveries: tuple[BranchSpec, ...], rights: Rights
    ) -> tuple[BranchSpec, ...]:
        """Return the deliveries that the transaction does not have, one for each subscriber."""
        if not deliveries:
            return ()
        check_deliveries(deliveries)
        tx = await self.get(xid)
        new = not_yet_admitted(tx, deliveries)
        if tx.decided:
            # The core rejects them with the decision, which is a better answer than the registry's.
            return new
        rights.require_branches(new)
        return await self.registry_exchange.check_registered(lambda: self._expand_deliveries(new))

    def _expand_deliveries(self, deliveries: tuple[BranchSpec, ...]) -> tuple[BranchSpec, ...]:
        expanded = self.registry.expand_topics(deliveries, "deliveries")
        self.registry.check(expanded)
        return expanded


def _check_joining(
    call: JoinedCall, spec: Spec | None, branch: BranchSpec, deliveries: tuple[BranchSpec, ...]
) -> None:
    if spec is not None or deliveries:
        raise InvalidArgument("call_id", "is set together with a begin or deliveries")
    for field, ids in (("id", (branch.id,)), ("after", branch.after)):
        if not all(map(call.contains, ids)):
            allowed = f"ids that begin with {call.id}/"
            raise InvalidArgument(f"branch.{field}", "is outside of the call", allowed)


async def _cancel(task: asyncio.Task[object] | None) -> None:
    if task is not None:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
