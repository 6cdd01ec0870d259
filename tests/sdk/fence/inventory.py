"""A participant whose handlers are SQL statements."""

from dataclasses import dataclass
from typing import Any

import pytest
import sqlalchemy as sa
from trypact import Participant, statement
from trypact._call import IncomingCall
from trypact._enums import Kind, Operation
from trypact.fence._rules import RUN_INDIVIDUALLY, Rerun
from trypact.payload import encode

from tests.support.calls import answer_many, answer_one

TWO = {"sku": "a", "n": 2}
# A fence on SQLite shares no commits. In a store with this suffix it does, so that `make test`
# runs that code without a server.
SHARING = ", sharing commits"
SHARING_SQLITE = f"sqlite{SHARING}"


@dataclass
class Pieces:
    sku: str
    n: int


class Reserve:
    try_ = statement(
        "UPDATE stock SET sellable = sellable - :n, frozen = frozen + :n"
        " WHERE sku = :sku AND sellable >= :n -- a comment, with 100 %",
        refuse="out_of_stock",
    )
    confirm = statement(
        "UPDATE stock SET frozen = frozen - :n, sold = sold + :n WHERE sku = :sku AND frozen >= :n;"
    )
    cancel = statement(
        "UPDATE stock SET frozen = frozen - :n, sellable = sellable + :n"
        " WHERE sku = :sku AND frozen >= :n"
    )


class Inventory:
    """A participant on a store, called as its scheduler does."""

    def __init__(self, store: Any) -> None:
        self.store = store
        self.fence = getattr(store, "asynchronous", store.fence)
        self.participant = Participant("inventory", fence=self.fence)
        self.participant.tcc("reserve", request=Pieces)(Reserve)

    def together(self, *calls: IncomingCall) -> list[Any]:
        """Return the results of one group."""
        return answer_many(self.participant, calls)

    def answers(self, *calls: IncomingCall) -> list[Any]:
        """Return the answers: of a group where the fence has them, else of single calls."""
        results = [RUN_INDIVIDUALLY] * len(calls)
        if self.participant.runner.batch_key(calls[0]) is not None:
            results = self.together(*calls)
        return [
            self.individually(one) if isinstance(result, Rerun) else result
            for one, result in zip(calls, results, strict=True)
        ]

    def individually(self, one: IncomingCall) -> Any:
        try:
            return answer_one(self.participant, one)
        except Exception as error:
            return error

    def sql(self, text: str) -> list[Any]:
        with self.store.observer.begin() as connection:
            result = connection.execute(sa.text(text))
            return list(map(tuple, result)) if result.returns_rows else []


def call(
    operation: str, xid: str = "x", request: Any = TWO, verb: str = "reserve", **fields: Any
) -> IncomingCall:
    kind = Kind.MESSAGE if operation == "deliver" else Kind.TCC
    return IncomingCall(
        xid, "b", f"inventory.{verb}", kind, Operation(operation), **fields, payload=encode(request)
    )


def on(stores: Any) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("inventory", stores, indirect=True)
