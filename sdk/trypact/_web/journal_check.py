"""Refuses an embedded coordinator whose journal is in the database of a participant.

`trypact_coordinator.embedded.journal_place` has the reason. The check is repeated, because a
database may be down at the start, and a migration or a new tenant may add a fence later.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, cast

from trypact._concurrency.threads import in_own_thread
from trypact._coordinator import EmbeddedCoordinator, Place, place_beside_fence
from trypact._database.errors import driver_message, error_code
from trypact._diagnostics.outage_log import OutageLog
from trypact._drivers.loaded_types import is_loaded_type
from trypact._participant.participant import Participant
from trypact.errors import InvalidRequest
lazy from trypact._concurrency.greenlets import greenlet_spawn
lazy from trypact._database.time_limits import time_limits
lazy from trypact.fence._sql.rows import FenceTable

logger = logging.getLogger("trypact.coordinator")

INTERVAL_S = 60.0
# A worker starts after this time even if a database has not answered.
_START_WAIT_S = 10.0
# MySQL's answer in a database without a journal.
_NO_SUCH_TABLE = 1146


@asynccontextmanager
async def checking_journal(
    coordinator: EmbeddedCoordinator, url: str, participants: Sequence[Participant[Any]]
) -> AsyncIterator[None]:
    """Raise InvalidRequest for such a journal, or stop the coordinator if it is found later."""
    check = _Check(url, participants)
    problem = ""
    with suppress(TimeoutError):
        async with asyncio.timeout(_START_WAIT_S):
            problem = await check.find_problem()
    if problem:
        raise InvalidRequest(f"the embedded coordinator cannot start: {problem}")

    async def repeat() -> None:
        found = ""
        while not found:
            await asyncio.sleep(INTERVAL_S)
            found = await check.find_problem()
        logger.error(message := f"the embedded coordinator has stopped: {found}")
        await coordinator.give_up(message)

    repeating = asyncio.create_task(repeat())
    try:
        yield
    finally:
        repeating.cancel()
        await asyncio.wait([repeating])


class _Check:
    def __init__(self, url: str, participants: Sequence[Participant[Any]]) -> None:
        self._url = url
        self._participants = participants
        # The tables of the fences that are known not to be in the journal's database.
        self._elsewhere: set[object] = set()
        self._outage_log = OutageLog(logger)

    async def find_problem(self) -> str:
        """Return "" unless both databases have answered, and are the same."""
        try:
            place = await place_beside_fence(self._url)
        except Exception as error:
            self._warn("a participant", error)
            return ""
        if place is None:
            return ""
        for participant in self._participants:
            for fence in list(participant.runner.databases.fences.values()):
                if await self._is_at(place, participant, fence.store):
                    return (
                        f"its journal is in the database of the participant {participant.name}. "
                        "A restore would rewind both unnoticed, and new orders would get the "
                        "payments of lost ones. Give the journal a database of its own; `trypact "
                        "journal copy` moves its transactions there."
                    )
        return ""

    async def _is_at(self, place: Place, participant: Participant[Any], store: object) -> bool:
        if not is_loaded_type(store, "trypact.fence._sql.rows", "FenceTable"):
            return False
        table = cast("FenceTable", store)
        if table in self._elsewhere or table.database.dialect.name not in place.dialects:
            return False
        read = partial(_answer, table, place.query)

        def read_in_context() -> object:
            with participant.handler_context():
                return read()

        try:
            is_async = table.database.dialect.is_async
            answer = await (greenlet_spawn(read) if is_async else in_own_thread(read_in_context))
        except Exception as error:
            if error_code(error) == _NO_SUCH_TABLE:
                self._elsewhere.add(table)
            else:
                self._warn(participant.name, error)
            return False
        # None proves nothing, because the term in MySQL's query may have ended just now.
        if answer not in (None, place.answer):
            self._elsewhere.add(table)
        return answer == place.answer

    def _warn(self, participant: str, error: Exception) -> None:
        subject = f"cannot check whether the journal is in the database of {participant}"
        self._outage_log.warn(subject, driver_message(error))


def _answer(table: FenceTable, query: str) -> object:
    with table.transaction(time_limits(), read_only=True) as transaction:
        return transaction.send(query).rows[0][0]
