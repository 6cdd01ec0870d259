"""Services of a release and of the working tree call each other during a rolling upgrade.

Release 0.3 has no run ids, so the working tree logs which calls it cannot check.
"""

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

    def __init__(self, stack: ExitStack, coordinator: Path, release: Path, folder: Path) -> None:
        variables = environment_of(coordinator)
        self.coordinator, self.address = start_coordinator("memory:", environment=variables)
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
async def chains_of(coordinator: Path, release: Path, folder: Path) -> AsyncIterator[Chains]:
    with ExitStack() as stack:
        chains = Chains(stack, coordinator, release, folder)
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
    async with chains_of(ROOT, release, tmp_path) as chains:
        await confirm_each_mix_of_versions_twice(chains)
        for caller, called in (("old", "new"), ("new", "old")):
            response = await chains.order(f"plain-{caller}", f"{caller}/start", f"{called}/plain")
            assert "no service has joined" in response.text


async def test_new_coordinator_confirms_chains_of_both_versions_and_logs_what_it_cannot_check(
    release_0_3: Path, tmp_path: Path
) -> None:
    async with chains_of(ROOT, release_0_3, tmp_path) as chains:
        await confirm_each_mix_of_versions_twice(chains)
        # A new caller is protected at once, whatever the version of the service that does not join.
        for version in ("old", "new"):
            response = await chains.order(f"plain-{version}", "new/start", f"{version}/plain")
            assert "no service has joined" in response.text
        # An old caller keeps its calls to services that do not join.
        assert (await chains.order("unchecked", "old/start", "new/plain")).status_code == 200

        for warning in ("an initiator has committed", "a service has ended a call"):
            chains.coordinator.wait_for(f"{warning} without a run id, so the coordinator cannot")
            assert chains.coordinator.output.count(warning) == 1
        assert "cannot check" not in chains.links["new"].output


async def test_new_services_log_what_an_old_coordinator_cannot_check(
    release_0_3: Path, tmp_path: Path
) -> None:
    async with chains_of(release_0_3, release_0_3, tmp_path) as chains:
        await confirm_each_mix_of_versions_twice(chains)

        chains.links["new"].wait_for("cannot check that the services .* upgrade the coordinator")
        assert chains.links["new"].output.count("upgrade the coordinator") == 1
