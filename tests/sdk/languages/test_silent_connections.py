"""The idle connections of a library's pool go silent, while new connections work.

The pools are those of database/sql, HikariCP, pg and mysql2, without any timeout of the driver.
"""

import asyncio
from contextlib import ExitStack
from pathlib import Path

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


@pytest.mark.parametrize("kind", ["postgres", "mariadb"])
@pytest.mark.parametrize("language", LANGUAGES)
async def test_library_replaces_idle_connections_that_are_silent(
    language: str, kind: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    server = request.getfixturevalue(f"{kind}_server")
    with ExitStack() as stack:
        library = Participants(language, kind, server, tmp_path, stack)
        async with (
            Proxy(server.port) as proxy,
            trypact.Client(library.fronts.grpc, request_timeout=RECOVERY_MAX_S) as client,
        ):
            library.url = proxy.url(library.url)
            await asyncio.to_thread(library.deploy, 1)

            async def fill_pool() -> None:
                steps = [trypact.tcc("library.work", {"cents": 5, "then": "sleep"})]
                orders = (client.execute("order", steps, timeout=RECOVERY_MAX_S) for _ in range(8))
                assert all(each.confirmed for each in await asyncio.gather(*orders))

            await fill_pool()
            await last_for(IDLE_S)
            proxy.abandon_connections()

            await fill_pool()
