"""The protocol model with a local commit, whose Try the initiator runs (I16).

Once a request of the initiator has got its reply, the function may commit or refuse at any later
moment. Its report may arrive at any moment after that, repeatedly or never. A call of the
coordinator races with both, and stores a refusal if the fence has no row.
"""

from collections.abc import Iterator

from trypact._shared.protocol.ids import LOCAL_COMMIT
from trypact_coordinator.core.events import Answer, LocalCommitReported, Ok, Refused
from trypact_coordinator.core.transaction import Decision, Operation
from trypact_coordinator.runtime.transactions.wait_conditions import CONDITION_FOR, WaitUntil

from tests.coordinator.model.lost_history import LostHistoryModel
from tests.coordinator.model.protocol import Model
from tests.coordinator.model.world import Fence, Violation, World

_STORED_ANSWER: dict[Fence, Ok | Refused] = {Fence.TRIED: Ok(), Fence.REFUSED: Refused("no")}


class LocalCommitModel(Model):
    """Adds the initiator. The order exists if the row of the local commit is TRIED."""

    def apply(self, n: int, operation: Operation, fence: Fence) -> Iterator[tuple[Fence, Answer]]:
        if n == self.index[LOCAL_COMMIT] and fence is Fence.NONE:
            yield self.row_after_call(), Refused("no")
        else:
            yield from super().apply(n, operation, fence)

    def row_after_call(self) -> Fence:
        return Fence.REFUSED

    def reported_answer(self, fence: Fence) -> Ok | Refused | None:
        return _STORED_ANSWER.get(fence)

    def successors(self, world: World) -> Iterator[tuple[str, World]]:
        yield from super().successors(world)
        n = self.index[LOCAL_COMMIT]
        tx = world.tx
        is_due = tx is not None and not tx.decided and CONDITION_FOR[WaitUntil.PIVOT_SENT](tx)
        if not world.may_store:
            if is_due:
                yield "the initiator gets its reply", world._replace(may_store=True)
            return
        if world.fences[n] is Fence.NONE:
            yield "the function commits", self.with_fence(world, n, Fence.TRIED)
            yield "the function refuses", self.with_fence(world, n, Fence.REFUSED)
        if is_due or (tx is not None and tx.decided):
            for answer in dict.fromkeys((self.reported_answer(world.fences[n]), None)):
                yield from self.steps(world, LocalCommitReported(answer), f"report {answer}")

    def check(self, world: World) -> None:
        has_order = world.fences[self.index[LOCAL_COMMIT]] is Fence.TRIED
        if world.decision is (Decision.CANCEL if has_order else Decision.CONFIRM):
            raise Violation(f"I16: {world.decision.name} contradicts the initiator's rows")
        super().check(world)


class LostLocalCommitModel(LocalCommitModel, LostHistoryModel):
    """A local commit with a failover of the journal, which may lose the record of the pivot."""
