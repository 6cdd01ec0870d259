"""Each caller names the real remedy for each mistake in the settings of a connection."""

import asyncio
import shutil
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import NamedTuple

import grpc
import pytest
import trypact
from trypact._client import rpc
from trypact._shared.protocol.certificate import ClientTls, ServerCertificate
from trypact.v1 import admin_pb2
from trypact_coordinator.admin_client import AdminApiError
from trypact_coordinator.cli import certificates
from trypact_coordinator.cli.connection import call, connected
from trypact_coordinator.cli.errors import CommandError
from trypact_coordinator.console.admin_api import AdminApi
from trypact_coordinator.core.events import TimerFired, Unknown
from trypact_coordinator.core.transaction import Operation
from trypact_coordinator.transport.grpc import GrpcTransport

from tests.coordinator.server.scenario import STOCK, Scenario
from tests.support.transport import a_call, send
from tests.timeouts import lengthen_connections

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def _patient_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep an attempt to connect from timing out before it shows the mistake."""
    lengthen_connections(monkeypatch)


class Mistake(NamedTuple):
    """The address of a server, and the folders with the client's authority and certificate."""

    address: str
    authority: str
    certificate: str
    remedy: str


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folders `own`, `foreign`, and `expired` with the authority of `own`."""
    folder = tmp_path_factory.mktemp("certificates")
    for name in ("own", "foreign"):
        certificates.write_certificates(folder / name, ("localhost",))
    shutil.copytree(folder / "own", folder / "expired")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(certificates, "wall_clock_us", lambda: 10**15)
        certificates.write_certificates(folder / "expired", ("localhost",))
    return folder


@pytest.fixture
async def ports(files: Path) -> AsyncIterator[dict[str, int]]:
    """The ports of a gRPC server without services."""
    server = grpc.aio.server()
    ports = {"plain": server.add_insecure_port("127.0.0.1:0")}
    for name, folder, client_authority in (
        ("tls", files / "own", None),
        ("mutual", files / "own", files / "own/ca.pem"),
        ("expired", files / "expired", None),
    ):
        pair = folder / "server.pem", folder / "server.key"
        credentials = ServerCertificate(*pair, print, client_authority).credentials()
        ports[name] = server.add_secure_port("127.0.0.1:0", credentials)
    await server.start()
    yield ports
    await server.stop(None)


async def client_error(address: str) -> str:
    async with trypact.Client(address) as client:
        with pytest.raises(trypact.CoordinatorUnavailable) as raised:
            await client.ping()
    assert address in str(raised.value)
    return str(raised.value)


async def sync_client_error(address: str) -> str:
    with (
        trypact.SyncClient(address) as client,
        pytest.raises(trypact.CoordinatorUnavailable) as raised,
    ):
        await asyncio.to_thread(client.ping)
    assert address in str(raised.value)
    return str(raised.value)


async def command_error(address: str) -> str:
    with connected(address, 60_000) as remote, pytest.raises(CommandError) as raised:
        request = admin_pb2.GetActivityRequest()
        await asyncio.to_thread(call, remote, request, "failed")
    return raised.value.fix


async def console_error(address: str) -> str:
    async with AsyncExitStack() as stack:
        api = AdminApi(address)
        stack.push_async_callback(api.close)
        with pytest.raises(AdminApiError) as raised:
            await api.activity()
    return str(raised.value)


@pytest.mark.one_case
@pytest.mark.parametrize(
    "mistake",
    [
        Mistake("localhost:{tls}", "", "", "set TRYPACT_CA to the authority of"),
        Mistake("localhost:{plain}", "own", "", "unset TRYPACT_CA"),
        Mistake("localhost:{tls}", "foreign", "", "set TRYPACT_CA to the authority that signed"),
        Mistake("127.0.0.1:{tls}", "own", "", "use a host name of its --tls-cert"),
        Mistake("localhost:{expired}", "own", "", "renew its --tls-cert"),
        Mistake("localhost:{mutual}", "own", "", "set TRYPACT_CLIENT_CERT"),
        Mistake("localhost:{mutual}", "own", "expired", "renew TRYPACT_CLIENT_CERT"),
        Mistake("localhost:{mutual}", "own", "foreign", "signed by the authority of --tls-client"),
        Mistake("no..name:7000", "", "", "correct the host name"),
        Mistake("127.0.0.1:1", "", "", "address"),
    ],
    ids=lambda mistake: mistake.remedy,
)
async def test_callers_of_the_coordinator_name_the_remedy(
    mistake: Mistake, files: Path, ports: dict[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rpc, "CONNECT_TIMEOUT_S", 0.0)
    if mistake.authority:
        monkeypatch.setenv("TRYPACT_CA", str(files / mistake.authority / "ca.pem"))
    if mistake.certificate:
        monkeypatch.setenv("TRYPACT_CLIENT_CERT", str(files / mistake.certificate / "client.pem"))
        monkeypatch.setenv("TRYPACT_CLIENT_KEY", str(files / mistake.certificate / "client.key"))
    address = mistake.address.format(**ports)

    for error_of in (client_error, sync_client_error, command_error, console_error):
        assert mistake.remedy.lower() in (await error_of(address)).lower()


@pytest.mark.one_case
@pytest.mark.parametrize(
    "mistake",
    [
        Mistake("localhost:{tls}", "", "", "register its endpoint with the prefix `tls:`"),
        Mistake("tls:localhost:{plain}", "own", "", "without the prefix `tls:`"),
        Mistake("tls:localhost:{tls}", "", "", "set --participants-ca"),
        Mistake("tls:127.0.0.1:{tls}", "own", "", "register a host name of its certificate"),
        Mistake("tls:localhost:{expired}", "own", "", "renew its certificate"),
        Mistake("no..name:7000", "", "", "a host name that the coordinator can resolve"),
        Mistake("127.0.0.1:1", "", "", "start inventory"),
    ],
    ids=lambda mistake: mistake.remedy,
)
async def test_explain_names_the_remedy_for_the_connection_to_a_participant(
    mistake: Mistake, files: Path, ports: dict[str, int]
) -> None:
    authority = ClientTls(str(files / "own/ca.pem") if mistake.authority else "")

    transport = GrpcTransport(authority=authority)
    answer = await send(transport, mistake.address.format(**ports), a_call())
    await transport.close()
    assert isinstance(answer, Unknown)
    assert not answer.responded
    scenario = Scenario(STOCK).answers("stock", Operation.TRY, answer, 1)
    scenario.now = scenario.tx.branches[0].due_at
    scenario.apply(TimerFired()).answers("stock", Operation.TRY, answer, 1)
    advice = scenario.explain_after(1).partition("What to do:")[2]

    assert mistake.remedy.lower() in advice.lower()


def test_client_keeps_its_files_while_the_new_ones_are_invalid(files: Path, tmp_path: Path) -> None:
    shutil.copytree(files / "own", tmp_path, dirs_exist_ok=True)
    names = [str(tmp_path / name) for name in ("ca.pem", "client.pem", "client.key")]
    tls, logged = ClientTls(*names), list[str]()
    tls.credentials(logged.append)

    shutil.copy(files / "foreign/client.key", tmp_path)
    for _ in range(2):
        tls.credentials(logged.append)

    assert len(logged) == 1
    with pytest.raises(OSError, match=r"client\.key' is not the key of a certificate"):
        ClientTls(*names).credentials(logged.append)
