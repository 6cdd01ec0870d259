"""Starts coordinator processes on one journal."""

import asyncio

from tests.support.servers.process import ServerProcess, free_address, start_coordinator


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
