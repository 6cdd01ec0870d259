"""Calls of one branch on two Galera nodes: at the same time, and while one node lags."""

import json
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pymysql
import pytest
from sqlalchemy import URL, Engine, create_engine, event, make_url
from trypact._call import PENDING, IncomingCall, Ok, Refused
from trypact._database import time_limits
from trypact._drivers.registry import transaction_of
from trypact._enums import Kind, Operation
from trypact.errors import FenceUnavailable
from trypact.fence import SqlAlchemyFence
from trypact.fence._inspection import InspectQuery
from trypact_coordinator.ports import FenceQuery

from tests.sdk.fence.stock import Shop, neighbour, open_store
from tests.support.calls import BatchCall, run_effect
from tests.support.databases import SqlAlchemyStock
from tests.support.routines import OK, Session, body
from tests.support.servers.galera import GaleraCluster
from tests.support.servers.proxy_thread import ProxyThread
from tests.support.waiting import SECONDS_MAX, wait_until

pytestmark = [pytest.mark.mariadb, pytest.mark.galera]

TRY, CONFIRM, CANCEL, DELIVER = Operation
_WAITING = (
    "SELECT 1 FROM information_schema.processlist"
    " WHERE command = 'Query' AND db IS NOT NULL AND time_ms > 200"
)


class Node(SqlAlchemyStock):
    """The existing stock, seen from another node."""

    def __init__(self, engine: Engine) -> None:
        self.engine = self.observer = engine
        self.fence = SqlAlchemyFence(engine)


@pytest.fixture(scope="module")
def cluster() -> Iterator[GaleraCluster]:
    # The tests read the stock on both nodes.
    cluster = GaleraCluster(settings={"wsrep-sync-wait": "7"})
    yield cluster
    cluster.remove()


def urls_of_new_database(cluster: GaleraCluster) -> list[URL]:
    return [make_url(url).set(drivername="mysql+pymysql") for url in cluster.create_database()]


@pytest.fixture
def shops(cluster: GaleraCluster) -> Iterator[tuple[Shop, Shop]]:
    """The same shop on both nodes."""
    first, second = map(create_engine, urls_of_new_database(cluster))
    shops = Shop(SqlAlchemyStock(first)), Shop(Node(second))
    yield shops
    for shop in shops:
        shop.close()


class CommitGate:
    """Blocks the first COMMIT of an engine before it is sent."""

    def __init__(self, engine: Engine) -> None:
        self.reached, self._open = threading.Event(), threading.Event()
        event.listen(engine, "commit", self._hold)

    def _hold(self, connection: object) -> None:
        if not self.reached.is_set():
            self.reached.set()
            assert self._open.wait(SECONDS_MAX)

    def open(self) -> None:
        self._open.set()


@pytest.mark.soak
def test_fence_leaves_a_hung_galera_node_at_the_deadline(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = GaleraCluster()
    request.addfinalizer(cluster.remove)
    first, second = urls_of_new_database(cluster)
    balancer = ProxyThread(first.port)
    request.addfinalizer(balancer.close)
    shop = Shop(SqlAlchemyStock(create_engine(first.set(port=balancer.proxy.port))))
    request.addfinalizer(shop.close)

    cluster.freeze(0)
    balancer.proxy.target = second.port

    with monkeypatch.context() as patch:
        patch.setattr(time_limits, "DEADLINE_MIN_MS", 2_000)
        with pytest.raises(FenceUnavailable, match="deadline"):
            shop.run("try")
    assert isinstance(shop.run("try"), Ok)


def test_galera_fence_commits_one_of_concurrent_tries(shops: tuple[Shop, Shop]) -> None:
    here, there = shops
    gate = CommitGate(here.engine)
    first = here.start("try")
    assert gate.reached.wait(SECONDS_MAX)
    second = there.run("try")
    gate.open()

    assert first.result(SECONDS_MAX) == second == Ok(b"result of run 1")
    assert (here.ran, there.ran) == ([TRY], [TRY])
    assert here.stock == there.stock == (8, 2, 0)


def test_galera_fence_refuses_try_overtaken_by_cancel(shops: tuple[Shop, Shop]) -> None:
    here, there = shops
    gate = CommitGate(here.engine)
    tried = here.start("try")
    assert gate.reached.wait(SECONDS_MAX)
    assert there.run("cancel") == Ok()
    gate.open()

    answer = tried.result(SECONDS_MAX)
    assert isinstance(answer, Refused)
    assert answer.reason.startswith("ALREADY_CANCELLED")
    assert here.stock == there.stock == (10, 0, 0)
    assert there.status == "CANCELLED"


def test_galera_fence_commits_one_of_concurrent_confirms(shops: tuple[Shop, Shop]) -> None:
    here, there = shops
    here.run("try")
    gate = CommitGate(here.engine)
    first = here.start("confirm")
    assert gate.reached.wait(SECONDS_MAX)
    second = there.run("confirm")
    gate.open()

    assert first.result(SECONDS_MAX) == second == Ok()
    assert here.stock == there.stock == (8, 0, 2)


# ---------------------------------------------------------------- a node that lags


class Lag:
    """A database whose second node can lag, and has Galera's default: a read does not wait."""

    def __init__(self, cluster: GaleraCluster) -> None:
        self._first, self._second = cluster.nodes
        self.urls = cluster.create_database()
        self._table = f"{make_url(self.urls[0]).database}.locked"
        self._first.execute(f"CREATE TABLE {self._table} (n int PRIMARY KEY)")
        self._second.catch_up()

    def run(self, first: Callable[[], object], second: Callable[[], Any]) -> Any:
        """Call `first`, then `second` while the node lags, until it ends or waits."""
        self._second.catch_up()
        with ThreadPoolExecutor(1) as thread, self._second.connect() as blocker:
            # Galera would end the locks of a session that it replicates.
            blocker.query("SET wsrep_on = 0")
            blocker.query(f"LOCK TABLES {self._table} WRITE")
            self._first.execute(f"INSERT INTO {self._table} VALUES (1)")
            first()
            result = thread.submit(second)
            wait_until(lambda: result.done() or self._second.execute(_WAITING))
        return result.result()


@pytest.fixture
def lag(cluster: GaleraCluster) -> Iterator[Lag]:
    cluster.nodes[1].execute("SET GLOBAL wsrep_sync_wait = 0")
    yield Lag(cluster)
    cluster.nodes[1].execute("SET GLOBAL wsrep_sync_wait = 7")


@pytest.fixture
def first_and_lagging(
    lag: Lag, request: pytest.FixtureRequest, tmp_path: Path
) -> Iterator[tuple[Shop, Shop]]:
    name = getattr(request, "param", "mariadb")
    lagging = Shop(open_store(name, request, tmp_path, lambda _: lag.urls[1]))
    first = Shop(Node(create_engine(make_url(lag.urls[0]).set(drivername="mysql+pymysql"))))
    yield first, lagging
    first.close()
    lagging.close()


@pytest.mark.parametrize(
    "first_and_lagging", ["mariadb", "mariadb+asyncmy", "django mariadb"], indirect=True
)
def test_fence_confirms_a_try_that_its_galera_node_has_not_applied(
    lag: Lag, first_and_lagging: tuple[Shop, Shop]
) -> None:
    first, lagging = first_and_lagging

    assert lag.run(partial(first.run, "try"), partial(lagging.run, "confirm")) == Ok()
    assert lagging.try_results == [b"result of run 1"]
    assert first.stock == (8, 0, 2)


def test_batch_confirms_a_try_that_its_galera_node_has_not_applied(
    lag: Lag, first_and_lagging: tuple[Shop, Shop]
) -> None:
    first, lagging = first_and_lagging
    call = IncomingCall("x", "b", "inventory.reserve", Kind.TCC, CONFIRM)
    calls = [
        BatchCall(call, lagging.for_fence(lagging.move_confirm)),
        neighbour("y", lambda _: b""),
    ]

    answers = lag.run(partial(first.run, "try"), partial(lagging.run_many, calls))

    assert answers == [Ok(), Ok()]
    assert first.stock == (8, 0, 2)


def test_fence_confirms_a_try_whose_completion_its_galera_node_has_not_applied(
    lag: Lag, first_and_lagging: tuple[Shop, Shop]
) -> None:
    first, lagging = first_and_lagging
    first.run("try", lambda handle: PENDING)
    complete = partial(run_effect, first.fence, "x", "b", "try", first.move_try)

    assert lag.run(complete, partial(lagging.run, "confirm")) == Ok()
    assert first.stock == (8, 0, 2)


def test_fence_completes_a_try_that_its_galera_node_has_not_applied(
    lag: Lag, first_and_lagging: tuple[Shop, Shop]
) -> None:
    first, lagging = first_and_lagging
    complete = partial(run_effect, lagging.fence, "x", "b", "try", lagging.move_try)

    assert isinstance(lag.run(lambda: first.run("try", lambda _: PENDING), complete), Ok)
    assert (first.status, first.stock) == ("TRIED", (8, 2, 0))


def test_fence_inspects_rows_that_its_galera_node_has_not_applied(
    lag: Lag, first_and_lagging: tuple[Shop, Shop]
) -> None:
    first, lagging = first_and_lagging
    inspect = partial(lagging.fence.inspect, InspectQuery("inventory", [("x", "b")]))

    page = lag.run(partial(first.run, "try"), inspect)

    assert [row.status for row in page.rows] == ["TRIED"]


@pytest.mark.parametrize(
    "first_and_lagging", ["mariadb", "mariadb+asyncmy", "django mariadb"], indirect=True
)
def test_handler_reads_the_writes_of_another_branch_that_its_galera_node_has_not_applied(
    lag: Lag, first_and_lagging: tuple[Shop, Shop]
) -> None:
    first, lagging = first_and_lagging

    def read(handle: Any) -> bytes:
        return b"%d" % transaction_of(handle).send("SELECT frozen FROM stock").rows[0][0]

    answer = lag.run(partial(first.run, "try"), partial(lagging.run, "try", read, xid="y"))

    assert answer == Ok(b"2")


def test_routines_give_no_outdated_answer_on_a_galera_node_that_lags(lag: Lag) -> None:
    with closing(Session(lag.urls[0])) as first, closing(Session(lag.urls[1])) as lagging:
        for session in (first, lagging):
            # Routines are not replicated from a server without accounts.
            session.execute("SET wsrep_on = 0")
            session.install()
            session.execute("SET wsrep_on = 1")
        query = FenceQuery("inventory", (("x", "b"),))
        with pytest.raises(pymysql.OperationalError, match=r"1213.*wsrep_sync_wait"):
            lagging.answer(body("try", "y"))

        def read_status() -> tuple[str, str]:
            ((status,),) = lagging.execute("SELECT MAX(status) FROM trypact_fence WHERE xid = 'x'")
            return "ok", f'"{status}"'

        answer = lag.run(
            partial(first.answer, body("try")),
            partial(lagging.answer, body("try", "y"), read_status),
        )
        assert json.loads(answer) == {"ok": "TRIED"}
        assert len(lagging.request(query).rows) == 1
        assert lagging.answer(body("confirm")) == OK
