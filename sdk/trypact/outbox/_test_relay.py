"""The relay that `trypact dev --for-test` or an `Environment` runs for the database of a test."""

import asyncio
import logging
from contextlib import AsyncExitStack, suppress
from typing import Self

from sqlalchemy import Connection, Engine, text

from trypact._client.async_client import Client
from trypact._database.errors import driver_message
from trypact._diagnostics.outage_log import OutageLog
from trypact._replays import derived_id
from trypact.errors import TrypactError
from trypact.outbox._branches import EventPublisher
from trypact.outbox._outbox import Outbox
from trypact.outbox._relay import Relay

logger = logging.getLogger("trypact.outbox")

LOCK_WAIT_S = 30.0
_POLL_S = 0.05
# The first number is arbitrary. The second is that of the table, so each schema has its own lock.
_POSTGRESQL_LOCK = text(
    "SELECT pg_try_advisory_lock(7085, CAST(CAST(to_regclass('trypact_outbox') AS oid) AS integer))"
)
_MYSQL_LOCK = text("SELECT GET_LOCK(:name, 0)")


class RelayFailed(TrypactError):
    """The relay of a test cannot use its database."""


class ExclusiveRelay:
    """Relays events in the background and on request, as the only test's relay of its database.

    The relay of another test would pass the events to a coordinator that lacks their subscribers.
    Entering the context waits for such a relay to end, and raises RelayFailed. Without `polls`, it
    relays only on request.
    """

    def __init__(
        self, engine: Engine, coordinator: str, outbox: Outbox | None = None, *, polls: bool = True
    ) -> None:
        self._engine = engine
        self._outbox = outbox or Outbox()
        self._polls = polls
        self._client = Client(coordinator)
        self._relay = Relay(engine, self._outbox, EventPublisher(self._client))
        # A flush must not return while the background has a batch in flight.
        self._turn = asyncio.Lock()
        self._stack = AsyncExitStack()

    async def __aenter__(self) -> Self:
        async with AsyncExitStack() as stack:
            stack.callback(self._engine.dispose)
            try:
                connection = stack.enter_context(await asyncio.to_thread(self._engine.connect))
                await self._lock(connection)
            except RelayFailed:
                raise
            except Exception as error:
                raise _unusable(error) from None
            await stack.enter_async_context(self._client)
            if self._polls:
                stack.push_async_callback(_cancel, asyncio.create_task(self._run()))
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    async def flush(self) -> bool:
        """Do the same as `Relay.flush`. Raises RelayFailed."""
        try:
            async with self._turn:
                return await self._relay.flush()
        except Exception as error:
            raise _unusable(error) from None

    async def _lock(self, connection: Connection) -> None:
        deadline = asyncio.get_running_loop().time() + LOCK_WAIT_S
        while not await asyncio.to_thread(self._try_lock, connection):
            if asyncio.get_running_loop().time() > deadline:
                raise RelayFailed(
                    f"another test's relay has used this database for {LOCK_WAIT_S:g} s; "
                    "give each test that runs in parallel a database of its own"
                )
            await asyncio.sleep(_POLL_S)

    def _try_lock(self, connection: Connection) -> bool:
        """Check the table, and take a lock that lasts as long as the connection."""
        with connection.begin():
            self._outbox.count_dead(connection)
            if connection.dialect.name == "sqlite":
                # SQLite has no such lock and needs none, because each test has its own file.
                return True
            if connection.dialect.name == "postgresql":
                return bool(connection.scalar(_POSTGRESQL_LOCK))
            name = derived_id("relay", self._engine.url.database or "")
            return bool(connection.scalar(_MYSQL_LOCK, {"name": name}))

    async def _run(self) -> None:
        outage_log = OutageLog(logger)
        while True:
            try:
                async with self._turn:
                    await self._relay.drain()
            except Exception as error:
                outage_log.warn("outbox database error", driver_message(error))
            await asyncio.sleep(_POLL_S)


def _unusable(error: Exception) -> RelayFailed:
    return RelayFailed(f"the relay cannot use the table trypact_outbox: {driver_message(error)}")


async def _cancel(task: asyncio.Task[None]) -> None:
    task.cancel()
    with suppress(asyncio.CancelledError):
        await task
