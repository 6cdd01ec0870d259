"""Deploys of a participant's processes under load. The simulator has more cases."""

import asyncio
import contextlib
import itertools
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import trypact
from trypact import errors, new_xid

from tests.support.counting_participant import Account
from tests.support.repository import ROOT
from tests.support.servers.process import ServerProcess, free_address, start_coordinator

pytestmark = [pytest.mark.soak, pytest.mark.processes]

# The action and the topic that both releases serve, and those of only one.
BRANCHES = {
    (name, kind): branch
    for name, verb, topic in [("both", "take", "account.moved"), ("old",) * 3, ("new",) * 3]
    for kind, branch in {
        "action": trypact.tcc(f"account.{verb}", {"amount": 0}),
        "topic": trypact.message(topic=topic, payload={}),
    }.items()
}
# Each deploy begins with "old-1". Its last step lets the branches of the other release finish.
DEPLOYS = {
    "rolling": "start old-2, start new-1, stop old-1, start new-2, stop old-2, start old-9",
    "rollback": "start new-1, stop old-1, start old-2, stop new-1, start new-9",
    "stop_and_start": "stop old-1, start new-1, start old-9",
    "crashed_canary": "start new-1, kill new-1, start old-2, start new-9",
}
EFFECTS = {"action": ["confirm", "try"], "topic": ["deliver"]}


class Load:
    """Starts a transaction for each branch, in rounds."""

    def __init__(self, clients: list[trypact.Client]) -> None:
        self._clients = itertools.cycle(clients)
        self._changed = asyncio.Condition()
        # The xids of the accepted branches of each round.
        self.rounds: list[dict[tuple[str, str], str]] = []

    async def run(self) -> None:
        rejections = (errors.UnknownAction, errors.UnknownTopic, errors.ParticipantUnavailable)
        for client in self._clients:
            accepted = {}
            for key, branch in BRANCHES.items():
                with contextlib.suppress(*rejections):
                    xid = new_xid()
                    await client.execute("x", [branch], xid=xid, timeout=300, wait_until="begun")
                    accepted[key] = xid
            async with self._changed:
                self.rounds.append(accepted)
                self._changed.notify_all()

    async def until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(90), self._changed:
            await self._changed.wait_for(condition)

    async def until_accepted(self, keys: set[tuple[str, str]]) -> None:
        """Wait for nine successive rounds in which exactly these branches are accepted."""
        first = len(self.rounds)
        await self.until(lambda: [set(each) for each in self.rounds[first:][-9:]] == [keys] * 9)


@pytest.fixture
def started() -> Iterator[dict[str, ServerProcess]]:
    """The processes of a test, by name."""
    processes: dict[str, ServerProcess] = {}
    yield processes
    for process in processes.values():
        process.kill()


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("deploy", DEPLOYS)
async def test_deploy_of_processes_loses_no_transaction_and_no_message(
    deploy: str, count: int, postgres_url: str, started: dict[str, ServerProcess], tmp_path: Path
) -> None:
    account, addresses = Account(tmp_path / "account.db"), [free_address() for _ in range(count)]
    for address in addresses:
        started[address], _ = await asyncio.to_thread(start_coordinator, postgres_url, address)
    module = [
        sys.executable,
        "-m",
        "tests.system.crash.released_participant",
        f"{tmp_path}/account.db",
    ]

    async def perform(verb: str, name: str) -> None:
        if verb == "start":
            command = [*module, ",".join(addresses), free_address(), name]
            started[name] = ServerProcess(command, folder=ROOT)
            await asyncio.to_thread(started[name].wait_for, "registered")
        else:
            await asyncio.to_thread(getattr(started.pop(name), verb))

    await perform("start", "old-1")
    async with contextlib.AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
        load = Load([await stack.enter_async_context(trypact.Client(each)) for each in addresses])
        running = tasks.create_task(load.run())
        always = set(BRANCHES) - {("new", "action"), ("new", "topic")}
        await load.until_accepted(always)
        subscribed = {("both", "topic"), ("old", "topic")}
        for verb, name in map(str.split, DEPLOYS[deploy].split(", ")):
            await perform(verb, name)
            if verb == "start":
                subscribed.add((name.partition("-")[0], "topic"))
            live = {name.partition("-")[0] for name in started.keys() - addresses}
            served = {key for key in BRANCHES if live and key[0] in ("both", *live)}
            # A subscription outlasts the last instance with its handler.
            served |= subscribed
            await load.until_accepted(served)
            always &= served

        assert all(always <= each.keys() for each in load.rounds)
        kinds = {xid: kind for each in load.rounds for (_, kind), xid in each.items()}

        def has_all_effects() -> bool:
            for xid, kind in list(kinds.items()):
                if [operation for _, operation in account.effects_of(xid)] != EFFECTS[kind]:
                    return False
                del kinds[xid]
            return True

        await load.until(has_all_effects)
        running.cancel()
