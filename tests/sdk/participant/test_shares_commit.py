"""`shares_commit`: the mark, its checks at the start, and batches beside a slow handler."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import sqlalchemy as sa
from trypact import Call, Participant, Refuse, RetryLater, batch_handler, shares_commit, statement
from trypact._call import IncomingCall, Ok
from trypact._enums import Kind, Operation
from trypact._participant.calls.scheduler import Scheduler
from trypact.fence import ExternalFence, SqlAlchemyFence, sqlite_engine
from trypact.fence._sql.shared_commit import in_turn

from tests.sdk.fence.marked import remove_time_limits
from tests.support.waiting import SECONDS_MAX

Submit = Callable[..., "asyncio.Future[object]"]


def nothing(call: Call[Any], connection: Any) -> None:
    pass


def bank_on(engine: sa.Engine, **options: Any) -> Participant[sa.Connection]:
    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    return Participant("bank", fence=fence, **options)


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [one.message for one in caplog.records if one.name.startswith("trypact")]


@pytest.fixture
def sqlite(tmp_path: Path) -> Iterator[sa.Engine]:
    engine = sqlite_engine(tmp_path / "bank.db")
    yield engine
    engine.dispose()


@pytest.fixture
def server_url(request: pytest.FixtureRequest) -> sa.URL:
    if request.param == "mariadb":
        return sa.make_url(request.getfixturevalue("mariadb_url")).set(drivername="mysql+pymysql")
    url = sa.make_url(request.getfixturevalue("postgres_url"))
    return url.set(drivername="postgresql+psycopg")


@pytest.fixture
def engine(server_url: sa.URL) -> Iterator[sa.Engine]:
    engine = sa.create_engine(server_url, isolation_level="READ COMMITTED", pool_pre_ping=True)
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE account (id INT PRIMARY KEY, cents INT)")
        connection.exec_driver_sql("INSERT INTO account VALUES (1, 0), (2, 0)")
    yield engine
    engine.dispose()


def on(*servers: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("server_url", servers, indirect=True)


# ---------------------------------------------------------------- the mark


def test_mark_applies_to_functions_and_classes_in_any_order_of_decorators(
    sqlite: sa.Engine,
) -> None:
    bank = bank_on(sqlite)

    @bank.saga("inner")
    @shares_commit
    class Inner:
        def try_(self, call: Call[Any], connection: sa.Connection) -> None: ...

        cancel = statement("DELETE FROM account")

    @shares_commit
    @bank.saga("outer")
    class Outer:
        try_ = cancel = staticmethod(nothing)

    @bank.tcc("mixed")
    class Mixed:
        @shares_commit
        def try_(self, call: Call[Any], connection: sa.Connection) -> None: ...

        @shares_commit
        @staticmethod
        def confirm(call: Call[Any], connection: sa.Connection) -> None: ...

        cancel = staticmethod(nothing)

    @shares_commit
    @bank.message("function")
    def deliver(call: Call[Any], connection: sa.Connection) -> None: ...

    assert [
        f"{verb} {operation}"
        for verb, kind in bank.runner.actions.handlers
        for operation in bank.runner.forms.marked_operations(f"bank.{verb}", kind)
    ] == [
        "inner try",
        "outer try",
        "outer cancel",
        "mixed try",
        "mixed confirm",
        "function deliver",
    ]


def test_mark_is_rejected_on_a_statement_and_a_batch_handler() -> None:
    for handler in (statement("DELETE FROM account"), batch_handler(lambda calls, handle: None)):
        with pytest.raises(TypeError, match="already share commits"):
            shares_commit(handler)


def test_start_fails_when_the_fence_is_not_in_sql(sqlite: sa.Engine) -> None:
    bank = Participant("bank", fence=ExternalFence(SqlAlchemyFence(sqlite)))
    bank.message("credit", handler=shares_commit(lambda call, effect: None))

    for start in (bank.serve, bank.asgi):
        with pytest.raises(TypeError, match=r"bank\.credit: has shares_commit, but ExternalFence"):
            start()


def test_start_warns_that_the_mark_has_no_effect_on_sqlite(
    sqlite: sa.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    bank = bank_on(sqlite)
    bank.message("credit", handler=shares_commit(lambda call, connection: None))

    bank.serve()

    assert warnings(caplog) == ["bank.credit: shares_commit has no effect on SQLite"]


@on("mariadb")
@pytest.mark.parametrize(
    ("batch_size", "warning"),
    [(64, "at the isolation level REPEATABLE READ"), (1, "no effect with batch_size=1")],
)
async def test_start_warns_of_settings_with_which_no_commit_is_shared(
    server_url: sa.URL, caplog: pytest.LogCaptureFixture, batch_size: int, warning: str
) -> None:
    engine = sa.create_engine(server_url, poolclass=sa.NullPool)
    bank = bank_on(engine, batch_size=batch_size)
    bank.message("credit", handler=shares_commit(lambda call, connection: None))

    async with bank.serve():
        assert warning in warnings(caplog)[0]


# ---------------------------------------------------------------- batches


def serving(engine: sa.Engine, handler: Any, **options: Any) -> AbstractAsyncContextManager[Submit]:
    bank = bank_on(engine, **options)
    bank.message("credit", handler=shares_commit(handler))
    return scheduling(bank)


@asynccontextmanager
async def scheduling(bank: Participant[sa.Connection]) -> AsyncIterator[Submit]:
    """Provide a function that delivers a number to `bank.credit`, with that number as xid."""
    loop = asyncio.get_running_loop()
    scheduler = Scheduler(bank.runner, loop)

    def submit(number: int, payload_bytes: int = 0) -> "asyncio.Future[object]":
        answer = loop.create_future()
        call = IncomingCall(str(number), "b", "bank.credit", Kind.MESSAGE, Operation.DELIVER)
        scheduler.submit(call._replace(payload=b"%*d" % (payload_bytes, number)), answer.set_result)
        return answer

    try:
        yield submit
    finally:
        await scheduler.close()


def credit(connection: sa.Connection, account: int) -> None:
    connection.exec_driver_sql(f"UPDATE account SET cents = cents + 1 WHERE id = {account}")


def balances(engine: sa.Engine) -> Sequence[int]:
    with engine.connect() as connection:
        return connection.exec_driver_sql("SELECT cents FROM account ORDER BY id").scalars().all()


@on("postgresql")
async def test_batch_has_at_most_32_calls_in_the_order_of_their_payloads(
    engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    remove_time_limits(monkeypatch)
    by_transaction: dict[object, list[int]] = {}

    def record(call: Call[int], connection: sa.Connection) -> None:
        by_transaction.setdefault(connection.get_transaction(), []).append(call.request)

    async with serving(engine, record) as submit:
        assert await asyncio.gather(*map(submit, range(49, 9, -1))) == [Ok()] * 40

    assert sorted(by_transaction.values()) == [list(range(10, 18)), list(range(18, 50))]


@on("postgresql", "mariadb")
async def test_calls_that_have_not_started_in_time_form_the_next_batch_before_newer_calls(
    engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    remove_time_limits(monkeypatch)
    # Only the duration of a shared commit now keeps the next batch from starting beside it.
    monkeypatch.setattr("trypact._participant.calls.scheduler.BATCH_WAIT_MAX_S", 0)
    by_transaction: dict[object, list[int]] = {}
    # Each call takes one second of this clock, so a batch has time for three calls.
    clock = SimpleNamespace(monotonic=lambda: sum(map(len, by_transaction.values())))
    monkeypatch.setattr(in_turn, "time", clock)
    monkeypatch.setattr(in_turn, "BATCH_MAX_S", 3)

    def record(call: Call[int], connection: sa.Connection) -> None:
        credit(connection, 1)
        by_transaction.setdefault(connection.get_transaction(), []).append(call.request)

    async with serving(engine, record, batch_size=8) as submit:
        assert await asyncio.gather(*map(submit, range(9, -1, -1))) == [Ok()] * 10

    assert list(by_transaction.values()) == [[2, 3, 4], [5, 6, 7], [8, 9], [0, 1]]
    assert balances(engine) == [10, 0]


@on("postgresql")
async def test_batch_of_statements_ends_at_16_kib_of_payloads(engine: sa.Engine) -> None:
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE log (xid TEXT, tx BIGINT DEFAULT txid_current())")
    bank = bank_on(engine, workers=1)
    bank.message("credit", handler=statement("INSERT INTO log (xid) VALUES (:xid)"))
    half = 8 * 1024
    sizes = [half, half, 1, half, half, 3 * half, 1, 1]

    async with scheduling(bank) as submit:
        assert await asyncio.gather(*map(submit, range(8), sizes)) == [Ok()] * 8

    with engine.connect() as connection:
        batches = "SELECT string_agg(xid, '' ORDER BY xid) FROM log GROUP BY tx ORDER BY tx"
        assert connection.scalars(sa.text(batches)).all() == ["01", "23", "4", "5", "67"]


@on("postgresql")
async def test_lone_call_runs_once_when_its_handler_raises(
    engine: sa.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    runs = []

    def postpone(call: Call[int], connection: sa.Connection) -> None:
        runs.append(call.request)
        raise RetryLater(1)

    async with serving(engine, postpone) as submit:
        assert isinstance(await submit(1), RetryLater)

    assert runs == [1]
    assert warnings(caplog) == []


@pytest.mark.parametrize(
    ("server_url", "waits"),
    [
        ("postgresql", "in Python"),
        ("postgresql", "in a statement"),
        ("postgresql", "in a statement with a fallback"),
        ("mariadb", "in Python"),
        ("mariadb", "between statements"),
    ],
    indirect=["server_url"],
)
async def test_neighbours_of_a_hanging_handler_commit_without_it(
    engine: sa.Engine, waits: str, caplog: pytest.LogCaptureFixture
) -> None:
    release = threading.Event()

    def handle(call: Call[int], connection: sa.Connection) -> None:
        is_slow = call.request == 1
        credit(connection, 2 if is_slow else 1)
        if is_slow and waits == "in a statement" and not warnings(caplog):
            connection.exec_driver_sql(f"SELECT pg_sleep({SECONDS_MAX})")
        if is_slow and waits == "in a statement with a fallback" and not warnings(caplog):
            with suppress(sa.exc.OperationalError), connection.begin_nested():
                connection.exec_driver_sql(f"SELECT pg_sleep({SECONDS_MAX})")
            # The timeout is that of the batch, so this refusal must not count.
            raise Refuse("no_estimate")
        while is_slow and waits == "between statements" and not release.wait(0.05):
            connection.exec_driver_sql("SELECT 1")
        assert not is_slow or release.wait(SECONDS_MAX)

    async with serving(engine, handle) as submit:
        # The slow call is the first, so that even a busy machine starts it within the batch.
        slow, *others = map(submit, (1, 2, 3))
        try:
            assert await asyncio.gather(*others) == [Ok(), Ok()]
            assert balances(engine) == [2, 0]
            assert not slow.done()
        finally:
            release.set()
        assert await slow == Ok()

    assert balances(engine) == [2, 1]
    assert any("it has run for more than 1 s" in one for one in warnings(caplog))
