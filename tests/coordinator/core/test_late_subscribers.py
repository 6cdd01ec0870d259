"""The copies of a message for late subscribers stay within the limits of a transaction."""

import pytest
from trypact._shared.protocol.limits import BRANCHES_MAX, PAYLOAD_BYTES_MAX, TRANSACTION_BYTES_MAX
from trypact_coordinator.core.dependencies import new_branches
from trypact_coordinator.core.topics import fan_out, late_copies
from trypact_coordinator.core.transaction import BranchSpec, Kind
from trypact_coordinator.core.validation import check_branches

SUBSCRIBERS = [f"p{number:03}.note" for number in range(BRANCHES_MAX + 1)]


@pytest.mark.parametrize(
    ("payload_bytes", "total"),
    [(0, BRANCHES_MAX), (PAYLOAD_BYTES_MAX, TRANSACTION_BYTES_MAX // PAYLOAD_BYTES_MAX)],
)
def test_late_copies_fill_a_transaction_to_its_limit(payload_bytes: int, total: int) -> None:
    paid = BranchSpec("paid", Kind.MESSAGE, "", bytes(payload_bytes), topic="order.paid")
    specs = fan_out((paid,), lambda topic: SUBSCRIBERS[:2])

    late = late_copies(specs[0], new_branches(specs), lambda topic: SUBSCRIBERS)

    assert [each.action for each in (*specs, *late)] == SUBSCRIBERS[:total]
    check_branches(late, specs)


def test_late_copy_takes_no_id_of_another_branch_or_message() -> None:
    submitted = (
        BranchSpec("paid", Kind.MESSAGE, "", topic="order.paid"),
        BranchSpec("paid#2", Kind.MESSAGE, SUBSCRIBERS[1]),
        BranchSpec("paid#3", Kind.MESSAGE, "", topic="order.shipped"),
    )
    specs = fan_out(submitted, lambda topic: [SUBSCRIBERS[topic == "order.shipped"]])

    late = late_copies(specs[0], new_branches(specs), lambda topic: SUBSCRIBERS[:2])

    assert [(each.id, each.action) for each in late] == [("paid#3", SUBSCRIBERS[1])]
