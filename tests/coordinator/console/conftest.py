"""A console in the test process, connected to a coordinator over gRPC."""

from collections.abc import AsyncIterator, Iterator

import httpx
import pytest
import pytest_asyncio
from trypact_coordinator.console.admin_api import AdminApi
from trypact_coordinator.console.app import console

# `make test` loads this file, but does not install Playwright.
lazy from playwright import async_api

from tests.support.console import Browser, execute_until_stuck
from tests.support.harness import Harness, run_harness
from tests.support.servers.programs import require


@pytest_asyncio.fixture
async def harness() -> AsyncIterator[Harness]:
    async with run_harness() as started:
        yield started


@pytest_asyncio.fixture
async def browser(harness: Harness) -> AsyncIterator[Browser]:
    api = AdminApi(harness.server.address)
    transport = httpx.ASGITransport(console(api, "ada"))
    async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1") as client:
        yield Browser(client)
    await api.close()


@pytest_asyncio.fixture
async def stuck(harness: Harness) -> str:
    """The xid of a transaction whose Confirm is refused."""
    return await execute_until_stuck(harness, "a/../b", labels={"order": "order 17"})


@pytest_asyncio.fixture
async def secrets(harness: Harness) -> dict[str, str]:
    """The token of each scope."""
    return {
        scope: (await harness.coordinator.tokens.create(f"{scope}-ada", [scope], "test"))[1]
        for scope in ("viewer", "operator", "initiator", "admin")
    }


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def chromium() -> AsyncIterator[async_api.Browser]:
    """A browser without windows."""
    async with async_api.async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=require("chromium")[0])
        yield browser
        await browser.close()


@pytest.fixture
def errors() -> Iterator[list[str]]:
    """Errors that pages have logged, and dialogs of scripts. There must be none at the end."""
    found: list[str] = []
    yield found
    assert found == []
