"""Runs the commands of examples in a copy of the folder, with real servers."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.servers.mysql import MariaDbServer
from tests.support.servers.nats import NatsServer
from tests.support.servers.process import BIN, ServerProcess
from tests.support.servers.rabbitmq import RabbitMqServer
from tests.support.servers.redis import RedisServer
from tests.support.sessions import EXAMPLES
from tests.system.examples.terminal import (
    KAFKA_SHOWN,
    MONGODB_SHOWN,
    NATS_SHOWN,
    POSTGRES_SHOWN,
    RABBITMQ_SHOWN,
    REDIS_SHOWN,
    Terminal,
)

MARIADB_SHOWN = "mysql+pymysql://root@127.0.0.1:3306/shop"


@pytest.fixture(scope="module")
def redis_server() -> Iterator[RedisServer]:
    """A new server, because the examples use the same topics as the sample application."""
    server = RedisServer()
    yield server
    server.remove()


@pytest.fixture(scope="module")
def nats_server() -> Iterator[NatsServer]:
    """A new server, because the subjects of two streams must not overlap."""
    server = NatsServer()
    yield server
    server.remove()


@pytest.fixture(scope="module")
def coordinator(tmp_path_factory: pytest.TempPathFactory, processes: None) -> Iterator[str]:
    """The address of a coordinator, run by `trypact dev`."""
    command: list[str | Path] = [
        BIN / "trypact",
        "dev",
        "--listen",
        "127.0.0.1:0",
        "--http-listen",
        "off",
        "--console-listen",
        "off",
    ]
    process = ServerProcess(command, folder=tmp_path_factory.mktemp("coordinator"))
    yield process.wait_for(r"listening on (\S+)")[1]
    process.kill()


@pytest.fixture
def examples(tmp_path: Path) -> Path:
    """A copy of the examples in Python."""
    folder = tmp_path / "examples"
    ignored = shutil.ignore_patterns("*.db*", "__pycache__", "go", "java", "typescript")
    shutil.copytree(EXAMPLES, folder, ignore=ignored)
    return folder


@pytest.fixture
def terminal(
    request: pytest.FixtureRequest,
    examples: Path,
    coordinator: str,
    redis_server: RedisServer,
    nats_server: NatsServer,
    rabbitmq_server: RabbitMqServer,
    postgres_url: str,
    mariadb_server: MariaDbServer,
) -> Iterator[Terminal]:
    """A terminal in a copy of the examples."""
    mariadb_url = mariadb_server.create_database()
    servers = {
        REDIS_SHOWN: redis_server.url,
        NATS_SHOWN: nats_server.url,
        RABBITMQ_SHOWN: rabbitmq_server.url,
        POSTGRES_SHOWN: postgres_url,
        MARIADB_SHOWN: mariadb_url.replace("mysql:", "mysql+pymysql:"),
    }
    if request.node.get_closest_marker("kafka"):
        kafka = request.getfixturevalue("kafka_server")
        kafka.create_topics("order.placed")
        servers[KAFKA_SHOWN] = kafka.address
    if request.node.get_closest_marker("mongodb"):
        servers[MONGODB_SHOWN] = request.getfixturevalue("mongodb_server").url("shop")
    opened = Terminal(examples, coordinator, servers)
    yield opened
    opened.close()
    mariadb_server.drop_database(mariadb_url)
