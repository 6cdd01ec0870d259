"""The Python services of a payment, which run with the SDK of either version.

`wallet` has statement handlers, and `ledger` has batch handlers with an outbox. `orders` reads a
payment as a line of JSON from each connection, stores its order with `store=`, and responds with
the outcome.
"""

import asyncio
import json
import logging
import signal
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial

import sqlalchemy as sa
import trypact
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column
from trypact import Call, Refuse, statement
from trypact.fence import SqlAlchemyFence
from trypact.outbox import BranchPublisher, Message, Outbox, Relay

DRIVERS = {"postgresql": "postgresql+psycopg", "mysql": "mysql+pymysql", "mariadb": "mysql+pymysql"}
INSERT_ENTRY = sa.text("INSERT INTO entries VALUES (:payment, :kind, :cents, :calls)")


@dataclass
class Payment:
    key: str
    account: int
    cents: int
    fee: int = 1
    reminder_delay_s: float = 3.0


Calls = Sequence[Call[Payment]]


def fee_of(payment: Payment) -> dict[str, int]:
    """Return the payload of `bank.move`."""
    return {"account": payment.account, "debit": payment.fee, "credit": 0}


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"

    id: Mapped[int] = mapped_column(primary_key=True)
    # Not unique, so that a duplicate order stays visible.
    xid: Mapped[str] = mapped_column(sa.String(64))
    cents: Mapped[int]


def participant_on(engine: sa.Engine, name: str) -> trypact.Participant:
    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    return trypact.Participant(name, fence=fence, workers=4)


@asynccontextmanager
async def serving(participant: trypact.Participant, coordinators: str) -> AsyncIterator[None]:
    async with participant.serve(coordinator=coordinators) as server:
        await server.wait_registered()
        yield


@asynccontextmanager
async def run_wallet(engine: sa.Engine, coordinators: str, port: int) -> AsyncIterator[None]:
    wallet = participant_on(engine, "wallet")

    @wallet.tcc("debit", request=Payment)
    class Debit:
        try_ = statement(
            "UPDATE accounts SET free = free - :cents, held = held + :cents"
            " WHERE id = :account AND free >= :cents",
            refuse="no_funds",
        )
        # The payments of a frozen account become stuck.
        confirm = statement(
            "UPDATE accounts SET held = held - :cents WHERE id = :account AND NOT frozen"
        )
        cancel = statement(
            "UPDATE accounts SET free = free + :cents, held = held - :cents WHERE id = :account"
        )

    async with serving(wallet, coordinators):
        yield


def enter(connection: sa.Connection, payment: Payment, kind: str, calls: int = 1) -> None:
    values = {"payment": payment.key, "kind": kind, "cents": payment.cents, "calls": calls}
    connection.execute(INSERT_ENTRY, values)


@asynccontextmanager
async def run_ledger(engine: sa.Engine, coordinators: str, port: int) -> AsyncIterator[None]:
    ledger, outbox = participant_on(engine, "ledger"), Outbox()
    with engine.begin() as connection:
        outbox.create_tables(connection)

    @ledger.tcc("credit", request=Payment)
    class Credit:
        @trypact.batch_handler
        def try_(self, calls: Calls, connection: sa.Connection) -> list[Refuse | None]:
            for call in calls:
                if call.request.cents > 0:
                    enter(connection, call.request, "try", len(calls))
            return [None if call.request.cents > 0 else Refuse("no_amount") for call in calls]

        @trypact.batch_handler
        def confirm(self, calls: Calls, connection: sa.Connection) -> None:
            for call in calls:
                enter(connection, call.request, "confirm", len(calls))
                outbox.add(connection, Message("ledger.receipt", call.request))

        @trypact.batch_handler
        def cancel(self, calls: Calls, connection: sa.Connection) -> None:
            for call in calls:
                enter(connection, call.request, "cancel", len(calls))

    @ledger.message("receipt", request=Payment)
    @ledger.message("remind", request=Payment)
    def note(call: Call[Payment], connection: sa.Connection) -> None:
        enter(connection, call.request, call.action.removeprefix("ledger."))

    async with (
        serving(ledger, coordinators),
        trypact.Client(coordinators) as client,
        Relay(engine, outbox, BranchPublisher(client)),
    ):
        yield


async def place_order(
    client: trypact.Client, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    payment = Payment(**json.loads(await reader.readline()))
    # The Tries run in sequence, so that a refusal determines which of them have had an effect.
    branches = [
        trypact.saga("limits.use", payment),
        trypact.tcc("ledger.credit", payment, after=["use"]),
        trypact.tcc("bank.move", fee_of(payment), after=["credit"]),
        trypact.tcc("wallet.debit", payment, after=["move"]),
        trypact.message("ledger.remind", payment, delay=payment.reminder_delay_s),
    ]

    def store(tx: trypact.Outcome, session: Session) -> int:
        order = Order(xid=tx.xid, cents=payment.cents)
        session.add(order)
        session.flush()
        return order.id

    try:
        outcome = await client.execute("pay", branches, key=payment.key, store=store)
        writer.write(json.dumps({"xid": outcome.xid, "order": outcome.value}).encode())
    except trypact.TransactionCancelled as error:
        writer.write(json.dumps({"xid": error.outcome.xid, "refusal": error.reason}).encode())
    finally:
        writer.close()


@asynccontextmanager
async def run_orders(engine: sa.Engine, coordinators: str, port: int) -> AsyncIterator[None]:
    Base.metadata.create_all(engine)
    orders = participant_on(engine, "orders")
    async with (
        trypact.Client(coordinators, participant=orders) as client,
        serving(orders, coordinators),
        await asyncio.start_server(partial(place_order, client), "127.0.0.1", port),
    ):
        yield


SERVICES = {"wallet": run_wallet, "ledger": run_ledger, "orders": run_orders}


async def main(service: str, coordinators: str, database: str, port: str) -> None:
    """Serve until SIGTERM."""
    logging.basicConfig(level=logging.INFO)
    stopped, url = asyncio.Event(), sa.make_url(database)
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopped.set)
    engine = sa.create_engine(url.set(drivername=DRIVERS[url.drivername]))
    async with SERVICES[service](engine, coordinators, int(port)):
        logging.getLogger(__name__).info("serving with %s", trypact.__file__)
        await stopped.wait()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
