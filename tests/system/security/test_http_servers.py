"""The HTTP servers against foreign host names and hostile values."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from urllib.parse import quote_from_bytes

import httpx
import pytest
import trypact_coordinator.console
import trypact_shop.sandbox
from starlette.applications import Starlette
from trypact_coordinator.bootstrap import running
from trypact_coordinator.console.admin_api import AdminApi
from trypact_coordinator.console.app import console
from trypact_coordinator.console.model.commands import COMMANDS
from trypact_coordinator.settings import Settings
from trypact_shop.runtime.process.endpoints import HOSTS_VARIABLE
from trypact_shop.runtime.web.http_server import bind, serve_http

from tests.support.console import execute_until_stuck
from tests.support.harness import run_harness
from tests.support.hostile_requests import ALL, HOSTILE, find_faults, paths_of
from tests.support.shop.payment_sandbox import PaymentSandbox

pytestmark = pytest.mark.long

OWN = ("127.0.0.1", "10.1.2.3:7080", "[::1]:80", "localhost:1", "LOCALHOST.", "own.example:443")
INTERNAL = ("coordinator:7080", "trypact.shop.svc", "trypact-0.trypact.shop.svc.cluster.local")
FOREIGN = (
    *("evil.example", "evil.example.", "127.0.0.1.evil.example", "localhost.evil.example:80"),
    *("svc.cluster.local.evil.example", "a.own.example", "printer.local", "evil.example@127.0.0.1"),
    *("127.0.0.1/@evil.example", "127.0.0.1:x", "[::1", "[evil]", "[:::::]", ""),
)
REQUESTS_MAX = [
    pytest.param(6, marks=pytest.mark.long),
    pytest.param(ALL, marks=pytest.mark.soak),
]
# Serves at an IP address, with the name own.example, and provides a client.
Server = Callable[[str], AbstractAsyncContextManager[httpx.AsyncClient]]


@asynccontextmanager
async def coordinator(host: str) -> AsyncIterator[httpx.AsyncClient]:
    settings = Settings(
        listen="127.0.0.1:0",
        journal="memory:",
        admin_socket="off",
        http_listen=f"{host}:0",
        http_hosts="other.example, own.example",
        insecure=True,
    )
    async with (
        running(settings) as server,
        httpx.AsyncClient(base_url=server.http_url, trust_env=False, timeout=60) as client,
    ):
        yield client


@asynccontextmanager
async def web_console(host: str) -> AsyncIterator[httpx.AsyncClient]:
    api = AdminApi("127.0.0.1:1")
    async with in_process(console(api, "ada", "https://own.example/console")) as client:
        yield client
    await api.close()


@asynccontextmanager
async def shop(host: str) -> AsyncIterator[httpx.AsyncClient]:
    """The server of the storefront, the payment participant and the sandbox."""
    with pytest.MonkeyPatch.context() as patch, bind(f"{host}:0") as bound:
        patch.setenv(HOSTS_VARIABLE, "other.example,own.example")
        url = f"http://127.0.0.1:{bound.getsockname()[1]}"
        async with (
            serve_http(Starlette(), bound),
            httpx.AsyncClient(base_url=url, trust_env=False, timeout=60) as client,
        ):
            yield client


def in_process(app: Starlette) -> httpx.AsyncClient:
    return httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1")


@pytest.mark.parametrize(
    ("server", "host", "setting"),
    [
        (coordinator, "127.0.0.1", "http-hosts"),
        (coordinator, "0.0.0.0", "http-hosts"),
        (web_console, "127.0.0.1", "public-url"),
        (shop, "127.0.0.1", HOSTS_VARIABLE),
        (shop, "0.0.0.0", HOSTS_VARIABLE),
    ],
)
async def test_server_rejects_foreign_host_names(server: Server, host: str, setting: str) -> None:
    async with server(host) as client:
        responses = {
            name: await client.get("/healthz", headers={"host": name})
            for name in (*OWN, *INTERNAL, *FOREIGN)
        }

    accepted = [name for name, response in responses.items() if response.status_code != 421]
    assert accepted == [*OWN, *(INTERNAL if host == "0.0.0.0" else ())]
    assert setting in responses["evil.example"].text


async def test_coordinator_answers_a_health_check_without_a_host() -> None:
    async with coordinator("127.0.0.1") as client:
        reader, writer = await asyncio.open_connection("127.0.0.1", client.base_url.port)
        writer.write(b"GET /readyz HTTP/1.0\r\n\r\n")
        assert b" 200 " in await reader.readline()
        writer.close()


async def test_metrics_have_the_default_format_when_accept_is_malformed() -> None:
    async with coordinator("127.0.0.1") as client:
        accept = "application/openmetrics-text;version=x"
        response = await client.get("/metrics", headers={"accept": accept})
    assert (response.status_code, response.headers["content-type"][:10]) == (200, "text/plain")


@pytest.mark.parametrize("requests_max", REQUESTS_MAX)
async def test_coordinator_survives_hostile_values(requests_max: int) -> None:
    async with coordinator("127.0.0.1") as client:
        paths = ["/metrics", "/healthz", "/readyz", "/{}"]
        assert await find_faults(client, paths, Path(__file__).parent, requests_max) == {}


@pytest.mark.parametrize("requests_max", REQUESTS_MAX)
async def test_console_survives_hostile_values(requests_max: int) -> None:
    async with run_harness() as harness:
        await execute_until_stuck(harness, "x")
        api = AdminApi(harness.server.address)
        app = console(api, "ada")
        paths = [*paths_of(app), "/transaction?xid=x"]
        paths += [f"/command/{name}?xid=x&branch=money" for name in COMMANDS]
        async with in_process(app) as client:
            source = Path(trypact_coordinator.console.__file__).parent
            faults = await find_faults(client, paths, source, requests_max)
        await api.close()
    assert faults == {}


@pytest.mark.parametrize("back", HOSTILE[:10])
async def test_console_theme_leads_to_the_first_page_when_its_target_is_foreign(
    back: bytes,
) -> None:
    async with web_console("127.0.0.1") as client:
        response = await client.get(f"/theme?back={quote_from_bytes(back)}")
    assert (response.status_code, response.headers["location"]) == (303, "/console/")


@pytest.mark.soak
@pytest.mark.parametrize("requests_max", REQUESTS_MAX)
async def test_sandbox_survives_hostile_values(requests_max: int) -> None:
    sandbox = PaymentSandbox(httpx.ASGITransport(Starlette()))
    await sandbox.open("wechat", "17", 500)
    app = sandbox.gateway.app
    async with in_process(app) as client:
        source = Path(trypact_shop.sandbox.__file__).parent
        # /faults comes last, because it makes the other paths fail.
        paths = sorted(paths_of(app, number="17"), key=lambda path: path == "/faults")
        assert await find_faults(client, paths, source, requests_max) == {}
    await sandbox.gateway.callbacks.close()
