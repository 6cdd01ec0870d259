"""Runs the participants of one implementation, with a coordinator and a database.

Each service has the same handlers for all kinds of these actions:

* `library.work` inserts its xid, operation, database and `cents` into `effects`. Its Try returns
  `cents`, and as `context` the metadata `note` and the traceparent. In the operation `on`, by
  default Try, it also runs `sql`, and ends as `then` states: refuse, raise, later (1 s), sleep
  (0.6 s), false, pend, expire (1 s), or misuse, which makes the standard library raise or panic.
  With `times`, only that many attempts do so.
* `library.hurried` and `library.locking` do the same, with a call timeout of 0.3 s and 1 s.
* `library.added`, `library.renamed` and `library.result` do the same in release 1. In release 2,
  the first adds `tip` (default 0) and `fee` (default 1) to `cents`. The others read `amount`
  instead of `cents`, from the payload and from the Try's result.
* `library.generated` inserts the sum of a random id and the current second, which its payload's
  type generates. That type also renames the date `from` in each of `stays`, and gives each of
  `tickets` a map with a random key, which is a part of the sum. The action is pending in the
  operation `pend`. All but Python serve it with batch handlers too, as `library.generated_batch`.
* `library.store_TYPE` is described in ../values.py. A library first sends the payload through its
  client to `python.echo`.
* `library.read` inserts the results of the steps that its payload lists into `received`. A message
  after a Cancel skips the missing ones. Its call timeout is 2 s.
  A branch with the id `order` reads nothing in its Try.
* `library.initiate` runs `python.echo` and `library.read` with the library's client, as the
  transactions `one-shot` and `interactive`. Python does not have it.
* `bank.debit` inserts into `effects` of the database that the metadata `tenant` names.
* `library.save` and `bank.save` are the local pivots of a library, like `work` and `debit`. In the
  first, `times` counts the handler's runs, each run changes its payload, and `then` can be crash:
  a panic, an `Error` in Java, or `throw undefined`.
* `library.place` runs the transaction `placed`, whose pivot has the library's short form. Several
  branches have the same verb and no id, and a later branch has the id that one of them would get.

The pools of the libraries have four connections, and two for each tenant. These routes answer a GET
with `null`, or with the name of an error:

* `/complete?xid=&operation=` completes the branch `work`, with `&refuse=REASON` as refused.
  `&run=NUMBER` names its run, and `&sql=STATEMENT` is its effect.
* `/add?name=&url=` adds or replaces a database of `bank`, without connecting to it.
* `/move?tenant=&name=` changes the database of a tenant, which otherwise has the tenant's name.
"""

import asyncio
import secrets
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

from tests.sdk.languages import builds, wallet
from tests.sdk.languages.values import PROCESS_ZONE, TYPES, Fronts
from tests.support.language_services import SECRET, Service, connect, execute, install_fence
from tests.support.repository import ROOT
from tests.support.servers.process import (
    BIN,
    MAY_BECOME_STUCK,
    free_address,
    free_port,
    start_coordinator,
)
from tests.support.waiting import SECONDS_MAX

GRPC, HTTP = "Python, gRPC", "Python, HTTP"
EFFECTS = "CREATE TABLE effects (xid TEXT, operation TEXT, name TEXT, cents BIGINT)"
_RECEIVED = "xid TEXT, operation TEXT, step TEXT, amount DECIMAL(30, 3), id BIGINT, hex TEXT"
_TABLES = (
    f"CREATE TABLE received ({_RECEIVED})",
    "CREATE TABLE counter (id INT PRIMARY KEY, n INT)",
    "INSERT INTO counter VALUES (1, 0), (2, 0)",
)
_VERBS = (
    "work",
    "hurried",
    "locking",
    "added",
    "renamed",
    "result",
    "generated",
    "read",
    "initiate",
)
_SETTINGS = """
[participants.library]
url = "{url}/library"
actions = {actions}
call-timeouts = ["hurried:300ms", "locking:1s", "read:2s"]
secret-variable = "SECRET"
"""
_QUICK = ("--backoff-base", "10ms", "--backoff-cap", "200ms", "--stuck-retry-interval", "1s")


def new_xid() -> str:
    return secrets.token_hex(8)


class Participants:
    """The processes of one column of the table, which `stack` ends, and their databases."""

    def __init__(self, column: str, kind: str, server: Any, folder: Path, stack: ExitStack) -> None:
        self.column, self.kind, self._server = column, kind, server
        self.folder = folder
        self.url = self.create_database(*_TABLES)
        if kind == "postgres":
            # The servers of MySQL are not in UTC either.
            name = self.url.rpartition("/")[2]
            execute(self.url, f"ALTER DATABASE {name} SET timezone = 'Asia/Shanghai'")
            execute(self.url, f"ALTER DATABASE {name} SET synchronous_commit = off")
        # The URL of each database of `bank`.
        self.tenants: dict[str, str] = {}
        self._ports = [free_port() for _ in range(4)]
        actions = [f"{verb}:tcc,saga,message,notice" for verb in _VERBS]
        actions += [f"store_{type_}:tcc" for type_ in TYPES]
        actions += ["save:saga", "place:message"]
        settings = _SETTINGS.format(url=f"http://127.0.0.1:{self._ports[0]}", actions=actions)
        (config := folder / "trypact.toml").write_text("" if column == GRPC else settings)
        http = free_address()
        coordinator, address = start_coordinator(
            f"sqlite:///{folder}/journal.db",
            environment={"SECRET": SECRET, **MAY_BECOME_STUCK},
            arguments=("--config", str(config), "--http-listen", http, *_QUICK),
        )
        stack.callback(coordinator.kill)
        self.fronts = Fronts(address, f"http://{http}")
        self.service = self._start(release=1)
        stack.callback(lambda: self.service.kill())

    @property
    def target(self) -> str:
        """The address or the URL of `library` for the conformance suite."""
        is_grpc = self.column == GRPC
        return f"127.0.0.1:{self._ports[3]}" if is_grpc else f"{self.service.url}/library"

    def deploy(self, release: int) -> None:
        """Kill the service, and start a release at its address."""
        self.service.kill()
        self.service = self._start(release)
        for name, url in self.tenants.items():
            self.control("add", name=name, url=url)

    def create_database(self, *statements: str) -> str:
        """Return the URL of a new database with the fence and `effects`."""
        url: str = self._server.create_database()
        install_fence(url)
        execute(url, EFFECTS, *statements)
        return url

    async def add_tenants(self, *names: str) -> None:
        """Register `bank` and give it these databases, unless an earlier scenario has done so."""
        if not self.tenants and self.column != GRPC:
            (secret := self.folder / "secret").write_text(SECRET)
            options = ("--url", f"{self.service.url}/trypact", "--secret-file", str(secret))
            actions = ("--action", "debit:tcc", "--action", "save:saga")
            await self.cli("participant", "add", "bank", *actions, *options)
        for name in set(names) - set(self.tenants):
            self.tenants[name] = self.create_database()
            self.control("add", name=name, url=self.tenants[name])

    def control(self, route: str, **query: str) -> Any:
        return self.service.get(f"/{route}?{urlencode(query, quote_via=quote)}")

    async def cli(self, *arguments: str) -> str:
        """Run `trypact`; return its output, or fail with it."""
        ran = await asyncio.to_thread(
            subprocess.run,
            [BIN / "trypact", *arguments],
            env={"TRYPACT_SERVER": self.fronts.grpc, "TRYPACT_SIGNING_SECRET": SECRET},
            capture_output=True,
            text=True,
            timeout=4 * SECONDS_MAX,
        )
        assert ran.returncode == 0, ran.stdout + ran.stderr
        return str(ran.stdout)

    def query(self, statement: str, tenant: str = "") -> Sequence[Any]:
        with connect(self.tenants.get(tenant, self.url)) as run:
            return run(statement)

    def effects(self, xid: str, tenant: str = "") -> list[str]:
        """Return the committed effects of a transaction in a database, such as "try 5"."""
        rows = self.query(f"SELECT * FROM effects WHERE xid = '{xid}'", tenant)
        assert all(name == tenant for _, _, name, _ in rows), rows
        return sorted((f"{operation} {cents}" for _, operation, _, cents in rows), reverse=True)

    def _start(self, release: int) -> Service:
        command = command_of(self.column, self.kind, self.url, self.fronts, self._ports[1:])
        return Service([*command, str(release)], self.url, port=self._ports[0])


def command_of(
    column: str, kind: str, database_url: str, fronts: Fronts, grpc_ports: Sequence[int] = ()
) -> list[str | Path]:
    """Build the service of a column; return its command, whose last argument is the release."""
    command: list[str | Path]
    if column in (GRPC, HTTP):
        transport = "grpc" if column == GRPC else "http"
        program = ("-m", f"{__package__}.participant_service", transport)
        command = ["env", "-C", ROOT, sys.executable, *program, *map(str, grpc_ports), fronts.grpc]
    elif column == "Java":
        jackson = wallet.JACKSON_OLDEST if kind == "mariadb" else ""
        database = wallet.jdbc_url(kind, database_url)
        command = [*wallet.recipes_command(database, "Abilities", jackson), fronts.http]
    elif column == "Go":
        command = [*builds.go_abilities_command(), fronts.http]
    else:
        command = [*builds.typescript_abilities_command(), fronts.http]
    return ["env", f"TZ={PROCESS_ZONE}", *command]
