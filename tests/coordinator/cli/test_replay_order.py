"""The order of replays, for an account that cannot be overdrawn."""

import random
from typing import Any

import pytest
from trypact.v1 import admin_pb2
from trypact_coordinator.cli.replay import RETRIES_IN_A_ROW_MAX, LostOperation, Replayer

Result = admin_pb2.RepairTransactionResponse


def move(xid: str, cents: int, operation: str = "TRY", branch_id: str = "a") -> LostOperation:
    item = {"xid": xid, "branch_id": branch_id, "operation": f"OPERATION_{operation}"}
    return LostOperation("bank", {**item, "cents": cents})


def applied_amounts(*operations: LostOperation) -> list[int]:
    applied: list[int] = []

    def send(page: list[dict[str, Any]]) -> list[Result]:
        results = []
        for item in page:
            if sum(applied) + item["cents"] < 0:
                return [*results, Result(outcome=admin_pb2.REPAIR_OUTCOME_STUCK, is_postponed=True)]
            applied.append(item["cents"])
            results.append(Result(outcome=admin_pb2.REPAIR_OUTCOME_REPAIRED))
        return results

    Replayer(send, lambda: None).run(operations)
    return applied


def test_replayer_applies_each_possible_operation_once_in_any_order() -> None:
    amounts = list(range(-150, 151))
    for seed in range(5):
        random.Random(seed).shuffle(amounts)

        applied = applied_amounts(move("impossible", -(10**6)), *(move(str(n), n) for n in amounts))

        assert sorted(applied) == sorted(amounts)


def test_replayer_repeats_postponed_operations_while_any_succeeds() -> None:
    operations = move("x", -2), move("y", -1), move("y", 2, "CONFIRM"), move("z", 1)

    assert applied_amounts(*operations) == [1, -1, 2, -2]


@pytest.mark.parametrize("names", [("CANCEL", "CANCEL"), ("TRY", "TRY"), ("TRY", "DELIVER")])
def test_replayer_keeps_the_order_within_a_transaction(names: tuple[str, str]) -> None:
    operations = move("x", -1, names[0], "b"), move("x", 2, names[1], "a"), move("y", 1)

    assert applied_amounts(*operations) == [1, -1, 2]


def test_replayer_stops_when_every_operation_returns_retry() -> None:
    retry = Result(outcome=admin_pb2.REPAIR_OUTCOME_FAILED, is_transient=True, is_postponed=True)
    operations = [move(str(number), 1) for number in range(10)]

    Replayer(lambda page: [retry], lambda: None).run(operations)

    assert sum(each.result is not None for each in operations) == RETRIES_IN_A_ROW_MAX


def test_replayer_repeats_a_page_that_has_only_waited_for_a_rate_limit() -> None:
    repaired, pages = Result(outcome=admin_pb2.REPAIR_OUTCOME_REPAIRED), []

    def send(page: list[dict[str, Any]]) -> list[Result]:
        pages.append([item["xid"] for item in page])
        return [] if len(pages) % 2 else [repaired]

    Replayer(send, lambda: None).run([move("x", 1), move("y", 1)])

    assert pages == [["x"], ["x"], ["y"], ["y"]]
