"""A new connection gets its settings, even if it opens during an outage."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pymysql
import pytest
from django.db import connections
from sqlalchemy import Engine, NullPool, create_engine, event, make_url
from sqlalchemy.exc import DBAPIError
from trypact._call import Ok
from trypact._database.dialects import mysql, vitess
from trypact.errors import FenceUnavailable
from trypact.fence import _routines as routines
from trypact.outbox import Outbox

from tests.sdk.fence.stock import MYSQL_FAMILY, POSTGRES, Shop, open_store
from tests.support.routines import OK, Session, body
from tests.support.servers.proxy import Proxy
from tests.support.servers.proxy_thread import ProxyThread

pytestmark = pytest.mark.long

SETTINGS, BACKEND_PID = mysql._SETTINGS.encode(), b"SELECT pg_backend_pid()"
PROBE = vitess.PROBE.encode()
UNCHANGED = (b"", b"")


def failing(statement: bytes, number: int) -> tuple[bytes, bytes]:
    """Return the replacement with which a statement fails; on MySQL, with this error number."""
    if statement == SETTINGS:
        signal = b"SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = %d" % number
        return statement, signal.ljust(len(statement))
    return statement, statement.replace(b"SELECT", b"SELEKT")


class Route:
    """A shop without an open connection, behind two proxies that can each break a statement."""

    def __init__(self, open_shop: Callable[..., Shop], stack: ExitStack, statement: bytes) -> None:
        self.statement = statement
        self.proxies: list[Proxy] = []

        def through(url: str) -> str:
            for _ in range(2):
                thread = stack.enter_context(closing(ProxyThread(make_url(url).port)))
                self.proxies.append(thread.proxy)
                url = thread.proxy.url(url)
            return url

        self.shop = stack.enter_context(closing(open_shop(through)))
        self.disconnect()

    def disconnect(self) -> None:
        store = self.shop.store
        if alias := getattr(store, "alias", ""):
            connections[alias].settings_dict["CONN_MAX_AGE"] = None
            connections[alias].close()
        store.observer.dispose()


@pytest.fixture
def route(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Route]:
    def open_shop(through: Callable[[str], str]) -> Shop:
        return Shop(open_store(request.param, request, tmp_path, through))

    with ExitStack() as stack:
        yield Route(open_shop, stack, SETTINGS if request.param in MYSQL_FAMILY else BACKEND_PID)


def check_recovery(route: Route) -> None:
    with pytest.raises(FenceUnavailable):
        route.shop.run("try")
    assert route.shop.ran == []

    for proxy in route.proxies:
        proxy.replaced, proxy.captured = UNCHANGED, bytearray()
    opened = proxy.connections

    assert isinstance(route.shop.run("try"), Ok)
    assert proxy.connections > opened
    assert route.statement in proxy.captured


@pytest.mark.parametrize("route", MYSQL_FAMILY, indirect=True)
def test_fence_discards_a_new_connection_after_a_transient_error(route: Route) -> None:
    # The error of a node of Galera that is not ready, which still answers `SELECT 1`.
    route.proxies[0].replaced = failing(SETTINGS, 1047)

    check_recovery(route)


# psycopg's pool is left out, because it has opened its connection already.
@pytest.mark.parametrize(
    "route", [*MYSQL_FAMILY, *(name for name in POSTGRES if name != "psycopg pool")], indirect=True
)
def test_fence_discards_a_new_connection_when_its_proxy_has_no_server(route: Route) -> None:
    # ProxySQL has this number for a timeout of its connection to the server.
    route.proxies[0].replaced = failing(route.statement, 9001)
    route.proxies[1].replaced = failing(b"SELECT 1", 9001)

    check_recovery(route)


@pytest.mark.parametrize("route", MYSQL_FAMILY, indirect=True)
@pytest.mark.parametrize("number", [1045, 1105])
def test_fence_uses_a_proxy_that_always_rejects_its_settings(route: Route, number: int) -> None:
    route.proxies[0].replaced = failing(SETTINGS, number)
    route.proxies[1].replaced = failing(PROBE, number)

    assert isinstance(route.shop.run("try"), Ok)
    assert route.shop.run("confirm") == Ok()
    assert route.shop.stock == (8, 0, 2)


@pytest.mark.parametrize("route", MYSQL_FAMILY, indirect=True)
def test_fence_probes_for_vitess_once_for_all_connections_of_a_server(route: Route) -> None:
    route.shop.run("try")
    route.disconnect()
    proxy = route.proxies[0]
    proxy.captured, opened = bytearray(), proxy.connections

    assert route.shop.run("confirm") == Ok()

    assert proxy.connections > opened
    assert b"transaction_mode" not in proxy.captured


@pytest.fixture
def proxied(mysql_url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[Engine, Proxy]]:
    """An engine whose server has an outbox and has not been probed, and the proxy before it."""
    with closing(ProxyThread(make_url(mysql_url).port)) as thread:
        url = make_url(thread.proxy.url(mysql_url)).set(drivername="mysql+pymysql")
        engine = create_engine(url, poolclass=NullPool)
        with engine.begin() as connection:
            Outbox().create_tables(connection)
        monkeypatch.setattr(vitess, "_by_server", {})
        yield engine, thread.proxy


@pytest.mark.parametrize("is_rejected", [False, True])
def test_probe_for_vitess_leaves_the_applications_transaction_alone(
    proxied: tuple[Engine, Proxy], is_rejected: bool
) -> None:
    engine, proxy = proxied
    proxy.replaced = failing(PROBE, 1105) if is_rejected else UNCHANGED
    errors = []
    event.listen(engine, "handle_error", errors.append)

    with engine.connect() as connection:
        connection.connection.cursor().execute("CREATE TABLE orders (id INT)")
        connection.connection.cursor().execute("INSERT INTO orders VALUES (1)")
        Outbox().publish(connection, "placed", "1")
        connection.commit()

        assert connection.exec_driver_sql("SELECT id FROM orders").all() == [(1,)]
    assert errors == []


def test_listener_for_errors_does_not_see_the_probe_of_a_new_outbox(
    proxied: tuple[Engine, Proxy],
) -> None:
    engine, proxy = proxied
    errors, proxy.captured = [], bytearray()
    event.listen(engine, "handle_error", errors.append)

    with engine.begin() as connection:
        Outbox().require_unsharded(connection)

    assert PROBE in proxy.captured
    assert errors == []


def test_probe_for_vitess_is_repeated_after_an_outage(proxied: tuple[Engine, Proxy]) -> None:
    engine, proxy = proxied

    with engine.connect() as connection:
        proxy.replaced = failing(b"SELECT ", 9001)
        with pytest.raises(DBAPIError):
            Outbox().publish(connection, "placed", "1")
        proxy.replaced, proxy.captured = UNCHANGED, bytearray()
        Outbox().publish(connection, "placed", "1")

    assert PROBE in proxy.captured


def test_routines_set_sync_wait_on_a_galera_node_of_mysql(mysql_url: str) -> None:
    """Two variables of plain MySQL, with suitable values, stand in for those of Galera."""
    script = routines.script("mysql", "plain").replace("wsrep_on", "unique_checks")

    with closing(Session(mysql_url)) as session:
        session.execute(script.replace("wsrep_sync_wait", "div_precision_increment"))
        with pytest.raises(pymysql.OperationalError, match=r"1213.*which Galera needs"):
            session.answer(body("try"))

        assert session.answer(body("try")) == OK
        assert session.execute("SELECT @@div_precision_increment") == [(7,)]
