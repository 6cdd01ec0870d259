"""Relays the events of an application's outbox in a web worker."""

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import Any, cast

from trypact._database.errors import driver_message
from trypact._diagnostics.outage_log import OutageLog
from trypact._drivers.sqlalchemy.local_database import LocalDatabase
from trypact._participant.participant import Participant
from trypact.outbox._outbox import Outbox
from trypact.outbox._relay_service import CONFIG, RelayService

logger = logging.getLogger("trypact.outbox")

# The commits of this process notify its relay. A poll finds the events of other processes.
_CONFIG = replace(CONFIG, poll_interval=1.0)
# The interval between searches for the outbox's table, which a migration may create later.
SEARCH_INTERVAL_S = 5.0


@asynccontextmanager
async def relaying(
    outbox: Outbox, participants: Sequence[Participant[Any]], coordinator: str
) -> AsyncIterator[None]:
    """Run a relay in each database of the participants' fences that has the outbox's table."""
    relays = _Relays(outbox, participants, coordinator)
    searching = asyncio.create_task(relays.search_forever())
    try:
        yield
    finally:
        searching.cancel()
        with suppress(asyncio.CancelledError):
            await searching
        await relays.stop()


class _Relays:
    """The databases are searched repeatedly, because a participant may gain tenants."""

    def __init__(
        self, outbox: Outbox, participants: Sequence[Participant[Any]], coordinator: str
    ) -> None:
        self._outbox = outbox
        self._participants = participants
        self._coordinator = coordinator
        # Both mappings are keyed by the engine and not by its URL, because equal URLs may lead to
        # different schemas. A second relay for one table is harmless.
        self._searched: dict[object, LocalDatabase] = {}
        self._running: dict[object, tuple[RelayService, asyncio.Task[None]]] = {}
        self._outage_log = OutageLog(logger)

    async def search_forever(self) -> None:
        while True:
            for participant in self._participants:
                for fence in list(participant.runner.databases.fences.values()):
                    try:
                        await self._start_if_found(cast("Any", fence).database.engine)
                    except Exception as error:
                        self._outage_log.warn("the relay cannot start", driver_message(error))
            if not self._running:
                self._outage_log.warn(
                    "no events are relayed",
                    f"the table {self._outbox.table.fullname} was not found in the databases of "
                    "the participants",
                )
            await asyncio.sleep(SEARCH_INTERVAL_S)

    async def stop(self) -> None:
        for service, _ in self._running.values():
            service.stop()
        await asyncio.gather(*(task for _, task in self._running.values()))

    async def _start_if_found(self, engine: Any) -> None:
        if engine in self._running:
            return
        if engine not in self._searched:
            self._searched[engine] = LocalDatabase(engine, *self._outbox.tables)
        if await self._searched[engine].run(self._has_table):
            service = RelayService(engine, self._outbox, self._coordinator, config=_CONFIG)
            self._running[engine] = service, asyncio.create_task(service.run())

    def _has_table(self, connection: Any) -> bool:
        table = self._outbox.table
        schema = connection.schema_for_object(table)
        return bool(connection.dialect.has_table(connection, table.name, schema))
