"""With one call, the taught order service starts and stops its participant, also with TLS.

Only the environment configures it: the coordinator's certificate has a private authority, and the
service generates its own certificate.
"""

import asyncio
import json
import shutil
import signal
import ssl
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from trypact_coordinator.cli.certificates import write_certificates

from tests.sdk.languages.checkout import NO_RESPONSE, Buyer, Shop
from tests.support import cli
from tests.support.language_services import TOOL_SECONDS_MAX
from tests.support.servers.process import free_address, free_port
from tests.support.waiting import until

pytestmark = [pytest.mark.soak, pytest.mark.processes, pytest.mark.timeout(TOOL_SECONDS_MAX)]
LANGUAGES = [
    pytest.param("go", marks=pytest.mark.go),
    pytest.param("typescript", marks=pytest.mark.node),
    pytest.param("spring", marks=pytest.mark.maven),
]


class SecureShop(Shop):
    """A shop whose coordinator has TLS, and whose services trust the authority in `trusted`."""

    def __init__(self, language: str, database_url: str, folder: Path) -> None:
        super().__init__(language, database_url, folder)
        self.served = self.new_authority("served")
        self.trusted = Path(shutil.copy(self.served / "ca.pem", folder / "trusted.pem"))
        self.coordinator_url = self.coordinator_url.replace("http:", "https:")
        self._variables["TRYPACT_URL"] = self.to_coordinator.url(self.coordinator_url)
        self._variables["TRYPACT_CA"] = str(self.trusted)
        self._commands["coordinator"] += [
            *("--tls-cert", self.served / "server.pem", "--tls-key", self.served / "server.key"),
            *("--participants-ca", self.served / "ca.pem", "--admin-socket", folder / "socket"),
        ]

    def new_authority(self, name: str) -> Path:
        """Return a folder with an authority, and with its certificate for this machine."""
        write_certificates(self._folder / name, ("127.0.0.1",))
        return self._folder / name

    async def cli(self, *arguments: str) -> cli.Result:
        return await cli.run(*arguments, server=f"unix:{self._folder / 'socket'}")

    async def live_urls(self) -> list[str]:
        """Return the URLs of the order service's instances that get calls."""
        listing = json.loads((await self.cli("participant", "list", "-o", "json")).out)
        instances = [
            one for each in listing if each["name"] == "order" for one in each["instances"]
        ]
        return [one["endpoint"] for one in instances if one["state"].lower().endswith("live")]


@pytest.fixture(params=LANGUAGES)
async def shop(
    request: pytest.FixtureRequest, postgres_url: str, tmp_path: Path, processes: None
) -> AsyncIterator[SecureShop]:
    async with SecureShop(request.param, postgres_url, tmp_path) as shop:
        await shop.open()
        yield shop


async def can_connect(port: int | None, context: ssl.SSLContext | None = None) -> bool:
    with suppress(OSError):
        _, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
        writer.transport.abort()
        return True
    return False


async def place_last_order(shop: SecureShop) -> None:
    """The service gets SIGTERM before the coordinator has called the pivot of a running order."""
    shop.processes["account"].signal(signal.SIGSTOP)
    response = asyncio.create_task(shop.buy(shop.buyer()))
    await until(shop.held_tea)
    shop.processes["order"].signal(signal.SIGTERM)

    async def is_closed() -> bool:
        return not await can_connect(urlsplit(shop.order_url()).port)

    await until(is_closed, period_s=0.05)
    shop.processes["account"].signal(signal.SIGCONT)

    assert (await response)[0] == 200
    await asyncio.to_thread(shop.processes["order"].wait)
    assert await shop.live_urls() == []


async def place_first_order(shop: SecureShop, **variables: str) -> None:
    """The first request that the starting service accepts is a successful order."""

    async def responds(buyer: Buyer) -> bool:
        return (await shop.buy(buyer))[0] != NO_RESPONSE

    buyer = shop.buyer()
    await asyncio.gather(shop.start("order", **variables), until(lambda: responds(buyer)))
    assert buyer.responses[-1][0] == 200


async def order_on_new_connections(shop: SecureShop) -> None:
    shop.to_coordinator.close_connections()
    await shop.buy_until_placed(shop.buyer())


async def renew_the_authority(shop: SecureShop) -> None:
    renewed = shop.new_authority("renewed")
    for name in "server.key", "server.pem":
        shutil.copy(renewed / name, shop.served)
    context = ssl.create_default_context(cafile=renewed / "ca.pem")
    await until(lambda: can_connect(shop.to_coordinator.target, context), period_s=0.1)

    # The file is saved as PowerShell does, in UTF-16 with CRLF.
    shop.trusted.write_text((renewed / "ca.pem").read_text(), "utf-16", newline="\r\n")
    await order_on_new_connections(shop)
    shop.trusted.write_bytes(shop.trusted.read_bytes()[:200])
    await order_on_new_connections(shop)
    shop.trusted.unlink()
    await order_on_new_connections(shop)


async def test_checkout_with_tls_places_each_order_during_restarts_and_renewals(
    shop: SecureShop,
) -> None:
    # The last instance has the address of its predecessor, but another certificate.
    listen = free_address()
    for _ in range(2):
        await place_last_order(shop)
        await place_first_order(shop, TRYPACT_PARTICIPANT_LISTEN=listen)
    [url] = await shop.live_urls()
    assert url.startswith(f"https://{listen}")

    await renew_the_authority(shop)

    await shop.check()


async def advertise_another_server(shop: SecureShop) -> None:
    """That server's certificate is valid for `--participants-ca`, but is not the registered one."""
    requests = []

    async def record(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            requests.append(await reader.read(100))
        writer.transport.abort()

    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(shop.served / "server.pem", shop.served / "server.key")
    port = free_port()
    async with await asyncio.start_server(record, "127.0.0.1", port, ssl=context):
        await shop.start(
            "order",
            TRYPACT_PARTICIPANT_LISTEN=f"127.0.0.1:{free_port()}",
            TRYPACT_PARTICIPANT_ADVERTISE=f"127.0.0.1:{port}",
        )
        ping = await shop.cli("participant", "ping", "order")
        await asyncio.to_thread(shop.processes["order"].stop)

    assert ping.code != 0
    assert "certificate" in ping.out + ping.err
    assert not any(requests)


async def test_checkout_with_tls_trusts_no_other_certificate(
    shop: SecureShop, tmp_path: Path
) -> None:
    await asyncio.to_thread(shop.processes["order"].stop)
    await advertise_another_server(shop)

    foreign = shop.new_authority("foreign") / "ca.pem"
    for authority, cause in (foreign, "(?i)certificat"), (tmp_path / "missing.pem", "TRYPACT_CA"):
        process = shop.launch("order", TRYPACT_CA=str(authority))
        await asyncio.to_thread(process.wait_for, cause)
        assert await shop.live_urls() == []
        process.kill()
