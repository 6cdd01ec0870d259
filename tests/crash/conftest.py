"""Fixtures of the crash tests: a journal on each database, and its coordinators."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.servers.process import ServerProcess, free_address, start_coordinator


@pytest.fixture(params=["sqlite", "postgresql"])
def journal(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """Return the URL of an empty journal."""
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/journal.db"
    url: str = request.getfixturevalue("postgres_url")
    return url


class Coordinators:
    """Starts successive coordinators on one journal, all at the same address."""

    def __init__(self, journal: str) -> None:
        self.journal = journal
        self.address = free_address()
        self._started: list[ServerProcess] = []

    async def start(self, failpoint: str = "") -> ServerProcess:
        """Start a coordinator; it kills itself at the failpoint, if one is given."""
        process, self.address = await asyncio.to_thread(
            start_coordinator,
            self.journal,
            self.address,
            {"TRYPACT_FAILPOINT": failpoint} if failpoint else {},
        )
        self._started.append(process)
        return process

    async def kill_all(self) -> None:
        for process in self._started:
            await asyncio.to_thread(process.kill)


@pytest.fixture
async def coordinators(journal: str, processes: None) -> AsyncIterator[Coordinators]:
    """Yield the coordinators of the journal."""
    made = Coordinators(journal)
    yield made
    await made.kill_all()
