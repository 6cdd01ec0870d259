"""A library that lacks a private name never turns a check or a recovery off silently."""

import psycopg
import pymongo
import pytest
from psycopg_pool import ConnectionPool
from pymongo.client_session import ClientSession
from pymongo.common import BaseObject
from redis.asyncio import Redis
from trypact._call import IncomingCall
from trypact._enums import Kind, Operation
from trypact.errors import ParticipantError
from trypact.fence import MongoFence, PsycopgFence
from trypact.outbox._brokers.redis_routing import router_of

from tests.support.calls import run_call


async def test_router_warns_once_when_the_pool_hides_its_idle_connections(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = Redis()
    await router_of(client).forget_primary("key")
    assert caplog.messages == []
    monkeypatch.delattr(client.connection_pool, "_available_connections")

    for _ in range(2):
        await router_of(client).forget_primary("key")

    (warning,) = caplog.messages
    assert "ConnectionPool has no attribute _available_connections, so idle connections" in warning


@pytest.mark.parametrize("name", ["_process_response", "_unpin", "_write_concern_for"])
def test_mongodb_fence_is_rejected_when_a_check_would_be_off(
    monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    (owner,) = (each for each in (*ClientSession.__mro__, BaseObject) if name in vars(each))
    monkeypatch.delattr(owner, name)

    with (
        pymongo.MongoClient("127.0.0.1", connect=False) as client,
        pytest.raises(RuntimeError, match=f"no attribute {name}, .* earlier version"),
    ):
        MongoFence(client["shop"])


def test_psycopg_fence_checks_its_pool_when_a_connection_does_not_name_it(
    postgres_url: str,
) -> None:
    class Pool(ConnectionPool):
        def getconn(self, timeout: float | None = None) -> psycopg.Connection:
            connection = super().getconn(timeout)
            # psycopg closes a connection without a pool at the end of its block.
            connection._pool = None
            connection.close = lambda: None
            return connection

        def putconn(self, conn: psycopg.Connection) -> None:
            conn._pool = self
            super().putconn(conn)

    def write(handle: object, try_result: bytes) -> None:
        with pool.connection() as other:
            other.execute("DELETE FROM trypact_fence WHERE false")

    with Pool(postgres_url, min_size=2) as pool:
        fence = PsycopgFence(pool.connection)
        fence.create_tables()
        with pytest.raises(ParticipantError, match="writes on another connection"):
            run_call(fence, IncomingCall("x", "b", "shop.sell", Kind.TCC, Operation.TRY), write)
