"""Existing code as a handler: a tenant filter, a version column, and a "save the order" method."""

import asyncio
import json
import secrets
import shlex
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from trypact._shared.testing.probe_findings import NEVER_CHANGED, OUTSIDE_THE_FENCE

from tests.sdk.languages.recipes import start_recipes
from tests.support import cli
from tests.support.call_sequences import StockAction
from tests.support.language_services import (
    TOOL_SECONDS_MAX,
    Service,
    connect,
    execute,
    install_fence,
)
from tests.support.marks import soak_except
from tests.support.pages import sections
from tests.support.routines import body
from tests.support.servers.postgres import PostgresServer
from tests.support.servers.programs import require
from tests.support.waiting import SECONDS_MAX, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.timeout(TOOL_SECONDS_MAX)]

TABLES = (
    "CREATE TABLE goods (sku text, tenant text, free int DEFAULT 10, held int DEFAULT 0)",
    "CREATE TABLE item (sku text PRIMARY KEY, free int DEFAULT 10, version int DEFAULT 1)",
    "CREATE TABLE carts (buyer text PRIMARY KEY, cents int)",
    "CREATE TABLE coupons (code text PRIMARY KEY)",
    "CREATE TABLE orders (id serial PRIMARY KEY, cents int)",
    "CREATE TABLE revenue AS SELECT 0 AS total",
)
TENANTS = ("acme", "bolt")
OK = {"ok": None}
GO = pytest.param("go", marks=pytest.mark.go)
JAVA = pytest.param("java", marks=pytest.mark.maven)
TYPESCRIPT = pytest.param("typescript", marks=pytest.mark.node)
each_library = pytest.mark.parametrize("library", [GO, JAVA, TYPESCRIPT])
# For tests of the conformance suite itself.
one_library = pytest.mark.parametrize("library", [GO])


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


@pytest.mark.one_case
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


@pytest.mark.one_case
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


@pytest.mark.one_case
@pytest.mark.parametrize("library", [JAVA, TYPESCRIPT])
def test_version_column_needs_a_row_lock_only_with_typeorm(service: Service, library: str) -> None:
    # After JPA's conflict the handler runs again, and TypeORM overwrites the other sale.
    without_lock = {"java": (OK, 4), "typescript": (OK, 9)}

    assert take_during_another_sale(service, "shop.optimistic") == without_lock[library]
    assert take_during_another_sale(service, "shop.locked") == (OK, 4)


# ---------------------------------------------------------------- conformance of a local pivot


async def conformance(service: Service, action: str, *options: str) -> cli.Result:
    """Run the guide's script and command. The options override those of the guide."""
    seed, command = sections("docs/how-to/test-your-participant.md")["Test a local pivot"]
    execute(service.database_url, seed.text)
    psql = require("postgres")[0].resolve().with_name("psql")
    arguments = [
        each.replace("psql", f"{psql} -X").replace("$DATABASE_URL", service.database_url)
        for each in (*shlex.split(command.text.replace("\\\n", ""))[4:], *options)
    ]
    arguments += ["--request-timeout", f"{SECONDS_MAX:g}s", "--output", "json"]
    address = f"{service.url}/saved-orders"
    return await cli.run("conformance", address, action, *arguments, secret=service.secret)


def messages(result: cli.Result, status: str) -> dict[str, str]:
    return {
        each["case"]: each["message"] for each in json.loads(result.out) if each["status"] == status
    }


@pytest.mark.one_case
@each_library
async def test_conformance_passes_a_local_pivot_that_consumes_a_cart(service: Service) -> None:
    result = await conformance(service, "order.save")

    assert result.code == 0, result
    assert list(messages(result, "not checked")) == ["crash-after-pivot", "lost-update-in-try"]
    assert list(messages(result, "not applicable")) == ["decimal-places"]


@pytest.mark.soak
@one_library
async def test_conformance_restarts_a_local_pivot(service: Service, tmp_path: Path) -> None:
    request = tmp_path / "restart"

    async def restart_on_request() -> None:
        await asyncio.to_thread(wait_until, request.exists)
        # On this thread, because a process ends with the thread that has started it.
        service.kill()
        service.start()
        request.unlink()

    command = f"touch {request}; while [ -e {request} ]; do sleep 0.05; done"
    result, _ = await asyncio.gather(
        conformance(service, "order.save", "--restart", command),
        restart_on_request(),
    )

    assert "crash-after-pivot" in messages(result, "passed")


@pytest.mark.soak
@each_library
async def test_conformance_fails_a_local_pivot_outside_the_fence(service: Service) -> None:
    result = await conformance(service, "order.on_pool")

    assert (result.code, messages(result, "failed")["atomicity"]) == (1, OUTSIDE_THE_FENCE)


@pytest.mark.one_case
@each_library
@pytest.mark.parametrize("kind", soak_except(["saga", "tcc"], "tcc"))
async def test_conformance_names_the_kind_of_a_local_pivot(service: Service, kind: str) -> None:
    result = await conformance(service, "order.save", "--kind", kind)

    assert result.code == 2
    assert "--kind local-pivot" in " ".join(result.err.split())


@one_library
async def test_conformance_fails_a_local_pivot_without_locks(service: Service) -> None:
    probe = "psql '$DATABASE_URL' -c 'TABLE revenue'"

    result = await conformance(
        service, "order.unlocked", "--probe", probe, "--refused-payload", "{}"
    )

    assert list(messages(result, "failed")) == ["double-spending", "lost-update-in-try"]


@pytest.mark.soak
@one_library
async def test_conformance_fails_a_saga_step_as_a_local_pivot(service: Service) -> None:
    result = await conformance(service, "order.step")

    assert list(messages(result, "failed")) == ["cancellable-try", "cancel-after-pivot"]


@pytest.mark.soak
@one_library
async def test_conformance_needs_carts_and_a_probe_for_a_local_pivot(service: Service) -> None:
    no_cart = await conformance(service, "order.save", "--payload", '{"buyer": "", "coupon": ""}')
    blind = await conformance(service, "order.save", "--probe", "true")

    assert messages(no_cart, "passed") == {}
    assert "numbers 1 to 200" in messages(no_cart, "failed")["atomicity"]
    assert messages(blind, "failed") == {"atomicity": NEVER_CHANGED}
    assert {"duplicate-pivot", "concurrent-tries"} <= messages(blind, "not checked").keys()
