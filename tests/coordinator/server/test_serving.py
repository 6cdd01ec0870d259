"""The gRPC server: listen addresses, health, reflection, limits, and error statuses."""

import asyncio
import socket
import struct
from typing import Any

import grpc
import pytest
import structlog
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc
from msgspec.structs import replace
from trypact._shared.protocol.ids import uuid7
from trypact.v1 import admin_pb2, initiator_pb2
from trypact_coordinator.core.errors import CannotListen, InvariantViolated, NotLoopback, Overloaded
from trypact_coordinator.journal.memory import MemoryJournal
from trypact_coordinator.runtime.clock import JournalClock
from trypact_coordinator.runtime.coordinator import Coordinator
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.server.grpc_server import RECEIVE_WINDOW_BYTES, SERVICES, Server
from trypact_coordinator.server.listen_address import split_address
from trypact_coordinator.transport.grpc import GrpcTransport

from tests.support.harness import (
    MESSAGE,
    POLICY,
    Error,
    Harness,
    branch,
    refused,
    run_harness,
)
from tests.support.scripted_participant import ScriptedParticipant, hangs
from tests.support.waiting import NEVER_STUCK_ATTEMPTS

SERVING, NOT_SERVING = 1, 2
# HTTP/2 setting (RFC 9113, 6.5.2): the receive window of a new stream.
INITIAL_WINDOW_SIZE = 4


def new_coordinator() -> Coordinator:
    return Coordinator(
        MemoryJournal(), GrpcTransport(), uuid7(), JournalClock(), POLICY, RuntimeSettings()
    )


def make_server(listen: str, *, insecure: bool = False) -> Server:
    return Server(new_coordinator(), listen, insecure=insecure, rpcs_max=10)


async def health(channel: grpc.aio.Channel, service: str = "") -> int:
    request = health_pb2.HealthCheckRequest(service=service)
    answer = await health_pb2_grpc.HealthStub(channel).Check(request)
    return int(answer.status)


# ---------------------------------------------------------------- listen addresses


async def test_server_reports_port_in_use() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]

        with pytest.raises(CannotListen, match="another process uses this address"):
            make_server(f"127.0.0.1:{port}")


async def test_second_server_cannot_share_the_port(harness: Harness) -> None:
    with pytest.raises(CannotListen, match="another process uses this address"):
        make_server(harness.server.address)


@pytest.mark.parametrize("listen", ["0.0.0.0:0", "[::]:0", "192.0.2.1:7000"])
async def test_server_rejects_non_loopback_address_by_default(listen: str) -> None:
    with pytest.raises(NotLoopback, match="pass --insecure"):
        make_server(listen)


@pytest.mark.parametrize(
    "listen", ["127.0.0.1:0", pytest.param("127.0.0.2:0", marks=pytest.mark.linux), "localhost:0"]
)
async def test_server_accepts_loopback_addresses(listen: str) -> None:
    server = make_server(listen)

    assert split_address(server.address)[1] > 0
    await server.stop(0)


def test_split_address_accepts_ipv6() -> None:
    assert split_address("[::1]:7000") == ("::1", 7000)


async def test_insecure_server_accepts_non_loopback_address() -> None:
    server = make_server("0.0.0.0:0", insecure=True)

    assert server.address.startswith("0.0.0.0:")
    await server.stop(0)


@pytest.mark.parametrize(
    "listen", ["", "7000", ":7000", "localhost", "127.0.0.1:", "127.0.0.1:x", "h:65536", "::1:7000"]
)
async def test_server_rejects_invalid_address(listen: str) -> None:
    with pytest.raises(CannotListen, match="is not a valid address"):
        make_server(listen)


async def test_server_reports_address_of_another_machine() -> None:
    with pytest.raises(CannotListen, match="Cannot assign requested address"):
        make_server("192.0.2.1:0", insecure=True)


# ---------------------------------------------------------------- receive window


async def test_server_announces_its_receive_window(harness: Harness) -> None:
    host, port = split_address(harness.server.address)
    reader, writer = await asyncio.open_connection(host, port)
    # The client preface with empty settings. The server's settings are its first frame.
    writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes((0, 0, 0, 4, 0, 0, 0, 0, 0)))
    head = await reader.readexactly(9)
    body = await reader.readexactly(int.from_bytes(head[:3], "big"))
    writer.close()
    settings = dict(struct.iter_unpack(">HI", body))
    assert settings[INITIAL_WINDOW_SIZE] == RECEIVE_WINDOW_BYTES


# ---------------------------------------------------------------- starting and stopping


async def test_server_rejects_calls_until_coordinator_has_started() -> None:
    coordinator = new_coordinator()
    server = Server(coordinator, "127.0.0.1:0", insecure=False, rpcs_max=10)
    await server.start()
    async with grpc.aio.insecure_channel(server.address) as channel:
        assert await health(channel) == NOT_SERVING
        listing = channel.unary_unary("/trypact.v1.AdminService/ListTransactions")
        with refused("UNAVAILABLE", "STARTING"):
            await listing(b"")

        await coordinator.start("test")
        await server.open()

        assert {await health(channel, service) for service in ("", *SERVICES)} == {SERVING}
        await listing(b"")
        await server.drain()
        assert await health(channel) == NOT_SERVING
        await listing(b"")
    await coordinator.stop(0)
    await server.stop(0)


async def test_shutdown_answers_waiting_callers_with_unavailable(harness: Harness) -> None:
    await harness.begin()
    waiting = asyncio.ensure_future(harness.transactions.Wait(initiator_pb2.WaitRequest(xid="x")))
    # The idle transaction is in memory only while a caller waits for it.
    while not len(harness.coordinator):  # noqa: ASYNC110 - there is no event to wait for
        await asyncio.sleep(0)

    await harness.coordinator.stop(0)

    with refused("UNAVAILABLE", "SHUTTING_DOWN"):
        await waiting


async def test_in_flight_transactions_resume_after_restart() -> None:
    journal = MemoryJournal()
    async with ScriptedParticipant() as participant:
        async with run_harness(journal.store) as harness:
            await harness.register(participant.endpoint)
            participant.on("b", "Confirm", hangs())
            await harness.execute(branch(), wait_until=2, timeout_ms=60_000)
            await participant.called("b", "Confirm")
        participant.on("b", "Confirm")
        policy = replace(POLICY, attempts_until_stuck=NEVER_STUCK_ATTEMPTS)
        async with run_harness(journal.store, policy=policy) as harness:
            await harness.register(participant.endpoint)
            waited = await harness.transactions.Wait(initiator_pb2.WaitRequest(xid="x"))

    assert waited.outcome.state == 4


# ---------------------------------------------------------------- reflection


async def test_reflection_lists_the_services(harness: Harness) -> None:
    stub: Any = reflection_pb2_grpc.ServerReflectionStub(harness.channel)

    async def ask() -> Any:
        yield reflection_pb2.ServerReflectionRequest(list_services="")

    [answer] = [answer async for answer in stub.ServerReflectionInfo(ask())]

    names = {service.name for service in answer.list_services_response.service}
    assert names >= {*SERVICES, "grpc.health.v1.Health"}


# ---------------------------------------------------------------- errors and limits


async def test_undecodable_request_is_rejected(harness: Harness) -> None:
    with refused("INVALID_ARGUMENT", "INVALID_ARGUMENT") as errors:
        await harness.channel.unary_unary("/trypact.v1.TransactionService/Get")(b"\xff\xff")

    assert errors[0].fields == ["request"]


async def test_unknown_method_is_unimplemented(harness: Harness) -> None:
    with refused("UNIMPLEMENTED", ""):
        await harness.channel.unary_unary("/trypact.v1.TransactionService/Undo")(b"")


async def test_request_above_message_limit_is_rejected(harness: Harness) -> None:
    with refused("RESOURCE_EXHAUSTED", ""):
        await harness.execute(branch(payload=b"p" * 5_000_000))

    with refused("NOT_FOUND", "UNKNOWN_TRANSACTION"):
        await harness.transactions.Get(initiator_pb2.GetRequest(xid="x"))


async def test_unexpected_exception_returns_internal_with_reference_id(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def explode(*_: object) -> None:
        raise ZeroDivisionError("a secret")

    monkeypatch.setattr(harness.coordinator.initiators, "get", explode)
    with structlog.testing.capture_logs() as logs, refused("INTERNAL", "INTERNAL") as errors:
        await harness.transactions.Get(initiator_pb2.GetRequest(xid="x"))

    [log] = [log for log in logs if log["event"] == "unexpected error"]
    assert log["reference"] == errors[0].reference
    assert errors[0].reference in errors[0].message
    assert "secret" not in errors[0].message


async def test_violated_invariant_is_returned_and_logged(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def violate(*_: object) -> None:
        raise InvariantViolated("two decisions")

    monkeypatch.setattr(harness.coordinator.initiators, "get", violate)
    with structlog.testing.capture_logs() as logs, refused("INTERNAL", "INVARIANT_VIOLATED"):
        await harness.transactions.Get(initiator_pb2.GetRequest(xid="x"))

    assert "invariant violated" in [log["event"] for log in logs]


async def test_overloaded_error_has_retry_delay(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def overloaded(*_: object, **options: object) -> None:
        raise Overloaded(retry_after_ms=250)

    monkeypatch.setattr(harness.coordinator.initiators, "execute", overloaded)
    with refused("RESOURCE_EXHAUSTED", "OVERLOADED") as errors:
        await harness.execute(branch())

    assert errors[0].retry_after_ms == 250


@pytest.mark.parametrize("character", ["n", "é", "漢", "%"])
async def test_long_error_message_is_cut_to_fit_http2_trailers(
    harness: Harness, character: str
) -> None:
    with refused("INVALID_ARGUMENT", "INVALID_ARGUMENT") as errors:
        await harness.execute(branch(after=[character * 50_000]))

    assert len(errors[0].message.encode()) <= 1024
    assert errors[0].fields == ["branches[0].after"]


async def test_server_rejects_rpcs_above_concurrency_limit(harness: Harness) -> None:
    server = Server(harness.coordinator, "127.0.0.1:0", insecure=False, rpcs_max=10)
    await server.start()
    await server.open()
    await harness.begin("open", timeout_ms=60_000)
    async with grpc.aio.insecure_channel(server.address) as channel:
        wait = channel.unary_unary("/trypact.v1.TransactionService/Wait")
        request = initiator_pb2.WaitRequest(xid="open").SerializeToString()
        calls = [asyncio.ensure_future(wait(request)) for _ in range(11)]

        done, waiting = await asyncio.wait(calls, return_when=asyncio.FIRST_COMPLETED)

        [refusal] = done
        error = refusal.exception()
        assert isinstance(error, grpc.aio.AioRpcError)
        assert Error(error).status == "RESOURCE_EXHAUSTED"
        await harness.transactions.Rollback(initiator_pb2.RollbackRequest(xid="open"))
        await asyncio.gather(*waiting)
    await server.stop(0)


async def test_successful_transaction_logs_nothing(harness: Harness) -> None:
    with structlog.testing.capture_logs() as logs:
        await harness.execute(branch(), branch("m", MESSAGE))
        await harness.participant.called("m", "Deliver")
        await harness.admin.ListTransactions(admin_pb2.ListTransactionsRequest())

    assert logs == []
