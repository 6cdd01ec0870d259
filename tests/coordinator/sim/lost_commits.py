"""A failover of the database that loses the latest commits, which the coordinators detect.

The decisions that were lost may have reached callers and participants. The restarted coordinators
must not decide otherwise. In the end each transaction is atomic, or stuck for an operator.
"""

from trypact_coordinator.core.errors import TryUnsettled
from trypact_coordinator.core.transaction import Decision, Doubt, Kind, Operation, Transaction
from trypact_coordinator.ports import Write
from trypact_coordinator.testing.crashable_coordinator import CoordinatorCrashed

from tests.coordinator.sim.cluster import ClusterSimulation
from tests.coordinator.sim.oracle import Key, Oracle
from tests.coordinator.sim.restores import reconcile
from tests.coordinator.sim.workload import Job

# The commits of this time are lost, at most.
_LOST_US_MAX = 300_000


class LostCommitsOracle(Oracle):
    """Checks transactions with lost records only for contradictory decisions."""

    # The transactions with lost records.
    lost: frozenset[str] = frozenset()
    # Those that were undecided after the failover. Neither a deadline nor a budget cancels them.
    suspended: frozenset[str] = frozenset()

    # Those that one run of the initiator commits, and another one rolls back. If the first request
    # is lost without a trace, the second one decides.
    disputed: frozenset[str] = frozenset()

    # Those without any record after the failover. A retried request begins them anew, and its
    # deadline can cancel them after a Confirm. They must then become stuck.
    forgotten: frozenset[str] = frozenset()
    # Those of them whose Cancel a fence has refused.
    contradicted: frozenset[str] = frozenset()

    # Those that were decided and stuck after the failover, until their next record. An operator may
    # have skipped the branch in a lost record.
    held: frozenset[str] = frozenset()

    def _check_budgets(self, tx: Transaction) -> None:
        if tx.xid not in self.suspended:
            super()._check_budgets(tx)

    def on_shared_results(self, key: Key, results: object) -> None:
        # A forgotten transaction may have cancelled a step before it had its result again. The
        # fence no longer returns that result, so a later step's Cancel gets none.
        tx = self.durable(key[0]) if key[0] in self.forgotten else None
        if results or tx is None or tx.decision is not Decision.CANCEL:
            super().on_shared_results(key, results)

    def on_effect(self, site: str, key: Key, operation: Operation) -> None:
        if key[0] not in self.lost:
            super().on_effect(site, key, operation)
            return
        self.note(f"{site}: {operation.name} {key[0]}/{key[1]} takes effect")
        self.effects[key, operation] += 1
        self.check(self.effects[key, operation] == 1, "I5", f"{operation.name} of {key} twice")

    def on_record(self, write: Write, before: Transaction | None) -> None:
        tx = write.record.transaction
        self.check(tx.paused or tx.xid not in self.held, "lost skip", f"{tx.xid} is not paused")
        self.held -= {tx.xid}
        if tx.xid not in self.lost:
            super().on_record(write, before)
        elif tx.decided:
            self.on_decision(tx.xid, tx.decision)

    def on_outcome(self, tx: Transaction) -> None:
        if tx.xid not in self.lost:
            super().on_outcome(tx)
        elif tx.decided:
            self.on_decision(tx.xid, tx.decision)

    def on_refused_decision(self, key: Key, operation: Operation, row: object) -> None:
        if key[0] in self.forgotten and operation is Operation.CANCEL:
            self.contradicted |= {key[0]}
        else:
            super().on_refused_decision(key, operation, row)

    def on_decision(self, xid: str, decision: Decision) -> None:
        if xid not in self.lost:
            super().on_decision(xid, decision)
            return
        if xid in self.forgotten and decision is Decision.CANCEL:
            return
        before = self.reported_decisions.setdefault(xid, decision)
        self.check(
            before is decision or xid in self.disputed,
            "R9",
            f"{xid} is {decision.name} after {before.name}",
        )
        other = Operation.CONFIRM if decision is Decision.CANCEL else Operation.CANCEL
        applied = [key for key, operation in self.effects if key[0] == xid and operation is other]
        self.check(not applied, "R9", f"{xid} is {decision.name}, but {applied} is {other.name}")


class LostCommits(ClusterSimulation):
    """The only fault of a coordinator is the failover; networks fail as in other runs."""

    option = " --lost-commits"
    oracle: LostCommitsOracle

    def __init__(self, seed: int, jobs: int = 7, fault_rate: float | None = None) -> None:
        super().__init__(seed, jobs, fault_rate)
        self.oracle.__class__ = LostCommitsOracle

    async def _inject_faults(self) -> None:
        await self.faults.pause(3_000_000)
        store = self.store
        standby = dict(store.transactions), dict(store.shard_of), dict(store.shards)
        await self.faults.pause(_LOST_US_MAX)
        written = store.transactions
        store.transactions, store.shard_of, store.shards = standby
        self.has_lost_history = True
        changed = [xid for xid, row in written.items() if store.transactions.get(xid) != row]
        self.oracle.lost = frozenset(changed)
        self.oracle.forgotten = frozenset(written.keys() - store.transactions.keys())
        self.oracle.suspended = frozenset(tx.xid for tx in self.rows() if not tx.decided)
        self.oracle.held = frozenset(tx.xid for tx in self.rows() if tx.decided and tx.stuck)
        endings = {(job.spec.xid, job.ending) for job in self.jobs}
        both = (xid for xid in changed if {(xid, "commit"), (xid, "rollback")} <= endings)
        self.oracle.disputed = frozenset(both)
        self.note(f"failover without the latest records of {sorted(changed)}")
        for process in self.processes:
            process.crash("after a failover")
        await self._detect_loss()

    async def _detect_loss(self) -> None:
        self.store.report_loss("the standby lacked the latest commits")

    async def _interact(self, job: Job) -> None:
        try:
            await super()._interact(job)
        except TryUnsettled:
            # A doubt has begun while the request was queued, so the client retries it.
            raise CoordinatorCrashed from None

    def _is_stuck_on_poisoned_site(self, xid: str) -> bool:
        """Whether an operator has to decide a transaction."""
        tx = self.oracle.durable(xid)
        needs_operator = tx is not None and (
            tx.doubt is Doubt.NO_EVIDENCE or (xid in self.oracle.contradicted and bool(tx.stuck))
        )
        return needs_operator or super()._is_stuck_on_poisoned_site(xid)

    async def _check_closed_reported(self) -> None:
        await super()._check_closed_reported()
        await reconcile(self)
        rows = {tx.xid: tx for tx in self.rows()}
        for xid in sorted(self.oracle.lost):
            if xid not in rows:
                self._check_complete_without_journal(xid)
            if xid not in rows or rows[xid].stuck:
                self.exempt.add(xid)

    def _kind_of(self, key: Key) -> Kind:
        """The journal may lack a branch that was cancelled or refused."""
        row = next(site.fence[key] for site in self.sites.values() if key in site.fence)
        return Kind[row.kind.upper()]

    def _check_complete_without_journal(self, xid: str) -> None:
        effects = [key for key, count in self.oracle.effects.items() if count and key[0][0] == xid]
        operations = [operation for _, operation in effects]
        is_undone = operations.count(Operation.TRY) == operations.count(Operation.CANCEL)
        self.oracle.check(is_undone or Operation.CONFIRM in operations, "I2", f"{xid} is half done")
