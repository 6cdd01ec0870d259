"""A stock with all defaults, which reserves an order with a counter or with statements.

python -m tests.bench.basket.stock PARTICIPANT DATABASE_URL COORDINATOR
"""

import logging
import sys
from dataclasses import dataclass

import trypact

from tests.bench.transfer.bank import Amount, blocking_fence
from tests.bench.transfer.loads import SQL


@dataclass
class Order:
    lines: list[Amount]


class Reserve:
    try_ = trypact.statement(SQL["debit"]["try"], each="lines", refuse="sold_out")
    confirm = trypact.statement(SQL["debit"]["confirm"], each="lines")
    cancel = trypact.statement(SQL["debit"]["cancel"], each="lines")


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
    participant.run("127.0.0.1:0", coordinator=coordinator)


if __name__ == "__main__":
    main(*sys.argv[1:])
