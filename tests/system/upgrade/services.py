"""The Python services of a payment, which run with the SDK of either version.

`wallet` has statement handlers, `ledger` has batch handlers with an outbox, and `points` subscribes
to a topic. `orders` reads a payment as a line of JSON from each connection, stores its order with
`store=`, and responds with the outcome. `cards` serves orders that are paid later in the same way,
but each of its requests also names a route.
"""

import asyncio
import json
import logging
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import sqlalchemy as sa
import trypact
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column
from trypact import Call, Refuse, statement
from trypact.fence import SqlAlchemyFence
from trypact.outbox import BranchPublisher, Message, Outbox, Relay

DRIVERS = {"postgresql": "postgresql+psycopg", "mysql": "mysql+pymysql", "mariadb": "mysql+pymysql"}
INSERT_ENTRY = sa.text("INSERT INTO entries VALUES (:payment, :kind, :cents, :calls)")
TOPIC = "order.confirmed"


@dataclass
class Payment:
    key: str
    account: int
    cents: int
    fee: int = 1
    reminder_delay_s: float = 3.0
    is_coupon_used: bool = False


Calls = Sequence[Call[Payment]]


def fee_of(payment: Payment) -> dict[str, int]:
    """Return the payload of `bank.move`."""
    return {"account": payment.account, "debit": payment.fee, "credit": 0}


def page_of(xid: str) -> str:
    return f"https://cards.example/{xid}"


def branches_of(payment: Payment) -> list[trypact.Branch]:
    # The Tries run in sequence, so that a refusal determines which of them have had an effect.
    return [
        trypact.saga("limits.use", payment),
        trypact.tcc("ledger.credit", payment, after=["use"]),
        trypact.tcc("bank.move", fee_of(payment), after=["credit"]),
        trypact.tcc("wallet.debit", payment, after=["move"]),
        trypact.message("ledger.remind", payment, delay=payment.reminder_delay_s),
        trypact.message(topic=TOPIC, payload=payment),
    ]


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
                receipt_id, key = call.derived_id("receipt"), call.request.key
                receipt = Message("ledger.receipt", call.request, id=receipt_id, key=key)
                outbox.add(connection, receipt)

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


@asynccontextmanager
async def run_points(engine: sa.Engine, coordinators: str, port: int) -> AsyncIterator[None]:
    points = participant_on(engine, "points")

    @points.subscribe(TOPIC, request=Payment)
    def add(call: Call[Payment], connection: sa.Connection) -> None:
        enter(connection, call.request, "event")

    async with serving(points, coordinators):
        yield


async def listen(port: int, route: Callable[..., Awaitable[object]]) -> asyncio.Server:
    """Call a route with the fields of each request. If it fails, the request gets no response."""

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            response = await route(**json.loads(await reader.readline()))
            writer.write(json.dumps(response).encode())
        finally:
            writer.close()

    return await asyncio.start_server(respond, "127.0.0.1", port)


async def place_order(client: trypact.Client, **fields: Any) -> dict[str, object]:
    payment = Payment(**fields)

    def store(tx: trypact.Outcome, session: Session) -> int:
        order = Order(xid=tx.xid, cents=payment.cents)
        session.add(order)
        session.flush()
        if payment.is_coupon_used:
            raise Refuse("coupon_used")
        return order.id

    try:
        outcome = await client.execute("pay", branches_of(payment), key=payment.key, store=store)
    except trypact.TransactionCancelled as error:
        return {"xid": error.outcome.xid, "refusal": error.reason}
    return {"xid": outcome.xid, "order": outcome.value}


@asynccontextmanager
async def run_orders(engine: sa.Engine, coordinators: str, port: int) -> AsyncIterator[None]:
    Base.metadata.create_all(engine)
    orders = participant_on(engine, "orders")
    async with (
        trypact.Client(coordinators, participant=orders) as client,
        serving(orders, coordinators),
        await listen(port, partial(place_order, client)),
    ):
        yield


async def serve_later_order(
    client: trypact.Client,
    cards: trypact.Participant,
    route: str,
    wait_until: str | None = None,
    **fields: Any,
) -> dict[str, object]:
    """Serve the routes `place`, `webhook` and `withdraw` of a payment in two steps."""
    payment = Payment(**fields)
    if route == "webhook":
        await cards.completer(client).complete(payment.key, "paid", "try")
        return {}
    if route == "withdraw":
        return {"decision": (await client.cancel(payment.key, "withdrawn")).decision}
    branches = [
        *branches_of(payment),
        trypact.saga("cards.open", payment, after=["debit"]),
        trypact.saga("cards.paid", payment, after=["open"]),
    ]
    try:
        outcome = await client.execute(
            "pay", branches, xid=payment.key, timeout=1800, wait_until=wait_until
        )
    except trypact.TransactionCancelled as error:
        return {"decision": error.outcome.decision, "reason": error.reason}
    if wait_until == "begun":
        return {"decision": outcome.decision}
    return {"decision": outcome.decision, "page": outcome.result("open")}


@asynccontextmanager
async def run_cards(engine: sa.Engine, coordinators: str, port: int) -> AsyncIterator[None]:
    cards = participant_on(engine, "cards")

    @cards.saga("open", request=Payment)
    class Open:
        def try_(self, call: Call[Payment], connection: sa.Connection) -> str:
            enter(connection, call.request, "open")
            return page_of(call.xid)

        def cancel(self, call: Call[Payment], connection: sa.Connection) -> None:
            enter(connection, call.request, "close")

    @cards.saga("paid", request=Payment)
    class Paid:
        def try_(self, call: Call[Payment], connection: sa.Connection) -> object:
            enter(connection, call.request, "pending")
            return trypact.PENDING

        def cancel(self, call: Call[Payment], connection: sa.Connection) -> None:
            enter(connection, call.request, "cancel")

    async with (
        trypact.Client(coordinators) as client,
        serving(cards, coordinators),
        await listen(port, partial(serve_later_order, client, cards)),
    ):
        yield


SERVICES = {
    "wallet": run_wallet,
    "ledger": run_ledger,
    "points": run_points,
    "orders": run_orders,
    "cards": run_cards,
}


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
