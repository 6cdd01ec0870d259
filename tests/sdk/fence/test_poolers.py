"""Fences in PostgreSQL with unusual sessions: behind PgBouncer, and with other defaults."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import psycopg
import pytest
from psycopg_pool import ConnectionPool
from sqlalchemy import create_engine, text
from sqlalchemy.engine import make_url
from sqlalchemy.ext.asyncio import create_async_engine
from trypact._call import IncomingCall, Ok, Refused
from trypact._database.errors import ErrorClass, classify
from trypact._enums import Kind, Operation
from trypact.errors import ParticipantError, Refuse
from trypact.fence import AsyncSqlAlchemyFence, PsycopgFence, SqlAlchemyFence

from tests.support.calls import run_call, run_call_async
from tests.support.routines import OK, Session, body
from tests.support.servers.pgbouncer import PgBouncer
from tests.support.servers.postgres import PostgresServer

pytestmark = pytest.mark.long

# Enough statements for the driver to prepare them, and enough threads to exchange sessions.
TRANSACTIONS, THREADS = 120, 8
INSERT = "INSERT INTO effect (xid, operation) VALUES "


@pytest.fixture(scope="module", params=["transaction", "session"])
def pooler(request: pytest.FixtureRequest, postgres_server: PostgresServer) -> Iterator[PgBouncer]:
    started = PgBouncer(postgres_server.port, request.param, pool_size=2 * THREADS)
    yield started
    started.remove()


def sqlalchemy_fence(url: str, request: pytest.FixtureRequest) -> tuple[Any, Callable[..., object]]:
    engine = create_engine(make_url(url).set(drivername="postgresql+psycopg"), pool_size=THREADS)
    request.addfinalizer(engine.dispose)

    def write(connection: Any, xid: str, operation: str) -> None:
        values = {"xid": xid, "operation": operation}
        connection.execute(text(f"{INSERT} (:xid, :operation)"), values)

    return SqlAlchemyFence(engine), write


def psycopg_fence(url: str, request: pytest.FixtureRequest) -> tuple[Any, Callable[..., object]]:
    pool = ConnectionPool(url, kwargs={"autocommit": True}, min_size=THREADS, open=True)
    request.addfinalizer(pool.close)

    def write(connection: Any, xid: str, operation: str) -> None:
        connection.execute(f"{INSERT} (%s, %s)", (xid, operation))

    return PsycopgFence(pool.connection), write


def assert_written_once(postgres_url: str) -> None:
    with psycopg.connect(postgres_url) as connection:
        written = connection.execute("SELECT xid, operation FROM effect").fetchall()
    expected = [
        (str(n), operation) for n in range(TRANSACTIONS) for operation in ("try", "confirm")
    ]
    assert sorted(written) == sorted(expected)


def test_routines_answer_calls_and_batches_behind_a_pooler(
    pooler: PgBouncer, postgres_url: str
) -> None:
    with closing(Session(postgres_url)) as direct:
        direct.install()

    def run(number: int) -> list[str | None]:
        answers = []
        with closing(Session(pooler.url(postgres_url), prepare_threshold=None)) as session:
            for operation in ("try", "confirm"):
                alone, *batch = (body(operation, f"{number}-{place}") for place in range(3))
                answers += [session.answer(alone), *session.answer_all(batch)]
        return answers

    # Each client takes over a session of the server from the client before it.
    assert [run(number) for number in range(3)] == [[OK] * 6] * 3


@pytest.mark.parametrize("make_fence", [sqlalchemy_fence, psycopg_fence])
def test_fence_writes_each_effect_once_behind_a_pooler(
    make_fence: Any, pooler: PgBouncer, postgres_url: str, request: pytest.FixtureRequest
) -> None:
    with psycopg.connect(postgres_url) as connection:
        connection.execute("CREATE TABLE effect (xid text, operation text)")
    fence, write = make_fence(pooler.url(postgres_url), request)
    fence.create_tables()
    together = threading.Barrier(THREADS)

    def run(number: int) -> list[object]:
        if number < THREADS:
            together.wait()
        answers = []
        for operation in (Operation.TRY, Operation.CONFIRM):

            def handler(handle: Any, _: bytes, operation: Operation = operation) -> bytes:
                write(handle, str(number), str(operation))
                return b""

            call = IncomingCall(str(number), "b", "bank.move", Kind.TCC, operation)
            answers.append(run_call(fence, call, handler))
        return answers

    with ThreadPoolExecutor(THREADS) as threads:
        answers = list(threads.map(run, range(TRANSACTIONS)))

    assert answers == [[Ok(), Ok()]] * TRANSACTIONS
    assert_written_once(postgres_url)


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
async def test_async_fence_writes_each_effect_once_behind_a_pooler(
    driver: str, pooler: PgBouncer, postgres_url: str
) -> None:
    with psycopg.connect(postgres_url) as connection:
        connection.execute("CREATE TABLE effect (xid text, operation text)")
    url = make_url(pooler.url(postgres_url)).set(drivername=f"postgresql+{driver}")
    engines = [create_async_engine(url, pool_size=THREADS, max_overflow=0) for _ in range(2)]
    fences = [AsyncSqlAlchemyFence(engine) for engine in engines]
    await fences[0].create_tables()

    async def run(number: int) -> list[object]:
        answers: list[object] = []
        for operation in (Operation.TRY, Operation.CONFIRM):

            async def handler(handle: Any, _: bytes, operation: Operation = operation) -> bytes:
                values = {"xid": str(number), "operation": str(operation)}
                await handle.execute(text(f"{INSERT} (:xid, :operation)"), values)
                return b""

            call = IncomingCall(str(number), "b", "bank.move", Kind.TCC, operation)
            answers.append(await run_call_async(fences[number % 2], call, handler))
        return answers

    answers = await asyncio.gather(*map(run, range(TRANSACTIONS)))
    for engine in engines:
        await engine.dispose()

    assert answers == [[Ok(), Ok()]] * TRANSACTIONS
    assert_written_once(postgres_url)


@pytest.mark.one_case
@pytest.mark.parametrize("make_fence", [sqlalchemy_fence, psycopg_fence])
@pytest.mark.parametrize(
    "setting",
    [
        "datestyle = 'German'",
        "timezone = 'Asia/Kolkata'",
        "bytea_output = 'escape'",
        "standard_conforming_strings = off",
        "array_nulls = off",
        "search_path = app, public",
        "default_transaction_isolation = 'serializable'",
        "default_transaction_deferrable = on",
        "statement_timeout = '1s'",
        "lock_timeout = '1ms'",
    ],
)
def test_fence_does_not_depend_on_the_database_defaults(
    make_fence: Any, setting: str, postgres_url: str, request: pytest.FixtureRequest
) -> None:
    name = postgres_url.rpartition("/")[2]
    with psycopg.connect(postgres_url, autocommit=True) as connection:
        connection.execute("CREATE SCHEMA app")
        connection.execute(f"ALTER DATABASE {name} SET {setting}".encode())
    fence, _ = make_fence(postgres_url, request)
    fence.create_tables()

    def refuse(*_: Any) -> bytes:
        raise Refuse("caf\u00e9 \\ '")

    for _ in range(2):
        for operation in (Operation.TRY, Operation.CONFIRM):
            call = IncomingCall("paid", "b", "bank.move", Kind.TCC, operation)
            expected = Ok(b"\xff\x00\\") if operation is Operation.TRY else Ok()
            assert run_call(fence, call, lambda *_: b"\xff\x00\\") == expected
        refused = IncomingCall("refused", "b", "bank.move", Kind.TCC, Operation.TRY)
        assert run_call(fence, refused, refuse) == Refused("caf\u00e9 \\ '")


@pytest.mark.parametrize("state", ["26000", "42P05"])
def test_errors_of_prepared_statements_are_not_transient(state: str) -> None:
    # A retry could run another client's statement.
    assert classify(psycopg.errors.lookup(state)(), operational=False) is ErrorClass.NONE


def test_psycopg_fence_rejects_connections_that_return_bytes(postgres_url: str) -> None:
    name = postgres_url.rpartition("/")[2]
    with psycopg.connect(postgres_url, autocommit=True) as connection:
        connection.execute(f"ALTER DATABASE {name} SET client_encoding = 'SQL_ASCII'".encode())
    with pytest.raises(ParticipantError, match=r"client_encoding is SQL_ASCII.*use UTF8"):
        PsycopgFence(lambda: psycopg.connect(postgres_url)).create_tables()
    PsycopgFence(lambda: psycopg.connect(postgres_url, client_encoding="UTF8")).create_tables()
