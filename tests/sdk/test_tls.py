"""TLS between the SDK and the coordinator."""

import asyncio
import contextlib
import os
import re
import ssl
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import httpx
import pytest
import trypact
from trypact._shared.protocol.certificate import ServerCertificate
from trypact.errors import CoordinatorUnavailable, InvalidRequest
from trypact.fence import sqlite_engine
from trypact.v1 import initiator_pb2, initiator_pb2_grpc
from trypact_coordinator.bootstrap import RunningServer, running
from trypact_coordinator.cli import certificates
from trypact_coordinator.cli.certificates import write_certificates
from trypact_coordinator.core.errors import BadSetting
from trypact_coordinator.settings import Settings

from tests.support.harness import assume_responses
from tests.support.servers.process import free_address, free_port
from tests.support.waiting import SECONDS_MAX
from tests.support.world import Bank

pytestmark = pytest.mark.long

HOSTS = ("localhost", "127.0.0.1")


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder with certificates, whose authority clients accept."""
    write_certificates(tmp_path, HOSTS)
    monkeypatch.setenv("TRYPACT_CA", str(tmp_path / "ca.pem"))
    return tmp_path


@contextlib.asynccontextmanager
async def coordinator(folder: Path, **settings: Any) -> AsyncIterator[RunningServer]:
    chosen = {
        "listen": free_address(),
        "journal": "memory:",
        "shutdown_grace_ms": 1,
        "tls_cert": str(folder / "server.pem"),
        "tls_key": str(folder / "server.key"),
        **settings,
    }
    async with running(Settings(**chosen)) as started:
        yield started


async def served_certificate(address: str) -> str:
    host, _, port = address.rpartition(":")
    return await asyncio.to_thread(ssl.get_server_certificate, (host, int(port)))


async def test_client_connects_only_to_a_certificate_of_its_authority(
    folder: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = tmp_path_factory.mktemp("other")
    write_certificates(other, HOSTS)
    async with coordinator(folder) as running_server:
        async with trypact.Client(running_server.address) as client:
            assert await client.ping() > 0
        with trypact.SyncClient(running_server.address) as sync_client:
            assert await asyncio.to_thread(sync_client.ping) > 0
        for authority in (str(other / "ca.pem"), ""):
            monkeypatch.setenv("TRYPACT_CA", authority)
            async with trypact.Client(running_server.address, request_timeout=0.5) as client:
                with pytest.raises(CoordinatorUnavailable):
                    await client.ping()


async def test_client_reads_a_renewed_authority_and_keeps_the_last_valid_one(folder: Path) -> None:
    address = free_address()
    async with trypact.Client(address, request_timeout=SECONDS_MAX) as client:
        async with coordinator(folder, listen=address):
            await client.ping()
        for file in folder.iterdir():  # noqa: ASYNC240
            file.unlink()
        await asyncio.to_thread(write_certificates, folder, HOSTS)
        async with coordinator(folder, listen=address):
            assert await client.ping() > 0
        (folder / "ca.pem").write_text("half written")
        async with coordinator(folder, listen=address):
            assert await client.ping() > 0


async def test_client_verifies_the_server_name_instead_of_the_address(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_certificates(folder, ("trypact.shop.svc",))
    async with coordinator(folder) as running_server:
        monkeypatch.setenv("TRYPACT_TLS_SERVER_NAME", "trypact.shop.svc")
        async with trypact.Client(running_server.address) as client:
            assert await client.ping() > 0
        for name in ("trypact.other.svc", ""):
            monkeypatch.setenv("TRYPACT_TLS_SERVER_NAME", name)
            async with trypact.Client(running_server.address, request_timeout=0.5) as client:
                with pytest.raises(CoordinatorUnavailable):
                    await client.ping()


async def test_missing_authority_for_other_coordinators_is_reported(
    folder: Path,
    postgres_url: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    warning = "requests cannot be forwarded"
    async with coordinator(folder, journal=postgres_url):
        assert warning not in capsys.readouterr().out
    monkeypatch.delenv("TRYPACT_CA")
    async with coordinator(folder, journal=postgres_url):
        assert warning in capsys.readouterr().out


@pytest.mark.soak
@pytest.mark.processes
async def test_console_reaches_a_coordinator_that_listens_on_all_addresses(folder: Path) -> None:
    port = free_port()
    addresses = {"listen": f"0.0.0.0:{port}", "advertise": f"localhost:{port}"}
    async with coordinator(folder, console_listen="127.0.0.1:0", **addresses) as running_server:
        url = running_server.console_url
        page = await asyncio.to_thread(httpx.get, url, follow_redirects=True, timeout=SECONDS_MAX)

    assert (page.status_code, page.url.path) == (200, "/sign-in")


async def test_replaced_certificate_is_served_to_new_connections(folder: Path) -> None:
    async with coordinator(folder) as running_server:
        address = running_server.address
        before = await served_certificate(address)
        async with trypact.Client(address) as client:
            await client.ping()
            (folder / "server.pem").write_text("half written")
            assert await served_certificate(address) == before
            await asyncio.to_thread(write_certificates, folder, HOSTS)
            assert await served_certificate(address) != before
            # Open connections continue, and new ones accept the certificate.
            await client.ping()
        async with trypact.Client(address) as client:
            await client.ping()


async def test_client_needs_a_certificate_if_the_coordinator_names_an_authority(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with coordinator(folder, tls_client_ca=str(folder / "ca.pem")) as running_server:
        async with trypact.Client(running_server.address, request_timeout=0.5) as client:
            with pytest.raises(CoordinatorUnavailable):
                await client.ping()
        monkeypatch.setenv("TRYPACT_CLIENT_CERT", str(folder / "client.pem"))
        monkeypatch.setenv("TRYPACT_CLIENT_KEY", str(folder / "client.key"))
        async with trypact.Client(running_server.address) as client:
            assert await client.ping() > 0


async def test_http_server_uses_the_certificate_and_its_replacement(folder: Path) -> None:
    context = ssl.create_default_context(cafile=folder / "ca.pem")
    # Python's default context has this flag, so the certificate must pass its checks.
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    async with coordinator(folder, http_listen="127.0.0.1:0") as running_server:
        url = running_server.http_url
        address = url.removeprefix("https://")
        before = await served_certificate(address)
        await asyncio.to_thread(write_certificates, folder, HOSTS)

        # Even without a request, which no client would send after the certificate's expiry.
        async with asyncio.timeout(60):
            while await served_certificate(address) == before:
                pass
        async with httpx.AsyncClient(verify=context, timeout=SECONDS_MAX) as client:
            metrics = await client.get(f"{url}/metrics")
        remaining = re.search(
            r"^trypact_tls_certificate_remaining_seconds (\S+)$", metrics.text, re.MULTILINE
        )
        assert remaining is not None
        assert 364 <= float(remaining[1]) / 86_400 <= 365


def test_expired_certificate_has_no_time_left(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(certificates, "wall_clock_us", lambda: 0)
    write_certificates(tmp_path, HOSTS)

    expired = ServerCertificate(tmp_path / "server.pem", tmp_path / "server.key", print)

    assert expired.expires_at == 0


async def test_coordinator_with_tls_on_all_addresses_always_requires_a_token(folder: Path) -> None:
    async with coordinator(folder, listen="0.0.0.0:0") as running_server:
        port = running_server.address.rpartition(":")[2]
        credentials = grpc.ssl_channel_credentials((folder / "ca.pem").read_bytes())
        async with grpc.aio.secure_channel(f"127.0.0.1:{port}", credentials) as channel:
            stub: Any = initiator_pb2_grpc.TransactionServiceStub(channel)
            with pytest.raises(grpc.aio.AioRpcError) as rejected:
                await stub.Get(initiator_pb2.GetRequest(xid="x"))

    assert rejected.value.code() is grpc.StatusCode.UNAUTHENTICATED


async def test_missing_authority_file_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TRYPACT_CA", "/no/such/ca.pem")
    async with trypact.Client("127.0.0.1:7000") as client:
        with pytest.raises(InvalidRequest, match=r"TRYPACT_CA.*'/no/such/ca\.pem'"):
            await client.ping()


async def test_coordinator_verifies_the_certificate_of_a_participant(
    folder: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = tmp_path_factory.mktemp("other")
    write_certificates(other, HOSTS)
    monkeypatch.setenv("TRYPACT_PARTICIPANT_CERT", str(folder / "server.pem"))
    monkeypatch.setenv("TRYPACT_PARTICIPANT_KEY", str(folder / "server.key"))
    bank = Bank(sqlite_engine(folder / "bank.db"))
    branch = trypact.tcc("bank.freeze", {"amount": 1}, attempts=1)
    for authority, decision in ((folder, "confirm"), (other, "cancel")):
        async with (
            coordinator(folder, participants_ca=str(authority / "ca.pem")) as running_server,
            bank.participant.serve(coordinator=running_server.address, grace=0.1) as server,
            trypact.Client(running_server.address) as client,
        ):
            await server.wait_registered()
            await assume_responses(running_server.coordinator)
            with contextlib.suppress(trypact.TransactionFailed):
                await client.execute("order", [branch], xid="x")
            assert (await client.decision("x")).decision == decision

    assert [operation for operation, _ in bank.calls] == ["try", "confirm"]
    bank.engine.dispose()


async def test_certificate_with_a_foreign_key_is_rejected(folder: Path) -> None:
    with pytest.raises(BadSetting, match="tls-cert"):
        async with coordinator(folder, tls_key=str(folder / "client.key")):
            pass


def test_private_keys_are_readable_by_their_owner_only(folder: Path) -> None:
    for name in ("ca", "server", "client"):
        assert os.stat(folder / f"{name}.key").st_mode & 0o777 == 0o600


@pytest.mark.soak
async def test_coordinators_forward_requests_with_tls(folder: Path, postgres_url: str) -> None:
    async with (
        coordinator(folder, journal=postgres_url) as first,
        coordinator(folder, journal=postgres_url) as second,
        trypact.Client(first.address) as starting,
        trypact.Client(second.address, request_timeout=SECONDS_MAX) as asking,
    ):
        tx = starting.transaction("order", xid="17")
        await starting._perform_requests(tx._ensure_begun())

        assert (await asking.get("17")).decision is trypact.Decision.UNDECIDED
