"""The comparison that decides whether a coordinator leaves its work to another one."""

from collections.abc import Sequence
from itertools import combinations, product

from msgspec.structs import replace
from trypact_coordinator.ports import Health, Member
from trypact_coordinator.runtime.cluster.step_down import StepDownRule

HEALTHY = Health(can_read=True, can_write=True)
PARTICIPANTS = ("a", "b", "c")


def missing(*names: str) -> Health:
    reached = tuple(name for name in PARTICIPANTS if name not in names)
    return replace(HEALTHY, unreachable=names, reached=reached)


def waiting(*names: str) -> Health:
    return replace(missing(*names), awaited=names)


def members(healths: Sequence[Health]) -> list[Member]:
    return [Member(n, "", f"c{n}", "", 0, 0, health=each) for n, each in enumerate(healths)]


def observe(rule: StepDownRule, now: float, own: Health, *others: Health) -> bool:
    """Compare as the coordinator with the earliest term."""
    rule.observe(own, -1, members(others), now)
    return rule.applies


def steps_down(own: Health, *others: Health) -> bool:
    rule = StepDownRule(delay_s=3)
    observe(rule, 0, own, *others)
    return observe(rule, 3, own, *others)


def serving(*healths: Health) -> list[int]:
    """Return the epochs of those that keep serving."""
    found = []
    for own in (everyone := members(healths)):
        rule, others = StepDownRule(delay_s=3), [each for each in everyone if each is not own]
        for now in (0, 3):
            rule.observe(own.health, own.epoch, others, now)
        found += [] if rule.applies else [own.epoch]
    return found


def test_some_coordinator_serves_whichever_participants_each_of_three_misses() -> None:
    missed = [each for count in range(4) for each in combinations(PARTICIPANTS, count)]
    states = {state(*names) for names in missed for state in (missing, waiting)}
    for healths in product([*states, replace(HEALTHY, can_read=False)], repeat=3):
        assert serving(*healths), healths


def test_coordinators_that_miss_different_participants_leave_their_work_to_a_healthy_one() -> None:
    assert serving(missing(), waiting("a"), waiting("b")) == [0]


def test_coordinators_that_miss_different_participants_take_turns_while_calls_wait() -> None:
    assert serving(waiting("a"), waiting("b"), waiting("c")) == [2]
    assert serving(missing("a"), waiting("b")) == [0]
    assert serving(missing("a"), missing("b")) == [0, 1]


def test_coordinator_steps_down_only_for_one_that_has_reached_the_participant() -> None:
    assert steps_down(missing("a", "b"), missing("a"))
    assert not steps_down(missing("a"), HEALTHY)
    assert not steps_down(missing("a"), replace(missing(), can_write=False))


def test_coordinator_steps_down_when_only_it_cannot_read() -> None:
    cannot_read = replace(HEALTHY, can_read=False)
    assert steps_down(cannot_read, HEALTHY)
    assert not steps_down(cannot_read, cannot_read)


def test_coordinator_that_cannot_write_steps_down_only_after_another_one_has_written() -> None:
    rule, own = StepDownRule(delay_s=3), replace(HEALTHY, can_write=False)
    for now, batches in ((0, 7), (10, 7), (11, 8)):
        assert not observe(rule, now, own, replace(HEALTHY, batches=batches))
    assert observe(rule, 14, own, replace(HEALTHY, batches=8))


def test_comparison_applies_and_ends_after_the_delay() -> None:
    rule, own = StepDownRule(delay_s=3), missing("a")
    for now, other in ((0, missing()), (2, own), (3, missing()), (5.9, missing())):
        assert not observe(rule, now, own, other)
    assert observe(rule, 6, own, missing())
    # The other coordinator has failed.
    assert [observe(rule, now, own) for now in (7, 9.9, 10)] == [True, True, False]
