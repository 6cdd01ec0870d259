"""Runs the examples in the docstrings of all public names, and compares their output.

The examples have the format of `doctest`, and may use `await` outside of functions. These names are
defined: everything that `trypact` and the module of the example export, and the fixtures in GIVEN.
The addresses in the examples are replaced with those of real servers.
"""

import ast
import asyncio
import contextlib
import doctest
import importlib
import inspect
import io
import re
import traceback
from collections.abc import Iterator
from pathlib import Path
from types import UnionType
from typing import Any, NamedTuple

import pytest
import structlog
import trypact
from django.utils.functional import SimpleLazyObject
from sqlalchemy import Engine
from sqlalchemy.engine import make_url
from trypact.fence import sqlite_engine

from tests.support.django_stock import add_database
from tests.support.sdk_reference import documented_modules, exported
from tests.support.servers.kafka import KafkaServer
from tests.support.servers.mongodb import ReplicaSet
from tests.support.servers.nats import NatsServer
from tests.support.servers.rabbitmq import RabbitMqServer
from tests.support.servers.redis import RedisServer
from tests.support.servers.rocketmq import RocketMqServer
from tests.system.examples.services import participants, serving
from tests.system.examples.terminal import (
    KAFKA_SHOWN,
    MONGODB_SHOWN,
    NATS_SHOWN,
    POSTGRES_SHOWN,
    RABBITMQ_SHOWN,
    REDIS_SHOWN,
)
from tests.tiers import MARKERS

pytestmark = pytest.mark.long

# Address in the examples -> the fixture with the real address.
SERVERS = {
    "127.0.0.1:7000": "coordinator",
    KAFKA_SHOWN: "kafka_url",
    "127.0.0.1:8081": "rocketmq_url",
    MONGODB_SHOWN: "mongodb_url",
    NATS_SHOWN: "nats_url",
    RABBITMQ_SHOWN: "rabbitmq_url",
    REDIS_SHOWN: "redis_url",
    POSTGRES_SHOWN: "postgres_url",
}

# The fixtures that examples use without defining them.
GIVEN = ("client", "sync_client", "engine", "inventory")


class Documented(NamedTuple):
    """A public name, the module whose names its examples may use, and its docstring."""

    name: str
    module: str
    doc: str


def names_of(module: str) -> dict[str, Any]:
    """The values that a public module exports, by name."""
    imported = importlib.import_module(module)
    values = {name: getattr(imported, name) for name in exported(module)}
    # The clients of `trypact.django` would need its settings, even for `isinstance`.
    return {name: value for name, value in values.items() if type(value) is not SimpleLazyObject}


def public() -> list[Documented]:
    """Return all public modules and the names that they export, without duplicates."""
    found: dict[int, Documented] = {}
    for module in documented_modules():
        doc = importlib.import_module(module).__doc__ or ""
        found[id(importlib.import_module(module))] = Documented(module, module, doc)
        for name, value in names_of(module).items():
            # A union of types has no docstring; its members have.
            if not isinstance(value, UnionType):
                doc = inspect.getdoc(value) or ""
                found.setdefault(id(value), Documented(f"{module}.{name}", module, doc))
    return list(found.values())


def documented() -> Iterator[Documented]:
    """Yield the public names and the methods of public classes that have examples."""
    for each in public():
        if ">>>" in each.doc:
            yield each
        _, _, name = each.name.rpartition(".")
        value = getattr(importlib.import_module(each.module), name, None)
        if isinstance(value, type):
            for below, member in vars(value).items():
                doc = inspect.getdoc(member) or ""
                if not below.startswith("_") and ">>>" in doc:
                    yield Documented(f"{each.name}.{below}", each.module, doc)


@pytest.fixture(scope="module")
def coordinator(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of a coordinator with registered participants."""
    with serving(tmp_path_factory.mktemp("services")) as address:
        yield address


@pytest.fixture(scope="module")
def kafka_url(kafka_server: KafkaServer) -> str:
    """The address of a Kafka server with the topics of the examples."""
    kafka_server.create_topics("order.due", "order.lost", "order.sent")
    return kafka_server.address


@pytest.fixture(scope="module")
def rocketmq_url(rocketmq_server: RocketMqServer) -> str:
    """The address of a RocketMQ server with the topics and groups of the examples."""
    rocketmq_server.create_topics("order.due", "order.lost", "order.sent")
    rocketmq_server.create_groups("insurance", "mail")
    return rocketmq_server.address


@pytest.fixture
def mongodb_url(mongodb_server: ReplicaSet) -> str:
    """The URL of a database in a MongoDB replica set."""
    return mongodb_server.url("shop")


@pytest.fixture
def nats_url(nats_server: NatsServer) -> str:
    """The URL of a NATS server with JetStream."""
    return nats_server.url


@pytest.fixture
def rabbitmq_url(rabbitmq_server: RabbitMqServer) -> str:
    """The URL of a RabbitMQ server."""
    return rabbitmq_server.url


@pytest.fixture
def redis_url(redis_server: RedisServer) -> str:
    """The URL of a Redis server."""
    return redis_server.url


@pytest.fixture
def runner() -> Iterator[asyncio.Runner]:
    """The event loop of the examples. It runs only while an example awaits."""
    with asyncio.Runner() as runner:
        yield runner


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The working directory of the examples, with an empty database for Django."""
    monkeypatch.chdir(tmp_path)
    add_database(make_url(f"sqlite:///{tmp_path / 'django.db'}"), "default")
    # Without logging configured, the testing kit hides the coordinator's log.
    structlog.reset_defaults()
    return tmp_path


@pytest.fixture
def client(runner: asyncio.Runner, coordinator: str) -> Iterator[trypact.Client]:
    """A client of the coordinator."""
    client = runner.run(opened(coordinator))
    yield client
    runner.run(client.close())


@pytest.fixture
def sync_client(coordinator: str) -> Iterator[trypact.SyncClient]:
    """A synchronous client of the coordinator."""
    with trypact.SyncClient(coordinator) as client:
        yield client


@pytest.fixture
def engine(folder: Path) -> Iterator[Engine]:
    """The engine of an empty database."""
    engine = sqlite_engine(folder / "shop.db")
    yield engine
    engine.dispose()


@pytest.fixture
def inventory(folder: Path) -> trypact.Participant:
    """A participant with an empty database."""
    return next(participants(folder))


async def opened(coordinator: str) -> trypact.Client:
    return trypact.Client(coordinator)


def with_markers(each: Documented) -> Any:
    """Return a parameter with the markers of the servers that its examples use."""
    servers = (
        fixture.removesuffix("_url") for shown, fixture in SERVERS.items() if shown in each.doc
    )
    marks = [getattr(pytest.mark, server) for server in servers if server in MARKERS]
    if re.search(r">>> .*timeout=", each.doc):
        marks.append(pytest.mark.real_time)
    return pytest.param(each, id=each.name, marks=marks)


@pytest.mark.parametrize("documented_name", [with_markers(each) for each in documented()])
def test_docstring_examples_print_the_shown_output(
    documented_name: Documented, runner: asyncio.Runner, request: pytest.FixtureRequest
) -> None:
    names = {"trypact": trypact, **names_of("trypact"), **names_of(documented_name.module)}
    text = documented_name.doc
    for shown, fixture in SERVERS.items():
        if shown in text:
            text = text.replace(shown, request.getfixturevalue(fixture))
    examples = doctest.DocTestParser().get_examples(text, documented_name.name)
    used = {name for example in examples for name in names_in(example.source)}
    for name in GIVEN:
        if name in used:
            names[name] = request.getfixturevalue(name)

    for example in examples:
        output = run(example.source, names, runner)
        wanted = example.exc_msg or example.want
        matches = doctest.OutputChecker().check_output(wanted, output, doctest.ELLIPSIS)
        assert matches, f"{documented_name.name}: {example.source}expected:\n{wanted}got:\n{output}"


def names_in(source: str) -> Iterator[str]:
    """Yield the names that an example reads or assigns."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Name):
            yield node.id


def run(source: str, names: dict[str, Any], runner: asyncio.Runner) -> str:
    """Run one example; return what it prints, or its last line if it raises."""
    flags = ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
    code = compile(source, "<example>", "single", flags, dont_inherit=True)
    printed = io.StringIO()
    with contextlib.redirect_stdout(printed):
        try:
            waiting = eval(code, names)
            if inspect.iscoroutine(waiting):
                runner.run(waiting)
        except Exception as error:
            return traceback.format_exception_only(error)[-1]
    return printed.getvalue()


def test_docstring_example_with_wrong_output_fails(runner: asyncio.Runner) -> None:
    assert run("6 * 7\n", {}, runner) == "42\n"
    assert run("import asyncio; await asyncio.sleep(0); print('a')\n", {}, runner) == "a\n"
    assert run("1 / 0\n", {}, runner) == "ZeroDivisionError: division by zero\n"
