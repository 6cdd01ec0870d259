"""The order of replays, for an account that cannot be overdrawn."""

import random
from typing import Any

from trypact.v1 import admin_pb2
from trypact_coordinator.cli.replay import LostOperation, Replayer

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


def test_replayer_keeps_the_order_of_compensations() -> None:
    operations = move("x", -1, "CANCEL", "b"), move("x", 2, "CANCEL", "a"), move("y", 1)

    assert applied_amounts(*operations) == [1, -1, 2]
