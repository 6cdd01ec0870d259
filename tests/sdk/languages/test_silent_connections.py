"""The connections of a library's pool go silent, while new connections work.

The pools are those of database/sql, HikariCP, pg and mysql2. They replace idle connections without
any timeout of the driver. HikariCP does not test a connection that has just been used, so a busy
service needs the timeout that the guide advises.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trypact

from tests.sdk.languages.abilities.participants import Participants
from tests.support.language_services import TOOL_SECONDS_MAX
from tests.support.servers.proxy import Proxy
from tests.support.waiting import last_for

pytestmark = [pytest.mark.timeout(TOOL_SECONDS_MAX), pytest.mark.processes, pytest.mark.soak]

LANGUAGES = [
    pytest.param("Go", marks=pytest.mark.go),
    pytest.param("Java", marks=pytest.mark.maven),
    pytest.param("TypeScript", marks=pytest.mark.node),
]
# TypeScript leaves a connection when the coordinator disconnects, 60 s after the call's timeout.
RECOVERY_MAX_S = 100
# The drivers do not test a connection that was used within the last second.
IDLE_S = 2
# Ten seconds, in the unit of each JDBC driver.
SOCKET_TIMEOUTS = {"postgres": 10, "mariadb": 10_000}


@asynccontextmanager
async def library_behind_proxy(
    language: str, kind: str, server: Any, folder: Path, options: str = ""
) -> AsyncIterator[tuple[trypact.Client, Proxy]]:
    """Start a service whose database's URL has these options, and fill its pool."""
    with ExitStack() as stack:
        library = Participants(language, kind, server, folder, stack)
        async with (
            Proxy(server.port) as proxy,
            trypact.Client(library.fronts.grpc, request_timeout=RECOVERY_MAX_S) as client,
        ):
            library.url = proxy.url(library.url) + options
            await asyncio.to_thread(library.deploy, 1)
            await confirm_orders(client)
            yield client, proxy


async def confirm_orders(client: trypact.Client, then: str = "sleep") -> None:
    """Run more transactions at once than the pool has connections."""
    steps = [trypact.tcc("library.work", {"cents": 5, "then": then})]
    orders = (client.execute("order", steps, timeout=RECOVERY_MAX_S) for _ in range(8))
    assert all(each.confirmed for each in await asyncio.gather(*orders))


@pytest.mark.parametrize("kind", ["postgres", "mariadb"])
@pytest.mark.parametrize("language", LANGUAGES)
async def test_library_replaces_idle_connections_that_are_silent(
    language: str, kind: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    server = request.getfixturevalue(f"{kind}_server")
    async with library_behind_proxy(language, kind, server, tmp_path) as (client, proxy):
        await last_for(IDLE_S)
        proxy.abandon_connections()

        await confirm_orders(client)


@pytest.mark.maven
@pytest.mark.parametrize("kind", SOCKET_TIMEOUTS)
async def test_java_replaces_busy_connections_that_are_silent_with_the_advised_timeout(
    kind: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    server = request.getfixturevalue(f"{kind}_server")
    options = f"?socketTimeout={SOCKET_TIMEOUTS[kind]}"
    async with library_behind_proxy("Java", kind, server, tmp_path, options) as (client, proxy):
        # Short calls, so that each connection has just been used.
        await confirm_orders(client, then="")
        proxy.abandon_connections()

        await confirm_orders(client)
