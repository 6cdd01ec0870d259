"""A participant whose handlers are SQL statements."""

import asyncio
from dataclasses import dataclass
from typing import Any

import pytest
import sqlalchemy as sa
from trypact import Participant, statement
from trypact.call import FenceRequest, IncomingCall
from trypact.enums import Decision, Kind, Operation
from trypact.fence.protocols import RUN_INDIVIDUALLY
from trypact.payload import encode

TWO = {"sku": "a", "n": 2}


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
    """A participant on a store, called as its executor does."""

    def __init__(self, store: Any) -> None:
        self.store = store
        self.fence = getattr(store, "asynchronous", store.fence)
        self.participant = Participant("inventory", fence=self.fence)
        self.participant.tcc("reserve", request=Pieces)(Reserve)

    def together(self, *calls: IncomingCall) -> list[Any]:
        """Return the results of one group."""
        if self.participant.is_async:
            return list(asyncio.run(self.participant.answer_many_async(calls)))
        return list(self.participant.answer_many(calls))

    def answers(self, *calls: IncomingCall) -> list[Any]:
        """Return the answers: of a group where the fence has them, else of single calls."""
        results = [RUN_INDIVIDUALLY] * len(calls)
        if self.participant.batch_key(calls[0]) is not None:
            results = self.together(*calls)
        return [
            self.individually(one) if result is RUN_INDIVIDUALLY else result
            for one, result in zip(calls, results, strict=True)
        ]

    def individually(self, one: IncomingCall) -> Any:
        try:
            if self.participant.is_async:
                return asyncio.run(self.participant.answer_async(one))
            return self.participant.answer(one)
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
    fenced = FenceRequest(xid, "b", f"inventory.{verb}", kind, Operation(operation), **fields)
    return IncomingCall(fenced, encode(request), 1, Decision.UNDECIDED, "")


def on(stores: Any) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("inventory", stores, indirect=True)
