"""The server releases the row locks of an instance that stops in a local transaction.

Here the transaction's own thread stops, by waiting for its locks through another connection.
"""

import asyncio
import math
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import psycopg
import pytest
from sqlalchemy import Engine
from sqlalchemy.exc import DBAPIError
from trypact._call import PENDING, IncomingCall, Ok
from trypact._database import deadline, time_limits
from trypact._database.dialects.postgresql import IDLE_SETTING
from trypact._drivers.psycopg.pipeline import run_pipeline
from trypact._drivers.sqlalchemy.local_database import LocalDatabase
from trypact._enums import Kind, Operation
from trypact.errors import FenceUnavailable
from trypact.fence import ExternalFence, allow_other_connections
from trypact.inbox import Consumer, Delivery, Inbox
from trypact.outbox import Message

from tests.sdk.fence.inventory import Inventory, call
from tests.sdk.fence.stock import Shop, open_store
from tests.support.calls import run_call, run_effect
from tests.support.databases import SqlAlchemyStock, execute, update
from tests.support.waiting import SECONDS_MAX, wait_until

pytestmark = pytest.mark.long

FENCES = (
    *("postgresql", "asyncpg", "psycopg, async", "psycopg pool", "django postgresql"),
    *("mysql", "mariadb+asyncmy", "django mariadb"),
)
ENGINES = ("postgresql", "mariadb", "mysql")


@pytest.fixture
def shop(
    request: pytest.FixtureRequest, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Shop]:
    # A frozen process closes no socket.
    monkeypatch.setattr(deadline, "_shut_down", lambda session: None)
    monkeypatch.setattr(time_limits, "_lenient_until", -math.inf)
    shop = Shop(open_store(name, request, tmp_path))
    yield shop
    shop.close()


@pytest.fixture
def freeze(shop: Shop) -> Callable[..., bytes]:
    def handler(*arguments: Any) -> bytes:
        execute(arguments[-1], update(sold=1))
        with allow_other_connections(), shop.store.observer.begin() as other:
            execute(other, update(sold=0))
        return b""

    return handler


@pytest.mark.one_case
@pytest.mark.parametrize("name", FENCES)
@pytest.mark.parametrize("work", ["try", "confirm", "completer"])
def test_frozen_handler_loses_its_locks_at_the_deadline(
    shop: Shop, freeze: Any, work: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if work != "try":
        shop.run("try", lambda handle: PENDING if work == "completer" else b"")
    status = shop.status
    monkeypatch.setattr(time_limits, "DEADLINE_MIN_MS", 200)

    def run() -> object:
        if work == "completer":
            return run_effect(shop.fence, "x", "b", "try", freeze)
        return shop.run(work, freeze)

    with pytest.raises(FenceUnavailable, match="call_timeout"):
        run()
    assert (shop.status, shop.stock) == (status, (10, 0, 0))


@pytest.mark.soak
@pytest.mark.parametrize("name", ENGINES)
def test_frozen_consumer_loses_its_locks_at_the_deadline(
    shop: Shop, freeze: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    inbox = Inbox("shop")
    with shop.engine.begin() as connection:
        inbox.create_tables(connection)
    monkeypatch.setattr(time_limits, "DEADLINE_MIN_MS", 0)
    consumer = Consumer(shop.engine, inbox, freeze, call_timeout=0.05)
    delivery = Delivery(Message("order.paid"), redelivered=False, on_ack=None)

    assert not asyncio.run(consumer.handle(delivery))
    assert "deadline of 0.2 s" in caplog.text
    # As an outage, the message would be retried before all others.
    assert "(order.paid) failed" in caplog.text
    assert shop.stock == (10, 0, 0)


@pytest.mark.soak
@pytest.mark.parametrize("name", ENGINES)
def test_frozen_relay_loses_its_locks_early_and_gets_more_time_when_it_was_only_late(
    shop: Shop, freeze: Any, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time_limits, "IDLE_MS", 200)
    database = LocalDatabase(shop.engine)
    show = f"SHOW {IDLE_SETTING}" if name == "postgresql" else "SELECT @@wait_timeout"

    with pytest.raises(DBAPIError):
        asyncio.run(database.run(freeze))

    assert shop.stock == (10, 0, 0)
    assert asyncio.run(database.run(lambda one: one.exec_driver_sql(show).scalar())) in ("1min", 60)


@pytest.mark.parametrize("name", ["postgresql", "psycopg pool", "django postgresql"])
def test_transactions_around_an_external_handler_may_pause_for_seconds_only(shop: Shop) -> None:
    is_short = f"xid <> 'x' OR current_setting('{IDLE_SETTING}') = '5s'"
    with shop.store.observer.begin() as connection:
        connection.exec_driver_sql(f"ALTER TABLE trypact_fence ADD CHECK ({is_short})")
    arrived = IncomingCall("x", "b", "bank.pay", Kind.SAGA, Operation.TRY)

    assert run_call(ExternalFence(shop.fence), arrived, lambda effect, result: b"1") == Ok(b"1")


@pytest.mark.parametrize("name", ["asyncpg"])
def test_statement_handlers_may_pause_for_seconds_only(shop: Shop) -> None:
    inventory = Inventory(shop.store)
    limit = f"current_setting('{IDLE_SETTING}')"
    inventory.sql(f"ALTER TABLE stock ADD CHECK (frozen = 0 OR {limit} = '5s')")

    assert inventory.together(call("try", "x"), call("try", "y")) == [Ok(), Ok()]
    assert inventory.individually(call("try", "z")) == Ok()


def test_pipeline_sends_nothing_before_its_last_statement(postgres_address: str) -> None:
    def statements() -> Iterator[tuple[str, None]]:
        for _ in range(20):
            yield "SELECT pg_advisory_xact_lock(1)", None
            assert other.execute("SELECT pg_try_advisory_xact_lock(1)").fetchone() == (True,)

    with (
        psycopg.connect(postgres_address, autocommit=True) as connection,
        psycopg.connect(postgres_address, autocommit=True) as other,
    ):
        assert len(run_pipeline(connection, statements())) == 20


@pytest.mark.parametrize(("given", "applied"), [("0", b"1min"), ("1d", b"1min"), ("40s", b"40s")])
def test_fence_never_loosens_the_idle_timeout_of_the_user(
    postgres_engine: Callable[..., Engine], given: str, applied: bytes
) -> None:
    setting = IDLE_SETTING
    shop = Shop(SqlAlchemyStock(postgres_engine(connect_args={"options": f"-c {setting}={given}"})))

    answer = shop.run("try", lambda one: one.exec_driver_sql(f"SHOW {setting}").scalar().encode())

    assert answer == Ok(applied)
    shop.close()


def test_fence_shortens_the_keepalives_for_its_own_transaction_only(
    postgres_engine: Callable[..., Engine],
) -> None:
    options = "-c tcp_keepalives_idle=600 -c tcp_keepalives_interval=9 -c tcp_keepalives_count=3"
    shop = Shop(SqlAlchemyStock(postgres_engine(connect_args={"options": options})))
    show = "SELECT string_agg(setting, ' ' ORDER BY name) FROM pg_settings WHERE name ~ '^tcp_keep'"

    answer = shop.run("try", lambda one: one.exec_driver_sql(show).scalar().encode())

    assert answer == Ok(b"3 5 2")
    with shop.engine.begin() as own:
        assert own.exec_driver_sql(show).scalar() == "3 600 9"
    shop.close()


@pytest.mark.soak
@pytest.mark.parametrize("name", ["postgresql"])
def test_completer_and_consumer_limit_their_waits_for_locks(shop: Shop) -> None:
    inbox, limits = Inbox("shop"), []
    with shop.engine.begin() as connection:
        inbox.create_tables(connection)

    def handler(*arguments: Any) -> bytes:
        limits.append(arguments[-1].exec_driver_sql("SHOW lock_timeout").scalar())
        return b""

    shop.run("try", lambda handle: PENDING)
    run_effect(shop.fence, "x", "b", "try", handler)
    delivery = Delivery(Message("order.paid"), redelivered=False, on_ack=None)
    asyncio.run(Consumer(shop.engine, inbox, handler, call_timeout=40).handle(delivery))

    assert limits == ["15s", "40s"]


def test_pipeline_leaves_the_idle_timer_running(postgres_address: str) -> None:
    limit = f"SET LOCAL {IDLE_SETTING} = 50"
    # The client sends a Flush only if it has to wait for results.
    statements = ("BEGIN", limit, "SELECT pg_advisory_xact_lock(2), pg_sleep(0.1)")
    with (
        closing(psycopg.connect(postgres_address, autocommit=True)) as frozen,
        psycopg.connect(postgres_address, autocommit=True) as other,
    ):
        with suppress(psycopg.errors.IdleInTransactionSessionTimeout, psycopg.OperationalError):
            run_pipeline(frozen, [(each, None) for each in statements])

        other.execute(f"SET lock_timeout = '{SECONDS_MAX}s'; SELECT pg_advisory_xact_lock(2)")


@pytest.mark.soak
def test_pipeline_of_psycopg_keeps_the_locks_of_a_frozen_client(postgres_address: str) -> None:
    """This is the reason for trypact's own pipeline, which can go if psycopg's becomes safe."""
    is_locked = "SELECT FROM pg_locks WHERE locktype = 'advisory' AND objid = 3 AND granted"
    with (
        psycopg.connect(postgres_address) as frozen,
        psycopg.connect(postgres_address, autocommit=True) as other,
        frozen.pipeline(),
    ):
        frozen.execute(f"SET LOCAL {IDLE_SETTING} = 50")
        frozen.execute("SELECT pg_advisory_xact_lock(3)")
        wait_until(lambda: other.execute(is_locked).rowcount)

        with pytest.raises(psycopg.errors.LockNotAvailable):
            other.execute("SET lock_timeout = 500; SELECT pg_advisory_xact_lock(3)")
        frozen.execute(f"SET LOCAL {IDLE_SETTING} = 0")
