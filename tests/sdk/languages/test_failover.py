"""Each data layer of each library leaves a former primary that has stayed up as a reader.

A proxy stands for the database's name. A failover moves its new connections to the other server,
and keeps the open ones. The servers do not replicate, so a row shows where a call has written.
"""

import json
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from tests.sdk.languages.builds import start_typescript_recipes
from tests.sdk.languages.recipes import start_recipes
from tests.support.call_sequences import HELD, SOLD, STOCK, UNCHANGED, StockAction
from tests.support.language_services import (
    TOOL_SECONDS_MAX,
    Service,
    connect,
    execute,
    install_fence,
)
from tests.support.routines import body
from tests.support.servers.mysql import MariaDbServer, MySqlServer
from tests.support.servers.pgbouncer import PgBouncer
from tests.support.servers.postgres import PostgresServer
from tests.support.servers.proxy_thread import ProxyThread
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.processes, pytest.mark.timeout(TOOL_SECONDS_MAX)]

OK = {"ok": None}
UNAVAILABLE = {"error": "database_unavailable"}
LAYERS = {
    "go": ["pgx", "sqlc", "gorm", "gorm-transaction", "sql"],
    "java": ["jdbc", "template", "jpa", "mybatis", "own", "serializable"],
    "typescript": [
        *("driver", "prisma", "drizzle", "typeorm", "kysely", "kysely_savepoints"),
        *("drizzle_no_listeners", "kysely_no_listeners"),
    ],
}
BATCH_LAYERS = {
    "go": ["pgx", "sql", "gorm"],
    "java": ["jdbc", "mybatis", "jpa"],
    "typescript": ["driver", "prisma", "typeorm"],
}
ONLY_ON_POSTGRESQL = {"pgx", "sqlc", "drizzle_no_listeners", "kysely_no_listeners"}
# These handlers ignore the errors of their statements.
IGNORES_ERRORS = {"pgx", "sql"}
LIBRARIES = [
    pytest.param("go", marks=pytest.mark.go),
    pytest.param("java", marks=pytest.mark.maven),
    pytest.param("typescript", marks=pytest.mark.node),
]
# PgBouncer in transaction mode has no prepared statements.
BEHIND_PGBOUNCER = {"go": "?default_query_exec_mode=exec", "java": "?prepareThreshold=0"}
RECONNECT_BURST, RECONNECTS_PER_SECOND, POOL_SIZE = 20, 5, 10
CONNECTIONS = 4


class Postgres:
    """A server on which the account `shop` has no special privileges, and acts as another role."""

    LOCK = "LOCK TABLE stock"
    BLOCKED = "SELECT 1 FROM pg_locks WHERE NOT granted"

    def __init__(self, stack: ExitStack) -> None:
        self.server = PostgresServer()
        stack.callback(self.server.remove)
        self.port = self.server.port
        self.admin_url = self.server.admin_url
        install_fence(self.admin_url)
        execute(
            self.admin_url,
            STOCK,
            "CREATE ROLE writer; CREATE ROLE shop LOGIN IN ROLE writer",
            "ALTER ROLE shop SET role = writer",
            "GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO writer",
            "CREATE FUNCTION reject() RETURNS trigger LANGUAGE plpgsql"
            " AS $$ BEGIN RAISE read_only_sql_transaction; END $$",
            "CREATE TRIGGER reject BEFORE UPDATE ON stock FOR EACH ROW"
            " WHEN (OLD.free = 0) EXECUTE FUNCTION reject()",
        )

    def url(self, port: int) -> str:
        return f"postgresql://shop@127.0.0.1:{port}/postgres"

    def set_read_only(self, state: str) -> None:
        self.server.execute(f"ALTER SYSTEM SET default_transaction_read_only = {state}")
        self.server.execute("SELECT pg_reload_conf()")
        wait_until(lambda: self.server.execute("SHOW default_transaction_read_only") == [(state,)])


class MySql:
    """The same for MySQL with `super_read_only`, and for MariaDB with `read_only`."""

    LOCK = "LOCK TABLES stock WRITE"
    BLOCKED = "SELECT 1 FROM information_schema.processlist WHERE state LIKE 'Waiting for table%'"

    def __init__(self, stack: ExitStack, kind: str) -> None:
        self.server = MySqlServer() if kind == "mysql" else MariaDbServer()
        stack.callback(self.server.remove)
        self.port = self.server.port
        self.admin_url = self.server.create_database()
        self._variable = "super_read_only" if kind == "mysql" else "read_only"
        with connect(self.admin_url) as run:
            # MariaDB has started without accounts, and now begins to check them.
            run("FLUSH PRIVILEGES")
            if kind == "mariadb":
                run("CREATE OR REPLACE USER root@'127.0.0.1'")
                run("GRANT ALL ON *.* TO root@'127.0.0.1' WITH GRANT OPTION")
            run("CREATE USER shop")
            run("GRANT SELECT, INSERT, UPDATE, DELETE, EXECUTE ON test_1.* TO shop")
        install_fence(self.admin_url)
        execute(
            self.admin_url,
            STOCK,
            "CREATE TRIGGER reject BEFORE UPDATE ON stock FOR EACH ROW IF OLD.free = 0"
            " THEN SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1290; END IF",
        )

    def url(self, port: int) -> str:
        return f"mysql://shop@127.0.0.1:{port}/test_1"

    def set_read_only(self, state: str) -> None:
        # Turning read_only off also ends super_read_only.
        self.server.execute(
            f"SET GLOBAL {self._variable if state == 'on' else 'read_only'} = {state}"
        )


class Cluster:
    """A primary and a reader behind one name."""

    def __init__(self, kind: str, stack: ExitStack) -> None:
        self.primary, self.reader = (
            Postgres(stack) if kind == "postgres" else MySql(stack, kind) for _ in range(2)
        )
        self.proxy = stack.enter_context(closing(ProxyThread(self.primary.port))).proxy
        # The same unused items on both servers.
        self._skus: Iterator[str] = map(str, range(1, 500))
        rows = ", ".join(f"('{sku}', 10, 0)" for sku in range(1, 500))
        for server in (self.primary, self.reader):
            execute(server.admin_url, f"INSERT INTO stock VALUES ('rejected', 0, 0), {rows}")
        self._standby = None
        if isinstance(self.primary, Postgres):
            self._standby = PostgresServer(primary=self.primary.server)
            stack.callback(self._standby.remove)
        self.reader.set_read_only("on")

    def new_item(self) -> str:
        return next(self._skus)

    def row(self, stock: StockAction, sku: str) -> tuple[int, int]:
        return replace(stock, database_url=self.primary.admin_url).row(sku)

    def lose_primary(self) -> None:
        """Leave no writable server. On PostgreSQL, the name leads to a real standby."""
        self.primary.set_read_only("on")
        self.proxy.target = (self._standby or self.primary).port

    def fail_over(self) -> None:
        self.primary.set_read_only("on")
        self.primary, self.reader = self.reader, self.primary
        self.primary.set_read_only("off")
        self.proxy.target = self.primary.port


def first_answer(send: Callable[[], dict[str, Any]]) -> dict[str, Any]:
    """Retry a call while its database is unavailable, as a coordinator does."""
    return wait_until(lambda: answer if (answer := send()) != UNAVAILABLE else None)


def check_one_call_replaces_all_connections(cluster: Cluster, stock: StockAction) -> None:
    server = cluster.primary
    with (
        ThreadPoolExecutor(CONNECTIONS) as threads,
        connect(server.admin_url) as locker,
        connect(server.admin_url) as run,
    ):
        locker("BEGIN")
        locker(server.LOCK)
        calls = [threads.submit(stock.call, "try", cluster.new_item()) for _ in range(CONNECTIONS)]
        wait_until(lambda: len(run(server.BLOCKED)) == CONNECTIONS or any(c.done() for c in calls))
    cluster.fail_over()

    answers = [stock.call("try", cluster.new_item()) for _ in range(CONNECTIONS)]

    # A pool that opens connections in the background can cause a second failure.
    assert (answers[0], answers[2:]) == (UNAVAILABLE, [OK, OK])


def check_calls_and_completion(cluster: Cluster, shop: Service, stock: StockAction) -> None:
    sold, refused, pending = (cluster.new_item() for _ in range(3))
    assert first_answer(partial(stock.call, "try", sold)) == OK
    assert first_answer(partial(stock.call, "try", pending, "pend")) == {"pending": True}

    cluster.fail_over()
    assert first_answer(partial(stock.call, "try", sold)) == OK
    assert cluster.row(stock, sold) == HELD

    cluster.fail_over()
    assert first_answer(partial(stock.call, "confirm", sold)) == OK
    assert cluster.row(stock, sold) == SOLD

    cluster.fail_over()
    assert "refused" in first_answer(partial(stock.call, "try", refused, "refuse"))
    assert cluster.row(stock, refused) == UNCHANGED

    def is_completed() -> bool:
        # The response is no proof, because the check of a commit can fail on another connection.
        shop.get(f"{stock.route.removeprefix(shop.url)}/complete?sku={pending}")
        return cluster.row(stock, pending) == HELD

    cluster.fail_over()
    wait_until(is_completed)


def check_batch(cluster: Cluster, stock: StockAction) -> None:
    """No call is sent alone, so the batches themselves must replace the connections."""

    def is_answered(skus: list[str]) -> bool:
        calls = [body("try", sku, json.dumps({"skus": [sku]}), action=stock.name) for sku in skus]
        records = stock.post("".join(f"\x1e{call}\n" for call in calls))["text"].split("\x1e")[1:]
        return all("ok" in (json.loads(record) or {}) for record in records)

    def are_held(skus: list[str]) -> bool:
        return UNCHANGED not in [cluster.row(stock, sku) for sku in skus]

    def answered_items() -> list[str] | None:
        # A batch can commit, and then fail to check its commit on another connection. Its retry
        # claims no call and answers none, so the next batch needs new items.
        if are_held(skus):
            skus[:] = cluster.new_item(), cluster.new_item()
        return skus if is_answered(skus) else None

    for _ in range(2):
        skus = [cluster.new_item(), cluster.new_item()]
        assert are_held(wait_until(answered_items)), stock.route
        cluster.fail_over()


def check_error_of_handler_is_no_outage(stock: StockAction) -> None:
    """A trigger raises the error of a read-only server, as a write to a replica would."""
    send = partial(stock.send, "try", stock.route, {"sku": "rejected", "n": 2, "then": ""})
    assert first_answer(send) == {"error": "participant_error"}, stock.route


def check_reconnects_are_limited(cluster: Cluster, stock: StockAction) -> None:
    sku = cluster.new_item()
    cluster.lose_primary()
    before = cluster.proxy.connections
    started = time.monotonic()

    answers = [stock.call("try", sku) for _ in range(10)]

    elapsed_s = time.monotonic() - started
    # pgx opens a second connection to cancel the statements of each lost one.
    allowed = 2 * (RECONNECT_BURST + RECONNECTS_PER_SECOND * elapsed_s) + POOL_SIZE
    assert answers == [UNAVAILABLE] * 10, stock.route
    assert cluster.proxy.connections - before <= allowed, stock.route
    cluster.fail_over()
    assert first_answer(partial(stock.call, "try", sku)) == OK
    assert cluster.row(stock, sku) == HELD


def check_library(
    library: str, kind: str, coordinator_url: str, *, has_pooler: bool = False
) -> None:
    def applicable(layers: list[str]) -> list[str]:
        return [each for each in layers if kind == "postgres" or each not in ONLY_ON_POSTGRESQL]

    with ExitStack() as stack:
        cluster = Cluster(kind, stack)
        url = cluster.primary.url(cluster.proxy.port)
        if has_pooler:
            pooler = PgBouncer(cluster.proxy.port, "transaction")
            stack.callback(pooler.remove)
            url = pooler.url(url) + BEHIND_PGBOUNCER.get(library, "")
        # TypeScript's `complete` would retry its report for seconds without a coordinator.
        shop = stack.enter_context(
            start_typescript_recipes(url, coordinator_url)
            if library == "typescript"
            else start_recipes(library, kind, url)
        )
        for number, layer in enumerate(applicable(LAYERS[library])):
            participant = layer if library == "typescript" else "shop"
            stock = StockAction(f"{shop.url}/{layer}", f"{participant}.reserve", url)
            if number == 0:
                check_one_call_replaces_all_connections(cluster, stock)
            check_calls_and_completion(cluster, shop, stock)
            if layer not in IGNORES_ERRORS:
                check_error_of_handler_is_no_outage(stock)
            check_reconnects_are_limited(cluster, stock)
        for layer in applicable(BATCH_LAYERS[library]):
            check_batch(cluster, StockAction(f"{shop.url}/carts/{layer}", "shop.reserve", url))


@pytest.mark.parametrize("server", ["postgres", "mariadb", "mysql"])
@pytest.mark.parametrize("library", LIBRARIES)
def test_each_data_layer_leaves_a_former_primary(
    library: str, server: str, coordinator_url: str
) -> None:
    check_library(library, server, coordinator_url)


@pytest.mark.postgres
@pytest.mark.pgbouncer
@pytest.mark.parametrize("library", LIBRARIES)
def test_each_data_layer_leaves_a_former_primary_behind_pgbouncer(
    library: str, coordinator_url: str
) -> None:
    check_library(library, "postgres", coordinator_url, has_pooler=True)
