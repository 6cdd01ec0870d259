"""The protocol model with one restore, in which some fence rows fall back to any earlier state.

Requests from before the restore may still arrive, and an operator may run `trypact reconcile
--apply` at any moment. The transaction must end with all effects of its decision, or be stuck
because a participant has refused a Try that it had accepted before.
"""

from collections.abc import Iterator
from itertools import product

from msgspec.structs import replace
from trypact_coordinator.core import reconciliation
from trypact_coordinator.core.events import Answer, Inspected, Ok, Recovered, Refused, Retry
from trypact_coordinator.core.state_machine import last_operation
from trypact_coordinator.core.step_result import StepResult
from trypact_coordinator.core.transaction import CancelCause, Decision, Operation, Role, Transaction

from tests.coordinator.model.protocol import Model
from tests.coordinator.model.world import STATUS, Fence, Violation, World, normalized

_DECISION_OF = {Fence.CONFIRMED: Decision.CONFIRM, Fence.CANCELLED: Decision.CANCEL}


class RestoreModel(Model):
    """Adds the backup, its restore and the repairs of `runtime.reconciliation.repair`."""

    def normalized(self, tx: Transaction) -> Transaction:
        """Keep `tried`, which selects the Tries to replay."""
        cleared = normalized(tx)
        pairs = zip(cleared.branches, tx.branches, strict=True)
        return replace(cleared, branches=tuple(replace(b, tried=old.tried) for b, old in pairs))

    def successors(self, world: World) -> Iterator[tuple[str, World]]:
        yield from super().successors(world)
        if world.is_restored:
            yield from self._repairs(world)
        elif world.backup is None:
            yield "backup", world._replace(backup=world.fences)
        else:
            # The branches may belong to one participant, or to several.
            rows = product(*map(dict.fromkeys, zip(world.backup, world.fences, strict=True)))
            for fences in (each for each in rows if each != world.fences):
                restored = world._replace(fences=fences, backup=None, is_restored=True)
                yield f"restore to {[each.name for each in fences]}", restored

    def restarts(self, world: World) -> Iterator[tuple[str, World]]:
        """A repair also loads a transaction that is not due."""
        yield from self.steps(world._replace(tx=world.durable), Recovered(1), "restart")

    def _differences(self, world: World, tx: Transaction) -> list[reconciliation.Difference]:
        rows = ((b, STATUS[world.fences[self.index[b.spec.id]]]) for b in tx.branches)
        return [found for row in rows if (found := reconciliation.difference_of(tx, *row))]

    def _repairs(self, world: World) -> Iterator[tuple[str, World]]:
        for found in self._differences(world, world.tx) if world.tx else ():
            if found.replays:
                yield from self._replays(world, found.branch.id, found.replays[0].operation)
            else:
                rows = zip(self.specs, world.fences, strict=True)
                event = Inspected(tuple((spec.id, STATUS[fence]) for spec, fence in rows))
                yield from self.steps(world, event, f"resolve {found.kind.name}")

    def _replays(self, world: World, id_: str, operation: Operation) -> Iterator[tuple[str, World]]:
        n, label = self.index[id_], f"replay {operation.name} of {id_}"
        tx, branch = world.tx, world.tx.branch(id_)
        for fence, answer in self.apply(n, operation, world.fences[n]):
            applied = self.with_fence(world, n, fence)
            if isinstance(answer, Refused):
                event = Inspected(((id_, STATUS[fence]),), refused=id_)
                yield from self.steps(applied, event, f"{label} is refused")
                # The fence stores no refusal of a repeatable Try, unless it ignores that field.
                if operation is Operation.TRY and reconciliation.is_try_repeatable(tx, branch):
                    event = Inspected(((id_, STATUS[world.fences[n]]),), refused=id_)
                    yield from self.steps(world, event, f"{label} is postponed")
            elif isinstance(answer, Ok) and operation is last_operation(branch.role, tx.decision):
                yield from self.steps(applied, Inspected((), replayed=id_), label)
            else:
                yield label, applied
        if world.faults:
            delayed = (*world.delayed[:n], world.delayed[n] | {operation}, *world.delayed[n + 1 :])
            yield f"{label} is lost", world._replace(delayed=delayed, faults=world.faults - 1)

    def apply(self, n: int, operation: Operation, fence: Fence) -> Iterator[tuple[Fence, Answer]]:
        """A restore lets a Confirm meet a row without a successful Try."""
        if operation is not Operation.CONFIRM:
            yield from super().apply(n, operation, fence)
        elif fence in (Fence.TRIED, Fence.CONFIRMED):
            yield Fence.CONFIRMED, Ok()
        else:
            yield fence, Retry(1) if fence is Fence.PENDING else Refused("not tried")

    def with_fence(self, world: World, n: int, fence: Fence) -> World:
        """After the restore, the order of the effects is not checked, but their decision is."""
        if not world.is_restored:
            return super().with_fence(world, n, fence)
        if _DECISION_OF.get(fence, world.durable.decision) is not world.durable.decision:
            raise Violation(f"I3: a row is {fence.name} against the decision")
        return world._replace(fences=(*world.fences[:n], fence, *world.fences[n + 1 :]))

    def check_reason(self, world: World, outcome: StepResult) -> None:
        why = outcome.transaction.cancellation
        if not (why and why.cause is CancelCause.LOST_HISTORY and Fence.REFUSED in world.fences):
            super().check_reason(world, outcome)

    def _check_atomic(self, world: World, tx: Transaction) -> None:
        """A transaction that is not atomic must be stuck, or be reported as a difference."""
        if not (world.is_restored and (tx.stuck or self._differences(world, tx))):
            super()._check_atomic(world, tx)

    def is_final(self, world: World) -> bool:
        tx = world.tx or world.durable
        if world.is_restored and tx.stuck and tx.decision is Decision.CONFIRM:
            # A step after the pivot refuses without a row.
            is_step = (b.is_contradicted and b.role is Role.RETRIABLE for b in tx.branches)
            return Fence.REFUSED in world.fences or Fence.DECLINED in world.fences or any(is_step)
        return super().is_final(world) and not self._differences(world, tx)

    def _without_faults(self, world: World) -> Iterator[World]:
        if world.is_restored:
            yield from (to for _, to in self._repairs(world) if to != world)
        yield from super()._without_faults(world)
