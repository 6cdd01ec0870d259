"""Runs the commands of examples in a copy of the folder, with real servers."""

import shutil
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from tests.examples.sessions import EXAMPLES, Step
from tests.servers.mysql import MariaDbServer
from tests.servers.nats import NatsServer
from tests.servers.process import BIN, MINIMAL_ENVIRONMENT, SECONDS_MAX, ServerProcess
from tests.servers.rabbitmq import RabbitMqServer
from tests.servers.redis import RedisServer

# The addresses in the examples. The tests replace them with those of real servers.
PORT_SHOWN = "8000"
REDIS_SHOWN = "redis://127.0.0.1:6379"
NATS_SHOWN = "nats://127.0.0.1:4222"
KAFKA_SHOWN = "127.0.0.1:9092"
RABBITMQ_SHOWN = "amqp://127.0.0.1:5672"
POSTGRES_SHOWN = "postgresql://postgres@127.0.0.1:5432/shop"
MARIADB_SHOWN = "mysql+pymysql://root@127.0.0.1:3306/shop"
STARTED = r"[Rr]unning on http://\S+:(\d+)|is registered with the coordinator"


class Terminal:
    """Runs the commands of a session; commands that end in `&` run in the background."""

    def __init__(self, folder: Path, coordinator: str, servers: Mapping[str, str]) -> None:
        self._folder = folder
        self._servers = servers
        self._environment = {"TRYPACT_SERVER": coordinator}
        self._port = PORT_SHOWN
        self._background: list[ServerProcess] = []

    def run(self, step: Step) -> str:
        """Run one command, which must succeed; return its stdout."""
        if step.in_background:
            self._start(step.words)
            return ""
        done = subprocess.run(
            self._local(word.replace(f":{PORT_SHOWN}", f":{self._port}") for word in step.words),
            cwd=self._folder,
            env={**MINIMAL_ENVIRONMENT, **self._environment},
            capture_output=True,
            text=True,
            check=False,
            timeout=SECONDS_MAX,
        )
        output = "".join(process.output for process in self._background)
        assert done.returncode == 0, f"{step}: {done.stdout}{done.stderr}{output}"
        return done.stdout

    def _start(self, words: tuple[str, ...]) -> None:
        free = ["0" if word == PORT_SHOWN else word for word in words]
        process = ServerProcess(self._local(free), self._environment, self._folder)
        self._background.append(process)
        self._port = process.wait_for(STARTED)[1] or self._port

    def _local(self, words: "Iterator[str] | list[str]") -> list[str]:
        program, *rest = (self._servers.get(word, word) for word in words)
        return [str(BIN / program) if (BIN / program).exists() else program, *rest]

    def close(self) -> None:
        """Stop the background commands, and check that none has failed."""
        for process in self._background:
            process.stop()
            assert "Traceback" not in process.output, process.output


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
def terminal(
    request: pytest.FixtureRequest,
    tmp_path: Path,
    coordinator: str,
    redis_server: RedisServer,
    nats_server: NatsServer,
    rabbitmq_server: RabbitMqServer,
    postgres_url: str,
    mariadb_server: MariaDbServer,
) -> Iterator[Terminal]:
    """A terminal in a copy of the examples."""
    folder = tmp_path / "examples"
    ignored = shutil.ignore_patterns("*.db*", "__pycache__", "go", "java", "typescript")
    shutil.copytree(EXAMPLES, folder, ignore=ignored)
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
    opened = Terminal(folder, coordinator, servers)
    yield opened
    opened.close()
    mariadb_server.drop_database(mariadb_url)
