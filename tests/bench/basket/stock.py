"""A stock with all defaults, which reserves an order with each form of handler.

python -m tests.bench.basket.stock PARTICIPANT DATABASE_URL COORDINATOR
"""

import logging
import sys
from collections.abc import Sequence
from dataclasses import dataclass

import trypact
from sqlalchemy import Connection, text

from tests.bench.transfer.bank import Amount, blocking_fence
from tests.bench.transfer.loads import SQL


@dataclass
class Order:
    lines: list[Amount]


class Reserve:
    try_ = trypact.statement(SQL["debit"]["try"], each="lines", refuse="sold_out")
    confirm = trypact.statement(SQL["debit"]["confirm"], each="lines")
    cancel = trypact.statement(SQL["debit"]["cancel"], each="lines")


Call = trypact.Call[Order]
STATEMENTS = {operation: text(sql) for operation, sql in SQL["debit"].items()}


def update(operation: str, calls: Sequence[Call], connection: Connection) -> bool:
    """Return whether each line has changed a row. The lines are sorted to prevent deadlocks."""
    lines = sorted((line for call in calls for line in call.request.lines), key=lambda one: one.id)
    return connection.execute(STATEMENTS[operation], list(map(vars, lines))).rowcount == len(lines)


class PlainReserve:
    def try_(self, call: Call, connection: Connection) -> None:
        if not update("try", [call], connection):
            raise trypact.Refuse("sold_out")

    def confirm(self, call: Call, connection: Connection) -> None:
        update("confirm", [call], connection)

    def cancel(self, call: Call, connection: Connection) -> None:
        update("cancel", [call], connection)


class BatchReserve:
    @trypact.batch_handler
    def try_(self, calls: Sequence[Call], connection: Connection) -> None:
        if not update("try", calls, connection):
            raise trypact.Refuse("sold_out")

    @trypact.batch_handler
    def confirm(self, calls: Sequence[Call], connection: Connection) -> None:
        update("confirm", calls, connection)

    @trypact.batch_handler
    def cancel(self, calls: Sequence[Call], connection: Connection) -> None:
        update("cancel", calls, connection)


def main(name: str, url: str, coordinator: str) -> None:
    # The benchmark waits for the log record of the registration.
    logging.basicConfig(level=logging.INFO)
    participant = trypact.Participant(name, fence=blocking_fence(url))
    take = trypact.counter.take(
        "account",
        key="id",
        free="free",
        reserved="held",
        amount="n",
        each="lines",
        refuse="sold_out",
    )
    participant.tcc("counter", request=Order, handler=take)
    participant.tcc("statement", request=Order)(Reserve)
    participant.tcc("batch", request=Order)(BatchReserve)
    participant.tcc("plain", request=Order)(PlainReserve)
    participant.run("127.0.0.1:0", coordinator=coordinator)


if __name__ == "__main__":
    main(*sys.argv[1:])
