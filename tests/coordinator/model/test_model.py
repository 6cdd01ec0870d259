"""Model checking of the protocol. The model must also detect every injected bug.

`TRYPACT_MODEL_BRANCHES=4` explores four branches instead of three, in minutes instead of seconds.
"""

from collections.abc import Iterator

import pytest
from msgspec.structs import replace
from trypact_coordinator.core import answers, dependencies, draft, runs, step
from trypact_coordinator.core import state_machine as machine
from trypact_coordinator.core.draft import Draft
from trypact_coordinator.core.events import Answer, Ok, Refused, TimerFired
from trypact_coordinator.core.state_machine import BRANCH, BranchTrigger, settles_without_call
from trypact_coordinator.core.transaction import (
    NEVER,
    NO_TIMER,
    Branch,
    BranchState,
    CancelCause,
    Cancellation,
    Decision,
    DeliverOn,
    Operation,
    Role,
    State,
)

from tests.coordinator.model.checks import BRANCHES, assert_detected
from tests.coordinator.model.configurations import configurations, message, pivot, saga, tcc
from tests.coordinator.model.explorer import explore
from tests.coordinator.model.protocol import Model
from tests.coordinator.model.world import POLICY, Config, Fence, World
from tests.coordinator.sim.mutants import patch_recovery
from tests.support.marks import soak_except

pytestmark = pytest.mark.long

CONFIGS = configurations(BRANCHES)
LARGEST = {
    "saga in sequence",
    "all kinds",
    "reservations that expire",
    "two runs of an initiator",
    "an added saga step",
    "budgets",
}


@pytest.mark.parametrize("name", soak_except(CONFIGS, *CONFIGS.keys() - LARGEST))
@pytest.mark.timeout(1800)
@pytest.mark.long
def test_protocol_keeps_the_invariants_in_every_reachable_state(name: str):
    explored = explore(Model(CONFIGS[name]))
    assert explored.states > 1000


SMALL = Config((tcc("a"), tcc("b", "a")), faults=2)
SAGAS = Config((saga("a"), saga("b", "a")), faults=1)
PARALLEL = Config((tcc("a"), tcc("b")), faults=1)


def test_model_detects_confirm_before_every_try_is_ok(monkeypatch: pytest.MonkeyPatch):
    def decide_if_due(self: Draft) -> None:
        if any(b.state is BranchState.TRIED for b in self.branches):
            self.decide(Decision.CONFIRM)

    monkeypatch.setattr(Draft, "all_tried", lambda self: True)
    monkeypatch.setattr(Draft, "_decide_if_due", decide_if_due)
    assert_detected(Model(PARALLEL), "I2: confirmed, but|never closes")


def test_model_detects_missing_cancel_after_unknown_try(monkeypatch: pytest.MonkeyPatch):
    call = Draft._send_due_calls

    def skips(self: Draft) -> int | None:
        for n, branch in enumerate(self.branches):
            unknown = branch.state is BranchState.TRYING and not branch.in_flight
            if unknown and self.tx.decision is Decision.CANCEL:
                self.move_branch(n, BranchTrigger.RELEASE)
        return call(self)

    released = (BranchState.TRYING, BranchTrigger.RELEASE)
    monkeypatch.setitem(BRANCH, released, BranchState.CANCELLED)
    monkeypatch.setattr(Draft, "_send_due_calls", skips)
    assert_detected(Model(PARALLEL), "I2: cancelled, but . is TRIED")


def test_model_detects_recovery_that_ignores_unrecorded_tries(monkeypatch: pytest.MonkeyPatch):
    def forget(one: Draft, before: list) -> None:
        for n, branch in enumerate(before):
            if branch.state is BranchState.REGISTERED:
                one.branches[n] = branch

    patch_recovery(monkeypatch, forget)
    assert_detected(Model(SMALL), "I2: cancelled, but b is TRIED")


def test_model_detects_recovery_that_ignores_resent_tries(
    monkeypatch: pytest.MonkeyPatch,
):
    def trust(one: Draft, before: list) -> None:
        for n, branch in enumerate(before):
            if branch.state is BranchState.TRYING and not branch.in_flight:
                one.update_branch(n, try_may_run_until=branch.try_may_run_until)

    patch_recovery(monkeypatch, trust)
    assert_detected(Model(Config((tcc("a"),), faults=3)), "while its Try may be running")


def test_model_detects_recovery_that_cancels(monkeypatch: pytest.MonkeyPatch):
    def presume(one: Draft, before: list) -> None:
        if not one.tx.decided:
            one.decide(Decision.CANCEL, Cancellation(CancelCause.DEADLINE))

    patch_recovery(monkeypatch, presume)
    assert_detected(Model(PARALLEL), "decided without a cause")


def test_model_detects_recovery_that_reverses_the_decision(monkeypatch: pytest.MonkeyPatch):
    def decide_again(one: Draft, before: list) -> None:
        if one.tx.state is State.CONFIRMING:
            one.update(state=State.TRYING)
            one.decide(Decision.CANCEL, Cancellation(CancelCause.DEADLINE))

    patch_recovery(monkeypatch, decide_again)
    assert_detected(Model(PARALLEL), "I3: CANCEL after CONFIRM")


def test_model_detects_recovery_that_skips_a_state(monkeypatch: pytest.MonkeyPatch):
    class Forgets(Model):
        def restarts(self, world: World) -> Iterator[tuple[str, World]]:
            if world.durable.state is not State.CONFIRMING:
                yield from super().restarts(world)

    assert_detected(Forgets(PARALLEL), "L1: .* never closes")


def test_model_detects_cancel_during_a_running_try(
    monkeypatch: pytest.MonkeyPatch,
):
    call = Draft._send_due_calls

    def impatient(self: Draft) -> int | None:
        if self.tx.decision is Decision.CANCEL:
            for n, branch in enumerate(self.branches):
                if branch.state is BranchState.TRYING:
                    self.update_branch(n, try_may_run_until=0)
        return call(self)

    monkeypatch.setattr(Draft, "_send_due_calls", impatient)
    assert_detected(Model(SMALL), "while its Try may be running")


def test_model_detects_confirm_before_the_decision_is_durable(
    monkeypatch: pytest.MonkeyPatch,
):
    decide = Draft.decide

    def lazily(self: Draft, *args: object, **kwargs: object) -> None:
        decide(self, *args, **kwargs)
        self._forced = False

    monkeypatch.setattr(Draft, "decide", lazily)
    assert_detected(Model(PARALLEL), "before the decision was durable")


def test_model_detects_reply_before_the_decision_is_durable():
    class ReportsEarly(Model):
        def steps(self, world: World, event: object, label: str):
            for what, to in super().steps(world, event, label):
                early = "crash before" in what and decision_after(world, event)
                yield what, self.report(to, early) if early else to

    def decision_after(world: World, event: object) -> Decision | None:
        after = step.step(world.tx, event, 1_000_000_000, POLICY).transaction
        return after.decision if after.decided and not world.tx.decided else None

    assert_detected(ReportsEarly(PARALLEL), "I3: ")


def test_model_detects_compensation_out_of_order(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(draft, "awaiting_compensation", lambda tx: set())
    assert_detected(Model(SAGAS), "compensated before a later one")


def test_model_detects_ignored_order_of_added_steps(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(dependencies, "_answered_before_unsettled", lambda tx: set())
    assert_detected(Model(CONFIGS["an added saga step"]), "I10")


def test_model_detects_order_that_ignores_lost_answers(monkeypatch: pytest.MonkeyPatch):
    order = draft.awaiting_compensation
    monkeypatch.setattr(
        draft, "awaiting_compensation", lambda tx: order(replace(tx, recovered=False))
    )
    assert_detected(Model(CONFIGS["an added saga step"]), "I10")


def test_model_detects_missing_compensation(monkeypatch: pytest.MonkeyPatch):
    def settle(role: Role, on: DeliverOn, decision: Decision, state: BranchState):
        if role is Role.SAGA and state is BranchState.TRIED and decision is Decision.CANCEL:
            return BranchTrigger.KEEP
        return settles_without_call(role, on, decision, state)

    monkeypatch.setattr(draft, "settles_without_call", settle)
    assert_detected(Model(SAGAS), "I2: cancelled, but a is TRIED")


def test_model_detects_missing_due_time(monkeypatch: pytest.MonkeyPatch):
    due_at = Draft._due_at

    def forgets(self: Draft, wake_at: int | None) -> int | None:
        found = due_at(self, wake_at)
        return found if not found else None

    monkeypatch.setattr(Draft, "_due_at", forgets)
    assert_detected(Model(PARALLEL), "has no due time")


def test_model_detects_record_without_its_timer(monkeypatch: pytest.MonkeyPatch):
    due_at = Draft._due_at

    def parks(self: Draft, wake_at: int | None) -> int | None:
        return due_at(self, wake_at) and NO_TIMER

    monkeypatch.setattr(Draft, "_due_at", parks)
    assert_detected(Model(PARALLEL), "has no due time")


def test_model_detects_deadline_after_the_decision(monkeypatch: pytest.MonkeyPatch):
    def overrules(one: Draft, event: TimerFired) -> None:
        if one.tx.state is State.CONFIRMING:
            one.update(state=State.TRYING)
            one.decide(Decision.CANCEL, Cancellation(CancelCause.DEADLINE))

    monkeypatch.setitem(step._HANDLERS, TimerFired, overrules)
    assert_detected(Model(PARALLEL), "I3: CANCEL after CONFIRM")


def test_model_detects_try_accepted_after_cancel():
    class Accepts(Model):
        def apply_late_try(self, fence: Fence) -> Iterator[tuple[Fence, Answer]]:
            yield Fence.TRIED, Ok()

    assert_detected(Accepts(PARALLEL), "I2: cancelled, but . is TRIED")


def test_model_detects_cancel_without_fence_row():
    class Forgets(Model):
        def apply_cancel(self, fence: Fence) -> Fence:
            return Fence.NONE if fence is Fence.NONE else super().apply_cancel(fence)

    assert_detected(Forgets(PARALLEL), "I2: cancelled, but . is TRIED")


def test_model_detects_fence_row_removed_too_early():
    class Collects(Model):
        def apply_cancel(self, fence: Fence) -> Fence:
            return Fence.NONE

    assert_detected(Collects(PARALLEL), "I2: cancelled, but . is TRIED")


def test_model_detects_pending_work_completed_after_cancel():
    class Leaves(Model):
        def apply_cancel(self, fence: Fence) -> Fence:
            return fence if fence is Fence.PENDING else super().apply_cancel(fence)

    assert_detected(Leaves(PARALLEL._replace(pending=True)), "I2: cancelled, but . is")


def test_model_detects_declined_try_without_a_cancel(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(answers, "_may_have_committed", lambda draft, branch: False)
    assert_detected(Model(PARALLEL._replace(pending=True)), "I2: cancelled, but . is DECLINED")


def test_model_detects_refusal_treated_as_ok(monkeypatch: pytest.MonkeyPatch):
    def accepts(one: Draft, index: int, branch: Branch, operation: Operation, _: Answer) -> None:
        answers._ok(one, index, branch, operation, Ok())

    monkeypatch.setitem(answers._ANSWERS, Refused, accepts)
    assert_detected(Model(PARALLEL), "I4: Confirm met REFUSED")


def test_model_detects_delivery_lost_by_a_crash(monkeypatch: pytest.MonkeyPatch):
    def skip(one: Draft, before: list) -> None:
        for n, branch in enumerate(one.branches):
            if branch.state is BranchState.DELIVERING:
                one.branches[n] = replace(branch, state=BranchState.DELIVERED, in_flight=False)

    patch_recovery(monkeypatch, skip)
    only = Config((tcc("a"), message("m")), faults=2)
    assert_detected(Model(only), "without a delivery")


PIVOT = Config((tcc("a"), pivot("p", "a"), saga("f", "p")), faults=1)


def test_model_detects_pivot_sent_without_a_record(monkeypatch: pytest.MonkeyPatch):
    def forgets(self: Draft, branch: Branch) -> None:
        self.update(deadline_at=NEVER)

    monkeypatch.setattr(Draft, "_record_pivot_sent", forgets)
    assert_detected(Model(PIVOT), "I2: cancelled, but p is TRIED")


def test_model_detects_deadline_after_the_pivot_was_sent(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(Draft, "_record_pivot_sent", lambda self, branch: self.write_forced())
    assert_detected(Model(PIVOT), "I2: cancelled, but p is TRIED|never closes")


def test_model_detects_operator_cancel_after_the_pivot_was_sent(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(step, "_require_cancellable", lambda tx: None)
    assert_detected(
        Model(PIVOT._replace(operator=True)), "I2: cancelled, but p is TRIED|never closes"
    )


def test_model_detects_pivot_sent_before_other_tries(monkeypatch: pytest.MonkeyPatch):
    in_order = draft.predecessors_done

    def impatient(branch: Branch, *rest: object) -> bool:
        return branch.spec.pivot or in_order(branch, *rest)

    monkeypatch.setattr(draft, "predecessors_done", impatient)
    assert_detected(Model(PIVOT), "the pivot took effect while a was")


def test_model_detects_step_sent_before_its_pivot(
    monkeypatch: pytest.MonkeyPatch,
):
    undecided = (Role.RETRIABLE, Decision.UNDECIDED, BranchState.REGISTERED)
    monkeypatch.setitem(machine._NEXT_OPERATION, undecided, Operation.TRY)
    in_order = draft.predecessors_done
    monkeypatch.setattr(
        draft,
        "predecessors_done",
        lambda one, *rest: one.role is Role.RETRIABLE or in_order(one, *rest),
    )
    assert_detected(Model(PIVOT), "f came before the decision was durable")


def test_model_detects_refused_step_given_up_after_the_pivot(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(answers, "VOTING", frozenset(Role))
    assert_detected(Model(PIVOT), "I2: confirmed, but f is NONE")


def test_model_detects_delivery_beside_a_confirm(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(draft, "held_until", lambda tx, policy: 0)
    config = Config((tcc("a"), message("c")), faults=0)
    assert_detected(Model(config), "c was delivered while a was reserved")


def test_model_detects_compensated_pivot(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(Draft, "_record_pivot_sent", lambda self, branch: None)
    for state in (BranchState.TRYING, BranchState.TRIED):
        cancelling = (Role.PIVOT, Decision.CANCEL, state)
        monkeypatch.setitem(machine._NEXT_OPERATION, cancelling, Operation.CANCEL)
    assert_detected(Model(PIVOT), "Cancel of p, which has none")


def test_model_detects_missing_cancel_after_a_spent_budget(monkeypatch: pytest.MonkeyPatch):
    give_up = answers._give_up

    def forgets(one: Draft, index: int, branch: Branch) -> None:
        give_up(one, index, branch)
        one.move_branch(index, BranchTrigger.RELEASE)

    released = (BranchState.TRYING, BranchTrigger.RELEASE)
    monkeypatch.setitem(BRANCH, released, BranchState.CANCELLED)
    monkeypatch.setattr(answers, "_give_up", forgets)
    assert_detected(
        Model(Config((saga("a", attempts=1),), faults=2)), "I2: cancelled, but a is TRIED"
    )


def test_model_detects_give_up_without_a_budget(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(answers, "_budget_spent", lambda one, branch: True)
    assert_detected(Model(Config((saga("a"),), faults=2)), "decided without a cause")


def test_model_detects_reservation_that_extends_the_deadline(monkeypatch: pytest.MonkeyPatch):
    def lengthens(one: Draft, branch: Branch, expires_at: int) -> None:
        one.update(deadline_at=expires_at)

    monkeypatch.setattr(answers, "_shorten_deadline", lengthens)
    assert_detected(Model(PARALLEL._replace(expires=True)), "later than requested")


TWO_RUNS = Config((tcc("a"),), faults=1, interactive=True, other_run=(tcc("b"),))


def test_model_detects_commit_of_the_branches_of_another_run(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(runs, "_require_same_branches", lambda *arguments: None)
    assert_detected(Model(TWO_RUNS), "accepted for the branches of another run")


def test_model_detects_branch_added_while_a_commit_waits(monkeypatch: pytest.MonkeyPatch):
    require = step._require_admissible
    monkeypatch.setattr(
        step, "_require_admissible", lambda tx, new: require(replace(tx, auto_commit=False), new)
    )
    assert_detected(Model(TWO_RUNS), "a branch was added after a Commit")
