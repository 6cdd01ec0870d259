"""Web workers of the shop, as FastAPI applications in the test's process."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from fastapi import FastAPI
from trypact._client.routes import embedded_at
from trypact.contrib.fastapi import Trypact
from trypact.fence import SqlAlchemyFence
from trypact.outbox import Outbox
from trypact_coordinator.embedded.coordinator import EmbeddedCoordinator

from tests.sdk.embedded import shop
from tests.support.servers.process import free_address


class Site:
    """The databases, the journal and the address of one installation."""

    def __init__(self, folder: Path, journal: str = "") -> None:
        folder.mkdir(exist_ok=True)
        self.books = shop.Books(f"sqlite:///{folder}/shop.db", f"sqlite:///{folder}/provider.db")
        self.journal = journal or f"sqlite:///{folder}/journal.db"
        self.address = free_address()

    def participants(self, release: str = "1", outbox: Outbox | None = None) -> list[Any]:
        fence = SqlAlchemyFence(self.books.engine)
        return shop.participants(fence, outbox or Outbox(), self.books.provider, release)

    def application(self, lifespan: Any = None, **arguments: Any) -> tuple[FastAPI, Trypact]:
        app, outbox = FastAPI(lifespan=lifespan), Outbox()
        defaults = {
            "participants": self.participants(outbox=outbox),
            "journal": self.journal,
            "coordinator": self.address,
            "outbox": outbox,
        }
        return app, Trypact(app, **defaults | arguments)

    @asynccontextmanager
    async def worker(self, **arguments: Any) -> AsyncIterator[Trypact]:
        app, pact = self.application(**arguments)
        async with app.router.lifespan_context(app):
            yield pact

    @asynccontextmanager
    async def other_coordinator(self) -> AsyncIterator[EmbeddedCoordinator]:
        """Run the coordinator of another worker, which this process's clients do not prefer."""
        coordinator = EmbeddedCoordinator(self.journal, self.address, ["shop", "payments"])
        async with coordinator.running():
            yield coordinator

    @property
    def own_address(self) -> str:
        """The port of the worker's own coordinator; "" while it has none."""
        return embedded_at(self.address).own_address


async def view(pact: Trypact, verb: str, xid: str) -> str:
    return await asyncio.to_thread(shop.serve, pact.sync_client, verb, xid)
