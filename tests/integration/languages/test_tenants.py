"""A participant with a database for each tenant, in each library, with a real coordinator.

Each service starts without databases, and serves the tcc action `bank.debit` at `/trypact`. Its
handlers insert the call's xid, operation, database and cents into `effects`, with at most two
connections for each database. It has two more routes, which answer a GET with `null`:

* `/add?name=&url=` adds or replaces a database, without connecting to it.
* `/move?tenant=&name=` changes the database for the metadata `tenant`, which is otherwise its name.
"""

import asyncio
import re
import subprocess
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import urlencode, urlsplit

import pytest
import trypact

from tests.integration.languages import builds, wallet
from tests.servers.process import BIN, free_port, start_coordinator
from tests.servers.programs import require
from tests.support.call_sequences import StockAction
from tests.support.language_services import (
    SECRET,
    TOOL_SECONDS_MAX,
    Service,
    build_once,
    connect,
    execute,
    install_fence,
)
from tests.support.repository import ROOT
from tests.support.waiting import SECONDS_MAX, until

pytestmark = [pytest.mark.processes, pytest.mark.timeout(TOOL_SECONDS_MAX)]

TABLE = "CREATE TABLE effects (xid TEXT, operation TEXT, name TEXT, cents BIGINT)"
# The statements that lock `effects` until the session ends, and that list the waiting sessions.
LOCKS = {
    "postgresql": (
        "BEGIN; LOCK TABLE effects",
        "SELECT pid FROM pg_locks WHERE relation = 'effects'::regclass AND NOT granted",
    ),
    "mysql": (
        "LOCK TABLES effects WRITE",
        "SELECT id FROM information_schema.processlist WHERE state LIKE 'Waiting for table%'",
    ),
}


def go_command() -> list[str | Path]:
    folder, program = builds.GO_LIBRARY / "integration" / "tenants", ROOT / "build" / "go-tenants"
    build_once("go-tenants", lambda: builds.go(folder, "build", "-o", str(program)))
    return [program]


def typescript_command() -> list[str | Path]:
    builds.build_typescript()
    return [require("node")[0], builds.TS_LIBRARY / "dist/test/tenants.js"]


def java_command() -> list[str | Path]:
    return wallet.recipes_command(main="Tenants")


JAVA = pytest.param(
    (java_command, "postgres"), id="java", marks=[pytest.mark.maven, pytest.mark.postgres]
)
LIBRARIES = [
    JAVA,
    pytest.param((go_command, "postgres"), id="go", marks=[pytest.mark.go, pytest.mark.postgres]),
    pytest.param(
        (typescript_command, "postgres"),
        id="typescript",
        marks=[pytest.mark.node, pytest.mark.postgres],
    ),
]


@dataclass
class Bank:
    service: Service
    address: str
    client: trypact.Client
    create_database: Callable[[], str]
    urls: dict[str, str] = field(default_factory=dict)

    def add(self, name: str) -> None:
        url = self.urls[name] = self.create_database()
        install_fence(url)
        execute(url, TABLE)
        self.configure("add", name=name, url=url)

    def configure(self, route: str, **query: str) -> None:
        self.service.get(f"/{route}?{urlencode(query)}")

    def cli(self, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
        command = [BIN / "trypact", *arguments, "--server", self.address]
        return subprocess.run(
            command, capture_output=True, text=True, timeout=4 * SECONDS_MAX, check=False
        )

    async def debit(self, tenant: str | None, xid: str) -> None:
        await self.client.execute(
            "debit",
            [trypact.tcc("bank.debit", {"cents": 5})],
            xid=xid,
            metadata={"tenant": tenant} if tenant else {},
            timeout=4 * SECONDS_MAX,
        )

    def effects(self, name: str) -> list[str]:
        with connect(self.urls[name]) as run:
            rows = run("SELECT * FROM effects")
        assert all(row[2:] == (name, 5) for row in rows), rows
        return sorted(f"{xid} {operation}" for xid, operation, *_ in rows)


def confirmed(*xids: str) -> list[str]:
    return sorted(f"{xid} {operation}" for xid in xids for operation in ("try", "confirm"))


@pytest.fixture(params=LIBRARIES)
async def bank(
    request: pytest.FixtureRequest, tmp_path: Path, processes: None
) -> AsyncIterator[Bank]:
    """A registered service with the databases `a` and `b`."""
    command, server_name = request.param
    server: Any = request.getfixturevalue(f"{server_name}_server")

    def create_database() -> str:
        url: str = server.create_database()
        stack.callback(server.drop_database, url)
        return url

    with ExitStack() as stack, Service(command(), "") as service:
        quick = ("--backoff-base", "10ms", "--backoff-cap", "200ms")
        coordinator, address = start_coordinator(
            f"sqlite:///{tmp_path}/journal.db", arguments=quick
        )
        stack.callback(coordinator.kill)
        (secret := tmp_path / "secret").write_text(SECRET)
        async with trypact.Client(address) as client:
            bank = Bank(service, address, client, create_database)
            bank.add("a")
            bank.add("b")
            add = ("participant", "add", "bank", "--action", "debit:tcc", "--secret-file", secret)
            added = bank.cli(*add, "--url", f"{service.url}/trypact")
            assert added.returncode == 0, added
            yield bank


async def test_branch_runs_only_in_the_database_of_its_tenant(bank: Bank) -> None:
    await asyncio.gather(*(bank.debit(xid[0], xid) for xid in ("a1", "b1", "a2", "b2")))

    for tenant in ("c", None):
        with pytest.raises(trypact.TransactionFailed, match="UNKNOWN_DATABASE"):
            await bank.debit(tenant, f"unknown-{tenant}")
    bank.add("c")
    await bank.debit("c", "added")

    with suppress(InterruptedError):
        async with bank.client.transaction("debit", xid="open", metadata={"tenant": "a"}) as tx:
            await tx.try_("bank.debit", {"cents": 5})
            bank.configure("move", tenant="a", name="b")
            raise InterruptedError
    await bank.client.wait("open")
    await bank.debit("a", "moved")

    assert bank.effects("a") == [*confirmed("a1", "a2"), "open cancel", "open try"]
    assert bank.effects("b") == confirmed("b1", "b2", "moved")
    assert bank.effects("c") == confirmed("added")
    compared = bank.cli("reconcile")
    assert compared.returncode == 0, compared


async def test_reconcile_repairs_only_the_restored_database(bank: Bank) -> None:
    await asyncio.gather(bank.debit("a", "kept"), bank.debit("b", "lost"))
    execute(bank.urls["b"], "DELETE FROM effects", "DELETE FROM trypact_fence WHERE xid = 'lost'")
    bank.configure("move", tenant="b", name="a")

    repaired = bank.cli("reconcile", "--apply", "--action", "bank.debit", "--reason", "restore")

    assert repaired.returncode == 0, repaired
    assert (bank.effects("a"), bank.effects("b")) == (confirmed("kept"), confirmed("lost"))


async def test_tenant_is_served_when_other_databases_hang_or_are_down(bank: Bank) -> None:
    bank.add("c")
    scheme = urlsplit(bank.urls["c"]).scheme
    bank.configure("add", name="c", url=f"{scheme}://nobody@127.0.0.1:{free_port()}/down")
    lock, waiting = LOCKS[scheme]
    xids = {name: [f"{name}{number}" for number in range(10)] for name in "abc"}

    with connect(bank.urls["b"]) as run:
        run(lock)
        delayed = [asyncio.create_task(bank.debit(one, xid)) for one in "bc" for xid in xids[one]]
        await until(lambda: run(waiting) and "refused" in bank.service.process.output.lower())
        for xid in xids["a"]:
            await bank.debit("a", xid)
        assert not any(task.done() for task in delayed)
    bank.configure("add", name="c", url=bank.urls["c"])
    await asyncio.gather(*delayed)

    for name in "abc":
        assert bank.effects(name) == confirmed(*xids[name])


async def test_call_has_no_effect_when_its_name_has_the_database_of_another_tenant(
    bank: Bank,
) -> None:
    await asyncio.gather(bank.debit("a", "a1"), bank.debit("b", "b1"))
    bank.configure("add", name="b", url=bank.urls["a"])

    delayed = asyncio.create_task(bank.debit("b", "b2"))
    await until(lambda: "accept-fence" in bank.cli("tx", "show", "b2", "-o", "json").stdout)
    bank.configure("add", name="b", url=bank.urls["b"])
    await delayed

    assert (bank.effects("a"), bank.effects("b")) == (confirmed("a1"), confirmed("b1", "b2"))


def send(
    bank: Bank, route: str, xid: str, payload: dict[str, Any], operation: str = "try", **fields: Any
) -> dict[str, Any]:
    action = StockAction(f"{bank.service.url}/{route}", "bank.debit", "")
    return action.send(operation, xid, {"cents": 5, **payload}, **fields)


@pytest.mark.parametrize("bank", [JAVA], indirect=True)
async def test_jdbc_call_runs_only_when_it_names_a_known_database(bank: Bank) -> None:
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


@pytest.mark.parametrize("bank", [JAVA], indirect=True)
async def test_spring_router_reaches_the_tenant_of_the_call_or_fails(bank: Bank) -> None:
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
            ("other", "tenants", {"as": "a"}, "has selected another tenant"),
            ("kept", "tenants", {"as": "a", "then": "keep-tenant"}, "has selected another tenant"),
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
