"""Serves the console of a coordinator, and reads its pages."""

import asyncio
import contextlib
import re
import socket
from collections.abc import AsyncIterator
from html import unescape
from typing import Any

import httpx
import uvicorn
from trypact.v1 import admin_pb2, initiator_pb2
from trypact_coordinator.console.admin_api import AdminApi
from trypact_coordinator.console.app import console

from tests.support.harness import Harness, branch
from tests.support.scripted_participant import refuses

# Requests until the journal contains a lazy record.
ATTEMPTS_MAX = 5_000


class Browser:
    """Requests pages, and follows no redirects."""

    def __init__(self, client: httpx.AsyncClient) -> None:
        self.client = client

    async def open(self, address: str, status: int = 200) -> str:
        """Return the text of a page without tags."""
        response = await self.client.get(address)
        assert response.status_code == status, response.text
        return text_of(response.text)

    async def fill(self, address: str, **fields: str) -> dict[str, str]:
        """Return the form of a page with its hidden fields, without sending it."""
        page = (await self.client.get(address)).text
        page = page[page.index("<main") :] if "<main" in page else ""
        hidden = re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)">', page)
        return {name: unescape(value) for name, value in hidden} | fields

    async def submit(self, address: str, **fields: str) -> httpx.Response:
        """Send the form of a page, with its hidden fields."""
        return await self.client.post(address, data=await self.fill(address, **fields))


def form_token_of(html: str) -> str:
    """Return the token that the forms of a page contain."""
    found = re.search(r'name="token" value="([^"]+)"', html)
    assert found
    return found[1]


def text_of(html: str) -> str:
    """Return the text of a page's main part, on one line."""
    main = html[html.index("<main") :].replace("<wbr>", "")
    return " ".join(unescape(re.sub(r"<[^>]*>", " ", main)).split())


async def execute_until_stuck(harness: Harness, xid: str, **begin: Any) -> str:
    """Start a transaction whose Confirm is refused; return its xid when it is stuck."""
    harness.participant.on("money", "Confirm", refuses("card 4711 has expired"))
    decided = initiator_pb2.WAIT_UNTIL_DECIDED
    await harness.execute(branch("stock"), branch("money"), xid=xid, wait_until=decided, **begin)
    request = admin_pb2.ListTransactionsRequest(filter="stuck=true", page_size=1)
    for _ in range(ATTEMPTS_MAX):
        stuck = (await harness.admin.ListTransactions(request)).transactions
        if stuck and stuck[0].xid == xid:
            return xid
    raise AssertionError(f"transaction {xid} is not stuck")


def console_of(
    coordinator: Harness, public_url: str = ""
) -> contextlib.AbstractAsyncContextManager[str]:
    """Serve the console of a coordinator, and yield its URL."""
    return console_at(coordinator.server.address, public_url)


@contextlib.asynccontextmanager
async def console_at(address: str, public_url: str = "") -> AsyncIterator[str]:
    """Serve the console of the coordinator at an address, and yield its URL."""
    listening = socket.create_server(("127.0.0.1", 0))
    app = console(AdminApi(address), "ada", public_url)
    server = uvicorn.Server(uvicorn.Config(app, ws="none", log_config=None))
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(server.serve(sockets=[listening]))
        yield f"http://127.0.0.1:{listening.getsockname()[1]}"
        server.should_exit = True


async def overview_of(address: str) -> str:
    """Return the text of the first page of a console for a coordinator."""
    api = AdminApi(address)
    transport = httpx.ASGITransport(console(api, "ada"))
    async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1") as client:
        page = await client.get("/")
    await api.close()
    assert page.status_code == 200
    return text_of(page.text)


async def sign_in(browser: Browser, secret: str, address: str = "/") -> str:
    """Sign in from a page, and return the address to which it leads."""
    redirect = await browser.client.get(address)
    response = await browser.submit(redirect.headers["location"], secret=secret)
    assert response.status_code == 303, text_of(response.text)
    return str(response.headers["location"])
