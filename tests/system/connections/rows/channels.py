"""The gRPC and HTTP connections. All servers run in the process of the cell."""

import asyncio
import logging
import os
import shutil
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import structlog
import trypact
from msgspec.structs import replace
from trypact._participant.grpc.server import ParticipantServicer
from trypact._shared.protocol.certificate import ServerCertificate
from trypact.fence import sqlite_engine
from trypact.v1 import admin_pb2
from trypact_coordinator.bootstrap import RunningServer, running
from trypact_coordinator.cli.certificates import write_certificates
from trypact_coordinator.cli.connection import connected, poll
from trypact_coordinator.console.admin_api import AdminApi
from trypact_coordinator.server.monitoring import alerts
from trypact_coordinator.server.monitoring.webhook import Webhook
from trypact_coordinator.settings import Settings, http_instance
from trypact_shop.runtime.calls.rpc import channel_to

from tests.support.console import execute_until_stuck
from tests.support.harness import run_harness
from tests.support.http_participant import SECRET, Service, secret_of
from tests.support.servers.names import Endpoint, point
from tests.support.servers.postgres import PostgresServer
from tests.support.servers.process import free_address, free_port
from tests.support.servers.webhook import webhook_receiver
from tests.support.shop.keys import credentials
from tests.support.waiting import NEVER_STUCK_ATTEMPTS, last_for, until
from tests.support.world import Bank
from tests.system.connections.table import Connection, Fault, Row

NAME = "server.test"
ORDER = [trypact.tcc("bank.freeze", {"amount": 0})]
# Longer than the interval of heartbeats and alerts, and than a client tries to connect.
FAULT_S = 12.0
# By then, gRPC waits for 20 s between its attempts to resolve a name.
OUTAGE_S = 60.0
# For the next heartbeat or alert.
PERIODIC_WORK_S = 40.0


class Scene(Connection):
    """A server behind a host name, and the faults between it and its client.

    A row's function starts the servers, calls `serve`, and returns one unit of work.
    """

    def __init__(self, fault: Fault, folder: Path, stack: AsyncExitStack) -> None:
        self.fault, self.stack = fault, stack
        # For SQLite. Flushes to a busy disk would be most of the measured pause.
        in_memory = "/dev/shm" if os.path.isdir("/dev/shm") else folder
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=in_memory)))
        self.has_tls = fault is Fault.CERTIFICATES
        self.has_foreign = fault is Fault.OTHER_INSTALLATION
        self.server_files, self.client_files = folder / "server", folder / "client"
        self.run_work: Callable[[], Awaitable[object]]
        self.endpoint: Endpoint
        self._port = self._foreign_port = 0
        self._foreign_banks: list[Bank] = []
        self.on_new_server_files: Callable[[], None] = lambda: None
        self._write_server_files()
        self._copy_client_files()

    async def serve(self, address: str, foreign: str = "") -> str:
        """Return the address under which the client reaches a server."""
        self._port, self._foreign_port = _port_of(address), _port_of(foreign or ":0")
        self.endpoint = await self.stack.enter_async_context(Endpoint(NAME, self._port))
        return self.endpoint.address

    async def coordinator(self, *, tls: bool = False, **settings: Any) -> RunningServer:
        """Start a coordinator, by default with a new journal."""
        journal = f"sqlite:///{self.folder / f'journal-{free_port()}.db'}"
        if tls:
            settings |= {
                "tls_cert": str(self.server_files / "server.pem"),
                "tls_key": str(self.server_files / "server.key"),
                "tls_client_ca": str(self.server_files / "ca.pem"),
            }
            os.environ["TRYPACT_CA"] = str(self.client_files / "ca.pem")
            os.environ["TRYPACT_CLIENT_CERT"] = str(self.client_files / "client.pem")
            os.environ["TRYPACT_CLIENT_KEY"] = str(self.client_files / "client.key")
        settings = {
            "listen": free_address(),
            "journal": journal,
            "attempts_until_stuck": NEVER_STUCK_ATTEMPTS,
            **settings,
        }
        return await self.stack.enter_async_context(running(Settings(**settings)))

    def bank(self) -> Bank:
        return Bank(sqlite_engine(self.folder / f"bank-{free_port()}.db"))

    async def serve_bank(self, bank: Bank, coordinator: str, *listen: str, **options: Any) -> str:
        """Serve and register a participant; return its endpoint."""
        serving = bank.participant.serve(*listen, coordinator=coordinator, grace=0.1, **options)
        server = await self.stack.enter_async_context(serving)
        await server.wait_registered()
        return server.endpoint

    async def foreign_installation(self) -> tuple[str, str]:
        """Return the addresses of another coordinator and its bank, if the fault needs them."""
        if not self.has_foreign:
            return "", ""
        coordinator, bank = await self.coordinator(), self.bank()
        self._foreign_banks.append(bank)
        return coordinator.address, await self.serve_bank(bank, coordinator.address)

    async def named_coordinator(
        self, *, with_bank: bool = True, **settings: Any
    ) -> tuple[RunningServer, str]:
        """Start a coordinator; return it with the address that has the faults."""
        own = await self.coordinator(tls=self.has_tls, **settings)
        if with_bank:
            await self.serve_bank(self.bank(), own.address)
        foreign, _ = await self.foreign_installation()
        return own, await self.serve(own.address, foreign)

    async def work(self) -> None:
        await self.run_work()

    async def inject(self) -> None:
        endpoint = self.endpoint
        match self.fault:
            case Fault.HANG:
                endpoint.hang()
                await last_for(FAULT_S)
                await endpoint.move(self._port)
            case Fault.NEW_ADDRESS:
                await endpoint.close()
                await last_for(FAULT_S)
                await endpoint.move(self._port)
            case Fault.LONG_OUTAGE:
                # The name has no address meanwhile, like a service without pods.
                point(NAME, "#")
                await endpoint.close()
                await last_for(OUTAGE_S)
                await endpoint.move(self._port)
            case Fault.CERTIFICATES:
                await asyncio.to_thread(self._write_server_files)
                self.on_new_server_files()
                endpoint.proxy.close_connections()
                await last_for(FAULT_S)
                self._copy_client_files()
            case _:
                endpoint.proxy.target = self._foreign_port
                endpoint.proxy.close_connections()
                await last_for(FAULT_S)
                # The connections to the other installation stay open.
                endpoint.proxy.target = self._port

    async def check(self) -> None:
        assert [bank.calls for bank in self._foreign_banks if bank.calls] == []

    def _write_server_files(self) -> None:
        """Write certificates of a new authority."""
        (self.server_files / "ca.key").unlink(missing_ok=True)
        write_certificates(self.server_files, (NAME, "127.0.0.1"))

    def _copy_client_files(self) -> None:
        shutil.copytree(self.server_files, self.client_files, dirs_exist_ok=True)


Work = Callable[[], Awaitable[object]]


def _port_of(address: str) -> int:
    return int(address.rpartition(":")[2])


async def async_client(scene: Scene) -> Work:
    _, address = await scene.named_coordinator()
    scene.concurrency = 4
    client = await scene.stack.enter_async_context(trypact.Client(address))
    return partial(client.execute, "order", ORDER)


async def sync_client(scene: Scene) -> Work:
    _, address = await scene.named_coordinator()
    scene.concurrency = 4
    client = scene.stack.enter_context(trypact.SyncClient(address))
    return partial(asyncio.to_thread, client.execute, "order", ORDER)


async def console(scene: Scene) -> Work:
    _, address = await scene.named_coordinator(with_bank=False)
    api = AdminApi(address)
    scene.stack.push_async_callback(api.close)
    return partial(api.call, admin_pb2.ListCausesRequest())


async def watching_command(scene: Scene) -> Work:
    _, address = await scene.named_coordinator(with_bank=False)
    remote = scene.stack.enter_context(connected(address, 10_000, logging.getLogger("trypact.cli")))

    def watch() -> None:
        assert poll(remote, admin_pb2.ListCausesRequest(), "failed") is not None

    return partial(asyncio.to_thread, watch)


async def registration(scene: Scene) -> Work:
    own, address = await scene.named_coordinator(with_bank=False)
    await scene.serve_bank(scene.bank(), address)

    def renewed_at() -> int:
        (view,) = own.coordinator.registry.overview()
        return view.instances[0].renewed_at

    async def next_heartbeat() -> None:
        before = renewed_at()
        await until(lambda: renewed_at() > before, seconds_max=PERIODIC_WORK_S, period_s=0.05)

    return next_heartbeat


async def participant(scene: Scene, *, has_stream: bool) -> Work:
    if not has_stream:
        del ParticipantServicer.CallStream
        logging.getLogger("grpc").setLevel(logging.CRITICAL)
    _, foreign = await scene.foreign_installation()
    own = await scene.coordinator(participants_ca=str(scene.client_files / "ca.pem"), insecure=True)
    if scene.has_tls:
        os.environ["TRYPACT_PARTICIPANT_CERT"] = str(scene.server_files / "server.pem")
        os.environ["TRYPACT_PARTICIPANT_KEY"] = str(scene.server_files / "server.key")
    listen = free_address()
    advertise = await scene.serve(listen, foreign)
    await scene.serve_bank(scene.bank(), own.address, listen, advertise=advertise)
    scene.concurrency = 4
    client = await scene.stack.enter_async_context(trypact.Client(own.address))
    # The back-off of a transaction's own retries is no property of the connection.
    branches = [trypact.tcc("bank.freeze", {"amount": 0}, attempts=1)]
    return partial(client.execute, "order", branches, wait_until="decided")


async def http_participant(scene: Scene) -> Work:
    service = await scene.stack.enter_async_context(
        Service(certificates=scene.server_files if scene.has_tls else None)
    )
    scene.on_new_server_files = service.load_certificates
    foreign = await scene.stack.enter_async_context(Service(secret_of("foreign")))
    own = await scene.coordinator(participants_ca=str(scene.client_files / "ca.pem"), insecure=True)
    address = await scene.serve(f":{service.port}", f":{foreign.port}")
    url = f"http{'s' * scene.has_tls}://{address}/trypact"
    instance = replace(http_instance("limits", url, ["use:tcc"], (), (), ()), call_keys=(SECRET,))
    await own.coordinator.registry.register_url(instance)
    scene.concurrency = 4
    client = await scene.stack.enter_async_context(trypact.Client(own.address))
    branches = [trypact.tcc("limits.use", {}, attempts=1)]
    return partial(client.execute, "order", branches, wait_until="decided")


async def other_coordinator(scene: Scene) -> Work:
    database = await asyncio.to_thread(PostgresServer)
    scene.stack.callback(database.remove)
    journal = database.create_database()
    foreign, _ = await scene.foreign_installation()
    listen = free_address()
    advertise = await scene.serve(listen, foreign)
    start = partial(scene.coordinator, tls=scene.has_tls, journal=journal)
    await start(listen=listen, advertise=advertise)
    asked = await start()
    starting, asking = [
        await scene.stack.enter_async_context(trypact.Client(each, request_timeout=5.0))
        for each in (listen, asked.address)
    ]

    async def forwarded_request() -> None:
        tx = starting.transaction("order")
        await starting._perform_requests(tx._ensure_begun())
        assert (await asking.get(tx.xid)).decision is trypact.Decision.UNDECIDED

    return forwarded_request


async def webhook(scene: Scene) -> Work:
    context = None
    if scene.has_tls:
        files = scene.server_files / "server.pem", scene.server_files / "server.key"
        certificate = ServerCertificate(*files, print)
        context = certificate.http_context()
        scene.on_new_server_files = partial(certificate.refresh, context)
        os.environ["SSL_CERT_FILE"] = str(scene.client_files / "ca.pem")
    os.environ["no_proxy"] = NAME
    receiver = scene.stack.enter_context(webhook_receiver(context))
    address = await scene.serve(receiver.url.split("/")[2])
    harness = await scene.stack.enter_async_context(run_harness())
    await execute_until_stuck(harness, "x")
    # Each check sends a notification.
    alerts.SEND_INTERVAL_US = alerts.REPEAT_AFTER_US = 0
    coordinator, hook = harness.coordinator, Webhook(f"http{'s' * scene.has_tls}://{address}/")
    sender = alerts.Alerts(coordinator._journal.objects, coordinator, coordinator.clock, hook, "")
    sender.start()
    return partial(until, receiver.take_all, seconds_max=PERIODIC_WORK_S, period_s=0.05)


async def shop_query(scene: Scene) -> Work:
    server = await scene.stack.enter_async_context(scene.bank().participant.serve(grace=0.1))
    os.environ["TRYPACT_SHOP_ORDER"] = await scene.serve(server.endpoint)
    os.environ["TRYPACT_SHOP_CREDENTIALS"] = str(credentials())
    channel: Any = await scene.stack.enter_async_context(channel_to("order", caller="payment"))
    return partial(channel.unary_unary("/grpc.health.v1.Health/Check", None, None), b"", 5.0)


def _log_to_standard_library() -> None:
    structlog.configure(
        processors=[structlog.processors.KeyValueRenderer()],
        logger_factory=lambda *_: logging.getLogger("trypact.coordinator"),
    )


_AT = rf"at \S*{NAME}:\d+ cannot be reached: "
CAUSES: Mapping[Fault, str] = {
    Fault.HANG: f"{_AT}it does not respond",
    Fault.NEW_ADDRESS: f"{_AT}.*Connection refused",
    Fault.LONG_OUTAGE: f"{_AT}its host name cannot be resolved",
    Fault.CERTIFICATES: f"{_AT}its certificate is signed by an unknown authority",
    Fault.OTHER_INSTALLATION: f"{_AT}the (coordinator belongs to the installation|call key is)",
}
_NO_REPLICA = {Fault.READ_ONLY: "The server is no database, so it has no read-only replica."}


def row(
    name: str,
    prepare: Callable[[Scene], Awaitable[Work]],
    causes: Mapping[Fault, str] = CAUSES,
    reasons: Mapping[Fault, str] | None = None,
    **more: Any,
) -> Row:
    @asynccontextmanager
    async def start(fault: Fault, folder: Path) -> AsyncIterator[Connection]:
        _log_to_standard_library()
        async with AsyncExitStack() as stack:
            scene = Scene(fault, folder, stack)
            scene.run_work = await prepare(scene)
            yield scene

    reasons = {**_NO_REPLICA, **(reasons or {})}
    applying = {fault: cause for fault, cause in causes.items() if fault not in reasons}
    return Row(name, start, applying, reasons, **more)


_ALERT = "alert not sent.*"
_URL = "(?=.*calls to a URL fail).*why=."
ROWS = [
    row("Client", async_client, sample=[Fault.CERTIFICATES]),
    row("SyncClient", sync_client, sample=[Fault.OTHER_INSTALLATION]),
    row("registration", registration),
    row("CallStream", partial(participant, has_stream=True)),
    row("unary calls to a participant", partial(participant, has_stream=False)),
    row(
        "HTTP calls to a participant",
        http_participant,
        {
            Fault.HANG: f"{_URL}no answer within",
            Fault.NEW_ADDRESS: f"{_URL}.*Connection refused",
            Fault.LONG_OUTAGE: f"{_URL}its host name cannot be resolved",
            Fault.CERTIFICATES: f"{_URL}its certificate is signed by an unknown authority",
            Fault.OTHER_INSTALLATION: f"{_URL}HTTP 401",
        },
    ),
    row("coordinator to coordinator", other_coordinator, programs=["postgres"]),
    row("console", console),
    row("tx watch", watching_command),
    row(
        "webhook",
        webhook,
        {
            Fault.HANG: f"timed out.*{_ALERT}",
            Fault.NEW_ADDRESS: f"Connection refused.*{_ALERT}",
            Fault.LONG_OUTAGE: f"(resolution|not known|No address).*{_ALERT}",
            Fault.CERTIFICATES: f"certificate verify failed.*{_ALERT}",
        },
        {Fault.OTHER_INSTALLATION: "The receiver is no part of an installation."},
    ),
    row(
        "queries of the shop",
        shop_query,
        reasons={
            Fault.CERTIFICATES: "The services of the sample application use no TLS.",
            Fault.OTHER_INSTALLATION: "The queries of the sample application carry no identity.",
        },
    ),
]
