"""The conditions that end a wait, judged on runs of the core."""

from collections.abc import Iterator
from random import Random

import pytest
from trypact_coordinator.core.dependencies import descendants
from trypact_coordinator.core.events import (
    Answer,
    Answered,
    Event,
    Ok,
    Pending,
    Recovered,
    RollbackRequested,
    TimerFired,
    Unknown,
)
from trypact_coordinator.core.policy import Policy
from trypact_coordinator.core.step import begin, step
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import (
    BranchSpec,
    BranchState,
    Kind,
    Operation,
    Spec,
    Transaction,
)
from trypact_coordinator.runtime.transactions.wait_conditions import CONDITION_FOR, WaitUntil

SPEC = Spec("x", "order", timeout_ms=86_400_000, fingerprint=b"1")
POLICY = Policy()
FAULTY_STEPS, HEALTHY_STEPS = 12, 30


def random_branches(random: Random) -> tuple[BranchSpec, ...]:
    ids = "abcd"[: random.randint(2, 4)]
    return tuple(
        BranchSpec(
            id_,
            random.choice([Kind.TCC, Kind.SAGA]),
            f"shop.{id_}",
            after=tuple(earlier for earlier in ids[:position] if random.random() < 0.4),
        )
        for position, id_ in enumerate(ids)
    )


def run_with_faults(
    branches: tuple[BranchSpec, ...], pending: set[str], random: Random
) -> Iterator[Transaction]:
    """Yield the states of a run whose first steps have lost answers, lost records and restarts."""
    now = 1
    result = begin(SPEC, branches, now, 1, POLICY)
    stored = result.transaction
    in_flight: list[Call] = []
    for number in range(FAULTY_STEPS + HEALTHY_STEPS):
        tx = result.transaction
        yield tx
        in_flight += result.calls
        if result.record and (result.record.forced or random.random() < 0.8):
            stored = result.record.transaction
        has_fault = number < FAULTY_STEPS and random.random() < 0.3
        event: Event
        if has_fault and random.random() < 0.3:
            tx, in_flight, event = stored, [], Recovered(1)
        elif in_flight:
            call = in_flight.pop(random.randrange(len(in_flight)))
            answer: Answer = Pending() if call.branch.id in pending else Ok()
            if has_fault:
                answer = Unknown("lost")
            event = Answered(call.branch.id, call.operation, call.attempt, answer)
        else:
            assert result.wake_at is not None
            now, event = result.wake_at, TimerFired()
        result = step(tx, event, now, POLICY)


@pytest.mark.parametrize("first_seed", range(0, 600, 200))
def test_pending_condition_holds_when_only_pending_tries_remain(first_seed: int) -> None:
    holds = CONDITION_FOR[WaitUntil.PENDING]
    for seed in range(first_seed, first_seed + 200):
        random = Random(seed)
        branches = random_branches(random)
        pending = {spec.id for spec in random.sample(branches, random.randint(1, 2))}
        waiting = pending.union(*(descendants(id_, branches) for id_ in pending))

        states = list(run_with_faults(branches, pending, random))

        for tx in filter(holds, states):
            open_ids = {b.spec.id for b in tx.branches if b.state is not BranchState.TRIED}
            assert open_ids <= waiting, f"seed {seed}: the condition holds too early"
        assert holds(states[-1]), f"seed {seed}: the condition never holds"
        replies = list(map(holds, states))
        assert replies == sorted(replies), f"seed {seed}: a restart has undone the reply"


def test_settlement_is_blocked_by_a_pending_cancel_but_not_by_its_pending_try() -> None:
    is_blocked = CONDITION_FOR[WaitUntil.SETTLED]
    tx = begin(SPEC, (BranchSpec("pay", Kind.SAGA, "card.pay"),), 1, 1, POLICY).transaction
    tx = step(tx, Answered("pay", Operation.TRY, 1, Pending()), 2, POLICY).transaction
    withdrawn = step(tx, RollbackRequested("withdrawn", ()), 3, POLICY)
    assert withdrawn.record is not None
    assert not is_blocked(withdrawn.transaction)

    # A restart loses the answer to the first Cancel, so the last answer is still that of the Try.
    restarted = step(withdrawn.record.transaction, Recovered(2), 4, POLICY)
    if not restarted.calls:
        assert restarted.wake_at is not None
        restarted = step(restarted.transaction, TimerFired(), restarted.wake_at, POLICY)
    (cancel,) = restarted.calls
    answer = Answered("pay", cancel.operation, cancel.attempt, Pending())

    assert (cancel.operation, cancel.attempt) == (Operation.CANCEL, 2)
    assert is_blocked(step(restarted.transaction, answer, 10**8, POLICY).transaction)
