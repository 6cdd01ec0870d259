"""Producer, relay or consumer of an outbox are killed (SIGKILL) at each crash point.

Committed messages are delivered, others are not, and effects happen once.
"""

import sys
from pathlib import Path

import pytest
import redis
from sqlalchemy import text

from tests.support.repository import ROOT
from tests.support.servers.process import ServerProcess
from tests.support.servers.redis import RedisServer
from tests.system.crash.outbox_processes import CONSUMER_POINTS, PRODUCER_POINTS, TOPIC, engine_of

pytestmark = pytest.mark.processes

KILLED = -9


@pytest.fixture(params=["sqlite", "postgresql"])
def database(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "sqlite":
        return str(tmp_path / "orders.db")
    url: str = request.getfixturevalue("postgres_url")
    return url.replace("postgresql:", "postgresql+psycopg:")


@pytest.fixture
def broker(redis_server: RedisServer) -> str:
    """Return the URL of an empty Redis server."""
    with redis.Redis.from_url(redis_server.url) as client:
        client.flushall()
    return redis_server.url


def run(*arguments: str) -> int:
    """Run a process until it exits; return its exit code."""
    command = [sys.executable, "-m", "tests.system.crash.outbox_processes", *arguments]
    process = ServerProcess(command, folder=ROOT)
    code = process.wait()
    assert code in (0, KILLED), process.output
    return code


def counts(database: str, broker: str) -> tuple[int, list[tuple[str, int]], int]:
    """Return the number of orders, of messages by stored state, and of stream entries."""
    engine = engine_of(database)
    with engine.connect() as connection:
        orders = connection.execute(text("SELECT count(*) FROM orders")).scalar_one()
        states = connection.execute(
            text("SELECT state, count(*) FROM trypact_outbox GROUP BY state ORDER BY state")
        )
        found = [(state, count) for state, count in states]
    engine.dispose()
    with redis.Redis.from_url(broker) as client:
        entries = client.xlen(f"trypact:{{{TOPIC}}}")
    return orders, found, int(entries)


@pytest.mark.one_case
@pytest.mark.parametrize("point", PRODUCER_POINTS)
def test_outbox_delivers_each_committed_message_once_after_a_crash(
    point: str, database: str, broker: str
) -> None:
    assert run("produce", database, broker, point, "1") == KILLED, "the point was not reached"
    if point == "before-commit":
        assert counts(database, broker) == (0, [], 0)
    elif point != "after-delivery":
        assert counts(database, broker)[:2] != (1, [("DELIVERED", 1)])
        assert run("produce", database, broker, "", "") == 0
    if point != "before-commit":
        assert counts(database, broker) == (1, [("DELIVERED", 1)], 1)


@pytest.mark.one_case
@pytest.mark.parametrize("point", CONSUMER_POINTS)
def test_inbox_applies_effects_once_when_the_consumer_is_killed(
    point: str, database: str, broker: str
) -> None:
    assert run("produce", database, broker, "", "1") == 0
    assert run("consume", database, broker, point) == KILLED, "the point was not reached"
    assert received(database) == (["1"] if point == "after-commit" else [])

    assert run("consume", database, broker, "") == 0
    assert received(database) == ["1"]
    with redis.Redis.from_url(broker) as client:
        assert client.xpending(f"trypact:{{{TOPIC}}}", "warehouse")["pending"] == 0


def received(database: str) -> list[str]:
    engine = engine_of(database)
    with engine.connect() as connection:
        found = list(connection.execute(text("SELECT id FROM received")).scalars())
    engine.dispose()
    return found
