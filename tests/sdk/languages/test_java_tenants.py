"""Java's participants with a database for each tenant, on plain JDBC and behind Spring's router.

The handlers of `bank.debit` insert the call's xid, operation, database and cents into `effects`.
"""

import re
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlencode

import pytest

from tests.sdk.languages import wallet
from tests.support.call_sequences import StockAction
from tests.support.language_services import (
    TOOL_SECONDS_MAX,
    Service,
    connect,
    execute,
    install_fence,
)
from tests.support.servers.postgres import PostgresServer
from tests.support.waiting import until

pytestmark = [
    pytest.mark.soak,
    pytest.mark.postgres,
    pytest.mark.maven,
    pytest.mark.timeout(TOOL_SECONDS_MAX),
]

TABLE = "CREATE TABLE effects (xid TEXT, operation TEXT, name TEXT, cents BIGINT)"


@dataclass
class JavaTenants:
    service: Service
    urls: dict[str, str]

    def effects(self, name: str) -> list[str]:
        with connect(self.urls[name]) as run:
            rows = run("SELECT * FROM effects")
        assert all(row[2:] == (name, 5) for row in rows), rows
        return sorted(f"{xid} {operation}" for xid, operation, *_ in rows)


@pytest.fixture
def bank(postgres_server: PostgresServer) -> Iterator[JavaTenants]:
    """A service with the databases `a` and `b`."""
    urls = {name: postgres_server.create_database() for name in "ab"}
    with ExitStack() as stack, Service(wallet.recipes_command(main="Tenants"), "") as service:
        for name, url in urls.items():
            stack.callback(postgres_server.drop_database, url)
            install_fence(url)
            execute(url, TABLE)
            service.get(f"/add?{urlencode({'name': name, 'url': url})}")
        yield JavaTenants(service, urls)


def send(
    bank: JavaTenants,
    route: str,
    xid: str,
    payload: dict[str, Any],
    operation: str = "try",
    **fields: Any,
) -> dict[str, Any]:
    action = StockAction(f"{bank.service.url}/{route}", "bank.debit", "")
    return action.send(operation, xid, {"cents": 5, **payload}, **fields)


def test_jdbc_call_runs_only_when_it_names_a_known_database(bank: JavaTenants) -> None:
    unknown = {"refused": 'UNKNOWN_DATABASE: no database is named "x"', "failed": True}
    cases: list[tuple[str, dict[str, Any], dict[str, Any], object]] = [
        ("try", {"as": "b"}, {}, {"database": "b"}),
        ("try", {"as": "x"}, {}, unknown),
        ("cancel", {"as": "x"}, {}, {"ok": None}),
        ("cancel", {"as": "x"}, {"tried": True}, unknown),
        ("cancel", {"cents": "many"}, {}, {"ok": None}),
        ("try", {}, {"metadata": {"tenant": "refuse"}}, {"refused": "CLOSED", "failed": True}),
        ("try", {}, {"metadata": {"tenant": "raise"}}, {"error": "handler_failed"}),
        ("cancel", {"as": "b"}, {"database": "x"}, {"error": "database_unavailable"}),
    ]
    for operation, payload, fields, answer in cases:
        assert send(bank, "jdbc", "unrouted", payload, operation, **fields) == answer

    assert send(bank, "jdbc", "routed", {"as": "a"}, database="b") == {"ok": None}
    assert (bank.effects("a"), bank.effects("b")) == ([], ["routed try"])


async def test_spring_router_reaches_the_tenant_of_the_call_or_fails(bank: JavaTenants) -> None:
    async def logged(pattern: str) -> None:
        await until(lambda: re.search(pattern, bank.service.process.output))

    get = bank.service.get
    for stack in ("template", "lazy", "jpa", "lazy-jpa"):
        assert get(f"/stack?name={stack}") is None
        assert "transactions.tenants(" in get(f"/{stack}/no-function")
        assert "pass the pool of each database" in get(f"/{stack}/jdbc")
        for xid, route, payload, remedy in [
            ("plain", "tenants", {}, None),
            ("same", "tenants", {"as": "b"}, None),
            ("listener", "tenants", {"then": "listen"}, None),
            ("other", "tenants", {"as": "a"}, "selected the database .a."),
            ("kept", "tenants", {"as": "a", "then": "keep-tenant"}, "selected the database .a."),
            ("ignored", "wrong-setter", {}, "pass the setter of its lookup key"),
            ("single", "replicas", {}, "has no database named"),
        ]:
            answer = send(bank, f"{stack}/{route}", f"{stack}-{xid}", payload, database="b")
            assert list(answer) == ["error" if remedy else "ok"], (stack, xid)
            if remedy:
                await logged(rf"of {stack}-{xid} failed.*\n.*{remedy}")
        assert send(bank, f"{stack}/replicas", stack, {}) == {"ok": None}

        assert "pending" in send(bank, f"{stack}/tenants", stack, {"then": "pend"}, database="b")
        assert "must have call.database()" in get(f"/{stack}/complete?xid={stack}")
        assert get(f"/{stack}/complete?xid={stack}&database=b") is None
        assert send(bank, f"{stack}/tenants", stack, {}, database="b") == {"ok": 1}

        assert bank.effects("a") == [f"{stack} try"]
        assert bank.effects("b") == [f"{stack}-{xid} try" for xid in ("listener", "plain", "same")]
        for url in bank.urls.values():
            execute(url, "DELETE FROM effects")
