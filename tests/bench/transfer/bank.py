"""A bank on the SDK, with all defaults.

python -m tests.bench.transfer.bank HANDLER BANK PARTICIPANT DATABASE_URL COORDINATOR PORT

With a port, it is called over HTTP. This module also runs with the SDK of the last release.
"""

import logging
import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import trypact
import uvicorn
from sqlalchemy import Connection, create_engine, text
from sqlalchemy.ext.asyncio import AsyncConnection, create_async_engine
from sqlalchemy.orm import Session
from trypact.fence import AsyncSqlAlchemyFence, SqlAlchemyFence, postgresql_engine

from tests.bench.peers.saga import SAGA_SQL
from tests.bench.transfer.loads import SQL


@dataclass
class Amount:
    id: int
    n: int


Calls = Sequence[trypact.Call[Amount]]


def counter_move(bank: str) -> Any:
    from trypact import counter

    if bank == "credit":
        return counter.add("account", key="id", column="free", amount="n")
    return counter.take(
        "account", key="id", free="free", reserved="held", amount="n", refuse="no_money"
    )


def statement_move(sql: dict[str, str]) -> type:
    class Move:
        try_ = trypact.statement(sql["try"], refuse="no_money")
        confirm = trypact.statement(sql["confirm"])
        cancel = trypact.statement(sql["cancel"])

    return Move


def plain_move(sql: dict[str, str]) -> type:
    class Move:
        def try_(self, call: trypact.Call[Amount], connection: Connection) -> None:
            if connection.execute(text(sql["try"]), vars(call.request)).rowcount == 0:
                raise trypact.Refuse("no_money")

        def confirm(self, call: trypact.Call[Amount], connection: Connection) -> None:
            connection.execute(text(sql["confirm"]), vars(call.request))

        def cancel(self, call: trypact.Call[Amount], connection: Connection) -> None:
            connection.execute(text(sql["cancel"]), vars(call.request))

    return Move


def session_move(sql: dict[str, str]) -> type:
    class Move:
        def try_(self, call: trypact.Call[Amount], session: Session) -> None:
            changed: Any = session.execute(text(sql["try"]), vars(call.request))
            if changed.rowcount == 0:
                raise trypact.Refuse("no_money")

        def confirm(self, call: trypact.Call[Amount], session: Session) -> None:
            session.execute(text(sql["confirm"]), vars(call.request))

        def cancel(self, call: trypact.Call[Amount], session: Session) -> None:
            session.execute(text(sql["cancel"]), vars(call.request))

    return Move


def batch_move(sql: dict[str, str]) -> type:
    def move_all(operation: str, calls: Calls, connection: Connection) -> int:
        # Sorted, so that the batches of two instances lock accounts in the same order.
        amounts = sorted((call.request for call in calls), key=lambda amount: amount.id)
        return connection.execute(text(sql[operation]), list(map(vars, amounts))).rowcount

    class Move:
        @trypact.batch_handler
        def try_(self, calls: Calls, connection: Connection) -> None:
            if move_all("try", calls, connection) < len(calls):
                # The calls then run individually, and only those without money are refused.
                raise trypact.Refuse("no_money")

        @trypact.batch_handler
        def confirm(self, calls: Calls, connection: Connection) -> None:
            move_all("confirm", calls, connection)

        @trypact.batch_handler
        def cancel(self, calls: Calls, connection: Connection) -> None:
            move_all("cancel", calls, connection)

    return Move


def async_move(sql: dict[str, str]) -> type:
    class Move:
        async def try_(self, call: trypact.Call[Amount], connection: AsyncConnection) -> None:
            if (await connection.execute(text(sql["try"]), vars(call.request))).rowcount == 0:
                raise trypact.Refuse("no_money")

        async def confirm(self, call: trypact.Call[Amount], connection: AsyncConnection) -> None:
            await connection.execute(text(sql["confirm"]), vars(call.request))

        async def cancel(self, call: trypact.Call[Amount], connection: AsyncConnection) -> None:
            await connection.execute(text(sql["cancel"]), vars(call.request))

    return Move


def statement_step(sql: dict[str, str]) -> type:
    class Book:
        try_ = trypact.statement(sql["try"], refuse="no_money")
        cancel = trypact.statement(sql["cancel"])

    return Book


def plain_step(sql: dict[str, str]) -> type:
    class Book:
        try_ = plain_move(sql).try_
        cancel = plain_move(sql).cancel

    return Book


STEPS = {"statement": statement_step, "plain": plain_step}
MOVES = {
    "statement": statement_move,
    "plain": plain_move,
    "session": session_move,
    "batch": batch_move,
    "async": async_move,
}


def blocking_fence(url: str) -> SqlAlchemyFence:
    if url.startswith("mysql:"):
        url = url.replace("mysql:", "mysql+pymysql:")
        return SqlAlchemyFence(create_engine(url, pool_size=8, isolation_level="READ COMMITTED"))
    # The pool tests each idle connection that it hands out, and 0.9.0 hands out the oldest. The
    # number of these round trips would then depend on how many connections a bank has opened.
    options = {"pool_use_lifo": True} if os.environ.get("BANK_IS_COUNTED") else {}
    return SqlAlchemyFence(postgresql_engine(url, **options))


def main(handler: str, bank: str, name: str, url: str, coordinator: str, port: str) -> None:
    # The benchmark waits for the log record of the registration.
    logging.basicConfig(level=logging.INFO)
    if handler == "django":
        from tests.bench.transfer.django_bank import django_bank

        django_fence, move = django_bank(bank, url)
        participant = trypact.Participant(name, fence=django_fence)
    elif handler == "async":
        # One connection for each worker, as `postgresql_engine` has.
        engine = create_async_engine(url.replace("postgresql:", "postgresql+asyncpg:"), pool_size=8)
        participant = trypact.Participant(name, fence=AsyncSqlAlchemyFence(engine))
    else:
        participant = trypact.Participant(name, fence=blocking_fence(url))
    if handler == "counter":
        participant.tcc("move", request=Amount, handler=counter_move(bank))
    else:
        action = move if handler == "django" else MOVES[handler](SQL[bank])
        participant.tcc("move", request=Amount)(action)
    if handler in STEPS:
        participant.saga("book", request=Amount)(STEPS[handler](SAGA_SQL[bank]))
    if port:
        uvicorn.run(participant.asgi(), port=int(port), lifespan="off", access_log=False)
    else:
        participant.run("127.0.0.1:0", coordinator=coordinator)


if __name__ == "__main__":
    main(*sys.argv[1:])
