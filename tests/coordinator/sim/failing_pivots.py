"""Runs with external pivots that keep failing, and two operators who decide in their place.

Some calls of a pivot outlast their timeout, and then have their effect. Others are delayed until
the row is closed. The operators choose opposite decisions, and also pause, resume and retry.
"""

import asyncio
from collections import defaultdict
from typing import Any

import trypact
from trypact import _call as sdk
from trypact.fence import _rules as rules
from trypact.fence._rules import Claim
from trypact_coordinator.core.errors import CoordinatorError
from trypact_coordinator.core.events import (
    Answer,
    DecideCommand,
    OperatorCommand,
    PauseCommand,
    ResumeCommand,
    RetryCommand,
    Unknown,
)
from trypact_coordinator.core.policy import MILLISECOND
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import (
    BranchState,
    Decision,
    Failure,
    Operation,
    Transaction,
)
from trypact_coordinator.ports import FenceRequest, Skip
from trypact_coordinator.testing.crashable_coordinator import CoordinatorCrashed

from tests.coordinator.sim.chaos import BUSY_US, Chaos
from tests.coordinator.sim.cluster import ClusterSimulation
from tests.coordinator.sim.faults import Network
from tests.coordinator.sim.oracle import Key, Oracle
from tests.coordinator.sim.participants import Site, request_of
from tests.coordinator.sim.process import POLICY
from tests.coordinator.sim.simulation import Simulation
from tests.coordinator.sim.workload import REFUND, STOCK, Job, draw_return

RETURNS = 3
_RUN_US_MAX = (POLICY.call_timeout_ms + POLICY.lost_pivot_call_ms) * MILLISECOND


class PivotOracle(Oracle):
    """Also checks that the decision follows the effect of a pivot, or else the command."""

    def _check_decision(self, tx: Transaction, before: Transaction | None) -> None:
        pivot = tx.branch(REFUND)
        if pivot is None or not (pivot.closed_for or pivot.state is BranchState.SKIPPED):
            super()._check_decision(tx, before)
        elif self.effects[(tx.xid, REFUND), Operation.TRY]:
            is_confirmed = tx.decision is Decision.CONFIRM
            self.check(is_confirmed, "pivot", f"{tx.xid} is cancelled although its pivot succeeded")
        else:
            self.note(f"journal: {tx.xid} has {tx.decision.name} in place of its pivot")
            follows = pivot.state is BranchState.SKIPPED and tx.decision is pivot.closed_for
            self.check(follows, "closed row", f"{tx.xid} is decided without its command")


class PivotSite(Site):
    """A site whose refunds are external steps, which usually fail."""

    def handle(self, call: Call) -> Answer:
        if call.branch_id != REFUND:
            return super().handle(call)
        return self.intend(call) or Unknown("the handler raised", Failure.HANDLER_FAILED)

    def intend(self, call: Call) -> Answer | None:
        """Commit the intent of a call. Return the row's answer, or None if the handler runs."""
        key = call.xid, call.branch_id
        intent = rules.intend(Claim(request_of(call), self.fence.get(key)), now_us=0)
        answer = self._commit(key, intent)
        return None if isinstance(intent.result, sdk.Pending) else answer

    def succeed(self, call: Call) -> None:
        """End a handler with its effect, which the provider applies once."""
        key: Key = call.xid, call.branch_id
        row = self.fence[key]
        if key in self.taken:
            return
        self.oracle.check(not row.skipped_from, "pivot", f"{key} took effect after it was closed")
        if not isinstance(result := self._reserve(key, call), trypact.Refuse):
            claim = Claim(request_of(call), row)
            self._commit(key, rules.record(claim, result, 1, is_first=False, is_late=False))


class PivotNetwork(Network):
    """Also loses the answers to skips, and lets the calls of a pivot outlast their timeout."""

    site: PivotSite

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._closed: defaultdict[str, asyncio.Event] = defaultdict(asyncio.Event)

    async def __call__(self, call: Call) -> Answer:
        faults, site = self.faults, self.site
        if call.branch_id != REFUND or call.is_replay or not faults.happens(0.1):
            return await super().__call__(call)
        if faults.happens(0.5):
            await self._closed[call.xid].wait()
            site.oracle.note(f"{site.name}: a delayed call finds the closed row of {call.xid}")
            return site.handle(call)
        if answer := site.intend(call):
            return answer
        self._spawn(self._run_slowly(call))
        await faults.pause(self.late_us)
        return Unknown("connection reset")

    async def _run_slowly(self, call: Call) -> None:
        await self.faults.pause(_RUN_US_MAX)
        # A forward step of the clock shortens the coordinator's wait.
        if not self.site.oracle.clock_set_forward_us:
            self.site.succeed(call)

    async def call_fence(self, request: FenceRequest[Any]) -> object:
        answer = await super().call_fence(request)
        if isinstance(request, Skip) and not isinstance(answer, Unknown):
            self._closed[request.xid].set()
            if self.faults.happens(0.3):
                return Unknown("the answer of the fence is lost")
        return answer


class _ChaosWithoutCancels(Chaos):
    async def _cancel_pivots(self) -> None:
        """Do nothing, because these pivots stay outstanding for most of the run."""


class FailingPivots(Simulation):
    """A run with all faults, and with further transactions whose pivot keeps failing."""

    option = " --failing-pivots"
    oracle_type = PivotOracle
    site_type = PivotSite
    network_type = PivotNetwork
    chaos_type = _ChaosWithoutCancels

    def __init__(self, seed: int, jobs: int = 1, fault_rate: float | None = None) -> None:
        super().__init__(seed, jobs, fault_rate)
        self.jobs += [draw_return(self.rng, f"return{n}", BUSY_US // 2) for n in range(RETURNS)]

    async def _client(self, job: Job) -> None:
        client = asyncio.ensure_future(super()._client(job))
        has_refund = any(branch.id == REFUND for branch in job.branches)
        decisions = (Decision.CONFIRM, Decision.CANCEL) if has_refund else ()
        await asyncio.gather(client, *(self._operator(job, client, each) for each in decisions))

    async def _operator(self, job: Job, client: asyncio.Future[None], decision: Decision) -> None:
        xid, named = job.spec.xid, (STOCK, REFUND) if decision is Decision.CONFIRM else ()
        decide = DecideCommand("ops", "by hand", decision, named, for_pivot=True)
        others = [kind("ops", "chaos") for kind in (PauseCommand, ResumeCommand, RetryCommand)]
        while True:
            await self.faults.pause(500_000)
            tx = self.oracle.durable(xid)
            # The first record can become durable after its client has given up.
            never_begins = client.done() and self.loop.now_us > 1.5 * BUSY_US
            if tx.decided if tx else never_begins:
                return
            if tx and tx.pivot_sent:
                await self._send(xid, self.rng.choice((decide, decide, *others)))

    async def _send(self, xid: str, command: OperatorCommand) -> None:
        self.note(f"operator: {type(command).__name__} {xid}")
        try:
            process = self.process()
            tx = await process.call(process.coordinator.operators.run_command(xid, command))
        except (CoordinatorCrashed, CoordinatorError) as error:
            self.note(f"operator: {type(error).__name__}: {error}")
        else:
            if isinstance(command, DecideCommand):
                self.oracle.on_decision(tx.xid, command.decision)


class FailingPivotsInCluster(FailingPivots, ClusterSimulation):
    """The same with several coordinators, which forward the commands, and take over."""

    option = " --cluster --failing-pivots"
