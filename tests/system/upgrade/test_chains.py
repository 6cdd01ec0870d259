"""Services of a release and of the working tree call each other during a rolling upgrade."""

import asyncio
import itertools
import sys
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

import httpx
import pytest
from trypact.fence import sqlite_engine

from tests.support.repository import ROOT
from tests.support.servers.process import ServerProcess, start_coordinator
from tests.support.waiting import SECONDS_MAX
from tests.support.world import Bank
from tests.system.upgrade.last_release import environment_of

pytestmark = pytest.mark.processes


class Chains:
    """A coordinator, a bank, and a link of each version."""

    def __init__(self, stack: ExitStack, release: Path, folder: Path) -> None:
        self.coordinator, self.address = start_coordinator("memory:")
        stack.callback(self.coordinator.kill)
        self.bank = Bank(sqlite_engine(folder / "bank.db"))
        stack.callback(self.bank.engine.dispose)
        command = [sys.executable, str(Path(__file__).with_name("chain_link.py")), self.address]
        self.links: dict[str, ServerProcess] = {}
        for version, tree in (("old", release), ("new", ROOT)):
            self.links[version] = ServerProcess(command, environment_of(tree))
            stack.callback(self.links[version].kill)

    async def order(self, xid: str, *paths: str) -> httpx.Response:
        """Run a transaction through paths such as "old/start" and "new/join"."""
        urls = []
        for path in paths:
            version, _, route = path.partition("/")
            found = await asyncio.to_thread(self.links[version].wait_for, r"listening on (\S+)")
            urls.append(f"{found[1]}/{route}")
        async with httpx.AsyncClient(timeout=SECONDS_MAX) as http:
            return await http.post(urls[0], json=[xid, urls[1:]])


@asynccontextmanager
async def chains_of(release: Path, folder: Path) -> AsyncIterator[Chains]:
    with ExitStack() as stack:
        chains = Chains(stack, release, folder)
        async with chains.bank.participant.serve(coordinator=chains.address) as server:
            await server.wait_registered()
            yield chains


async def confirm_each_mix_of_versions_twice(chains: Chains) -> None:
    mixes = list(itertools.product(["old", "new"], repeat=3))
    for first, second, third in mixes * 2:
        xid = f"{first}-{second}-{third}"
        response = await chains.order(xid, f"{first}/start", f"{second}/join", f"{third}/join")
        assert response.status_code == 200, (xid, response.text)
    assert chains.bank.account == (100 - 3 * len(mixes), 0)


async def test_new_coordinator_checks_chains_with_services_of_the_last_release(
    release: Path, tmp_path: Path
) -> None:
    async with chains_of(release, tmp_path) as chains:
        await confirm_each_mix_of_versions_twice(chains)
        for caller, called in (("old", "new"), ("new", "old")):
            response = await chains.order(f"plain-{caller}", f"{caller}/start", f"{called}/plain")
            assert "no service has joined" in response.text
