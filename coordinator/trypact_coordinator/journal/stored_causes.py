"""The column `cause`, which has the ids of a transaction's causes, separated by commas."""

from collections.abc import Iterable

from trypact_coordinator.core.causes import causes_of
from trypact_coordinator.core.transaction import Transaction
from trypact_coordinator.ports import CauseCount

# The column has 64 characters on MySQL. A further cause is stored when an earlier cause has ended.
_IDS_MAX = 5


def stored_causes(tx: Transaction) -> str | None:
    """Return the value of the column; None unless the transaction is stuck."""
    return ",".join(list(causes_of(tx))[:_IDS_MAX]) if tx.stuck else None


def count_causes(groups: Iterable[tuple[str, int, int]]) -> list[CauseCount]:
    """Count each cause, from values of the column with their counts and earliest `created_at`."""
    counts: dict[str, CauseCount] = {}
    for value, transactions, oldest_at in groups:
        for position, cause in enumerate(value.split(",")):
            known = counts.get(cause, CauseCount(cause, 0, oldest_at))
            counts[cause] = CauseCount(
                cause,
                known.transactions + transactions,
                min(known.oldest_at, oldest_at),
                known.secondary + (transactions if position else 0),
            )
    return sorted(counts.values(), key=lambda count: (-count.transactions, count.id))
