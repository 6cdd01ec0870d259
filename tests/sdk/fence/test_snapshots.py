"""A handler that locks an account and then sums its entries sees all committed entries.

At MySQL's default, REPEATABLE READ, the first read without a lock starts the transaction's
snapshot. If trypact made that read, the handler would miss the entries that were committed while it
waited for its lock. SQLite and Redis are not tested: the first has one writer, and the second has
no snapshots.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from django.db import connections
from sqlalchemy import Connection, Engine
from trypact import PENDING
from trypact._enums import Kind, Operation
from trypact._replays import handling
from trypact.fence import allow_other_connections
from trypact.inbox import Consumer, Delivery, Inbox
from trypact.outbox import Message, Outbox

from tests.sdk.fence.stock import BATCHING, LOCKING, MODES, Shop, open_store
from tests.support.calls import run_effect
from tests.support.databases import execute
from tests.support.routines import OK, SERVERS, Session, body

pytestmark = pytest.mark.long

# The operations of branches, in their order.
BRANCHES = (("try", "confirm"), ("try", "cancel"), ("deliver",))


class Account:
    """Records by how much the sum of each handler was too low."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._outbox = Outbox()
        self._total = 0
        self.missed: dict[str, int] = {}
        with engine.begin() as connection:
            self._outbox.create_tables(connection)
            execute(connection, "CREATE TABLE account AS SELECT 1 AS id")
            execute(connection, "CREATE TABLE entry (cents INT)")

    def lock_and_sum(self, case: str, handle: Any) -> bytes:
        if not isinstance(handle, Session):
            # A derived id is replaced only if the outbox has it already, which needs no read.
            with handling(case, str(self._total)):
                message = Message("booked", key="account")
                assert self._outbox.add(handle, message) == message.id
                assert self._outbox.add(handle, message) != message.id
                self._outbox.publish(handle, "booked", "account")
        else:
            handle.call("publish", "booked", "account", None)
        if isinstance(handle, Connection):
            self._outbox.add_many(handle, [Message("booked", key="account")])
        # The previous holder of the lock commits.
        with allow_other_connections(), self._engine.begin() as other:
            execute(other, "INSERT INTO entry VALUES (4)")
        self._total += 4
        scalar(handle, "SELECT id FROM account FOR UPDATE")
        self.missed[case] = self._total - scalar(
            handle, "SELECT COALESCE(SUM(cents), 0) FROM entry"
        )
        return b"1"


def scalar(handle: Any, query: str) -> int:
    if isinstance(handle, Connection):
        return int(handle.exec_driver_sql(query).scalar_one())
    with (handle.connection if isinstance(handle, Session) else handle).cursor() as cursor:
        cursor.execute(query)
        return int(cursor.fetchone()[0])


# Each of these generators runs handlers, and yields the name of each case that must have run.


def through_fence(shop: Shop, account: Account) -> Iterator[str]:
    store: Any = shop.store
    for way in ("handler", "completer", "own transaction"):
        for operations in BRANCHES:
            xid = f"{shop.mode}/{way}/{operations[-1]}".replace(" ", "-")
            for operation in map(Operation, operations):
                yield (case := f"{xid}: {operation}")
                book = partial(account.lock_and_sum, case)
                kind = Kind.MESSAGE if operation is Operation.DELIVER else Kind.TCC
                shop.run(
                    operation, book if way == "handler" else lambda _: PENDING, xid=xid, kind=kind
                )
                if way == "completer":
                    run_effect(store.fence, xid, "b", operation, book)
                elif way == "own transaction":
                    complete_before(book, store, xid, "b", operation)


def complete_before(book: Callable[[Any], object], store: Any, *key: str) -> None:
    async def complete_async() -> None:
        async with store.async_engine.begin() as connection:
            await store.asynchronous.complete(connection, *key)
            await connection.run_sync(book)

    if hasattr(store, "asynchronous"):
        asyncio.run(complete_async())
        return
    with store.begin() as handle:
        store.fence.complete(handle, *key)
        book(handle)


def through_routines(session: Session, account: Account) -> Iterator[str]:
    for way in ("trypact_enter", "trypact_finish"):
        for operations in BRANCHES:
            xid = f"{way}, {operations[-1]}"
            for operation in operations:
                yield (case := f"{xid}: {operation}")
                call = body(operation, xid)
                with session.transaction():
                    assert session.call("enter", call) is None
                    if way == "trypact_finish":
                        session.call("pending", call)
                        session.commit()
                        assert session.call("finish", xid, "b", operation, OK) == "completed"
                    elif operation in ("confirm", "cancel"):
                        assert session.call("try_result", call) == "1"
                    account.lock_and_sum(case, session)
                    if way == "trypact_enter":
                        session.call("ok", call, "1")


def through_inbox(store: Any, account: Account) -> Iterator[str]:
    def book(message: Message, connection: Any) -> None:
        account.lock_and_sum(message.id, connection)

    async def book_async(message: Message, connection: Any) -> None:
        await connection.run_sync(partial(book, message))

    inbox = Inbox("books")
    with store.observer.begin() as connection:
        inbox.create_tables(connection)
        inbox.fail(connection, Message("paid", id="take-again"), "KeyError")
    if hasattr(store, "asynchronous"):
        consumer = Consumer(store.async_engine, inbox, book_async)
    else:
        consumer = Consumer(store.observer, inbox, book)
        for case in ("take", "take-again"):
            yield case
            with store.begin() as handle:
                assert inbox.take(handle, Message("paid", id=case))
                account.lock_and_sum(case, handle)
    for case in ("delivered", "redelivered"):
        yield case
        delivery = Delivery(Message("paid", id=case, key="account"), case == "redelivered", None)
        assert asyncio.run(consumer.handle(delivery))


@pytest.mark.parametrize("name", [name for name in LOCKING if "sqlite" not in name])
def test_handler_that_locks_and_then_sums_misses_no_entry(
    name: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    store: Any = open_store(name, request, tmp_path)
    if name in ("django mariadb", "django mysql"):
        # Django would replace the server's default with READ COMMITTED.
        connections[store.alias].close()
        connections[store.alias].settings_dict["OPTIONS"]["isolation_level"] = "repeatable read"
    with closing(Shop(store)) as shop:
        account = Account(store.observer)
        cases = list(through_inbox(store, account))
        for mode in MODES if name in BATCHING else MODES[:1]:
            shop.mode = mode
            cases += through_fence(shop, account)
        if name in SERVERS:
            url = store.observer.url.set(drivername=name).render_as_string(hide_password=False)
            with closing(Session(url)) as session:
                session.install()
                cases += through_routines(session, account)

    assert account.missed == dict.fromkeys(cases, 0)
