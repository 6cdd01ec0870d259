"""A library that lacks a private name causes one warning instead of a silent loss of a recovery."""

import pytest
from redis.asyncio import Redis
from trypact.outbox._brokers.redis_routing import router_of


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
