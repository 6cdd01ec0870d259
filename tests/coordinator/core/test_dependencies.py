"""Cycles, compensation order and roles."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from trypact._shared.protocol.limits import TIMELINE_ENTRIES_MAX
from trypact_coordinator.core.dependencies import (
    awaiting_compensation,
    descendants,
    find_cycle,
    new_branches,
    roles_of,
)
from trypact_coordinator.core.events import (
    Answered,
    Event,
    Ok,
    PauseCommand,
    Recovered,
    Registered,
    ResumeCommand,
    RollbackRequested,
)
from trypact_coordinator.core.policy import Policy
from trypact_coordinator.core.step import begin, step, step_together
from trypact_coordinator.core.transaction import (
    AnswerKind,
    BranchSpec,
    BranchState,
    Entry,
    EntryKind,
    Kind,
    Operation,
    Role,
    Spec,
    Transaction,
)

from tests.support.compensation import compensation_order


def one_shot(specs: list[BranchSpec]) -> Transaction:
    return Transaction(Spec("x", "n", 1_000, b""), new_branches(specs), 0, 0)


def chain(length: int) -> list[BranchSpec]:
    return [
        BranchSpec(f"b{n}", Kind.SAGA, "a.b", after=(f"b{n - 1}",) if n else ())
        for n in range(length)
    ]


def test_find_cycle_returns_the_ids_of_the_cycle():
    specs = [*chain(3), BranchSpec("c", Kind.SAGA, "a.b", after=("d",))]
    specs.append(BranchSpec("d", Kind.SAGA, "a.b", after=("b2", "c")))
    cycle = find_cycle(specs)
    assert cycle in (["c", "d", "c"], ["d", "c", "d"])


def test_find_cycle_detects_a_branch_after_itself():
    assert find_cycle([BranchSpec("a", Kind.TCC, "a.b", after=("a",))]) == ["a", "a"]


def test_find_cycle_accepts_a_diamond():
    specs = [
        BranchSpec("a", Kind.SAGA, "a.b"),
        BranchSpec("b", Kind.SAGA, "a.b", after=("a",)),
        BranchSpec("c", Kind.SAGA, "a.b", after=("a",)),
        BranchSpec("d", Kind.SAGA, "a.b", after=("b", "c")),
    ]
    assert find_cycle(specs) == []
    assert awaiting_compensation(one_shot(specs)) == {"a", "b", "c"}


def test_find_cycle_handles_a_long_chain():
    specs = chain(5_000)
    assert find_cycle(specs) == []
    specs[0] = BranchSpec("b0", Kind.SAGA, "a.b", after=("b4999",))
    assert len(find_cycle(specs)) == 5_001


def test_compensation_is_parallel_without_after():
    specs = [BranchSpec("a", Kind.SAGA, "a.b"), BranchSpec("b", Kind.TCC, "a.b", after=("a",))]
    assert awaiting_compensation(one_shot(specs)) == set()


@given(st.data())
def test_compensation_order_is_the_transitive_reverse_of_after(data: st.DataObject):
    count = data.draw(st.integers(1, 7))
    specs = []
    for n in range(count):
        after = data.draw(st.sets(st.integers(0, n - 1))) if n else set()
        kind = data.draw(st.sampled_from([Kind.TCC, Kind.SAGA]))
        specs.append(BranchSpec(f"b{n}", kind, "a.b", after=tuple(f"b{m}" for m in sorted(after))))
    by_id = {spec.id: spec for spec in specs}

    def follows(later: str, earlier: str) -> bool:
        return any(n == earlier or follows(n, earlier) for n in by_id[later].after)

    for one in by_id:
        assert descendants(one, specs) == {other for other in by_id if follows(other, one)}
    sagas = [spec.id for spec in specs if spec.kind is Kind.SAGA]
    expected = {
        one: {other for other in sagas if follows(other, one)}
        for one in sagas
        if any(follows(other, one) for other in sagas)
    }
    assert compensation_order(one_shot(specs)) == expected

    settled = data.draw(st.sets(st.sampled_from(list(by_id))))
    entries = [Entry(0, EntryKind.REGISTERED, each) for each in by_id]
    entries += [Entry(0, EntryKind.ANSWERED, each, answer=AnswerKind.OK) for each in by_id]
    entries.append(Entry(0, EntryKind.OMITTED))
    tx = Transaction(
        Spec("x", "n", 1_000, b"", interactive=data.draw(st.booleans())),
        tuple(
            replace(branch, state=BranchState.CANCELLED) if branch.spec.id in settled else branch
            for branch in new_branches(specs)
        ),
        0,
        0,
        recovered=data.draw(st.booleans()),
        timeline=tuple(data.draw(st.permutations(entries))),
    )
    waiting = {one for one, later in compensation_order(tx).items() if later - settled}
    assert awaiting_compensation(tx).intersection(sagas) == waiting


def test_saga_steps_after_a_pivot_are_retriable():
    specs = [
        BranchSpec("far", Kind.SAGA, "a.b", after=("near",)),
        BranchSpec("near", Kind.SAGA, "a.b", after=("pivot",)),
        BranchSpec("pivot", Kind.SAGA, "a.b", after=("before", "seat"), pivot=True),
        BranchSpec("before", Kind.SAGA, "a.b"),
        BranchSpec("seat", Kind.TCC, "a.b"),
        BranchSpec("news", Kind.MESSAGE, "a.b", after=("far",)),
    ]
    assert roles_of(specs) == [
        Role.RETRIABLE,
        Role.RETRIABLE,
        Role.PIVOT,
        Role.SAGA,
        Role.TCC,
        Role.MESSAGE,
    ]
    assert [branch.role for branch in new_branches(specs)] == roles_of(specs)


def test_role_is_the_kind_without_a_pivot():
    specs = [*chain(2), *(BranchSpec(kind.name, kind, "a.b", after=("b0",)) for kind in Kind)]
    assert [role.name for role in roles_of(specs)] == [spec.kind.name for spec in specs]


def add(branch_id: str, *after: str, kind: Kind = Kind.SAGA) -> Event:
    return Registered(BranchSpec(branch_id, kind, "a.b", after=after))


def ok(branch_id: str, operation: Operation = Operation.TRY) -> Event:
    return Answered(branch_id, operation, 1, Ok())


HALF_A_TIMELINE = [PauseCommand("o", "r"), ResumeCommand("o", "r")] * (TIMELINE_ENTRIES_MAX // 4)
# The events after the begin with the step "a", and the Cancels that are sent together.
RUNS = {
    "in sequence": ([ok("a"), add("b"), ok("b"), add("c"), ok("c")], ["c", "b", "a"]),
    "concurrent": ([ok("a"), add("b"), add("c"), ok("c"), ok("b")], ["b c", "a"]),
    "one slow step": ([add("b"), ok("b"), add("c"), ok("c"), ok("a")], ["a c", "b"]),
    "declared too": ([ok("a"), add("b"), add("c", "b"), ok("b"), ok("c")], ["c", "b", "a"]),
    "tcc": ([ok("a"), add("t", kind=Kind.TCC), ok("t"), add("b"), ok("b")], ["t b", "a"]),
    "joined call": ([ok("a"), add("1/b"), ok("1/b"), add("c"), ok("c")], ["c", "1/b", "a"]),
    "repeated run": ([ok("a"), add("b"), ok("b"), add("a"), add("b")], ["b", "a"]),
    "lost answer": ([Recovered(2), add("b"), ok("b"), ok("a")], ["b", "a"]),
    "omitted answer": (
        [*HALF_A_TIMELINE, ok("a"), *HALF_A_TIMELINE, add("b"), ok("b")],
        ["b", "a"],
    ),
}


@pytest.mark.parametrize(("events", "expected"), RUNS.values(), ids=RUNS)
def test_added_saga_step_is_compensated_before_the_steps_that_had_answered(
    events: list[Event], expected: list[str]
):
    spec = Spec("x", "n", 1_000, b"", interactive=True)
    result = begin(spec, (BranchSpec("a", Kind.SAGA, "a.b"),), 1, 1, Policy())
    for event in [*events, RollbackRequested("")]:
        result = step(result.transaction, event, 1, Policy())
    rounds = []
    while sent := [call.branch_id for call in result.calls]:
        rounds.append(" ".join(sent))
        answers = [ok(branch_id, Operation.CANCEL) for branch_id in sent]
        result = step_together(result.transaction, answers, 1, Policy())
    assert rounds == expected
    assert result.transaction.settled
