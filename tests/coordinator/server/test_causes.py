"""The causes of stuck transactions."""

from msgspec.structs import replace
from trypact.v1 import admin_pb2
from trypact_coordinator.core.causes import cause_id
from trypact_coordinator.core.events import Ok, Refused
from trypact_coordinator.core.transaction import BranchSpec, Failure, Operation
from trypact_coordinator.ports import CauseCount
from trypact_coordinator.server.explain.causes import describe_cause

from tests.coordinator.server.scenario import MONEY, STOCK, Scenario


def test_causes_group_stuck_transactions_by_call_and_error() -> None:
    def stuck(xid: str, reason: str) -> Scenario:
        scenario = Scenario(STOCK).confirmed_tries()
        scenario.answers("stock", Operation.CONFIRM, Refused(reason), 1)
        scenario.tx = replace(scenario.tx, spec=replace(scenario.tx.spec, xid=xid))
        return scenario

    failing = Scenario(MONEY).confirmed_tries().fails_until_stuck("money", Operation.CONFIRM)
    same = [stuck(f"x{number}", f"hold {number} has expired") for number in range(4)]

    ids = ("0b9cf1de-aaaa-4bcd-8e2f-1c2d3e4f5a6b", "deadbeef00112233aa", "7")
    with_ids = [stuck("y", f"hold {each} has expired") for each in ids]
    other = stuck("z", "hold 1 was released")

    first = describe_cause(CauseCount("a", 4, 0), [scenario.tx for scenario in same], 0)
    second = describe_cause(CauseCount("b", 1, 0), [failing.tx], 0)

    assert len({cause_id(each.tx) for each in (*same, *with_ids)}) == 1
    assert len({cause_id(each.tx) for each in (same[0], other, failing)}) == 3
    assert cause_id(Scenario(STOCK).confirmed_tries().tx) is None
    assert (first.action, first.operation) == ("inventory.reserve", "Confirm")
    assert first.answer == admin_pb2.ANSWER_KIND_REFUSED
    assert (first.reason, first.transactions) == ("hold 0 has expired", 4)
    assert list(first.xids) == ["x0", "x1", "x2"]
    assert first.since.ToMicroseconds() == same[0].now
    assert (second.action, second.answer) == ("balance.freeze", admin_pb2.ANSWER_KIND_UNKNOWN)


def test_dead_participant_is_one_cause_for_all_its_failures_actions_and_operations() -> None:
    def cause(spec: BranchSpec, failure: Failure) -> str | None:
        scenario = Scenario(spec).confirmed_tries()
        return cause_id(scenario.fails_until_stuck(spec.id, Operation.CONFIRM, failure).tx)

    cancelled = Scenario(STOCK, MONEY).answers("stock", Operation.TRY, Ok())
    cancelled.answers("money", Operation.TRY, Refused("no money"))
    dead = cause_id(cancelled.fails_until_stuck("stock", Operation.CANCEL).tx)

    assert dead
    for failure in (
        Failure.UNREACHABLE,
        Failure.TIMED_OUT,
        Failure.NO_INSTANCE,
        Failure.NAME_NOT_RESOLVED,
    ):
        assert cause(STOCK, failure) == dead
        assert cause(replace(STOCK, action="inventory.move"), failure) == dead
        assert cause(MONEY, failure) != dead
    assert cause(STOCK, Failure.HANDLER_FAILED) != dead
