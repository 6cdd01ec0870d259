"""Existing code as a handler: a tenant filter and a version column."""

import json
import secrets
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from tests.sdk.languages.recipes import start_recipes
from tests.support.call_sequences import StockAction
from tests.support.language_services import (
    TOOL_SECONDS_MAX,
    Service,
    connect,
    execute,
    install_fence,
)
from tests.support.routines import body
from tests.support.servers.postgres import PostgresServer
from tests.support.waiting import SECONDS_MAX, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.timeout(TOOL_SECONDS_MAX)]

TABLES = (
    "CREATE TABLE goods (sku text, tenant text, free int DEFAULT 10, held int DEFAULT 0)",
    "CREATE TABLE item (sku text PRIMARY KEY, free int DEFAULT 10, version int DEFAULT 1)",
)
TENANTS = ("acme", "bolt")
OK = {"ok": None}
GO = pytest.param("go", marks=pytest.mark.go)
JAVA = pytest.param("java", marks=pytest.mark.maven)
TYPESCRIPT = pytest.param("typescript", marks=pytest.mark.node)
each_library = pytest.mark.parametrize("library", [GO, JAVA, TYPESCRIPT])


@pytest.fixture(scope="module")
def started(postgres_server: PostgresServer) -> Iterator[dict[str, Service]]:
    services: dict[str, Service] = {}
    yield services
    for service in services.values():
        service.kill()
        postgres_server.drop_database(service.database_url)


@pytest.fixture
def service(library: str, started: dict[str, Service], postgres_server: PostgresServer) -> Service:
    if library not in started:
        url = postgres_server.create_database()
        install_fence(url)
        execute(url, *TABLES)
        started[library] = start_recipes(library, "postgres", url)
    return started[library]


# ---------------------------------------------------------------- request state


class Goods:
    """A sku of which each tenant has ten pieces, and an action that takes one piece."""

    def __init__(self, service: Service, action: str) -> None:
        self.action = StockAction(f"{service.url}/tenant-filter", action, service.database_url)
        self.sku = secrets.token_hex(8)
        for tenant in TENANTS:
            execute(service.database_url, f"INSERT INTO goods VALUES ('{self.sku}', '{tenant}')")

    def body(self, operation: str, order: str, tenant: str) -> str:
        return body(
            operation,
            f"{self.sku}-{tenant}-{order}",
            json.dumps(self.sku),
            action=self.action.name,
            timeout_ms=int(SECONDS_MAX * 1000),
            metadata={"tenant": tenant} if tenant else {},
        )

    def rows(self) -> list[tuple[int, int]]:
        with connect(self.action.database_url) as run:
            return [*run(f"SELECT free, held FROM goods WHERE sku = '{self.sku}' ORDER BY tenant")]


# The operations of two orders, and the tenant's row after each.
STEPS = (
    ("try", "paid", (9, 1)),
    ("try", "unpaid", (8, 2)),
    ("confirm", "paid", (8, 1)),
    ("cancel", "unpaid", (9, 0)),
)


@each_library
def test_tenant_recipe_changes_only_the_rows_of_its_tenant(service: Service) -> None:
    goods = Goods(service, "shop.reserve")
    for operation, order, row in STEPS:
        assert goods.action.post(goods.body(operation, order, "acme")) == OK
        assert goods.rows() == [row, (10, 0)]

    assert goods.action.post(goods.body("try", "anonymous", "")) == {"error": "handler_failed"}
    assert goods.rows() == [(9, 0), (10, 0)]

    # Without the recipe, a handler has no tenant, not even the tenant of its thread's last call.
    bare = Goods(service, "shop.bare")
    assert bare.action.post(bare.body("try", "paid", "acme")) == OK
    assert bare.rows() == [(9, 1), (9, 1)]


@pytest.mark.parametrize("library", [GO, JAVA])
def test_tenant_recipe_separates_the_calls_of_a_batch(service: Service) -> None:
    def runs_in_batches() -> bool:
        """Whether no batch has exceeded its time limit, as it can on a slow machine."""
        goods = Goods(service, "shop.batch")
        for operation, order, row in STEPS:
            batch = "".join(f"\x1e{goods.body(operation, order, each)}\n" for each in TENANTS)
            records = goods.action.post(batch)["text"].split("\x1e")[1:]
            if list(map(json.loads, records)) != [OK, OK]:
                return False
            assert goods.rows() == [row, row]
        return True

    wait_until(runs_in_batches)


# ---------------------------------------------------------------- optimistic locking


def take_during_another_sale(service: Service, name: str) -> tuple[dict[str, Any], int]:
    """Take one of ten pieces while another transaction takes five; return the answer and rest."""
    url = service.database_url
    action = StockAction(f"{service.url}/versions", name, url)
    blocked = "SELECT 1 FROM pg_locks WHERE pg_backend_pid() = ANY(pg_blocking_pids(pid))"
    sku = secrets.token_hex(8)
    with ThreadPoolExecutor(1) as thread, connect(url) as run:
        run(f"INSERT INTO item VALUES ('{sku}')")
        run(f"BEGIN; UPDATE item SET free = 5, version = 2 WHERE sku = '{sku}'")
        answer = thread.submit(action.send, "try", sku, sku, kind="saga")
        wait_until(lambda: run(blocked))
        run("COMMIT")
        return answer.result(), run(f"SELECT free FROM item WHERE sku = '{sku}'")[0][0]


@pytest.mark.parametrize("library", [JAVA, TYPESCRIPT])
def test_version_column_does_not_replace_a_row_lock(service: Service, library: str) -> None:
    # JPA's conflict counts as a failure of the Try, and TypeORM overwrites the other sale.
    without_lock = {"java": ({"error": "handler_failed"}, 5), "typescript": (OK, 9)}

    assert take_during_another_sale(service, "shop.optimistic") == without_lock[library]
    assert take_during_another_sale(service, "shop.locked") == (OK, 4)
