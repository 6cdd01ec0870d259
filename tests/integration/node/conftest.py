"""A coordinator and a Node participant as processes, and a Python participant in the test."""

import asyncio
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import trypact
from sqlalchemy import Connection
from trypact.fence import SqlAlchemyFence, sqlite_engine

from tests.repo_rules.repository import ROOT
from tests.servers.process import ServerProcess, start_coordinator
from tests.servers.programs import require

HERE = Path(__file__).parent
QUICK = ("--backoff-base", "10ms", "--backoff-cap", "50ms", "--shutdown-grace", "1ms")
REGISTERED = r"stalls is registered with the coordinator, (\d+) free"


class Purse:
    """The Python participant. It records operations; Try waits until `may_try` is set."""

    def __init__(self, folder: Path) -> None:
        self.ran: list[str] = []
        self.may_try = threading.Event()
        self.may_try.set()
        fence = SqlAlchemyFence(sqlite_engine(f"sqlite:///{folder}/purse.db"))
        fence.create_tables()
        self.participant = trypact.Participant("purse", fence=fence)
        self.participant.tcc("pay")(Pay(self))


class Pay:
    """Handlers that refuse amounts of 100 and more."""

    def __init__(self, purse: Purse) -> None:
        self._purse = purse

    def try_(self, call: Any, connection: Connection) -> None:
        self._purse.may_try.wait()
        if call.request["cents"] >= 100:
            raise trypact.Refuse("too_much")
        self._purse.ran.append("Try")

    def confirm(self, call: Any, connection: Connection) -> None:
        self._purse.ran.append("Confirm")

    def cancel(self, call: Any, connection: Connection) -> None:
        self._purse.ran.append("Cancel")


def start_stalls(folder: Path, coordinator: str) -> ServerProcess:
    """Start the Node participant, which keeps its file in the folder."""
    node, _ = require("node")
    assert (HERE / "node_modules").is_dir(), "its packages are missing: run tools/servers.sh"
    return ServerProcess(
        [node, HERE / "stalls.js", coordinator, folder / "stalls.log", ROOT / "proto"]
    )


class Setup:
    """A client, and the two participants."""

    def __init__(self, folder: Path, address: str, url: str, purse: Purse) -> None:
        self.folder = folder
        self.address = address
        self.url = url
        self.purse = purse
        self.client = trypact.Client(address)
        self.stalls = self.start_stalls()

    def start_stalls(self) -> ServerProcess:
        """Start the Node participant with the same file."""
        return start_stalls(self.folder, self.address)

    async def wait_for_output(self, pattern: str) -> str:
        """Wait for a line of the Node participant; return the pattern's first group."""
        return (await asyncio.to_thread(self.stalls.wait_for, pattern))[1]

    async def execute(self, xid: str, seats: int, cents: int) -> trypact.Outcome:
        return await self.execute_payload(xid, {"seats": seats}, cents)

    async def execute_payload(self, xid: str, payload: object, cents: int) -> trypact.Outcome:
        branches = [
            trypact.tcc("stalls.book", payload, id="stalls"),
            trypact.tcc("purse.pay", {"cents": cents}, id="purse"),
        ]
        return await self.client.execute("theatre.book", branches, xid=xid)


@pytest.fixture
async def setup(tmp_path: Path, node: None) -> AsyncIterator[Setup]:
    coordinator, address = await asyncio.to_thread(
        start_coordinator,
        f"sqlite:///{tmp_path}/journal.db",
        arguments=("--http-listen", "127.0.0.1:0", *QUICK),
    )
    url = coordinator.wait_for(r"metrics at (\S+)/metrics")[1]
    purse = Purse(tmp_path)
    async with purse.participant.serve(coordinator=address) as server:
        await server.wait_registered()
        created = Setup(tmp_path, address, url, purse)
        try:
            assert await created.wait_for_output(REGISTERED) == "10"
            yield created
        finally:
            purse.may_try.set()
            await created.client.close()
            created.stalls.kill()
    await asyncio.to_thread(coordinator.stop)
