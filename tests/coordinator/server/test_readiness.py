"""A coordinator that cannot work rejects requests, shows the cause, and resumes by itself."""

import asyncio
import contextlib
import re
import sqlite3
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import grpc
import httpx
import psycopg
import pytest
import trypact
from grpc_health.v1 import health_pb2, health_pb2_grpc
from msgspec.structs import replace
from trypact import tcc
from trypact._enums import Kind
from trypact._participant.registration import Registration, registration_request
from trypact.v1 import initiator_pb2, initiator_pb2_grpc, registry_pb2
from trypact_coordinator.bootstrap import running
from trypact_coordinator.runtime.cluster import membership
from trypact_coordinator.server.access import FORWARDED
from trypact_coordinator.server.execute_stream import ExecuteStream
from trypact_coordinator.settings import load_settings

from tests.support.cli import run
from tests.support.console import overview_of
from tests.support.harness import SETTINGS, Error, Harness, branch, refused, run_harness
from tests.support.scripted_participant import ScriptedParticipant
from tests.support.servers.postgres import PostgresServer
from tests.support.servers.process import BIN, ServerProcess, free_address
from tests.support.servers.proxy import Proxy
from tests.support.shared_store import SharedStore
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.long

SERVING = health_pb2.HealthCheckResponse.SERVING
Fault = Callable[[], contextlib.AbstractAsyncContextManager[None]]


async def until_health_is(channel: grpc.aio.Channel, *, serving: bool) -> None:
    watch = health_pb2_grpc.HealthStub(channel).Watch(health_pb2.HealthCheckRequest())
    async with asyncio.timeout(SECONDS_MAX):
        async for response in watch:
            if (response.status == SERVING) == serving:
                watch.cancel()
                return


async def metric(url: str, name: str) -> float | None:
    page = await asyncio.to_thread(httpx.get, f"{url}/metrics", timeout=SECONDS_MAX)
    found = re.search(rf"^{name} (.*)$", page.text, re.MULTILINE)
    return float(found[1]) if found else None


async def until_lacks_participants(url: str, value: int) -> None:
    async with asyncio.timeout(SECONDS_MAX):
        while await metric(url, "trypact_coordinator_lacks_participants") != value:
            pass


async def probes(url: str) -> list[int]:
    async with httpx.AsyncClient(base_url=url, timeout=SECONDS_MAX) as http:
        return [(await http.get(path)).status_code for path in ("/healthz", "/readyz")]


async def assert_rejects_and_resumes(journal: str, fault: Fault, problem: str) -> None:
    flags = {"journal": journal, "listen": "127.0.0.1:0", "http_listen": "127.0.0.1:0"}
    settings = load_settings({**flags, "admin_socket": "off"}, {})
    async with running(settings) as server, ScriptedParticipant() as participant:
        harness = Harness(server.server, server.coordinator, participant)
        async with harness.channel, trypact.Client(server.address, request_timeout=90) as client:
            await client.decision("before", cancel_if_unknown=True)
            stream = harness.transactions.ExecuteStream()
            async with fault():
                retrying = asyncio.create_task(client.decision("during", cancel_if_unknown=True))
                for waiting in (harness.begin, stream.read):
                    with refused("UNAVAILABLE", "JOURNAL_UNAVAILABLE"):
                        await waiting()
                # On a busy machine, a late renewal can have caused these errors already.
                async with asyncio.timeout(2 * SECONDS_MAX):
                    with refused("UNAVAILABLE", "JOURNAL_UNAVAILABLE"):
                        while True:
                            await harness.registry.Renew(registry_pb2.RenewRequest(participant="a"))
                    await until_health_is(harness.channel, serving=False)
                    while await probes(server.http_url) != [200, 503]:
                        pass
                    while problem not in (await run("cluster", server=server.address)).out:
                        pass
                    while "is not ready It cannot" not in await overview_of(server.address):
                        pass
            await until_health_is(harness.channel, serving=True)
            assert (await retrying).decision is trypact.Decision.CANCEL
        assert not server.coordinator.fatal.done()


async def test_coordinator_rejects_requests_until_it_can_write_again(
    tmp_path: Path, postgres_server: PostgresServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(membership, "_SLOW_COMMIT_LEASES", 3)
    locked, broken = postgres_server.borrow_database(), postgres_server.borrow_database()

    @contextlib.asynccontextmanager
    async def lock_sqlite() -> AsyncIterator[None]:
        with contextlib.closing(
            sqlite3.connect(tmp_path / "journal.db", timeout=SECONDS_MAX)
        ) as other:
            other.execute("BEGIN IMMEDIATE")
            yield

    @contextlib.asynccontextmanager
    async def lock_table() -> AsyncIterator[None]:
        async with await psycopg.AsyncConnection.connect(locked) as other:
            await other.execute("LOCK TABLE transactions IN SHARE MODE")
            yield

    @contextlib.asynccontextmanager
    async def fail_batches() -> AsyncIterator[None]:
        async with await psycopg.AsyncConnection.connect(broken, autocommit=True) as other:
            await other.execute("ALTER TABLE transactions RENAME write_id TO hidden")
            yield
            await other.execute("ALTER TABLE transactions RENAME hidden TO write_id")

    await asyncio.gather(
        assert_rejects_and_resumes(
            f"sqlite:///{tmp_path}/journal.db", lock_sqlite, "not ready: cannot write"
        ),
        assert_rejects_and_resumes(locked, lock_table, "not ready: cannot"),
        assert_rejects_and_resumes(broken, fail_batches, "not ready: cannot"),
    )
    for url in (locked, broken):
        postgres_server.return_database(url)


@pytest.mark.parametrize("earlier_replies", [0, 1])
async def test_stream_ends_with_its_status_when_readiness_ends_during_a_write(
    earlier_replies: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    serve = ExecuteStream.serve

    async def serve_until_fault(stream: ExecuteStream, requests: Any) -> AsyncIterator[Any]:
        responses: Any = serve(stream, requests)
        async with contextlib.aclosing(responses):
            for _ in range(earlier_replies):
                yield await anext(responses)
            response = await anext(responses)
            readiness = harness.coordinator.readiness
            monkeypatch.setattr(readiness, "_lease_problem", lambda: "cannot renew its lease")
            # The interruption arrives at the next suspension, which is the write of this response.
            readiness._check()
            yield response

    monkeypatch.setattr(ExecuteStream, "serve", serve_until_fault)
    request = initiator_pb2.ExecuteStreamRequest()
    request.items.add(id=1)
    async with run_harness() as harness:
        stream = harness.transactions.ExecuteStream()
        for _ in range(earlier_replies):
            await stream.write(request)
            await stream.read()
        await stream.write(request)
        with refused("UNAVAILABLE", "JOURNAL_UNAVAILABLE"):
            async with asyncio.timeout(SECONDS_MAX):
                await stream.read()
                await stream.read()


@pytest.mark.soak
async def test_heartbeats_move_to_another_coordinator_behind_one_address(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    store = SharedStore()
    settings = replace(SETTINGS, heartbeat_interval_ms=50, lease_ms=500)
    async with (
        run_harness(store, settings=settings, name="first", registers=False) as first,
        run_harness(registers=False) as second,
        Proxy(int(first.server.address.rpartition(":")[2])) as balancer,
    ):
        request = registration_request("stock", "1", first.participant.endpoint, {"a": [Kind.TCC]})
        registration = Registration(f"127.0.0.1:{balancer.port}", request)
        registration.start()
        await registration.registered.wait()
        balancer.target = int(second.server.address.rpartition(":")[2])

        cluster = first.coordinator._journal.cluster
        monkeypatch.setattr(cluster, "renew", lambda health: asyncio.Event().wait())
        async with asyncio.timeout(SECONDS_MAX):
            listing = registry_pb2.ListParticipantsRequest()
            while not (await second.registry.ListParticipants(listing)).participants:
                pass
        await registration.stop()


@contextlib.asynccontextmanager
async def other_database_between_terms(
    coordinator: ServerProcess, proxy: Proxy, url: str, http_url: str
) -> AsyncIterator[None]:
    """Let the journal's address lead to another server, until the next term has rejected it."""

    def redirect() -> None:
        coordinator.wait_for("hands its transactions over")
        original, proxy.target = proxy.target, other.port
        coordinator.wait_for("has no journal now.*the next term cannot begin")
        assert asyncio.run(probes(http_url)) == [200, 503]
        proxy.target = original

    other = await asyncio.to_thread(PostgresServer)
    try:
        await asyncio.to_thread(other.execute, f"CREATE DATABASE {url.rpartition('/')[2]}")
        redirecting = asyncio.create_task(asyncio.to_thread(redirect))
        yield
        await redirecting
    finally:
        other.remove()


async def assert_not_ready_when_it_cannot_forward(address: str) -> None:
    """A forwarded request is not forwarded again. HELD_ELSEWHERE would keep its client here."""
    request = initiator_pb2.ExecuteRequest(
        begin={"xid": "new", "name": "order"}, branches=[branch(action="stock.reserve")]
    )
    async with grpc.aio.insecure_channel(address) as channel, asyncio.timeout(SECONDS_MAX):
        execute = initiator_pb2_grpc.TransactionServiceStub(channel).Execute
        while True:
            with pytest.raises(grpc.aio.AioRpcError) as raised:
                await execute(request, metadata=((FORWARDED, "1"),))
            # On a busy machine, a late renewal of the lease causes other errors for a while.
            if "cannot forward" in str(raised.value.details()):
                break
    assert Error(raised.value).reason == "NOT_READY"


@pytest.mark.soak
@pytest.mark.processes
async def test_coordinator_hands_over_until_it_reaches_the_participant(
    tmp_path: Path, postgres_server: PostgresServer, postgres_url: str
) -> None:
    """The participant's address is a relative path, which exists for one coordinator only."""
    async with contextlib.AsyncExitStack() as stack:
        journal = await stack.enter_async_context(Proxy(postgres_server.port))
        participant = await stack.enter_async_context(ScriptedParticipant())
        proxy = await stack.enter_async_context(Proxy(int(participant.endpoint.split(":")[1])))
        cut, healthy = addresses = [free_address(), free_address()]
        metrics = {address: free_address() for address in addresses}
        processes = []
        for address, url in ((cut, journal.url(postgres_url)), (healthy, postgres_url)):
            folder = tmp_path / address[-5:]
            folder.mkdir()
            options = (
                "--lease",
                "2s",
                "--http-listen",
                metrics[address],
                "--participant-endpoints",
                "unix:stock",
            )
            command = [BIN / "trypact", "serve", "--listen", address, "--journal", url]
            processes.append(ServerProcess([*command, *options], folder=folder))
            stack.callback(processes[-1].kill)
        for process in processes:
            await asyncio.to_thread(process.wait_for, "listening on")
        reachable = tmp_path / healthy[-5:] / "stock"
        stack.callback((await asyncio.start_unix_server(proxy._serve, reachable)).close)
        request = registration_request("stock", "1", "unix:stock", {"reserve": [Kind.TCC]})
        registration = Registration(healthy, request)
        registration.start()
        stack.push_async_callback(registration.stop)
        await registration.registered.wait()
        client = await stack.enter_async_context(
            trypact.Client(f"{cut},{healthy}", request_timeout=90)
        )
        client._rpc_client.routes._routes.sort(key=lambda route: route.address != cut)

        http_url = f"http://{metrics[cut]}"
        async with other_database_between_terms(processes[0], journal, postgres_url, http_url):
            assert (await client.execute("order", [tcc("stock.reserve")])).confirmed

        async with asyncio.timeout(SECONDS_MAX):
            while await probes(http_url) != [200, 200]:
                pass
        await until_lacks_participants(http_url, 1)
        async with trypact.Client(cut, request_timeout=90) as only_cut:
            assert (await only_cut.execute("order", [tcc("stock.reserve")])).confirmed
            async with only_cut.transaction("order") as tx:
                await tx.try_("stock.reserve")
        await assert_not_ready_when_it_cannot_forward(cut)
        assert await metric(http_url, "trypact_transactions_started_total") == 0
        (tmp_path / cut[-5:] / "stock").symlink_to(reachable)
        await until_lacks_participants(http_url, 0)
        assert not any(process.has_ended for process in processes)
