"""Helpers for batch handlers: decide each call in memory, write all rows at once.

A batch handler locks the rows of all its calls in one order, decides the calls one after another
in memory, and writes the result. Each decision sees the changes of the calls before it, so two
orders for the last piece get the same answers in one batch as in two transactions.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, TypeVar

from sqlalchemy import Connection, Executable
from trypact import Call, Refuse

from trypact_shop.runtime.database import must_change

RequestT = TypeVar("RequestT")

# Under load, a batch collects calls for at most this many seconds.
BATCH_DELAY_S = 0.05


def decide_each(
    calls: Sequence[Call[RequestT]], decide: Callable[[RequestT], None]
) -> list[Refuse | None]:
    """Return the Refuse that `decide` raises for each request, or None."""
    results: list[Refuse | None] = []
    for call in calls:
        try:
            decide(call.request)
            results.append(None)
        except Refuse as refusal:
            results.append(refusal)
    return results


def accepted(calls: Sequence[Call[RequestT]], results: Sequence[Refuse | None]) -> list[RequestT]:
    """Return the requests that were not refused."""
    return [call.request for call, refusal in zip(calls, results, strict=True) if refusal is None]


def change_all(
    connection: Connection, statement: Executable, rows: Iterable[dict[str, Any]], what: str
) -> None:
    """Run an update that must change one row for each set of parameters.

    `what` describes such a row, as in "account {user}". Raises Refuse if a row is missing: the
    batch is rolled back, and each of its calls runs individually.
    """
    parameters = list(rows)
    if parameters:
        changed = connection.execute(statement, parameters)
        must_change(changed, len(parameters), ", ".join(map(what.format_map, parameters)))
