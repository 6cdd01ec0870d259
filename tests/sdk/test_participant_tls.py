"""TLS for the calls of a coordinator to its participants."""

import contextlib
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest
import trypact
from cryptography import x509
from trypact._participant.grpc.addresses import Addresses
from trypact._participant.grpc.certificates import EphemeralCertificate, server_name_of
from trypact._participant.grpc.server import ParticipantServer, ParticipantServicer
from trypact._shared.protocol.certificate import ServerCertificate
from trypact._shared.protocol.metadata import CALL_KEY
from trypact.errors import ParticipantError, ParticipantUnavailable
from trypact.fence import sqlite_engine
from trypact_coordinator.bootstrap import RunningServer, running
from trypact_coordinator.cli import certificates
from trypact_coordinator.cli.certificates import write_certificates
from trypact_coordinator.core.errors import InvalidArgument
from trypact_coordinator.core.transaction import Failure, Kind
from trypact_coordinator.ports import Instance
from trypact_coordinator.settings import Settings

from tests.support.servers.process import free_address, free_port
from tests.support.servers.proxy import Proxy
from tests.support.waiting import SECONDS_MAX, until
from tests.support.world import Bank

pytestmark = pytest.mark.long

CARD = "card-in-payload"
TIMEOUT_MS = int(SECONDS_MAX * 1_000)


class Site:
    """Coordinators with TLS and instances of a bank, whose address is that of a capturing proxy."""

    def __init__(self, folder: Path, stack: contextlib.AsyncExitStack, proxy: Proxy) -> None:
        self.folder = folder
        self.stack = stack
        self.proxy = proxy
        self.captured = proxy.captured = bytearray()
        self.bank = Bank(sqlite_engine(folder / "bank.db"))
        stack.callback(self.bank.engine.dispose)

    def settings(self, **settings: Any) -> Settings:
        defaults: dict[str, Any] = {
            "listen": free_address(),
            "journal": "memory:",
            "shutdown_grace_ms": 1,
            "tls_cert": str(self.folder / "server.pem"),
            "tls_key": str(self.folder / "server.key"),
        }
        return Settings(**defaults | settings)

    async def coordinator(self, **settings: Any) -> RunningServer:
        return await self.stack.enter_async_context(running(self.settings(**settings)))

    async def instance(self, server: RunningServer, **options: Any) -> ParticipantServer:
        """Start an instance, to which the proxy leads from now on."""
        self.lead_to(free_port())
        options.setdefault("advertise", f"127.0.0.1:{self.proxy.port}")
        instance = self.bank.participant.serve(
            f"127.0.0.1:{self.proxy.target}", coordinator=server.address, grace=0, **options
        )
        await self.stack.enter_async_context(instance)
        await instance.wait_registered()
        return instance

    def lead_to(self, port: int) -> None:
        self.proxy.target = port
        self.proxy.close_connections()

    def readable(self) -> list[str]:
        return [text for text in (CARD, CALL_KEY, "Health") if text.encode() in self.captured]


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    write_certificates(tmp_path, ("127.0.0.1",))
    monkeypatch.setenv("TRYPACT_CA", str(tmp_path / "ca.pem"))
    async with Proxy(0) as proxy, contextlib.AsyncExitStack() as stack:
        yield Site(tmp_path, stack, proxy)


async def order(server: RunningServer) -> None:
    branch = trypact.tcc("bank.freeze", {"amount": 1, "card": CARD})
    async with trypact.Client(server.address) as client:
        await client.execute("order", [branch])


async def failed_try(server: RunningServer) -> Failure | None:
    branch = trypact.tcc("bank.freeze", {"amount": 1, "card": CARD}, attempts=1)
    async with trypact.Client(server.address) as client:
        with pytest.raises(trypact.TransactionFailed):
            await client.execute("order", [branch], xid="failed", wait_until="decided")
    return (await server.coordinator.initiators.get("failed")).branches[0].failure


async def failures(server: RunningServer) -> set[Failure | None]:
    """Send a ping and a fence request to each live instance, on new connections."""
    coordinator = server.coordinator
    results = await coordinator.registration.ping("bank", TIMEOUT_MS)
    ping = coordinator.registration._transport.ping
    errors = [each.error for each in results]
    errors += [await ping(each, TIMEOUT_MS) for each in coordinator.registry.live_endpoints("bank")]
    return {error.failure if error else None for error in errors}


@pytest.mark.parametrize("calls", ["stream", "unary"])
async def test_calls_are_unreadable_when_the_participant_has_no_certificate(
    site: Site, calls: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    if calls == "unary":
        monkeypatch.delattr(ParticipantServicer, "CallStream")
    server = await site.coordinator()
    await site.instance(server)

    await order(server)

    assert await failures(server) == {None}
    assert site.captured
    assert site.readable() == []
    assert "unknown authority" not in caplog.text


@pytest.mark.parametrize("advertise", ["", "localhost", "dns:///localhost:{}"])
async def test_server_with_services_has_a_second_port_with_tls(site: Site, advertise: str) -> None:
    def add_echo(server: grpc.aio.Server) -> None:
        echo: Any = grpc.unary_unary_rpc_method_handler(lambda request, _: request)
        server.add_generic_rpc_handlers(
            [grpc.method_handlers_generic_handler("own", {"Echo": echo})]
        )

    server, port = await site.coordinator(), free_port()
    async with site.bank.participant.serve(
        f"127.0.0.1:{port}",
        coordinator=server.address,
        advertise=advertise.format(port) or None,
        grace=0,
        services=add_echo,
    ) as instance:
        await instance.wait_registered()

        await order(server)

        [called] = server.coordinator.registry.live_endpoints("bank")
        assert called.address.startswith("tls:localhost:" if advertise else "tls:127.0.0.1:")
        assert called.pinned
        assert instance.endpoint.endswith(f":{port}")
        async with grpc.aio.insecure_channel(instance.endpoint) as channel:
            assert await channel.unary_unary("/own/Echo")(b"7") == b"7"


@pytest.mark.parametrize(
    ("listen", "second"),
    [("[::]:7100", "[::]:0"), ("h:7100-7101", "h:7100-7101"), ("unix:/a", "unix:/a.tls")],
)
def test_second_port_is_beside_the_first(listen: str, second: str) -> None:
    assert Addresses(listen, None).with_other_port().listen == second


async def test_capture_reveals_calls_without_tls(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("TRYPACT_CA")
    server = await site.coordinator(tls_cert="", tls_key="")
    await site.instance(server)

    await order(server)

    assert site.readable() == [CARD, CALL_KEY, "Health"]


@pytest.mark.parametrize("impostor", ["plain", "self-signed", "signed by the authority"])
async def test_impostor_at_the_address_of_an_instance_gets_no_call(
    site: Site, impostor: str
) -> None:
    signed = site.folder / "signed"
    write_certificates(signed, ("127.0.0.1", "instance.invalid"))
    server = await site.coordinator(insecure=True, participants_ca=str(signed / "ca.pem"))
    await site.instance(server)
    other, expected = grpc.aio.server(), Failure.UNKNOWN_AUTHORITY
    if impostor == "plain":
        port, expected = other.add_insecure_port("127.0.0.1:0"), Failure.TLS_NOT_SERVED
    elif impostor == "self-signed":
        port = other.add_secure_port("127.0.0.1:0", EphemeralCertificate("bank").credentials())
    else:
        files = ServerCertificate(signed / "server.pem", signed / "server.key", print)
        port = other.add_secure_port("127.0.0.1:0", files.credentials())
    await other.start()
    site.stack.push_async_callback(other.stop, None)

    site.lead_to(port)

    found = {await failed_try(server), *await failures(server)}
    # A plain server may reset the connection before its first bytes are read.
    assert found <= {expected, Failure.UNREACHABLE} if impostor == "plain" else found == {expected}
    assert site.readable() == []


async def test_certificate_is_accepted_only_at_the_address_of_its_instance(site: Site) -> None:
    server = await site.coordinator()
    await site.instance(server)

    await site.instance(server, advertise=None)

    assert await failures(server) == {None, Failure.UNKNOWN_AUTHORITY}


async def test_each_instance_is_accepted_when_they_share_an_address(site: Site) -> None:
    server, ports = await site.coordinator(), []
    for name in ("one", "two", "three"):
        await site.instance(server, instance=name)
        ports.append(site.proxy.target)
    await server.coordinator.registry.deregister("bank", "one")

    for port in ports:
        site.lead_to(port)
        assert await failures(server) == {None}


async def test_restarted_instance_is_called_with_its_new_certificate(site: Site) -> None:
    server = await site.coordinator()
    first = await site.instance(server)
    await order(server)
    [old] = server.coordinator.registry.live_endpoints("bank")
    await first.stop()

    await site.instance(server)

    await order(server)
    [new] = server.coordinator.registry.live_endpoints("bank")
    assert old.pinned not in new.pinned


async def test_running_instance_keeps_its_name_when_another_one_requests_it(site: Site) -> None:
    server = await site.coordinator()
    await site.instance(server, instance="one", advertise=None)

    second = await site.instance(server, instance="one", advertise=None)

    assert second.instance != "one"


@pytest.mark.soak
async def test_other_and_later_coordinators_read_the_certificate_from_the_journal(
    site: Site, postgres_url: str
) -> None:
    other = await site.coordinator(journal=postgres_url)
    await site.instance(await site.coordinator(journal=postgres_url))
    later = await site.coordinator(journal=postgres_url)
    await until(lambda: other.coordinator.registry.live_endpoints("bank"))

    assert await failures(other) == await failures(later) == {None}
    assert site.readable() == []


def test_ephemeral_certificate_is_valid_on_any_clock() -> None:
    certificate = x509.load_pem_x509_certificate(EphemeralCertificate("bank").pem.encode())

    assert certificate.not_valid_before_utc.year == 1970
    assert certificate.not_valid_after_utc.year == 9999


async def test_start_names_the_missing_package(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "cryptography", None)

    with pytest.raises(ParticipantError, match=r"`cryptography`.*extra `tls`"):
        await site.bank.participant.serve(coordinator=free_address()).start()


async def test_own_certificate_works_at_an_unlisted_address_and_after_renewals(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    own = site.folder / "own"
    write_certificates(own, ("bank.shop.svc",))
    monkeypatch.setenv("TRYPACT_PARTICIPANT_CERT", str(own / "server.pem"))
    monkeypatch.setenv("TRYPACT_PARTICIPANT_KEY", str(own / "server.key"))
    server = await site.coordinator(participants_ca=str(own / "ca.pem"), heartbeat_interval_ms=100)
    await site.instance(server)
    await order(server)

    write_certificates(own, ("bank.shop.svc",))
    assert await failures(server) == {None}

    async def is_called() -> bool:
        return await failures(server) == {None}

    write_certificates(own, ("*.bank.shop.svc",))
    await until(is_called)
    assert site.readable() == []


@pytest.mark.parametrize(
    ("endpoint", "hosts", "name"),
    [
        ("10.0.0.7:1", ("localhost", "bank", "bank.svc", "*.shop.svc", "10.0.0.200"), "bank.svc"),
        ("10.0.0.7:1", ("bank", "10.0.0.7"), ""),
        ("[fd00::7]:1", ("bank", "FD00:0:0:0:0:0:0:7"), ""),
        ("[fd00::7]:1", ("bank",), "bank"),
        ("proxy:1", ("bank",), ""),
    ],
)
def test_server_name_replaces_only_an_unlisted_ip_address(
    endpoint: str, hosts: tuple[str, ...], name: str
) -> None:
    assert server_name_of(endpoint, hosts) == name


def test_hosts_of_a_certificate_are_read_before_it_is_valid(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(certificates, "wall_clock_us", lambda: 10**16)
    write_certificates(tmp_path, ("bank",))

    early = ServerCertificate(tmp_path / "server.pem", tmp_path / "server.key", print)

    assert early.hosts == ("bank",)


@pytest.mark.parametrize("form", ["{}", "http://{}/trypact"])
async def test_plain_calls_beyond_loopback_need_the_setting_insecure(site: Site, form: str) -> None:
    # This is no loopback address, but it leads to this machine.
    endpoint = form.format(f"0.0.0.0:{site.proxy.port}")
    instance = Instance("bank", "one", endpoint, (("freeze", (Kind.TCC,)),), 0)
    journal = f"sqlite:///{site.folder}/journal.db"
    site.lead_to(free_port())
    await site.stack.enter_async_context(
        site.bank.participant.serve(f"127.0.0.1:{site.proxy.target}", grace=0)
    )
    async with running(site.settings(journal=journal, insecure=True)) as allowing:
        await allowing.coordinator.registration.register(instance)
        await until(lambda: site.captured)

    server = await site.coordinator(journal=journal)

    assert await failures(server) == {Failure.ENDPOINT_NOT_PERMITTED}
    await until(server.coordinator.registry.awaiting_response)
    async with trypact.Client(server.address) as client:
        with pytest.raises(ParticipantUnavailable, match="cannot call 'bank'"):
            await client.execute("order", [trypact.tcc("bank.freeze", {})], timeout=0.1)
    with pytest.raises(InvalidArgument, match=r"has no TLS.*--insecure"):
        await server.coordinator.registration.register(instance)
