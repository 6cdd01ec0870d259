"""Everything that runs a user's handler and commits, with handlers that damage the transaction.

The list is each operation of each SQL fence, a batch, a completer, and the inbox consumer. None of
them may report a success for writes that are not in the database.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import psycopg
import pytest
from django.db import InternalError, connections
from django.db import transaction as django_transaction
from sqlalchemy import Column, Connection, Integer, MetaData, Table, event, make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker
from sqlalchemy.orm import Session
from trypact import Call, Participant
from trypact._call import IncomingCall, Ok, Refused
from trypact._database.errors import error_code
from trypact._drivers.sqlalchemy.asynchronous import in_greenlet
from trypact._enums import Decision, Kind, Operation
from trypact.errors import ParticipantError, Refuse
from trypact.fence import AsyncSqlAlchemyFence, allow_other_connections
from trypact.inbox import Consumer, Inbox
from trypact.outbox import Message

from tests.sdk.fence.components import ALCHEMY, FAILURES, SOLD, UNCHANGED, Runner, driver_of, on
from tests.sdk.fence.stock import (
    ASYNC,
    DJANGO,
    LOCKING,
    POSTGRES,
    SQLITE,
)
from tests.support.calls import answer_async, run_call_async, run_effect
from tests.support.databases import execute, update
from tests.support.django_stock import add_database
from tests.support.inbox import Delivery
from tests.support.waiting import SECONDS_MAX

STOCK = Table("stock", MetaData(), Column("sold", Integer))


# ---------------------------------------------------------------- the end of the transaction


@on(POSTGRES)
def test_guard_detects_hidden_database_error(runner: Runner) -> None:
    def hide(handle: Any) -> None:
        with contextlib.suppress(Exception):
            execute(handle, "INSERT INTO stock VALUES ('b', 0, 0, 0)")

    with pytest.raises(FAILURES, match="hid a database error"):
        runner.run(hide)
    runner.assert_recovers()


def hide_error(handle: Any) -> None:
    with contextlib.suppress(Exception):
        execute(handle, "INSERT INTO absent VALUES (1)")


def replace_transaction(connection: Connection) -> None:
    """Continue after a rollback, as code does that hides a deadlock of MySQL."""
    execute(connection, "ROLLBACK")
    execute(connection, update(sold=0))


@on(ALCHEMY)
@pytest.mark.parametrize("owner", ["connection", "engine"])
def test_guard_fails_when_commit_listener_loses_the_transaction(runner: Runner, owner: str) -> None:
    def listen(listener: Callable[[Connection], object], connection: Connection) -> None:
        target = connection if owner == "connection" else connection.engine
        # A new object, because an engine ignores a listener that it has had before.
        event.listen(target, "commit", partial(listener), once=True)

    for damage in replace_transaction, *([hide_error] if runner.store in POSTGRES else []):
        with pytest.raises(FAILURES, match=r"a hook before the commit (hid|ended)"):
            runner.run(partial(listen, damage))
        assert runner.shop.stock == UNCHANGED
    runner.run(partial(listen, lambda connection: execute(connection, update(frozen=1))))
    assert runner.shop.stock == (10, 1, 1)


@on(("postgresql", "asyncpg", "psycopg, async"), "inbox")
def test_consumer_does_not_acknowledge_dead_letter_whose_commit_rolls_back(runner: Runner) -> None:
    store: Any = runner.shop.store
    engine = store.engine or store.async_engine
    inbox, delivery = Inbox("shop", attempts_max=1), Delivery()
    with store.observer.begin() as connection:
        inbox.create_tables(connection)

    def fail(message: Message, connection: Any) -> None:
        event.listen(getattr(engine, "sync_engine", engine), "commit", hide_error, once=True)
        raise LookupError

    async def fail_async(message: Message, connection: Any) -> None:
        fail(message, connection)

    asyncio.run(Consumer(engine, inbox, fail if store.engine else fail_async).handle(delivery))
    assert not delivery.acked


@on(("django postgresql",), "try", "completer")
@pytest.mark.parametrize("damage", [hide_error, lambda handle: handle.set_rollback(True)])
def test_guard_fails_when_wrapper_of_django_loses_the_transaction_after_the_last_statement(
    runner: Runner, damage: Callable[[Any], None]
) -> None:
    def audit(send: Any, *arguments: Any) -> None:
        handle = arguments[-1]["connection"]
        handle.execute_wrappers.remove(audit)
        send(*arguments)
        damage(handle)

    def install(handle: Any) -> bytes:
        handle.execute_wrappers.insert(0, audit)
        return b"a result that the fence must write"

    with pytest.raises(ParticipantError, match="a hook before the commit hid"):
        runner.run(install)
    runner.assert_recovers()


@on(("django postgresql",), "try")
def test_guard_fails_when_backend_of_django_hides_an_error_in_its_commit(runner: Runner) -> None:
    def commit(handle: Any) -> None:
        del handle.commit
        hide_error(handle)
        handle.commit()

    with pytest.raises(InternalError, match="a hook before the commit hid"):
        runner.run(lambda handle: setattr(handle, "commit", partial(commit, handle)))
    runner.assert_recovers()


@pytest.mark.one_case
@on(tuple(name for name in LOCKING if "sqlite" not in name))
def test_guard_accepts_fallback_after_timeout_of_optional_query(runner: Runner) -> None:
    if runner.store in POSTGRES:
        query = ["SET LOCAL statement_timeout = 200", f"SELECT pg_sleep({SECONDS_MAX})"]
    else:
        # MariaDB reads the first comment, and MySQL the second.
        query = [
            (
                "/*M! SET STATEMENT max_statement_time = 0.02 FOR */ "
                f"SELECT /*+ MAX_EXECUTION_TIME(20) */ sku FROM stock WHERE SLEEP({SECONDS_MAX})"
            )
        ]
    errors = []

    def estimate(handle: Any) -> None:
        execute(handle, "SAVEPOINT estimate")
        try:
            for statement in query:
                execute(handle, statement)
        except Exception as error:
            errors.append(error_code(error))
        execute(handle, "ROLLBACK TO SAVEPOINT estimate")

    runner.run(estimate)
    assert errors in (["57014"], [1969], [3024])
    assert runner.shop.stock == SOLD


@on(LOCKING)
def test_guard_rejects_commit_even_if_handler_catches_the_error(runner: Runner) -> None:
    def commit(handle: Any) -> None:
        with contextlib.suppress(Exception):
            execute(handle, "COMMIT")

    with pytest.raises(FAILURES, match="must not COMMIT"):
        runner.run(commit)
    runner.assert_recovers()


@on(LOCKING)
def test_guard_detects_transaction_that_replaces_its_own(runner: Runner) -> None:
    def begin_again(handle: Any) -> None:
        driver = driver_of(handle)
        driver.rollback()
        # Most drivers now begin another transaction. Some commit each statement instead.
        is_psycopg = isinstance(driver, psycopg.Connection)
        (psycopg.ClientCursor(driver) if is_psycopg else driver.cursor()).execute(update(sold=0))

    with pytest.raises(FAILURES, match="ended its local transaction"):
        runner.run(begin_again)
    runner.assert_recovers()


@on((*POSTGRES, "sqlite", "aiosqlite", DJANGO[0]))
def test_guard_reports_constraint_that_fails_at_commit_as_known_failure(runner: Runner) -> None:
    with runner.shop.store.observer.begin() as connection:
        deferred = "REFERENCES stock (sku) DEFERRABLE INITIALLY DEFERRED"
        connection.execute(text(f"CREATE TABLE hold (sku VARCHAR(8) {deferred})"))

    with pytest.raises(Exception, match=r"(?i)foreign key") as raised:
        runner.run(lambda handle: execute(handle, "INSERT INTO hold VALUES ('none')"))
    assert not isinstance(raised.value, ParticipantError)
    assert "may or may not" not in str(raised.value)
    runner.assert_recovers()


@on(("aiosqlite",), "inbox")
def test_consumer_awaits_an_object_with_an_async_call(runner: Runner) -> None:
    class Seller:
        async def __call__(self, message: Message, session: AsyncSession) -> None:
            await session.execute(text(update(sold=1)))

    runner.consume(Seller())
    assert runner.shop.stock == SOLD


@on(ALCHEMY, "try", "batch", "completer")
def test_guard_stores_refusal_after_session_has_rolled_back(runner: Runner) -> None:
    def refuse(connection: Connection) -> None:
        with Session(connection) as session:
            session.execute(text(update(sold=1)))
            session.rollback()
        raise Refuse("no")

    assert runner.run(refuse) == Refused("no")
    assert (runner.shop.run("try"), runner.shop.stock) == (Refused("no"), UNCHANGED)


# ---------------------------------------------------------------- other connections


def another_connection(handle: Any) -> Any:
    """A transaction on a second connection of the handler's engine or pool."""
    if isinstance(handle, Connection):
        return handle.engine.begin()
    handle._pool.resize(2)
    return handle._pool.connection()


@on((SQLITE[1], "postgresql", "mariadb", "asyncpg", "psycopg, async", "psycopg pool"))
@pytest.mark.parametrize("then", ["succeeds", "refuses"])
def test_guard_rejects_hidden_write_on_another_connection(runner: Runner, then: str) -> None:
    def write(handle: Any) -> None:
        with contextlib.suppress(ParticipantError), another_connection(handle) as other:
            execute(other, update(frozen=1))
        if then == "refuses":
            raise Refuse("no")

    with pytest.raises(FAILURES, match=r"on another connection.*allow_other_connections"):
        runner.run(write)
    runner.assert_recovers()


@on(("postgresql", "asyncpg", "psycopg pool"), "try", "inbox")
def test_guard_accepts_reads_and_allowed_writes_on_another_connection(runner: Runner) -> None:
    def write(handle: Any) -> None:
        with another_connection(handle) as other:
            execute(other, "SELECT * FROM log")
            with allow_other_connections():
                execute(other, "INSERT INTO log VALUES (1)")

    with runner.shop.store.observer.begin() as connection:
        execute(connection, "CREATE TABLE log (line INT)")
    runner.run(write)
    with runner.shop.store.observer.begin() as connection:
        assert (connection.scalar(text("SELECT * FROM log")), runner.shop.stock) == (1, SOLD)


@on(("postgresql",), "confirm")
def test_guard_warns_once_of_procedure_on_another_connection(
    runner: Runner, caplog: pytest.LogCaptureFixture
) -> None:
    def read(handle: Any) -> None:
        with another_connection(handle) as other:
            for _ in range(2):
                execute(other, "CALL rate(NULL)")

    with runner.shop.store.observer.begin() as connection:
        execute(connection, "CREATE PROCEDURE rate(INOUT n int) LANGUAGE sql AS 'SELECT 1'")
    runner.run(read)
    assert (caplog.text.count("calls a procedure"), runner.shop.stock) == (1, SOLD)


@on(("psycopg pool",), "try")
def test_guard_keeps_instrumentation_of_pool(runner: Runner) -> None:
    pools, taken = [], []

    def getconn(timeout: float | None = None) -> Any:
        taken.append(connection := type(pools[0]).getconn(pools[0], timeout))
        return connection

    def instrument(handle: Any) -> None:
        pools.append(handle._pool)
        handle._pool.getconn = getconn
        raise LookupError

    def read(handle: Any) -> None:
        with another_connection(handle) as other:
            assert other in taken

    with pytest.raises(LookupError):
        runner.run(instrument)
    runner.run(read)
    assert pools[0].getconn is getconn
    assert "putconn" not in vars(pools[0])


@on(("sqlite", "aiosqlite"), "try")
def test_guard_accepts_read_on_another_connection_of_sqlite(runner: Runner) -> None:
    def read(handle: Any) -> None:
        with another_connection(handle) as other:
            assert other.scalar(text("SELECT sold FROM stock")) == 0

    runner.run(read)
    assert runner.shop.stock == SOLD


@on(("sqlite", "aiosqlite"), "try")
def test_guard_names_remedy_when_another_connection_needs_lock_of_sqlite(runner: Runner) -> None:
    def write(handle: Any) -> None:
        with another_connection(handle) as other:
            execute(other, update(frozen=1))

    with pytest.raises(ParticipantError, match="use the connection or session"):
        runner.run(write)
    runner.assert_recovers()


# ---------------------------------------------------------------- missing `await`


@on(("sqlite", "aiosqlite", "psycopg", DJANGO[0]), "try", "completer", "inbox")
@pytest.mark.parametrize("result", ["coroutine", "generator"])
def test_guard_detects_result_whose_work_has_not_run(runner: Runner, result: str) -> None:
    async def coroutine(handle: Any) -> None: ...

    def generator(handle: Any) -> Iterator[None]:
        yield

    with pytest.raises(FAILURES, match=f"returned a {result}"):
        runner.run(coroutine if result == "coroutine" else generator)
    runner.assert_recovers()


@on(("aiosqlite",), "try", "completer", "inbox")
def test_guard_detects_statement_that_was_never_awaited(runner: Runner) -> None:
    async def forget(*arguments: Any) -> bytes:
        (connection,) = (each for each in arguments if hasattr(each, "run_sync"))
        await connection.execute(text(update(sold=1)))
        connection.execute(text(update(sellable=-1)))
        return b""

    fence = runner.shop.fence.asynchronous
    call = IncomingCall("x", "b", "inventory.reserve", Kind.TCC, Operation.TRY)
    attempts = {
        "try": lambda: asyncio.run(run_call_async(fence, call, forget)),
        "completer": lambda: run_effect(runner.shop.fence, "x", "b", "try", in_greenlet(forget)),
        "inbox": lambda: runner.consume(forget),
    }

    with pytest.raises(FAILURES, match=r"AsyncConnection\.execute that was never awaited"):
        attempts[runner.component]()
    runner.assert_recovers()


@on(("aiosqlite",), "try")
def test_guard_detects_call_of_session_that_was_never_awaited(runner: Runner) -> None:
    shop = Participant("shop", fence=runner.shop.fence.asynchronous)

    @shop.message("sell")
    async def sell(call: Call[Any], session: AsyncSession) -> None:
        session.execute(text(update(sold=1)))

    arrived = IncomingCall("m", "b", "shop.sell", Kind.MESSAGE, Operation.DELIVER)
    with pytest.raises(ParticipantError, match=r"AsyncSession\.execute that was never awaited"):
        asyncio.run(answer_async(shop, arrived._replace(decision=Decision.CONFIRM)))
    assert runner.shop.status is None


@on(ASYNC, "try")
@pytest.mark.parametrize("handle", ["connection", "session", "scoped session"])
@pytest.mark.parametrize("is_in_flight", [True, False], ids=["in flight", "after the answer"])
def test_refusal_in_gather_commits_no_statement_of_the_other_lines(
    runner: Runner, handle: str, is_in_flight: bool
) -> None:
    engine = runner.shop.store.async_engine  # type: ignore[attr-defined]
    sessions = async_sessionmaker(engine)
    scoped = async_scoped_session(sessions, asyncio.current_task)
    source = {"connection": engine, "session": sessions, "scoped session": scoped}[handle]
    shop = Participant("shop", fence=AsyncSqlAlchemyFence(source))
    started, answered = asyncio.Event(), asyncio.Event()
    lines: list[asyncio.Task[None]] = []

    async def available(db: Any) -> None:
        await db.execute(text("SELECT 1"))
        started.set()
        if not is_in_flight:
            await answered.wait()
        for _ in range(10):
            await db.execute(text(update(sold=1)))
        await db.commit()

    async def sold_out() -> None:
        await started.wait()
        raise Refuse("SOLD_OUT")

    @shop.saga("sell")
    class Sell:
        async def try_(self, call: Call[Any], db: Any) -> None:
            lines.append(asyncio.create_task(available(scoped if source is scoped else db)))
            await asyncio.gather(*lines, sold_out())

        async def cancel(self, call: Call[Any], db: Any) -> None: ...

    async def order() -> None:
        call = IncomingCall("x", "b", "shop.sell", Kind.SAGA, Operation.TRY)
        assert await answer_async(shop, call) == Refused("SOLD_OUT")
        answered.set()
        with pytest.raises(ParticipantError, match=r"after its handler had (ended|refused)"):
            await lines[0]

    asyncio.run(order())
    assert runner.shop.stock == UNCHANGED


# ---------------------------------------------------------------- commit hooks


def after_commit(handle: Any, hook: Callable[[], object]) -> None:
    """Register a hook as an application does with its library."""
    if not isinstance(handle, Connection):
        django_transaction.on_commit(hook, using=handle.alias)
        return
    with Session(binds={STOCK: handle}) as session:
        session.execute(STOCK.update().values(sold=STOCK.c.sold))
        event.listen(session, "after_commit", lambda session: hook())
        session.commit()


@on((*ALCHEMY, *DJANGO))
def test_guard_runs_commit_hook_after_the_commit(runner: Runner) -> None:
    seen = []

    runner.run(lambda handle: after_commit(handle, lambda: seen.append(runner.shop.stock)))

    assert seen == [SOLD]


@on((*ALCHEMY, *DJANGO), "try", "batch", "completer")
def test_guard_drops_commit_hook_of_refused_call(runner: Runner) -> None:
    seen = []

    def refuse(handle: Any) -> None:
        after_commit(handle, lambda: seen.append("committed"))
        raise Refuse("no")

    assert runner.run(refuse) == Refused("no")
    assert (seen, runner.shop.stock) == ([], UNCHANGED)


@on(("sqlite", "aiosqlite", DJANGO[0]))
def test_guard_reports_success_when_commit_hook_fails(
    runner: Runner, caplog: pytest.LogCaptureFixture
) -> None:
    runner.run(lambda handle: after_commit(handle, lambda: 1 / 0))

    assert runner.shop.stock == SOLD
    assert "the local transaction is committed" in caplog.text
    assert "ZeroDivisionError" in caplog.text


# ---------------------------------------------------------------- Django


@on(DJANGO)
def test_guard_detects_block_that_django_would_roll_back(runner: Runner) -> None:
    def hide(handle: Any) -> None:
        # As `Model.save()` does around its statements.
        with (
            contextlib.suppress(Exception),
            django_transaction.mark_for_rollback_on_error(handle.alias),
        ):
            execute(handle, "INSERT INTO stock VALUES ('b', 0, 0, 0)")

    with pytest.raises(ParticipantError, match="hid a database error"):
        runner.run(hide)
    runner.assert_recovers()


@on(DJANGO[:1])
def test_guard_rejects_write_to_another_database_of_django(runner: Runner, tmp_path: Path) -> None:
    url = runner.shop.store.observer.url.set(database=str(tmp_path / "other.db"))
    other = connections[add_database(url)]
    execute(other, "CREATE TABLE log (line TEXT)")

    def permitted(handle: Any) -> None:
        execute(other, "SELECT count(*) FROM log")
        with allow_other_connections():
            execute(other, "INSERT INTO log VALUES ('allowed')")

    with pytest.raises(ParticipantError, match=rf"'{other.alias}'.*DjangoFence\(using="):
        runner.run(lambda handle: execute(other, "INSERT INTO log VALUES ('sold')"))
    assert runner.shop.stock == UNCHANGED
    assert isinstance(runner.run(permitted), Ok)
    assert other.cursor().execute("SELECT * FROM log").fetchall() == [("allowed",)]
    other.close()
    del connections.databases[other.alias]


@on(DJANGO[:2], "completer")
def test_completer_leaves_the_callers_connections_of_django_open(
    runner: Runner, tmp_path: Path
) -> None:
    other = connections[add_database(make_url(f"sqlite:///{tmp_path / 'other.db'}"))]
    execute(other, "CREATE TABLE log (line TEXT)")
    cursor = connections[runner.shop.store.alias].chunked_cursor()
    cursor.execute("SELECT sku FROM stock ORDER BY sku")

    with django_transaction.atomic(using=other.alias):
        execute(other, "INSERT INTO log VALUES ('before')")
        runner.run(lambda handle: None)

    assert cursor.fetchall() == [("a",), ("b",)]
    assert other.cursor().execute("SELECT * FROM log").fetchall() == [("before",)]
    other.close()
    del connections.databases[other.alias]


@on(DJANGO)
def test_guard_rejects_database_of_django_that_would_not_commit(runner: Runner) -> None:
    connection = connections[runner.shop.store.alias]
    connection.close()
    connection.settings_dict["AUTOCOMMIT"] = False

    with pytest.raises(ParticipantError, match="without AUTOCOMMIT = False"):
        runner.run(lambda handle: None)
    connection.settings_dict["AUTOCOMMIT"] = True
    connection.close()
    runner.assert_recovers()
