"""The protocol model with an external pivot that fails, and operators who decide in its place.

The handler runs between its intent and its result, so no fence stops it. After a lost call or a
crash it may have its effect at any moment, until the coordinator's wait for such a call has ended.

Operators begin either decision at any moment, and may pause, resume and retry meanwhile. Once the
core has accepted a decision, its request may close the row at any later moment, even after a crash,
and a repeated command may record it. The model omits the runtime's reading of the row, which only
makes it rarer that a closed row has had an answer.
"""

from collections.abc import Iterator

from msgspec.structs import replace
from trypact_coordinator.core.events import (
    Answer,
    Answered,
    ClosePivotCommand,
    DecideCommand,
    Ok,
    PauseCommand,
    Pending,
    Recovered,
    Refused,
    Reported,
    ResumeCommand,
    RetryCommand,
    SkippedRow,
    Unknown,
)
from trypact_coordinator.core.transaction import (
    NO_TIMER,
    Branch,
    BranchState,
    Decision,
    Failure,
    Operation,
    Role,
    Transaction,
)

from tests.coordinator.model.protocol import Model
from tests.coordinator.model.world import (
    LOST_CALL_TICKS,
    NOW,
    STATUS,
    TICK,
    Config,
    Fence,
    Violation,
    World,
    relative,
    tick_earlier,
)

_CLOSED = Refused("BRANCH_SKIPPED: the fence refused try")
_FAILED = Unknown("raised", Failure.HANDLER_FAILED)
_STORED_ANSWER: dict[Fence, Ok | Refused] = {Fence.TRIED: Ok(), Fence.REFUSED: Refused("no")}
_DECISION_OF = {Fence.TRIED: Decision.CONFIRM, Fence.REFUSED: Decision.CANCEL}
_ROW_OF = {Decision.CONFIRM: Fence.TRIED, Decision.CANCEL: Fence.CANCELLED}


class FailingPivotModel(Model):
    """Adds the pivot's handler, the closing of its row, and the operators."""

    def __init__(self, config: Config) -> None:
        super().__init__(config)
        self.pivot = self.roles.index(Role.PIVOT)
        self.pivot_id = self.specs[self.pivot].id
        self.named = tuple(spec.id for spec in self.specs if not spec.is_delivery)

    def normalized(self, tx: Transaction) -> Transaction:
        """Also keep the pivot's last answer, and the wait for its lost call."""
        normal = super().normalized(tx)
        if tx.decided:
            return normal
        answers = [e for e in tx.timeline if e.answer and e.branch_id == self.pivot_id]
        until = relative(tx.branches[self.pivot].handler_may_run_until)
        timeline = tuple(replace(entry, at=NOW) for entry in answers[-1:])
        return replace(self._with_wait(normal, until), timeline=timeline)

    def _with_wait(self, tx: Transaction, until: int) -> Transaction:
        branches = list(tx.branches)
        branches[self.pivot] = replace(branches[self.pivot], handler_may_run_until=until)
        return replace(tx, branches=tuple(branches))

    def ticked(self, world: World) -> World:
        def later(tx: Transaction) -> Transaction:
            return self._with_wait(tx, tick_earlier(tx.branches[self.pivot].handler_may_run_until))

        world = super().ticked(world)
        return world._replace(
            tx=world.tx and later(world.tx),
            durable=later(world.durable),
            handler_until=tick_earlier(world.handler_until),
        )

    # ------------------------------------------------------------ the handler

    def crashed(self, world: World) -> World:
        if world.running_until[self.pivot]:
            world = self._with_lost_call(world)
        return super().crashed(world)

    def _with_lost_call(self, world: World) -> World:
        until = max(world.running_until[self.pivot], NOW) + LOST_CALL_TICKS * TICK
        return world._replace(handler_until=max(until, world.handler_until))

    def _answers_to(self, world: World, branch: Branch, n: int) -> Iterator[tuple[str, World]]:
        if n != self.pivot or world.lost[n]:
            yield from super()._answers_to(world, branch, n)
            return
        for to, answer in self._calls(world):
            event = Answered(self.pivot_id, Operation.TRY, branch.attempt, answer)
            yield from self.steps(self.answered(to, n), event, f"the pivot answers {answer}")
        if world.faults:
            lost = self._with_lost_call(world)._replace(
                lost=(*world.lost[:n], True, *world.lost[n + 1 :]),
                delayed=(*world.delayed[:n], frozenset({Operation.TRY}), *world.delayed[n + 1 :]),
                faults=world.faults - 1,
            )
            yield "the call of the pivot is lost", lost

    def _calls(self, world: World) -> Iterator[tuple[World, Answer]]:
        """The possible ends of a call of the pivot that finds the row as it is now."""
        fence = world.fences[self.pivot]
        if world.closed_from is not None:
            yield world, _CLOSED
        elif fence in _STORED_ANSWER:
            yield world, _STORED_ANSWER[fence]
        else:
            for stored, answer in _STORED_ANSWER.items():
                yield self.with_fence(world, self.pivot, stored), answer
            intended = self.with_fence(world, self.pivot, Fence.PENDING)
            yield intended, _FAILED
            if self.config.pending:
                yield intended, Pending()

    def apply(self, n: int, operation: Operation, fence: Fence) -> Iterator[tuple[Fence, Answer]]:
        # The pivot is left out here, because `_lost_calls` models its late requests.
        return iter(()) if n == self.pivot else super().apply(n, operation, fence)

    def _lost_calls(self, world: World) -> Iterator[tuple[str, World]]:
        if world.handler_until:
            for to, answer in self._calls(world):
                yield f"a lost call of the pivot ends with {answer}", to
        if world.tx and world.delayed[self.pivot] and world.closed_from is not None:
            event = Answered(self.pivot_id, Operation.TRY, 0, _CLOSED)
            yield from self.steps(world, event, "a late call finds the closed row")

    # ------------------------------------------------------------ the operators

    def successors(self, world: World) -> Iterator[tuple[str, World]]:
        yield from super().successors(world)
        yield from self._lost_calls(world)
        yield from self._decisions(world)
        if world.tx and not world.tx.decided and world.tx.pivot_sent:
            for command in (PauseCommand, ResumeCommand, RetryCommand):
                yield from self.steps(world, command("o", "r"), command.__name__)
            for decision in _ROW_OF:
                closing = ClosePivotCommand("o", "r", decision, self._named(decision))
                yield from self.steps(world, closing, f"an operator begins {decision.name}")

    def restarts(self, world: World) -> Iterator[tuple[str, World]]:
        """Also load a transaction without a timer, as a command does, and in a new epoch."""
        if world.durable.due_at is not None:
            yield from self.steps(world._replace(tx=world.durable), Recovered(2), "restart")

    def _named(self, decision: Decision) -> tuple[str, ...]:
        return self.named if decision is Decision.CONFIRM else ()

    def _decisions(self, world: World) -> Iterator[tuple[str, World]]:
        """The request that closes the row, and the command that follows its answer."""
        decision = world.durable.branches[self.pivot].closed_for
        if decision is None:
            return
        fence, previous = world.fences[self.pivot], world.closed_from
        if previous is None and _DECISION_OF.get(fence) is not decision:
            if fence not in _STORED_ANSWER and self._may_be_running(world):
                raise Violation("the row was closed beside a running handler")
            fences = list(world.fences)
            fences[self.pivot] = _ROW_OF[decision]
            yield "the row is closed", world._replace(fences=tuple(fences), closed_from=fence)
        elif world.tx and previous is None:
            event = Reported(self.pivot_id, Operation.TRY, _STORED_ANSWER[fence])
            yield from self.steps(world, event, "the command finds an answer")
        elif world.tx and previous is not None:
            row = SkippedRow(True, STATUS[previous])
            command = DecideCommand("o", "r", decision, self._named(decision), True, row)
            recording = world._replace(cancel_requested=True)
            yield from self.steps(recording, command, "the command records its decision")

    def _may_be_running(self, world: World) -> bool:
        is_called = world.tx is not None and world.tx.branches[self.pivot].in_flight
        return is_called or bool(world.handler_until)

    # ------------------------------------------------------------ invariants

    def check(self, world: World) -> None:
        if world.closed_from is not None and world.decision is not Decision.UNDECIDED:
            closed_for = world.durable.branches[self.pivot].closed_for
            if world.decision is not _DECISION_OF.get(world.closed_from, closed_for):
                raise Violation(f"{world.decision.name} is neither the answer nor the command")
        pivot = world.durable.branches[self.pivot]
        if world.durable.due_at == NO_TIMER and (world.durable.paused or pivot.closed_for):
            if not (world.durable.paused or world.durable.stuck):
                raise Violation("a transaction waits for an operator, and is not stuck")
            world = world._replace(durable=replace(world.durable, due_at=1))
        super().check(world)

    def _check_atomic(self, world: World, tx: Transaction) -> None:
        if world.closed_from is not None:
            if tx.branches[self.pivot].tried and world.closed_from is not Fence.TRIED:
                raise Violation("a replay would run the handler of a closed pivot")
            tx = replace(tx, branches=tuple(b for b in tx.branches if not b.spec.pivot))
        super()._check_atomic(world, tx)

    def _without_faults(self, world: World) -> Iterator[World]:
        """Operators resume the transaction, and repeat their command."""
        if world.tx and world.tx.paused:
            yield from (to for _, to in self.steps(world, ResumeCommand("o", "r"), ""))
        if world.tx and world.tx.branches[self.pivot].state is BranchState.TRYING:
            yield from (to for _, to in self._decisions(world))
        yield from super()._without_faults(world)
