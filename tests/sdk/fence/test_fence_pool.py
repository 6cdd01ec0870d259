"""The second pool that the fences of a SQLAlchemy engine share.

test_silent_pools.py and tests/system/connections test it with further faults of the server.
"""

import asyncio
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psycopg
import pytest
import sqlalchemy as sa
from psycopg_pool import ConnectionPool
from sqlalchemy import Engine, event
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker
from sqlalchemy.util import greenlet_spawn
from trypact import new_xid
from trypact._call import IncomingCall, Ok
from trypact._drivers.sqlalchemy.fence_pool import connect_in_fence_pool
from trypact._enums import Kind, Operation
from trypact.errors import FenceUnavailable, ParticipantError
from trypact.fence import AsyncSqlAlchemyFence, PsycopgFence, SqlAlchemyFence
from trypact.fence._sql.fence import SqlFence
from trypact.fence._store import Work

from tests.support.waiting import SECONDS_MAX

TWO_CONNECTIONS = {"pool_size": 2, "max_overflow": 0, "pool_timeout": 0.01}
FORKING = """
import os, sys
from sqlalchemy import create_engine
from trypact._drivers.sqlalchemy.fence_pool import connect_in_fence_pool

def session():
    with connect_in_fence_pool(engine) as connection:
        return connection.exec_driver_sql("SELECT pg_backend_pid()").scalar()

engine = create_engine(sys.argv[1])
of_parent = session()
for after_fork in (lambda: None, lambda: engine.dispose(close=False), engine.dispose):
    if os.fork() == 0:
        after_fork()
        assert session() != of_parent
        engine.dispose()
        sys.exit()
    assert os.wait()[1] == 0
    assert session() == of_parent
"""


def driver_of(connection: sa.Connection) -> object:
    return connection.connection.dbapi_connection


def in_handler(fence: Any, function: Callable[[Any], object] = driver_of) -> Any:
    """Run a Try, and return the result of a function of its connection."""
    results = []

    def handler(_: object, connection: object) -> list[Any]:
        results.append(function(connection))
        return [Ok()]

    call = IncomingCall(new_xid(), "pay", "bank.pay", Kind.TCC, Operation.TRY)
    assert fence.apply_once([call], Work(handler)) == [Ok()]
    return results[0]


def fence_of(engine: Engine) -> SqlAlchemyFence:
    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    return fence


def open_connections(engine: Engine) -> set[object]:
    """Return a set that follows the connections which the engine opens and closes."""
    found: set[object] = set()
    event.listen(engine, "connect", lambda connection, _: found.add(connection))
    event.listen(engine, "close", lambda connection, _: found.remove(connection))
    return found


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db", **TWO_CONNECTIONS)
    yield engine
    engine.dispose()


@pytest.mark.parametrize("source", ["engine", "options", "sessionmaker"])
@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
def test_fence_has_its_own_connection_until_the_engine_is_disposed(
    tmp_path: Path, is_async: bool, source: str
) -> None:
    create: Any = create_async_engine if is_async else sa.create_engine
    driver = "aiosqlite" if is_async else "pysqlite"
    given = create(f"sqlite+{driver}:///{tmp_path}/shop.db", **TWO_CONNECTIONS)
    engine = given.sync_engine if is_async else given
    sources = {
        "engine": given,
        "options": given.execution_options(tenant="a"),
        "sessionmaker": async_sessionmaker(given) if is_async else sessionmaker(given),
    }
    fence: Any = (AsyncSqlAlchemyFence if is_async else SqlAlchemyFence)(sources[source])
    connections = open_connections(engine)

    def use_and_dispose() -> None:
        with engine.connect(), engine.connect():
            SqlFence.create_tables(fence)
            in_handler(fence)
        assert len(connections) == 3
        engine.dispose()
        assert not connections

    for _ in range(2):
        asyncio.run(greenlet_spawn(use_and_dispose))


def test_fence_leaves_its_connection_open_when_dispose_must_not_close(engine: Engine) -> None:
    fence = fence_of(engine)
    former = in_handler(fence)

    engine.dispose(close=False)

    assert in_handler(fence) is not former
    former.execute("SELECT 1")
    former.close()


def test_fences_of_tenants_share_one_pool_and_keep_their_options(engine: Engine) -> None:
    fences = [fence_of(engine.execution_options(tenant=name)) for name in "ab"]

    assert in_handler(fences[0]) is in_handler(fences[1])
    options = [in_handler(each, sa.Connection.get_execution_options) for each in fences]
    assert [each["tenant"] for each in options] == ["a", "b"]


def test_fence_applies_an_option_that_is_set_after_its_first_call(engine: Engine) -> None:
    fence = fence_of(engine)
    in_handler(fence)

    engine.update_execution_options(tenant="a")

    assert in_handler(fence, sa.Connection.get_execution_options)["tenant"] == "a"


@pytest.mark.parametrize(
    "name", ["do_connect", "connect", "checkout", "engine_connect", "begin", "reset", "checkin"]
)
def test_fence_follows_a_listener_that_is_added_and_removed_after_its_first_call(
    engine: Engine, name: str
) -> None:
    fence = fence_of(engine)
    in_handler(fence)
    events = []

    def listener(*_: object) -> None:
        events.append(name)

    event.listen(engine, name, listener)
    in_handler(fence)
    assert events == [name]

    event.remove(engine, name, listener)
    in_handler(fence)
    assert events == [name]


def test_fence_passes_a_failed_connection_to_the_listeners_of_errors(tmp_path: Path) -> None:
    engine = sa.create_engine(f"sqlite:///{tmp_path}/missing/shop.db")
    errors: list[object] = []
    event.listen(engine, "handle_error", lambda context: errors.append(context))

    with pytest.raises(sa.exc.OperationalError, match="unable to open"):
        fence_of(engine)

    assert len(errors) == 1


@pytest.mark.parametrize(
    ("options", "is_shared"),
    [
        ({"poolclass": sa.StaticPool}, True),
        ({"pool_size": 1, "max_overflow": 0}, True),
        ({"pool_size": 1}, False),
    ],
)
def test_fence_shares_the_only_connection_of_an_engine(
    tmp_path: Path, options: dict[str, Any], is_shared: bool
) -> None:
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db", **options)

    of_handler = in_handler(fence_of(engine))

    with engine.connect() as own:
        assert (driver_of(own) is of_handler) == is_shared
    engine.dispose()


@pytest.mark.parametrize(("pool", "idle"), [(sa.NullPool, 0), (sa.QueuePool, 2)])
def test_fence_uses_the_pool_class_of_the_engine(tmp_path: Path, pool: Any, idle: int) -> None:
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=pool)
    connections = open_connections(engine)

    with engine.connect() as own:
        assert in_handler(fence_of(engine)) is not driver_of(own)

    assert len(connections) == idle
    engine.dispose()


def test_fence_creates_its_table_in_the_applications_database_in_memory() -> None:
    engine = sa.create_engine("sqlite://", poolclass=sa.StaticPool)

    fence_of(engine)

    assert sa.inspect(engine).has_table("trypact_fence")
    engine.dispose()


@pytest.mark.parametrize("first", ["fence", "application"])
def test_both_pools_reconnect_after_one_lost_connection(
    postgres_engine: Callable[..., Engine], postgres_address: str, first: str
) -> None:
    engine = postgres_engine()
    fence = fence_of(engine)
    with ExitStack() as stack:
        for _ in range(3):
            stack.enter_context(engine.connect())
            stack.enter_context(connect_in_fence_pool(engine))
    # The fence examines each connection at its first use, which would reveal the loss.
    for _ in range(3):
        in_handler(fence)
    with psycopg.connect(postgres_address) as other:
        other.execute(
            "SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity"
            " WHERE datname = current_database() AND pid <> pg_backend_pid()"
        )

    def query() -> None:
        with engine.connect() as connection:
            connection.exec_driver_sql("SELECT 1")

    with pytest.raises((FenceUnavailable, sa.exc.OperationalError)):
        query() if first == "application" else in_handler(fence)

    for _ in range(3):
        in_handler(fence)
        query()


@pytest.mark.processes
def test_forked_child_neither_uses_nor_closes_the_connections_of_its_parent(
    postgres_address: str,
) -> None:
    url = postgres_address.replace("postgresql:", "postgresql+psycopg:")

    subprocess.run([sys.executable, "-c", FORKING, url], check=True, timeout=SECONDS_MAX)


def test_psycopg_fence_rejects_a_write_through_the_applications_pool(postgres_address: str) -> None:
    def send(statement: str) -> int:
        with pool.connection() as connection:
            return connection.execute(statement).rowcount

    with (
        ConnectionPool(postgres_address, min_size=1) as pool,
        ConnectionPool(postgres_address, min_size=1) as fence_pool,
    ):
        fence = PsycopgFence(fence_pool.connection, application_pool=pool)
        fence.create_tables()
        send("CREATE TABLE debits (amount int)")

        with pytest.raises(ParticipantError, match="writes on another connection"):
            in_handler(fence, lambda _: send("INSERT INTO debits VALUES (1)"))

        assert in_handler(fence, lambda _: send("SELECT * FROM debits")) == 0


def test_timeout_of_a_psycopg_pool_names_the_remedy(postgres_address: str) -> None:
    with (
        ConnectionPool(postgres_address, min_size=1, timeout=0.01) as pool,
        pool.connection(SECONDS_MAX),
        pytest.raises(FenceUnavailable, match="give the participant a pool of its own"),
    ):
        in_handler(PsycopgFence(pool.connection))
