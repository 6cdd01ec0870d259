"""A participant whose backup is restored, and the operator who runs `trypact reconcile --apply`."""

import asyncio
import copy
from collections import Counter

from trypact_coordinator.audit import AuditEntry
from trypact_coordinator.core.reconciliation import Difference, DifferenceKind
from trypact_coordinator.core.transaction import BranchState, Kind
from trypact_coordinator.ports import Query
from trypact_coordinator.runtime.reconciliation.repair import (
    Repaired,
    Repairer,
    RepairOutcome,
    Step,
)

from tests.coordinator.sim.chaos import BUSY_US
from tests.coordinator.sim.participants import Site
from tests.coordinator.sim.simulation import Simulation

_AUDIT = AuditEntry(0, "ops", "reconcile", reason="commits were lost")
_BACKED_UP = ("account", "fence", "taken", "in_review")


async def reconcile(run: Simulation) -> Counter[RepairOutcome]:
    """Compare in both directions and repair, as the command does; return the outcomes."""
    process = [each for each in run.processes if each.alive][-1]
    comparer = process.coordinator.comparer
    found: list[Difference] = [*(await comparer.from_journal(Query(), "", ())).differences]
    for name in run.sites:
        found += (await comparer.from_fence(name, 0, "")).differences
    skips = (DifferenceKind.SKIPPED_BRANCH, DifferenceKind.LOST_SKIP)
    found = [each for each in found if each.kind not in skips]
    outcomes: Counter[RepairOutcome] = Counter()

    def repairer_of(xid: str) -> Repairer:
        address = run.store.shards.get(run.store.shard_of.get(xid, -1))
        alive = (each for each in run.processes if each.alive)
        holder = next((p for p in alive if p.journal.epoch == address), process)
        return holder.coordinator.repairer

    def record(subject: object, repaired: Repaired) -> None:
        run.note(f"operator: repair {subject}: {repaired.outcome.name} {repaired.reason}")
        outcomes[repaired.outcome] += 1

    for xid in sorted({each.xid for each in found if not each.replays}):
        lost = [each.branch for each in found if each.xid == xid and each.state is None]
        keys = [(branch.participant, branch.id) for branch in lost]
        record(xid, await repairer_of(xid).resolve(xid, keys, _AUDIT))
    replays = sorted(((r, each) for each in found for r in each.replays), key=lambda p: p[0].at)
    steps = [Step(each.xid, each.branch.id, replay.operation, _AUDIT) for replay, each in replays]
    while steps:
        for repaired in await repairer_of(steps[0].xid).replay(steps):
            record(steps.pop(0)[:3], repaired)
    return outcomes


class RestoredParticipant(Simulation):
    """After a run with all faults, one site falls back to a backup from during that run."""

    option = " --restore"

    async def _inject_faults(self) -> None:
        self._site = self.sites[self.rng.choice(sorted(self.sites.keys() - {self.poisoned}))]
        self._backup = self._site_state()
        backing_up = self.loop.call_later(self.rng.random() * BUSY_US / 1e6, self._back_up)
        await super()._inject_faults()
        await asyncio.sleep(backing_up.when() - self.loop.time())

    def _site_state(self) -> dict[str, object]:
        return {name: copy.deepcopy(getattr(self._site, name)) for name in _BACKED_UP}

    def _back_up(self) -> None:
        self.note(f"{self._site.name}: backup")
        self._backup = self._site_state()

    async def _check_closed_reported(self) -> None:
        await super()._check_closed_reported()
        super()._check_end_state()
        site, oracle = self._site, self.oracle
        oracle.check(not await reconcile(self), "restore", "a difference without a restore")
        expected, rows = self._effects(site), len(site.fence)
        self.note(f"{site.name}: restored")
        vars(site).update(self._backup)
        # Its handlers now run again, for transactions that are closed.
        oracle.on_effect = lambda *_: None
        for _ in range(rows + 1):
            if not (await reconcile(self))[RepairOutcome.PENDING]:
                break
            # The site completes its pending Tries.
            await asyncio.sleep(0.5)
        actual, stuck = self._effects(site), {tx.xid for tx in self.rows() if tx.stuck}
        for key in sorted(expected.keys() - {key for key in expected if key[0] in stuck}):
            message = f"{key} was {expected[key]}, and is {actual[key]}"
            oracle.check(actual[key] == expected[key], "restore", message)
        repeated = await reconcile(self)
        oracle.check(repeated.keys() <= {RepairOutcome.STUCK}, "restore", f"then {dict(repeated)}")

    def _effects(self, site: Site) -> dict[tuple[str, str], str]:
        """Return the lasting effect of each branch that reconciliation covers."""
        effects = {}
        for tx in self.rows():
            for branch in tx.branches:
                key, spec = (tx.xid, branch.spec.id), branch.spec
                is_covered = (
                    spec.kind is not Kind.NOTICE and branch.state is not BranchState.SKIPPED
                )
                if spec.participant == site.name and is_covered and tx.xid not in self.exempt:
                    status = site.fence[key].status if key in site.fence else ""
                    effects[key] = "" if status in ("CANCELLED", "REFUSED") else str(status)
        return effects

    def _check_end_state(self) -> None:
        """It was checked before the restore."""
