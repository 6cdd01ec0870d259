"""Everything that runs a user's handler and commits, on each store that supports it."""

import asyncio
from collections.abc import Callable
from typing import Any

import psycopg
import pytest
from sqlalchemy.util import await_only
from trypact._call import PENDING, IncomingCall, Ok
from trypact._enums import Kind, Operation
from trypact.errors import ParticipantError
from trypact.inbox import Consumer, Inbox
from trypact.outbox import Message

from tests.sdk.fence.stock import ASYNC, BATCHING, ENGINES, LOCKING, Shop, neighbour, run_all
from tests.support.calls import BatchCall, run_effect
from tests.support.inbox import Delivery
from tests.support.mongodb_stock import finish

UNCHANGED, SOLD = (10, 0, 0), (10, 0, 1)
ALCHEMY = (*ENGINES, *ASYNC)
# The stores of each component.
COMPONENTS = {
    "try": LOCKING,
    "confirm": LOCKING,
    "batch": BATCHING,
    "completer": LOCKING,
    "inbox": ALCHEMY,
}


class NotAcknowledged(Exception):
    """The consumer has not acknowledged its message; the text is the recorded error."""


FAILURES = (ParticipantError, NotAcknowledged)


class Runner:
    """One component on one store."""

    def __init__(self, shop: Shop, store: str, component: str) -> None:
        self.shop, self.store, self.component = shop, store, component
        if component == "confirm":
            shop.run("try", lambda handle: b"")
        if component == "completer":
            shop.run("try", lambda handle: PENDING)

    def run(self, handler: Callable[[Any], Any]) -> Any:
        """Run a handler that first sells a piece. Raises unless the component reports success."""

        def selling(handle: Any) -> Any:
            self.shop.store.change(handle, sold=1)
            return handler(handle) or b""

        if self.component == "completer":
            return run_effect(self.shop.fence, "x", "b", Operation.TRY, selling)
        if self.component == "batch":
            return self.run_in_batch(selling)
        if self.component != "inbox":
            return self.shop.run("confirm" if self.component == "confirm" else "try", selling)
        if self.store not in ASYNC:
            return self.consume(lambda message, connection: selling(connection))

        async def awaited(message: Message, connection: Any) -> Any:
            return await connection.run_sync(selling)

        return self.consume(awaited)

    def run_in_batch(self, handler: Callable[[Any], Any]) -> Any:
        call = IncomingCall("x", "b", "inventory.reserve", Kind.TCC, Operation.TRY)
        calls = [neighbour("y", lambda handle: b""), BatchCall(call, self.shop.for_fence(handler))]
        # Without savepoints, which would reveal the damage before the guard does.
        other, result = self.shop.run_many(calls, run_all)
        assert other == Ok()
        if isinstance(result, Exception):
            raise result
        return result

    def consume(self, handler: Any) -> None:
        store: Any = self.shop.store
        inbox, delivery = Inbox("shop"), Delivery()
        with store.observer.begin() as connection:
            inbox.create_tables(connection)
        engine = store.engine or store.async_engine
        asyncio.run(Consumer(engine, inbox, handler).handle(delivery))
        if not delivery.acked:
            with store.observer.begin() as connection:
                raise NotAcknowledged(inbox.entries(connection)[0].last_error)

    def assert_recovers(self) -> None:
        """Check that nothing was committed, and that the next attempt takes effect once."""
        assert self.shop.stock == UNCHANGED
        self.run(lambda handle: None)
        assert self.shop.stock == SOLD


def on(stores: tuple[str, ...], *components: str) -> pytest.MarkDecorator:
    """Run a test with each of these components, by default all, on each of these stores."""
    cases = [
        pytest.param((store, component), id=f"{component}, {store}")
        for component in components or COMPONENTS
        for store in COMPONENTS[component]
        if store in stores
    ]
    return pytest.mark.parametrize("runner", cases, indirect=True)


def driver_of(handle: Any) -> Any:
    """The driver's connection below a handler's connection."""
    return handle if isinstance(handle, psycopg.Connection) else handle.connection


def commit_unseen(handle: Any) -> None:
    """Commit below every library, as a stored procedure does."""
    if hasattr(handle, "commit_transaction"):
        finish(type(handle).commit_transaction(handle))
        return
    pooled = handle if isinstance(handle, psycopg.Connection) else handle.connection
    driver = getattr(pooled, "driver_connection", pooled)
    if hasattr(driver, "fetchval"):
        await_only(driver.execute("COMMIT"))
    else:
        finish(type(driver).commit(driver))
