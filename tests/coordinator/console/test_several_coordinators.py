"""The console and the command line with the addresses of several coordinators."""

import contextlib
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health, health_pb2_grpc
from trypact.v1 import admin_pb2
from trypact_coordinator.admin_client import AdminApiError
from trypact_coordinator.bootstrap import running
from trypact_coordinator.console.admin_api import AdminApi
from trypact_coordinator.settings import Settings

from tests.support.cli import run
from tests.support.harness import run_harness
from tests.support.servers.postgres import PostgresServer
from tests.support.servers.process import free_address
from tests.support.servers.proxy import Proxy
from tests.support.waiting import until


async def test_console_uses_the_next_coordinator_after_unavailable() -> None:
    async with run_harness() as first, run_harness() as second:
        await second.begin("17")
        api = AdminApi(f"{first.server.address},{second.server.address}")
        assert (await api.search((), 10)).transactions == []

        await first.server.stop(0)
        assert [tx.xid for tx in (await api.search((), 10)).transactions] == ["17"]
        with pytest.raises(AdminApiError, match="unknown does not exist"):
            await api.call(admin_pb2.ShowTransactionRequest(xid="unknown"))
        await second.server.stop(0)

        async def is_refused() -> bool:
            with pytest.raises(AdminApiError) as raised:
                await api.search((), 10)
            return "Connection refused; check that it is running" in str(raised.value)

        # The first call may still use the old connection, and report its end.
        await until(is_refused)
        await api.close()


async def test_console_uses_the_next_coordinator_when_one_stops_during_a_request() -> None:
    async def cancel(request: bytes, context: Any) -> None:
        await context.abort(grpc.StatusCode.CANCELLED)

    handlers = {"ListTransactions": grpc.unary_unary_rpc_method_handler(cancel)}
    stopping = grpc.aio.server()
    stopping.add_generic_rpc_handlers(
        (grpc.method_handlers_generic_handler("trypact.v1.AdminService", handlers),)
    )
    port = stopping.add_insecure_port("127.0.0.1:0")
    await stopping.start()
    async with run_harness() as harness:
        await harness.begin("17")
        api = AdminApi(f"127.0.0.1:{port},{harness.server.address}")
        assert [tx.xid for tx in (await api.search((), 10)).transactions] == ["17"]
        await api.close()
    await stopping.stop(None)


async def test_command_is_not_repeated_when_it_may_have_had_an_effect() -> None:
    async def cancel(request: bytes, context: Any) -> None:
        await context.abort(grpc.StatusCode.CANCELLED)

    handlers = {"CreateToken": grpc.unary_unary_rpc_method_handler(cancel)}
    stopping = grpc.aio.server()
    stopping.add_generic_rpc_handlers(
        (grpc.method_handlers_generic_handler("trypact.v1.AccessService", handlers),)
    )
    health_pb2_grpc.add_HealthServicer_to_server(health.aio.HealthServicer(), stopping)
    port = stopping.add_insecure_port("127.0.0.1:0")
    await stopping.start()
    async with run_harness() as harness:
        server = f"127.0.0.1:{port},{harness.server.address}"
        words = ("token", "create", "shop", "--scope", "initiator")
        lost = await run(*words, server=server)
        await stopping.stop(None)
        # The name is still free, and the health check now selects the second address.
        repeated = await run(*words, server=server)

    assert (lost.code, repeated.code) == (1, 0), repeated.err


@pytest.mark.soak
async def test_console_leaves_a_coordinator_that_is_cut_off_from_the_journal(
    postgres_server: PostgresServer,
) -> None:
    url = postgres_server.create_database()
    async with (
        Proxy(postgres_server.port) as proxy,
        running(Settings(listen=free_address(), journal=proxy.url(url))) as isolated,
        running(Settings(listen=free_address(), journal=url)) as healthy,
    ):
        api = AdminApi(f"{isolated.address},{healthy.address}")
        await api.search((), 10)
        proxy.is_silent = True
        with contextlib.suppress(AdminApiError):
            await api.search((), 10)

        assert (await api.search((), 10)).transactions == []
        await api.close()
        proxy.is_silent = False
        proxy.close_connections()
