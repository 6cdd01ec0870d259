"""The conformance suite finds a marked handler that depends on its batch, and passes others."""

import itertools
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import sqlalchemy as sa
from trypact import Call, Participant, Refuse, shares_commit
from trypact._enums import Kind
from trypact._protocol.signatures import key_of
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact.testing import conformance
from trypact.testing._conformance_suite import run_cases
from trypact.testing._conformance_suite.case_run import ActionUnderTest
from trypact.testing._conformance_suite.cases import CASES
from trypact.testing._conformance_suite.http_target import HttpTarget
from trypact.testing._conformance_suite.report import CaseResult, CaseStatus
from trypact.testing._conformance_suite.shared_commits import DEPENDS_ON_BATCH
from trypact.testing._conformance_suite.target import LocalTarget, RemoteTarget, Target

from tests.sdk.fence.marked import remove_time_limits
from tests.support.http_participant import SECRET, served
from tests.support.waiting import SECONDS_MAX

Handler = Callable[[Call[int], sa.Connection], object]

CASE = [case for case in CASES if case.name == "shared-commit"]
FRONTS = ("in process", "grpc", "http")
TOO_MANY = 5_000
_TABLES = (
    "CREATE TABLE stock (free INT, sold INT)",
    "INSERT INTO stock VALUES (1000, 0)",
    "CREATE TABLE sale (id SERIAL, xid VARCHAR(64), region VARCHAR(8), at TIMESTAMP(6))",
)
_HISTORY = """
CREATE TABLE history (sold INT, at timestamptz UNIQUE);
CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN
    INSERT INTO history VALUES (OLD.sold, now()) ON CONFLICT DO NOTHING; RETURN NULL; END';
CREATE TRIGGER keep AFTER UPDATE OF sold ON stock FOR EACH ROW EXECUTE FUNCTION keep()"""


def take(call: Call[int], connection: sa.Connection) -> None:
    connection.exec_driver_sql(f"UPDATE stock SET free = free - {call.request}")
    if (free := connection.exec_driver_sql("SELECT free FROM stock").scalar_one()) < 0:
        raise Refuse(f"{-free} pieces are missing")


def give_back(call: Call[int], connection: sa.Connection) -> None:
    connection.exec_driver_sql(f"UPDATE stock SET free = free + {call.request}")


def sell(call: Call[int], connection: sa.Connection, region: str = "'north'") -> None:
    connection.exec_driver_sql(f"UPDATE stock SET sold = sold + {call.request}")
    connection.exec_driver_sql(
        f"INSERT INTO sale (xid, region, at) VALUES ('{call.xid}', {region}, CURRENT_TIMESTAMP)"
    )


class Shop:
    """A stock and its sales, whose probe has ids and timestamps."""

    def __init__(self, engine: sa.Engine) -> None:
        self.engine = engine
        self.queries = ["SELECT * FROM stock", "SELECT * FROM sale ORDER BY id"]
        self.execute(*_TABLES)
        fence = SqlAlchemyFence(engine)
        fence.create_tables()
        self.participant = Participant("shop", fence=fence)

    def execute(self, *statements: str) -> None:
        with self.engine.begin() as connection:
            for statement in statements:
                connection.exec_driver_sql(statement)

    def declare(self, **changed: Handler) -> None:
        """Declare shop.buy as a tcc action and as a message, with marked handlers."""
        handlers = {"try_": take, "confirm": sell, "cancel": give_back, "deliver": sell} | changed
        marked = {name: _marked_copy(handler) for name, handler in handlers.items()}
        self.participant.message("buy", handler=marked.pop("deliver"))
        self.participant.tcc("buy")(SimpleNamespace(**marked))

    async def probe(self) -> object:
        with self.engine.connect() as connection:
            return [connection.exec_driver_sql(query).all() for query in self.queries]

    @asynccontextmanager
    async def _target(self, front: str) -> AsyncIterator[Target]:
        if front == "grpc":
            async with self.participant.serve() as server:
                yield RemoteTarget(server.endpoint)
        elif front == "http":
            async with served(self.participant) as url:
                yield HttpTarget(url, key_of(SECRET))
        else:
            yield LocalTarget(lambda: self.participant)

    async def check(self, kind: Kind = Kind.TCC, front: str = "in process") -> CaseResult:
        """Run the case `shared-commit`."""
        subject = ActionUnderTest(
            "shop.buy",
            kind,
            lambda number: b"1",
            refused_payload=lambda number: b"%d" % TOO_MANY,
            probe=self.probe,
            request_timeout=SECONDS_MAX,
        )
        async with self._target(front) as target:
            try:
                (result,) = (await run_cases(target, subject, CASE)).results
            finally:
                await target.close()
        return result


def _marked_copy(handler: Handler) -> Any:
    def copy(call: Call[int], connection: sa.Connection) -> object:
        return handler(call, connection)

    return shares_commit(copy)


@pytest.fixture
def shop(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Shop]:
    remove_time_limits(monkeypatch)
    if request.param == "sqlite":
        engine = sqlite_engine(tmp_path / "shop.db")
    else:
        driver = {"postgres": "postgresql+psycopg", "mariadb": "mysql+pymysql"}[request.param]
        url = sa.make_url(request.getfixturevalue(f"{request.param}_url")).set(drivername=driver)
        engine = sa.create_engine(url, isolation_level="READ COMMITTED")
    yield Shop(engine)
    engine.dispose()


def on(*databases: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("shop", databases, indirect=True)


def assert_depends_on_batch(result: CaseResult, detail: str) -> None:
    assert (result.status, result.message) == (CaseStatus.FAILED, DEPENDS_ON_BATCH)
    assert detail in "\n".join(result.trace)


# ---------------------------------------------------------------- correct handlers


@on("postgres", "mariadb")
@pytest.mark.parametrize("front", FRONTS)
async def test_case_passes_handlers_with_ids_timestamps_and_changing_results(
    shop: Shop, front: str
) -> None:
    def take_and_count(call: Call[int], connection: sa.Connection) -> object:
        take(call, connection)
        return connection.exec_driver_sql("SELECT free FROM stock").scalar_one()

    shop.declare(try_=take_and_count)

    for kind in (Kind.TCC, Kind.MESSAGE):
        result = await shop.check(kind, front)
        assert (result.status, result.message) == (CaseStatus.PASSED, "")


@on("postgres")
@pytest.mark.soak
async def test_whole_suite_passes_a_marked_action(shop: Shop) -> None:
    shop.declare()

    report = await conformance(
        lambda: shop.participant, "shop.buy", 1, refused_payload=TOO_MANY, probe=shop.probe
    )

    statuses = [result.status for result in report.results if result.name == "shared-commit"]
    assert statuses == [CaseStatus.PASSED] * 2


@on("postgres")
async def test_case_passes_a_handler_that_skips_ids_when_it_runs_again_alone(shop: Shop) -> None:
    runs = itertools.count(1)

    def sell_or_fail(call: Call[int], connection: sa.Connection) -> None:
        sell(call, connection)
        if next(runs) % 5 == 0:
            raise ConnectionError

    shop.declare(deliver=sell_or_fail)

    assert (await shop.check(Kind.MESSAGE)).status is not CaseStatus.FAILED


@on("postgres")
async def test_case_is_not_checked_and_leaves_no_branch_open_when_the_stock_runs_out(
    shop: Shop,
) -> None:
    shop.execute("UPDATE stock SET free = 5")
    shop.declare()

    result = await shop.check()

    assert (result.status, result.unchecked) == (CaseStatus.NOT_CHECKED, ("shared-commit",))
    assert "open branches" in result.message
    assert await shop.probe() == [[(5, 0)], []]


@on("sqlite")
async def test_case_is_not_checked_when_no_batch_forms_and_omitted_without_a_mark(
    shop: Shop,
) -> None:
    shop.declare()
    shop.participant.message("plain", handler=sell)
    shop.queries = ["SELECT * FROM stock"]

    report = await conformance(shop.participant, "shop.plain", 1, waive=["probe", "restart"])
    result = await shop.check()

    assert "shared-commit" not in str(report)
    assert (result.status, result.unchecked) == (CaseStatus.NOT_CHECKED, ("shared-commit",))
    assert "supply calls that share a commit" in result.message


# ---------------------------------------------------------------- handlers that depend on a batch


@on("postgres")
@pytest.mark.parametrize(
    ("front", "kind"), [("in process", "tcc"), ("grpc", "message"), ("http", "tcc")]
)
async def test_case_fails_when_a_history_trigger_drops_rows_with_the_same_time(
    shop: Shop, front: str, kind: str
) -> None:
    shop.execute(_HISTORY)
    shop.queries.append("SELECT count(*) FROM history")
    shop.declare()

    assert_depends_on_batch(await shop.check(Kind(kind), front), "each lone call changes it by 1")


@on("mariadb")
async def test_case_fails_when_a_setting_of_the_driver_reaches_the_next_call(shop: Shop) -> None:
    @sa.event.listens_for(shop.engine, "checkout")
    def reset(driver: Any, *_: object) -> None:
        driver.cursor().execute("SET @region = 'north'")

    def sell_and_move(call: Call[int], connection: sa.Connection) -> None:
        sell(call, connection, "@region")
        connection.connection.cursor().execute("SET @region = 'south'")

    shop.declare(deliver=sell_and_move)

    assert_depends_on_batch(await shop.check(Kind.MESSAGE), "the occurrences of 'north'")


@on("postgres")
@pytest.mark.parametrize(
    ("cached", "detail"),
    [
        ("take", "after all Cancels"),
        ("give_back", "after all Cancels"),
        ("refuse", "but OK alone"),
        ("answer", "b'\"again\"'"),
    ],
)
async def test_case_fails_when_a_cache_of_the_thread_lasts_until_the_commit(
    shop: Shop, cached: str, detail: str
) -> None:
    cache = threading.local()
    sa.event.listen(shop.engine, "checkout", lambda *_: vars(cache).clear())

    def handle(call: Call[int], connection: sa.Connection) -> object:
        has_run = vars(cache).setdefault("xid", call.xid) != call.xid
        if has_run and cached == "refuse":
            raise Refuse("one order at a time")
        if not (has_run and cached in ("take", "give_back")):
            (give_back if cached == "give_back" else take)(call, connection)
        return "again" if has_run and cached == "answer" else None

    shop.declare(**{"cancel" if cached == "give_back" else "try_": handle})

    assert_depends_on_batch(await shop.check(), detail)
