"""A command whose response is lost is never reported as one that has changed nothing."""

import contextlib
from collections.abc import AsyncIterator

import grpc
import httpx
import pytest
import pytest_asyncio
from trypact_coordinator.console import bulk
from trypact_coordinator.console.admin_api import AdminApi
from trypact_coordinator.console.app import console

from tests.coordinator.console.bulk_forms import result_of, send
from tests.support.cli import run
from tests.support.console import Browser, text_of
from tests.support.harness import Harness
from tests.support.servers.process import free_address
from tests.support.unpaid_order import place_unpaid_order

pytestmark = [pytest.mark.long, pytest.mark.long_timeouts]

COMMANDS = ("DecideTransaction", "PauseTransaction", "SetRateLimit")


class Relay(grpc.GenericRpcHandler):
    """Passes calls to a coordinator, and loses the response to the first command."""

    def __init__(self, channel):
        self.channel = channel
        self.address = ""
        self.has_lost = False
        self.stays_down = False

    def service(self, details):
        async def relay(request, context):
            if self.has_lost and self.stays_down:
                await context.abort(grpc.StatusCode.UNAVAILABLE, "Socket closed")
            response = await self.channel.unary_unary(details.method)(request)
            if details.method.endswith(COMMANDS) and not self.has_lost:
                self.has_lost = True
                await context.abort(grpc.StatusCode.UNAVAILABLE, "Socket closed")
            return response

        return grpc.unary_unary_rpc_method_handler(relay)


@pytest_asyncio.fixture
async def relay(harness: Harness) -> AsyncIterator[Relay]:
    await place_unpaid_order(harness)
    async with grpc.aio.insecure_channel(harness.server.address) as channel:
        relay = Relay(channel)
        server = grpc.aio.server(handlers=[relay])
        relay.address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        await server.start()
        yield relay
        await server.stop(None)


@contextlib.asynccontextmanager
async def browser_for(*addresses: str) -> AsyncIterator[Browser]:
    api = AdminApi(",".join(addresses))
    transport = httpx.ASGITransport(console(api, "ada"))
    async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1") as client:
        yield Browser(client)
    await api.close()


@pytest.mark.parametrize(
    ("address", "report"),
    [
        ("/command/cancel?xid=x", "Decided: Cancel."),
        ("/participants/pause?participant=inventory", "Paused inventory."),
    ],
)
async def test_command_that_is_retried_at_the_next_address_reports_its_effect(
    harness: Harness, relay: Relay, address: str, report: str
) -> None:
    async with browser_for(relay.address, harness.server.address) as browser:
        response = await browser.submit(address, reason="ticket 7")

        assert (relay.has_lost, response.status_code) == (True, 303), text_of(response.text)
        assert report in await browser.open(response.headers["location"])


async def test_page_warns_that_a_command_may_have_been_applied_even_after_a_reload(
    relay: Relay,
) -> None:
    async with browser_for(relay.address) as browser:
        form = await browser.fill("/command/cancel?xid=x", reason="ticket 7")
        for relay.stays_down in (True, False):
            response = await browser.client.post("/command/cancel?xid=x", data=form)

            assert "The command may have been applied." in text_of(response.text)


async def test_bulk_command_counts_a_retried_command_as_a_change(
    relay: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bulk, "RETRY_AFTER_S", 0)
    async with browser_for(relay.address) as browser:
        preview = await browser.client.get("/bulk?command=pause&xid=x")

        page = await result_of(browser, await send(browser, preview.text))

    assert relay.has_lost
    assert "Finished: 1 changed, 0 rejected" in page


@pytest.mark.parametrize("line", ["tx cancel x", "participant limit inventory 0"])
async def test_command_line_says_that_its_command_may_have_run(relay: Relay, line: str) -> None:
    words = (*line.split(), "--reason", "ticket 7")

    assert "may have been changed" in (await run(*words, server=relay.address)).err
    assert "was not changed" in (await run(*words, server=free_address())).err
