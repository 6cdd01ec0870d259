"""The transactions of relays, consumers and commands, beside those of the application."""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import Any

import pytest
from click.testing import CliRunner
from sqlalchemy import Connection, create_engine, event, make_url, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine
from sqlalchemy.util import await_only, greenlet_spawn
from trypact._drivers.sqlalchemy.local_database import LocalDatabase
from trypact.inbox import Inbox
from trypact.inbox._cli import inbox as inbox_command
from trypact.outbox import Message, Outbox
from trypact.outbox._cli import outbox as outbox_command

from tests.support.outbox import OutboxDatabase

pytestmark = pytest.mark.long

on_servers = pytest.mark.parametrize("shop", ["postgresql", "mariadb", "mysql"], indirect=True)
on_innodb = pytest.mark.parametrize("shop", ["mariadb", "mysql"], indirect=True)

_COUNT = text("SELECT count(*) FROM orders")


@on_servers
@pytest.mark.parametrize("is_async", [False, True])
async def test_own_transaction_reads_committed_rows_and_keeps_level_of_application(
    shop: OutboxDatabase, is_async: bool
) -> None:
    create: Any = create_async_engine if is_async else create_engine
    url = shop.async_url if is_async else shop.engine.url
    engine = create(url, isolation_level="REPEATABLE READ", pool_size=1, max_overflow=0)
    sync_engine = engine.sync_engine if is_async else engine
    event.listen(sync_engine, "begin", lambda connection: connection.execute(_COUNT))
    database = LocalDatabase(engine)

    def sees_commit(connection: Connection) -> bool:
        before = connection.scalar(_COUNT)
        shop.order(f"order-{before}")
        return bool(connection.scalar(_COUNT) != before)

    def application_sees_commit() -> bool:
        with sync_engine.begin() as connection:
            return sees_commit(connection)

    for work in (lambda _: None, lambda _: 1 / 0, sees_commit):
        with suppress(ZeroDivisionError):
            assert await database.run(work) is not False
        assert not await greenlet_spawn(application_sees_commit)
    await greenlet_spawn(sync_engine.dispose)


@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)
@pytest.mark.parametrize("replacement", [None, ConnectionResetError()], ids=["lost", "replaced"])
async def test_own_transaction_raises_a_cancellation_that_its_driver_loses(
    async_engine: AsyncEngine, replacement: Exception | None
) -> None:
    """Relays and consumers retry after any other outcome, so they would never stop."""
    is_waiting = asyncio.Event()

    def wait_like_an_older_psycopg(_: Connection) -> None:
        is_waiting.set()
        with suppress(asyncio.CancelledError):
            await_only(asyncio.Event().wait())
        if replacement:
            raise replacement

    running = asyncio.create_task(LocalDatabase(async_engine).run(wait_like_an_older_psycopg))
    await is_waiting.wait()
    running.cancel()

    with pytest.raises(asyncio.CancelledError):
        await running


@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)
async def test_own_transaction_takes_no_failed_task_group_for_a_cancellation(
    async_engine: AsyncEngine,
) -> None:
    async def fail() -> None:
        raise ValueError("unknown sku")

    async def handler() -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(fail())

    with pytest.raises(ExceptionGroup):
        await LocalDatabase(async_engine).run(lambda _: await_only(handler()))


@pytest.fixture
def serializable_server(shop: OutboxDatabase) -> Iterator[None]:
    """Make even reads wait for locks, unless a transaction has a level of its own."""

    def set_level(level: str) -> None:
        with shop.engine.connect() as connection:
            connection.exec_driver_sql(f"SET GLOBAL TRANSACTION ISOLATION LEVEL {level}")
        shop.engine.dispose()

    set_level("SERIALIZABLE")
    yield
    set_level("REPEATABLE READ")


@on_innodb
@pytest.mark.usefixtures("serializable_server")
async def test_own_transactions_do_not_wait_for_open_transaction_of_application(
    shop: OutboxDatabase, inbox: Inbox
) -> None:
    for number in range(30):
        shop.order(f"old-{number}", key=str(number))
        with shop.engine.begin() as connection:
            inbox.take(connection, Message("old", id=f"old-{number}"))
    url = shop.engine.url.render_as_string(hide_password=False)

    with shop.engine.begin() as application:
        shop.outbox.add(application, Message("new"))
        inbox.take(application, Message("new", id="new"))
        shop.pass_time(10)
        assert await shop.relay().drain() == 30
        for command, options in ((outbox_command, []), (inbox_command, ["--group", inbox.group])):
            result = CliRunner().invoke(command, ["list", "--database", url, *options])
            assert result.exit_code == 0, result.output
        for box in (shop.outbox, inbox):
            purge = partial(box.purge, older_than=0)
            assert await LocalDatabase(shop.engine).run(purge) == 30


@on_servers
async def test_relays_abort_no_transaction_of_concurrent_writers(
    shop: OutboxDatabase, caplog: pytest.LogCaptureFixture
) -> None:
    engine = shop.engine.execution_options(isolation_level="REPEATABLE READ")

    def write(writer: int) -> None:
        for order in range(40):
            with engine.begin() as connection:
                for step in ("created", "paid"):
                    key = f"{writer}-{order}"
                    shop.outbox.add(connection, Message(step, key=key, id=f"{key}-{step}"))

    async with shop.relay(engine), shop.relay(engine):
        await asyncio.gather(*(asyncio.to_thread(write, writer) for writer in range(4)))
    await shop.relay().drain()

    published = [message.id for batch in shop.publisher.batches for message in batch]
    assert len(published) == len(set(published)) == 320
    assert "database error" not in caplog.text


@pytest.mark.soak
@pytest.mark.parametrize("shop", ["mysql"], indirect=True)
async def test_relay_reports_binary_log_of_statements(shop: OutboxDatabase) -> None:
    options = {"init_command": "SET binlog_format = STATEMENT"}
    engine = create_engine(shop.engine.url, connect_args=options)
    shop.order("order.paid")

    with pytest.raises(DBAPIError, match="BINLOG_FORMAT = STATEMENT"):
        await shop.relay(engine).drain()
    engine.dispose()


@pytest.mark.parametrize("name", ["mariadb", "mysql"])
def test_outbox_clock_is_exact_in_the_hour_that_occurs_twice(
    request: pytest.FixtureRequest, name: str
) -> None:
    # The server's zone is UTC+2 until this time, and UTC+1 afterwards.
    change = int(datetime(2026, 10, 25, 1, tzinfo=UTC).timestamp())
    url = make_url(request.getfixturevalue(f"{name}_url"))
    engine = create_engine(url.set(drivername="mysql+pymysql"))

    with engine.connect() as connection:
        for now in (change - 1_800, change + 1_800):
            connection.exec_driver_sql(f"SET timestamp = {now}.5")
            assert Outbox().now(connection) == now * 1_000_000 + 500_000
        assert connection.scalar(text("SELECT HOUR(NOW())")) == 2
    engine.dispose()
