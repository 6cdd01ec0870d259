"""The configuration of deploy/nginx, in front of two coordinators with TLS and tokens."""

import asyncio
import signal
import ssl
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from urllib.parse import quote

import httpx
import pytest
from trypact._shared.protocol.limits import HTTP_BODY_BYTES_MAX
from trypact_coordinator.cli.certificates import write_certificates

from tests.support import cli
from tests.support.http_api import JSON, problem
from tests.support.http_participant import SECRET, Service
from tests.support.servers.nginx import load_balancer
from tests.support.servers.process import ServerProcess, free_address, start_coordinator
from tests.support.waiting import SECONDS_MAX, until

pytestmark = [pytest.mark.nginx, pytest.mark.processes, pytest.mark.timeout(8 * SECONDS_MAX)]

TOKEN = "t" * 40
ORDER = {"name": "order", "branches": [{"action": "limits.use", "payload": {"cents": 500}}]}
HEARTBEAT = "/v1/participants/mail/instances/1-a?revision=1"


class Site(AsyncExitStack):
    """Two coordinators behind nginx, and the participant `limits`."""

    def __init__(self, folder: Path, journal_url: str) -> None:
        super().__init__()
        self.coordinators: dict[int, ServerProcess] = {}
        self.addresses = [free_address(), free_address()]
        self._grpc = [free_address(), free_address()]
        self._folder = folder
        self._journal_url = journal_url
        self._variables = {"TRYPACT_CA": str(folder / "ca.pem")}

    async def open(self) -> None:
        write_certificates(self._folder, ["localhost", "127.0.0.1"])
        (self._folder / "token").write_text(TOKEN)
        (self._folder / "secret").write_text(SECRET)
        self.service = await self.enter_async_context(Service())
        await asyncio.gather(self.start(0), self.start(1))
        added = await cli.run_process(
            *("participant", "add", "limits", "--url", self.service.url, "--action", "use:tcc"),
            *("--secret-file", str(self._folder / "secret")),
            server=self._grpc[0],
            variables=self._variables | {"TRYPACT_TOKEN": TOKEN},
        )
        assert added.code == 0, added.err
        self.http = await self.client_of(self._folder)

    async def start(self, index: int) -> None:
        arguments = [
            *("--http-listen", self.addresses[index]),
            *("--admin-token-file", str(self._folder / "token")),
            *("--tls-cert", str(self._folder / "server.pem")),
            *("--tls-key", str(self._folder / "server.key")),
        ]
        self.coordinators[index], _ = await asyncio.to_thread(
            start_coordinator, self._journal_url, self._grpc[index], self._variables, arguments
        )
        self.callback(self.coordinators[index].kill)

    async def client_of(self, certificates: Path) -> httpx.AsyncClient:
        """Start nginx with these certificates, and return a client of it."""
        client = httpx.AsyncClient(
            base_url=self.enter_context(load_balancer(self.addresses, certificates)),
            headers={"authorization": f"Bearer {TOKEN}"},
            verify=ssl.create_default_context(cafile=certificates / "ca.pem"),
            timeout=35,
            trust_env=False,
        )
        return await self.enter_async_context(client)

    async def order(self, xid: str) -> list[int]:
        """Send an order until it is confirmed, as the libraries do; return the statuses."""
        statuses: list[int] = []

        async def is_confirmed() -> bool:
            response = await self.http.put(f"/v1/transactions/{quote(xid, safe='')}", json=ORDER)
            statuses.append(response.status_code)
            return response.status_code == 200

        await until(is_confirmed, period_s=0.1, seconds_max=2 * SECONDS_MAX)
        assert set(self.service.operations(xid)) == {"try", "confirm"}
        return statuses

    async def probes(self, count: int) -> list[int]:
        return [(await self.http.get("/healthz")).status_code for _ in range(count)]

    async def heartbeat(self) -> int:
        body = {"url": self.service.url, "actions": [{"verb": "send", "kinds": ["message"]}]}
        return (await self.http.put(HEARTBEAT, json=body)).status_code


@pytest.fixture
async def site(tmp_path: Path, postgres_url: str) -> AsyncIterator[Site]:
    async with Site(tmp_path, postgres_url) as site:
        await site.open()
        yield site


async def requests_pass_unchanged(site: Site) -> None:
    await site.order("a/../b//c?d%41")
    path = "/v1/transactions/large"
    without_token = await site.http.get(path, headers={"authorization": ""})
    assert problem(without_token) == (401, "UNAUTHENTICATED")
    largest = await site.http.put(path, content=b"{}".ljust(HTTP_BODY_BYTES_MAX), headers=JSON)
    assert problem(largest) == (400, "INVALID_ARGUMENT")
    too_large = await site.http.put(path, content=bytes(HTTP_BODY_BYTES_MAX + 1), headers=JSON)
    assert problem(too_large) == (413, "LIMIT_EXCEEDED")


async def other_authority_is_rejected(site: Site, folder: Path) -> None:
    write_certificates(folder, ["localhost"])
    other = await site.client_of(folder)
    assert (await other.get("/healthz")).status_code == 502


async def restart_of_both_is_noticed_at_once(site: Site) -> None:
    site.coordinators[0].kill()
    statuses = [status for number in range(4) for status in await site.order(f"kill-{number}")]
    assert 502 in statuses

    site.coordinators[1].kill()
    assert await site.probes(2) == [502, 502]
    await site.start(0)
    assert set(await site.probes(3)) != {502}
    await site.order("restarted")
    await site.start(1)


async def heartbeats_find_a_frozen_coordinator(site: Site, folder: Path) -> None:
    # This nginx has seen no failure yet.
    site.http = await site.client_of(folder)
    assert await site.probes(2) == [200, 200]
    site.coordinators[0].signal(signal.SIGSTOP)

    assert await site.heartbeat() == 504
    assert await site.probes(4) == [200] * 4
    await site.order("frozen")


@pytest.mark.soak
async def test_orders_succeed_while_a_coordinator_is_killed_or_frozen(
    site: Site, tmp_path: Path
) -> None:
    await requests_pass_unchanged(site)
    await other_authority_is_rejected(site, tmp_path / "other")
    await restart_of_both_is_noticed_at_once(site)
    await heartbeats_find_a_frozen_coordinator(site, tmp_path)
