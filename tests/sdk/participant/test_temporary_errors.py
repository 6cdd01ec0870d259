"""The errors of real clients that do not count for the default retry budget of a Try."""

import asyncio
import errno
import socket
import urllib.error
import urllib.request
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import aiohttp
import grpc
import httpx
import psycopg_pool
import pytest
import redis
import requests
import sqlalchemy as sa
import trypact
import urllib3
from trypact import errors
from trypact._participant.calls.transient import is_rate_limit, is_transient

from tests.support.servers.redis import RedisServer

CLOSED = "127.0.0.1:1"
# For a wait that can only time out, and for one that must not.
SHORT_S, LONG_S = 0.05, 60


async def is_temporary(call: Awaitable[object]) -> bool:
    """Classify the error of a call, which must not depend on how a handler wraps it."""
    (error,) = await asyncio.gather(call, return_exceptions=True)
    assert isinstance(error, Exception)
    wrapped = RuntimeError()
    wrapped.__cause__ = ExceptionGroup("", [KeyError(), ExceptionGroup("", [error])])
    assert is_transient(wrapped) == is_transient(error)
    return is_transient(error)


@pytest.fixture
async def url(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[str]:
    """An HTTP server that fails as the path of the request specifies."""

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        path = (await reader.readuntil(b"\r\n\r\n")).split()[1][1:]
        if path.isdigit():
            writer.write(b"HTTP/1.1 %s Error\r\ncontent-length: 0\r\n\r\n" % path)
        elif path == b"truncated":
            writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n1")
        writer.close()

    monkeypatch.setenv("no_proxy", "*")
    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"


async def by_httpx(url: str, wait_s: float) -> None:
    (await asyncio.to_thread(httpx.get, url, timeout=wait_s, verify=False)).raise_for_status()


async def by_async_httpx(url: str, wait_s: float) -> None:
    async with httpx.AsyncClient(timeout=wait_s, verify=False) as client:
        (await client.get(url)).raise_for_status()


async def by_requests(url: str, wait_s: float) -> None:
    (await asyncio.to_thread(requests.get, url, timeout=wait_s)).raise_for_status()


async def by_aiohttp(url: str, wait_s: float) -> None:
    async with aiohttp.request("GET", url, timeout=aiohttp.ClientTimeout(wait_s)) as response:
        response.raise_for_status()
        await response.read()


async def by_urllib(url: str, wait_s: float) -> None:
    try:
        with await asyncio.to_thread(urllib.request.urlopen, url, timeout=wait_s) as response:
            await asyncio.to_thread(response.read)
    except urllib.error.HTTPError as error:
        error.close()
        raise


@pytest.mark.parametrize("get", [by_httpx, by_async_httpx, by_requests, by_aiohttp, by_urllib])
async def test_only_outages_of_http_servers_are_temporary(
    get: Callable[[str, float], Awaitable[None]], url: str
) -> None:
    outages = ["dropped", "truncated", "429", "502", "503", "504"]
    for path in [*outages, "400", "404", "500"]:
        assert await is_temporary(get(f"{url}/{path}", LONG_S)) == (path in outages), path
    assert await is_temporary(get(f"http://{CLOSED}", LONG_S))
    assert not await is_temporary(get("htp://misspelt", LONG_S))
    with socket.create_server(("127.0.0.1", 0)) as silent:
        assert await is_temporary(get(f"http://127.0.0.1:{silent.getsockname()[1]}", SHORT_S))


@pytest.mark.parametrize("get", [by_httpx, by_async_httpx, by_requests, by_aiohttp, by_urllib])
async def test_only_the_status_429_is_a_rate_limit(
    get: Callable[[str, float], Awaitable[None]], url: str
) -> None:
    for path in ["429", "503", "400", "dropped"]:
        (error,) = await asyncio.gather(get(f"{url}/{path}", LONG_S), return_exceptions=True)
        assert isinstance(error, Exception)
        assert is_rate_limit(error) == (path == "429"), path


def test_rate_limit_is_recognised_in_the_error_of_a_providers_library() -> None:
    class ProviderError(Exception):
        http_status = 429

    class Unreadable(Exception):
        @property
        def response(self) -> object:
            raise RuntimeError("there is no response")

    assert is_rate_limit(ExceptionGroup("", [Unreadable(), ProviderError()]))
    assert is_transient(ProviderError())
    assert not is_transient(Unreadable())


async def test_only_outages_of_grpc_servers_are_temporary() -> None:
    async def abort(request: bytes, context: Any) -> None:
        await context.abort(grpc.StatusCode[request.decode()], "")

    methods: Any = {"b": grpc.unary_unary_rpc_method_handler(abort)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("a", methods)])
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    outages = [b"UNAVAILABLE", b"DEADLINE_EXCEEDED", b"RESOURCE_EXHAUSTED"]
    sync: Any = grpc.insecure_channel(address)
    aio: Any = grpc.aio.insecure_channel(address)
    try:
        for status in [*outages, b"INVALID_ARGUMENT", b"INTERNAL"]:
            blocking = asyncio.to_thread(sync.unary_unary("/a/b"), status)
            assert await is_temporary(blocking) == (status in outages)
            assert await is_temporary(aio.unary_unary("/a/b")(status)) == (status in outages)
    finally:
        sync.close()
        await aio.close()
        await server.stop(None)


async def test_exhausted_pools_are_temporary(url: str) -> None:
    engine = sa.create_engine(
        "sqlite://", poolclass=sa.QueuePool, pool_size=1, max_overflow=0, pool_timeout=SHORT_S
    )
    with engine.connect():
        assert await is_temporary(asyncio.to_thread(engine.connect))
    engine.dispose()
    async with psycopg_pool.AsyncConnectionPool(f"postgresql://{CLOSED}", open=False) as pool:
        assert await is_temporary(pool.getconn(SHORT_S))
    async with httpx.AsyncClient(limits=httpx.Limits(max_connections=0), verify=False) as client:
        assert await is_temporary(client.get(url, timeout=SHORT_S))
    with urllib3.connection_from_url(url, maxsize=0, block=True) as empty:
        assert await is_temporary(asyncio.to_thread(empty.urlopen, "GET", "/", pool_timeout=0))


async def test_only_server_errors_of_redis_are_temporary(redis_server: RedisServer) -> None:
    outages = ["OOM", "READONLY", "LOADING", "BUSY", "MISCONF", "NOREPLICAS", "CLUSTERDOWN"]
    with redis.Redis(port=redis_server.port, retry=None) as client:
        for code in [*outages, "WRONGTYPE"]:
            call = asyncio.to_thread(client.eval, f"return redis.error_reply('{code} now')", 0)
            assert await is_temporary(call) == (code in outages), code


async def test_outages_of_trypact_and_of_the_network_are_temporary() -> None:
    async with trypact.Client(CLOSED, request_timeout=SHORT_S) as client:
        assert await is_temporary(client.ping())
    for error in (
        errors.FenceUnavailable(""),
        errors.ParticipantUnavailable(""),
        errors.Overloaded(),
        errors.OutcomeUnknown("x", ""),
        OSError(errno.EHOSTUNREACH, ""),
        OSError(errno.ENETUNREACH, ""),
    ):
        assert is_transient(error), repr(error)


def test_other_errors_are_not_temporary_even_if_their_causes_form_a_cycle() -> None:
    for error in (OSError(errno.ENOENT, ""), grpc.RpcError(), requests.HTTPError()):
        error.__cause__ = ExceptionGroup("", [error])
        assert not is_transient(error)
