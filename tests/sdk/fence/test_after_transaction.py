"""With each fence, the callbacks of `after_transaction` follow the commit or the rollback."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
from sqlalchemy import Connection, NullPool, create_engine, text
from sqlalchemy.ext.asyncio import AsyncConnection
from trypact import PENDING, Participant, batch_handler
from trypact._call import IncomingCall
from trypact._enums import Kind, Operation
from trypact.errors import AlreadyCompleted, ParticipantError, Refuse
from trypact.fence import after_transaction
from trypact.inbox import Consumer, Inbox
from trypact.testing import Environment

from tests.sdk.fence.stock import INDIVIDUALLY, Shop
from tests.support.calls import answer_many, answer_one, run_call
from tests.support.databases import NUMBERS, execute, update
from tests.support.inbox import Delivery

STORES = ("sqlite", "psycopg", "asyncpg", "django postgresql", "mongodb", "redis")
SERIALIZATION_FAILURE = "DO $$ BEGIN RAISE serialization_failure; END $$"


@pytest.mark.parametrize(
    "shop", [(store, INDIVIDUALLY) for store in STORES], ids=STORES, indirect=True
)
def test_callbacks_run_in_reverse_after_the_transaction(shop: Shop) -> None:
    seen: list[object] = []
    for number, error in enumerate([Refuse("no"), KeyError(), None]):

        def handler(handle: Any, _: bytes, error: Exception | None = error) -> bytes:
            after_transaction(lambda: seen.append(shop.stock[0]))
            after_transaction(lambda: 1 / 0)
            after_transaction(lambda: seen.append("evicted"))
            shop.store.change(handle, sellable=-1)
            if error:
                raise error
            return b""

        with suppress(KeyError):
            call = IncomingCall(f"x{number}", "b", "stock.reserve", Kind.TCC, Operation.TRY)
            run_call(shop.fence, call, handler)

    assert seen == ["evicted", 10, "evicted", 10, "evicted", 9]


def test_after_transaction_fails_outside_of_a_handler() -> None:
    with pytest.raises(ParticipantError, match="outside of a handler"):
        after_transaction(print)


class Sale:
    """Business code whose first attempt fails. It records its attempts and their callbacks."""

    def __init__(self, shop: Shop, failure: str) -> None:
        store: Any = shop.store
        self.store = store
        self.is_async = shop.store.engine is None
        self.fence = store.asynchronous if self.is_async else store.fence
        self.events: list[str] = []
        self._failure = failure

    def handler(self, result: Callable[..., object] = lambda *_: None) -> Callable[..., Any]:
        """Return the code as the fence needs it; `result` receives the call or the calls."""

        def sell(subject: Any, connection: Connection) -> object:
            after_transaction(self._observe)
            self._attempt(connection)
            return result(subject)

        async def sell_async(subject: Any, connection: AsyncConnection) -> object:
            after_transaction(self._observe_async)
            await connection.run_sync(self._attempt)
            return result(subject)

        return sell_async if self.is_async else sell

    def _attempt(self, connection: Connection) -> None:
        self.events.append("attempt")
        execute(connection, update(sellable=-1))
        if len(self.events) == 1 and self._failure == "conflict":
            execute(connection, SERIALIZATION_FAILURE)
        if len(self.events) == 1:
            raise KeyError("the first attempt fails")

    def _observe(self) -> None:
        """Read the row on a new connection, which fails while a transaction has its lock."""
        url = self.store.observer.url
        with create_engine(url, poolclass=NullPool).connect() as connection:
            if url.get_backend_name() == "sqlite":
                execute(connection, "PRAGMA busy_timeout = 0")
                execute(connection, "BEGIN IMMEDIATE")
            else:
                execute(connection, f"{NUMBERS} FOR UPDATE NOWAIT")
            self.events.append(f"callback reads {connection.scalar(text(NUMBERS))}")

    async def _observe_async(self) -> None:
        await asyncio.to_thread(self._observe)


def delivery_of(xid: str) -> IncomingCall:
    return IncomingCall(xid, "b", "stock.sell", Kind.MESSAGE, Operation.DELIVER)


def in_handler(sale: Sale) -> Callable[[], object]:
    participant = Participant("stock", fence=sale.fence)
    participant.message("sell")(sale.handler())
    return lambda: answer_one(participant, delivery_of("x"))


def in_batch_handler(sale: Sale) -> Callable[[], object]:
    participant = Participant("stock", fence=sale.fence)
    participant.message("sell")(batch_handler(sale.handler(lambda calls: [None] * len(calls))))
    return lambda: answer_many(participant, [delivery_of("x"), delivery_of("y")])


def in_completer(sale: Sale) -> Callable[[], object]:
    run_call(sale.store.fence, delivery_of("x"), lambda *_: PENDING)
    participant = Participant("stock", fence=sale.fence)
    handler = sale.handler()

    async def complete() -> None:
        async with Environment([]) as client:
            completer = participant.completer(client)
            with suppress(AlreadyCompleted):
                await completer.run("x", "b", "deliver", partial(handler, None))

    return lambda: asyncio.run(complete())


def in_consumer(sale: Sale) -> Callable[[], object]:
    inbox = Inbox("stock")
    with sale.store.observer.begin() as connection:
        inbox.create_tables(connection)
    consumer = Consumer(sale.store.engine or sale.store.async_engine, inbox, sale.handler())
    return lambda: asyncio.run(consumer.handle(Delivery()))


PLACES = (in_handler, in_batch_handler, in_completer, in_consumer)


@pytest.mark.parametrize(
    ("shop", "failure", "place"),
    [
        pytest.param((store, INDIVIDUALLY), failure, place, id=f"{store}, {place.__name__}")
        for store, failure in [
            ("sqlite", "exception"),
            ("aiosqlite", "exception"),
            # After a conflict, the fence itself retries a handler or a completer.
            ("postgresql", "conflict"),
            ("asyncpg", "conflict"),
        ]
        for place in PLACES
    ],
    indirect=["shop"],
)
def test_callback_runs_once_for_each_attempt_when_its_end_is_visible(
    shop: Shop, failure: str, place: Callable[[Sale], Callable[[], object]]
) -> None:
    sale = Sale(shop, failure)
    send = place(sale)

    with suppress(KeyError):
        send()
    send()
    # A duplicate runs neither the handler nor a callback.
    send()

    assert sale.events == ["attempt", "callback reads 10", "attempt", "callback reads 9"]
