"""Deadlocks, timeouts and settings of one database each."""

import asyncio
import contextlib
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psycopg
import pytest
from psycopg.rows import dict_row
from sqlalchemy import Connection, Engine, MetaData, create_engine, event, make_url, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import create_async_engine
from trypact._call import PENDING, IncomingCall, Ok
from trypact._drivers.sqlalchemy import sqlite
from trypact._enums import Kind, Operation
from trypact._shared.protocol.limits import RESULT_BYTES_MAX
from trypact.errors import FenceUnavailable, InvalidRequest, ParticipantError
from trypact.fence import (
    PsycopgFence,
    SqlAlchemyFence,
    allow_other_connections,
    async_sqlite_engine,
    fence_table,
    sqlite_engine,
)
from trypact.fence._rules import RUN_INDIVIDUALLY

from tests.sdk.fence.stock import INDIVIDUALLY, Gate, Shop, neighbour, run_all
from tests.support.calls import run_batch, run_call
from tests.support.databases import PsycopgStock, SqlAlchemyStock, execute
from tests.support.waiting import SECONDS_MAX

# ---------------------------------------------------------------- PostgreSQL


def test_postgres_fence_retries_after_deadlock(
    postgres_engine: Callable[..., Engine],
) -> None:
    options = {"options": "-c deadlock_timeout=10ms"}
    shop = Shop(SqlAlchemyStock(postgres_engine(connect_args=options)))
    both_hold_one = threading.Barrier(2)
    runs: list[str] = []

    def crossed(first: str, second: str) -> Callable[[Connection], bytes]:
        def handler(connection: Connection) -> bytes:
            runs.append(first)
            update = "UPDATE stock SET sellable = sellable - 1 WHERE sku = "
            connection.execute(text(f"{update}'{first}'"))
            if len(runs) <= 2:
                both_hold_one.wait(SECONDS_MAX)
            connection.execute(text(f"{update}'{second}'"))
            return b""

        return handler

    futures = [
        shop.start("try", crossed("a", "b"), xid="1"),
        shop.start("try", crossed("b", "a"), xid="2"),
    ]

    assert [future.result(SECONDS_MAX) for future in futures] == [Ok(), Ok()]
    assert len(runs) == 3
    assert shop.stock == (8, 0, 0)
    shop.close()


def test_postgres_fence_retries_after_serialization_failure(
    postgres_engine: Callable[..., Engine],
) -> None:
    engine = postgres_engine(isolation_level="SERIALIZABLE")
    shop = Shop(SqlAlchemyStock(engine))
    both_have_read = threading.Barrier(2)
    runs: list[str] = []

    def skewed(reads: str, writes: str) -> Callable[[Connection], bytes]:
        def handler(connection: Connection) -> bytes:
            connection.execute(text(f"SELECT sellable FROM stock WHERE sku = '{reads}'")).all()
            runs.append(writes)
            if len(runs) <= 2:
                both_have_read.wait(SECONDS_MAX)
            connection.execute(
                text(f"UPDATE stock SET sellable = sellable - 1 WHERE sku = '{writes}'")
            )
            return b""

        return handler

    futures = [
        shop.start("try", skewed("a", "b"), xid="1"),
        shop.start("try", skewed("b", "a"), xid="2"),
    ]

    assert [future.result(SECONDS_MAX) for future in futures] == [Ok(), Ok()]
    assert len(runs) > 2
    with engine.connect() as connection:
        assert connection.execute(text("SELECT sum(sellable) FROM stock")).scalar() == 18
    shop.close()


def test_postgres_fence_raises_unavailable_when_connection_is_lost(
    postgres_engine: Callable[..., Engine], mode: str
) -> None:
    shop = Shop(SqlAlchemyStock(postgres_engine()), mode)

    def lose(connection: Connection) -> bytes:
        shop.move_try(connection)
        pid = connection.execute(text("SELECT pg_backend_pid()")).scalar()
        with postgres_engine().connect() as other:
            other.execute(text(f"SELECT pg_terminate_backend({pid}, 5000)"))
        connection.execute(text("SELECT 1"))
        return b""

    with pytest.raises(FenceUnavailable):
        shop.run("try", lose)
    assert (shop.status, shop.stock) == (None, (10, 0, 0))
    assert isinstance(shop.run("try"), Ok)
    shop.close()


@pytest.mark.parametrize("operation", ["try", "deliver"])
def test_postgres_fence_detects_database_error_hidden_by_handler(
    postgres_engine: Callable[..., Engine], mode: str, operation: str
) -> None:
    shop = Shop(SqlAlchemyStock(postgres_engine()), mode)

    def hide(connection: Connection) -> bytes:
        shop.move_deliver(connection)
        with contextlib.suppress(DBAPIError):
            connection.execute(text("SELECT 1 / 0"))
        return b""

    # The driver reports a successful COMMIT, though the database has rolled back.
    with pytest.raises(ParticipantError, match="hid a database error"):
        shop.run(operation, hide)
    assert (shop.status, shop.stock) == (None, (10, 0, 0))
    shop.close()


def test_postgres_fence_raises_unavailable_when_pool_is_exhausted(
    postgres_engine: Callable[..., Engine], gate: Gate
) -> None:
    shop = Shop(SqlAlchemyStock(postgres_engine(pool_size=1, max_overflow=0, pool_timeout=0.05)))
    first = shop.start("try", gate.hold(shop.move_try))
    assert gate.inside.wait(SECONDS_MAX)

    with pytest.raises(FenceUnavailable, match="QueuePool limit"):
        shop.run("try", xid="y")
    # The calls of a batch fail together, without another wait.
    results = run_batch(shop.fence, [neighbour(xid, shop.move_try) for xid in "yz"], run_all)
    assert [type(result) for result in results] == [FenceUnavailable] * 2
    gate.open()
    assert isinstance(first.result(SECONDS_MAX), Ok)
    shop.close()


@pytest.mark.soak
@pytest.mark.parametrize(
    "shop",
    [pytest.param((name, INDIVIDUALLY), id=name) for name in ("postgresql", "psycopg", "asyncpg")],
    indirect=True,
)
def test_postgres_fence_waits_for_running_call_until_call_timeout(shop: Shop, gate: Gate) -> None:
    running = shop.start("try", gate.hold(shop.move_try))
    assert gate.inside.wait(SECONDS_MAX)

    waits: list[IncomingCall] = []
    for operation in ("try", "cancel"):
        with pytest.raises(FenceUnavailable, match="lock timeout"):
            shop.run(operation, timeout_ms=10, work={"on_lock_wait": waits.append})
    assert [call.operation for call in waits] == ["try", "cancel"]
    gate.open()
    assert running.result(SECONDS_MAX) == Ok(b"result of run 1")
    assert shop.run("try", timeout_ms=10) == Ok(b"result of run 1")


def _count_through_own_connection(engine: Engine) -> Callable[[Connection], bytes]:
    """Return a handler that writes a row through two connections.

    Several of them in one local transaction wait for each other.
    """

    def handler(connection: Connection) -> bytes:
        with allow_other_connections(), engine.begin() as own:
            own.execute(text("UPDATE stock SET sold = sold + 1 WHERE sku = 'a'"))
        execute(connection, "UPDATE stock SET sellable = sellable - 1 WHERE sku = 'a'")
        return b""

    return handler


@pytest.mark.parametrize("driver", ["sqlalchemy", "psycopg"])
def test_postgres_batch_that_waits_for_itself_runs_individually(
    postgres_address: str,
    postgres_engine: Callable[..., Engine],
    monkeypatch: pytest.MonkeyPatch,
    driver: str,
) -> None:
    monkeypatch.setattr("trypact.fence._sql.rows.BATCH_IDLE_TIMEOUT_MS", 50)
    shop = Shop(
        SqlAlchemyStock(postgres_engine())
        if driver == "sqlalchemy"
        else PsycopgStock(lambda: psycopg.connect(postgres_address), postgres_engine())
    )
    handler = _count_through_own_connection(postgres_engine())
    calls = [neighbour(xid, handler) for xid in "abc"]

    assert run_batch(shop.fence, calls, run_all) == [RUN_INDIVIDUALLY] * 3
    assert shop.run_many([calls[0]]) == [Ok()]
    assert [run_call(shop.fence, one.call, one.handler) for one in calls] == [Ok()] * 3
    assert shop.stock[0] == 7
    shop.close()


@pytest.mark.parametrize("autocommit", [False, True])
def test_psycopg_fence_keeps_the_settings_of_its_connections(
    postgres_address: str, autocommit: bool
) -> None:
    with psycopg.connect(postgres_address, autocommit=autocommit, row_factory=dict_row) as own:
        own.isolation_level = psycopg.IsolationLevel.SERIALIZABLE
        fence = PsycopgFence(lambda: contextlib.nullcontext(own))
        fence.create_tables()

        def level(connection: Any, try_result: bytes) -> bytes:
            return repr(connection.execute("SHOW transaction_isolation").fetchone()).encode()

        answer = run_call(fence, IncomingCall("x", "b", "bank.pay", Kind.TCC, Operation.TRY), level)
        assert answer == Ok(b"{'transaction_isolation': 'serializable'}")
        assert own.autocommit is autocommit


def test_psycopg_fence_rejects_completion_in_autocommit_mode(
    postgres_address: str,
) -> None:
    fence = PsycopgFence(lambda: psycopg.connect(postgres_address))
    fence.create_tables()
    run_call(fence, IncomingCall("x", "b", "bank.pay", Kind.TCC, Operation.TRY), lambda *_: PENDING)
    with psycopg.connect(postgres_address, autocommit=True) as connection:
        with pytest.raises(InvalidRequest, match="begin a transaction first"):
            fence.complete(connection, "x", "b", "try")
        with pytest.raises(TypeError, match="a str, which is not an open connection"):
            fence.complete(postgres_address, "x", "b", "try")
        with connection.transaction():
            fence.complete(connection, "x", "b", "try")


# ---------------------------------------------------------------- MySQL and MariaDB


@pytest.fixture(params=["mariadb", "mysql"])
def mysql(request: pytest.FixtureRequest) -> Engine:
    url = make_url(request.getfixturevalue(f"{request.param}_url"))
    return create_engine(url.set(drivername="mysql+pymysql"))


def test_mysql_fence_retries_after_deadlock(mysql: Engine) -> None:
    shop = Shop(SqlAlchemyStock(mysql))
    both_hold_one = threading.Barrier(2)
    runs: list[str] = []

    def crossed(first: str, second: str) -> Callable[[Connection], bytes]:
        def handler(connection: Connection) -> bytes:
            runs.append(first)
            update = "UPDATE stock SET sellable = sellable - 1 WHERE sku = "
            connection.execute(text(f"{update}'{first}'"))
            if len(runs) <= 2:
                both_hold_one.wait(SECONDS_MAX)
            connection.execute(text(f"{update}'{second}'"))
            return b""

        return handler

    futures = [
        shop.start("try", crossed("a", "b"), xid="1"),
        shop.start("try", crossed("b", "a"), xid="2"),
    ]

    assert [future.result(SECONDS_MAX) for future in futures] == [Ok(), Ok()]
    assert len(runs) == 3
    assert shop.stock == (8, 0, 0)
    shop.close()


@pytest.mark.parametrize("operation", ["try", "confirm"])
def test_mysql_fence_retries_after_deadlock_hidden_by_handler(
    mysql: Engine, mode: str, operation: str
) -> None:
    shop = Shop(SqlAlchemyStock(mysql), mode)
    shop.run("try")
    holds = threading.Event()
    done = threading.Event()

    def other() -> None:
        with mysql.begin() as connection:
            # InnoDB aborts the transaction of a deadlock that has changed fewer rows.
            changes = [{"sku": f"c{number}"} for number in range(200)]
            connection.execute(text("INSERT INTO stock VALUES (:sku, 1, 0, 0)"), changes)
            connection.execute(text("UPDATE stock SET sold = 1 WHERE sku = 'b'"))
            holds.set()
            connection.execute(text("UPDATE stock SET sold = 0 WHERE sku = 'a'"))
            connection.rollback()
        done.set()

    def hide(connection: Connection) -> bytes:
        shop.store.change(connection, sold=7)
        if not holds.is_set():
            shop._threads.submit(other)
            assert holds.wait(SECONDS_MAX)
            with contextlib.suppress(DBAPIError):
                connection.execute(text("UPDATE stock SET sold = 2 WHERE sku = 'b'"))
            assert done.wait(SECONDS_MAX)
        # This statement begins another transaction implicitly.
        connection.execute(text("UPDATE stock SET sold = sold + 0 WHERE sku = 'a'"))
        return b""

    xid = "y" if operation == "try" else "x"
    assert isinstance(shop.run(operation, hide, xid=xid), Ok)
    assert shop.stock[2] == 7
    shop.close()


def test_mysql_fence_detects_implicit_commit_through_driver(mysql: Engine) -> None:
    shop = Shop(SqlAlchemyStock(mysql))
    shop.run("try")

    def commit(connection: Connection) -> bytes:
        connection.connection.cursor().execute("CREATE TABLE shelves (number INTEGER)")
        return b""

    with pytest.raises(ParticipantError, match="ended its local transaction"):
        shop.run("confirm", commit)
    shop.close()


def test_mysql_batch_rejects_statement_with_implicit_commit(mysql: Engine) -> None:
    shop = Shop(SqlAlchemyStock(mysql))

    def commit(connection: Connection) -> bytes:
        connection.execute(text("CREATE TABLE shelves (number INTEGER)"))
        return b""

    results = shop.run_many([neighbour("y", shop.move_try), neighbour("z", commit)], run_all)

    assert isinstance(results[0], Ok)
    assert isinstance(results[1], ParticipantError)
    assert "must not CREATE" in str(results[1])
    assert shop.stock == (8, 2, 0)
    shop.close()


def test_mysql_batch_that_waits_for_itself_runs_individually(mysql: Engine) -> None:
    shop = Shop(SqlAlchemyStock(mysql))
    handler = _count_through_own_connection(mysql)
    calls = [neighbour(xid, handler) for xid in "ab"]

    assert run_batch(shop.fence, calls, run_all) == [RUN_INDIVIDUALLY] * 2
    assert [run_call(shop.fence, one.call, one.handler) for one in calls] == [Ok()] * 2
    assert shop.stock[0] == 8
    shop.close()


def test_mysql_fence_raises_unavailable_after_lock_wait_timeout(mysql: Engine, gate: Gate) -> None:
    short_timeout = create_engine(
        mysql.url, connect_args={"init_command": "SET innodb_lock_wait_timeout = 1"}
    )
    shop = Shop(SqlAlchemyStock(short_timeout))
    first = shop.start("try", gate.hold(shop.move_try))
    assert gate.inside.wait(SECONDS_MAX)

    with pytest.raises(FenceUnavailable, match="Lock wait timeout exceeded"):
        shop.run("try")
    gate.open()
    assert isinstance(first.result(SECONDS_MAX), Ok)
    assert shop.run("try") == Ok(b"result of run 1")
    shop.close()


def test_mysql_fence_distinguishes_case_and_accents_in_keys(mysql: Engine, mode: str) -> None:
    shop = Shop(SqlAlchemyStock(mysql), mode)
    for xid in ("x", "X", "é", "e"):
        assert isinstance(shop.run("try", xid=xid), Ok)
    assert shop.stock == (2, 8, 0)
    shop.close()


def test_mysql_fence_stores_largest_allowed_result(mysql: Engine, mode: str) -> None:
    shop = Shop(SqlAlchemyStock(mysql), mode)
    largest = bytes(range(256)) * (RESULT_BYTES_MAX // 256)

    assert shop.run("try", lambda connection: largest) == Ok(largest)
    assert shop.run("try") == Ok(largest)
    shop.close()


@pytest.mark.parametrize("step_us", [0, -1, -2, 1])
def test_mysql_batch_identifies_own_rows_when_clock_jumps(mysql: Engine, step_us: int) -> None:
    shop = Shop(SqlAlchemyStock(mysql))

    def move(connection: Connection) -> bytes:
        shop.clock_us = 1_000_000 + step_us
        return shop.move_try(connection)

    calls = [neighbour(xid, move) for xid in ("y", "z")]
    first = run_batch(shop.fence, calls, run_all)

    assert run_batch(shop.fence, calls, run_all) == first
    assert len(shop.ran) == 2
    shop.close()


# ---------------------------------------------------------------- SQLite


def test_sqlite_engine_is_durable_and_checks_foreign_keys(tmp_path: Path) -> None:
    engine = sqlite_engine(tmp_path / "shop.db")
    with engine.connect() as connection:
        found = {
            name: connection.exec_driver_sql(f"PRAGMA {name}").scalar()
            for name in ("journal_mode", "synchronous", "foreign_keys")
        }
    engine.dispose()

    assert found == {"journal_mode": "wal", "synchronous": 2, "foreign_keys": 1}


def test_sqlite_engine_does_not_let_a_thread_overtake_a_waiting_writer(tmp_path: Path) -> None:
    engine, is_waiting, order = sqlite_engine(tmp_path / "shop.db"), threading.Event(), []

    def write(name: str) -> None:
        with engine.begin():
            order.append(name)

    waiter = threading.Thread(target=write, args=["waiter"])
    with engine.begin():
        event.listen(engine, "before_cursor_execute", lambda *_: is_waiting.set())
        waiter.start()
        is_waiting.wait()
    write("newcomer")
    waiter.join()
    engine.dispose()

    assert order == ["waiter", "newcomer"]


async def test_async_sqlite_engine_serves_writers_in_order(tmp_path: Path) -> None:
    engine, order = async_sqlite_engine(tmp_path / "shop.db"), []
    first, *others = [await engine.connect() for _ in range(9)]

    async def write(number: int) -> None:
        async with others[number].begin():
            order.append(number)

    async with asyncio.TaskGroup() as writers, first.begin():
        for number in range(len(others)):
            writers.create_task(write(number))
    for connection in (first, *others):
        await connection.close()
    await engine.dispose()

    assert order == list(range(len(others)))


def test_sqlite_engine_restores_busy_timeout_after_a_long_wait_in_the_queue(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sqlite, "_NOTABLE_WAIT_MS", 0)
    engine = sqlite_engine(tmp_path / "shop.db")
    with engine.begin(), engine.connect() as blocked:
        raw: Any = blocked.connection.driver_connection
        raw.execute("PRAGMA busy_timeout = 7")
        with pytest.raises(DBAPIError, match="database is locked"):
            blocked.begin()

        assert raw.execute("PRAGMA busy_timeout").fetchone() == (7,)
    engine.dispose()


def test_sqlite_fence_enables_full_synchronous_mode(tmp_path: Path) -> None:
    engine = create_engine(f"sqlite:///{tmp_path / 'shop.db'}", pool_size=1, max_overflow=0)
    shop = Shop(SqlAlchemyStock(engine))
    with engine.connect() as connection:
        connection.exec_driver_sql("PRAGMA synchronous = OFF")

    def level(connection: Connection) -> bytes:
        return str(connection.exec_driver_sql("PRAGMA synchronous").scalar()).encode()

    assert shop.run("try", level) == Ok(b"2")
    shop.close()


@pytest.mark.parametrize(
    "database", [":memory:", "sqlite://", "sqlite:///:memory:", "sqlite:///file:x?mode=memory"]
)
def test_sqlite_engine_rejects_database_in_memory(database: str) -> None:
    with pytest.raises(ValueError, match="must be a file, not in memory"):
        sqlite_engine(database)


def test_sqlite_engine_rejects_other_databases() -> None:
    with pytest.raises(ValueError, match="must be a SQLite database"):
        sqlite_engine("postgresql://127.0.0.1/shop")


def test_sqlite_fence_raises_unavailable_when_database_stays_locked(tmp_path: Path) -> None:
    shop = Shop(
        SqlAlchemyStock(
            create_engine(f"sqlite:///{tmp_path / 'shop.db'}", connect_args={"timeout": 0.01})
        )
    )
    with shop.engine.connect() as other:
        other.exec_driver_sql("BEGIN IMMEDIATE")

        with pytest.raises(FenceUnavailable, match="database is locked"):
            shop.run("try")
    assert isinstance(shop.run("try"), Ok)
    shop.close()


# ---------------------------------------------------------------- both


def test_fence_rejects_unsupported_database() -> None:
    engine = create_engine("sqlite://")
    engine.dialect.name = "oracle"

    with pytest.raises(
        ValueError, match="must be SQLite, PostgreSQL, MySQL or MariaDB, got oracle"
    ):
        SqlAlchemyFence(engine)


def test_fence_rejects_async_engine(tmp_path: Path) -> None:
    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path / 'shop.db'}")

    with pytest.raises(ValueError, match="must be a sync Engine"):
        SqlAlchemyFence(engine.sync_engine)


def test_fence_table_can_be_part_of_service_metadata(tmp_path: Path) -> None:
    metadata = MetaData()
    engine = sqlite_engine(tmp_path / "shop.db")
    fence = SqlAlchemyFence(engine, table=fence_table(metadata, "inbox"))
    metadata.create_all(engine)

    assert fence.table is metadata.tables["inbox"]
    with engine.connect() as connection:
        assert connection.execute(text("SELECT count(*) FROM inbox")).scalar() == 0
    engine.dispose()
