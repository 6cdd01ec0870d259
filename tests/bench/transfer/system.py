"""The processes and the databases of the transfer, from the working tree or from a release."""

import contextlib
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Sequence, Set
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import httpx
from msgspec.structs import replace
from trypact._shared.protocol.signatures import SECRET_VARIABLE

from tests.bench.closed_loop_client import quantile, register
from tests.bench.host_info import children_of, cpu_ms
from tests.bench.peers.saga import SAGA_SQL
from tests.bench.processes import Processes, temporary_folder
from tests.bench.results import PROCESSES, Transfer, TransferLoad
from tests.bench.transfer import accounts, counters, spring_bank
from tests.bench.transfer.loads import ACCOUNTS, AMOUNT, HOT_FORMS, SQL
from tests.sdk.languages.builds import build_typescript, go
from tests.sdk.languages.wallet import jdbc_url
from tests.support.repository import ROOT
from tests.support.routines import Session
from tests.support.servers.process import ServerProcess, free_address, free_port
from tests.support.servers.programs import require
from tests.support.waiting import SECONDS_MAX, wait_until
from tests.system.upgrade.last_release import environment_of

_CLI = "trypact_coordinator.cli"
_POLL_SECONDS = 0.005
READY = "listening on|[Rr]unning on|is registered (with|at)"
# The kind of a process and its id -> milliseconds.
CpuTimes = dict[tuple[str, int], float]


@dataclass
class Bank:
    name: str
    url: str
    instances: list[ServerProcess] = field(default_factory=list)
    # Account -> the sum of its confirmed transfers.
    moved: Counter[int] = field(default_factory=Counter)


class Deployment:
    """A coordinator, beside which a subclass starts the participants of its case.

    Args:
        processes: provides the database servers.
        stack: stops all processes.
        journal: the server of the journal.
        tree: the files from which the coordinator, the SDK and the libraries come.
        counted: whether calls, round trips and commits are counted, which is much slower.
        arguments: further arguments of the coordinator.
    """

    def __init__(
        self,
        processes: Processes,
        stack: contextlib.ExitStack,
        journal: str = "postgresql",
        tree: Path = ROOT,
        counted: bool = False,
        arguments: Sequence[str] = (),
    ) -> None:
        self._processes, self._stack, self._tree, self._counted = processes, stack, tree, counted
        self._folder = Path(stack.enter_context(temporary_folder()))
        self._scripts: dict[str, str] = {}
        self._address, http = free_address(), free_address()
        self._environment = {**environment_of(tree), "TRYPACT_URL": f"http://{http}"}
        self.journal_url = url = stack.enter_context(processes.journal(journal))
        self._journal = stack.enter_context(contextlib.closing(Session(url, autocommit=True)))
        self._coordinator = self._start(
            *self._python(_CLI, "coordinator"),
            *("serve", "--listen", self._address, "--http-listen", http),
            *("--journal", self._behind_proxy(url, "coordinator") if counted else url),
            # The reference banks send no heartbeats.
            *("--heartbeat-timeout", "24h", *arguments),
        )
        self._coordinator.wait_for(READY)

    def _create_bank(self, name: str, database: str) -> Bank:
        """Return a bank without instances, whose new database has the accounts and a fence."""
        url = self._stack.enter_context(self._processes.journal(database))
        bank, dialect = Bank(name, url), urlsplit(url).scheme
        if dialect not in self._scripts:
            self._scripts[dialect] = self._cli("fence", "sql", dialect, "--format", "plain")
        accounts.create_tables(url, self._scripts[dialect])
        return bank

    def _cpu_times(
        self, databases: Set[str], client_pid: int, instances: Sequence[ServerProcess]
    ) -> CpuTimes:
        """Return the CPU of each process, because those of PostgreSQL start and end in a turn."""
        servers = [self._processes.server(kind).pid for kind in databases]
        pids = {
            "database": [pid for server in servers for pid in (server, *children_of(server))],
            "coordinator": [self._coordinator.pid],
            "client": [client_pid],
            "participant": [one.pid for one in instances],
        }
        return {(name, pid): cpu_ms(pid) for name in pids for pid in pids[name]}

    def _wait_until_closed(self, journal: Session | None = None) -> None:
        """Read the journal itself, because a request to the coordinator would be counted."""
        query = "SELECT 1 FROM transactions WHERE due_at IS NOT NULL LIMIT 1"
        wait_until(lambda: not (journal or self._journal).execute(query), period_s=_POLL_SECONDS)

    def _behind_proxy(self, url: str, file: str, *options: str) -> str:
        port, module = str(urlsplit(url).port), f"{__package__}.delaying_proxy"
        proxy = self._start(*self._python(module), url, f"{self._folder}/{file}", *options)
        return url.replace(f"127.0.0.1:{port}", _address_of(proxy))

    def _python(self, module: str, file: str = "") -> list[str]:
        """Return the command of a module; `file` is the name of its counters."""
        counting = [counters.__name__, f"{self._folder}/{file}"] if file and self._counted else []
        return [sys.executable, "-m", *counting, module]

    def _cli(self, *arguments: str) -> str:
        command, variables = [*self._python(_CLI), *arguments], os.environ | self._environment
        ran = subprocess.run(command, env=variables, capture_output=True, text=True)
        assert ran.returncode == 0, ran.stderr
        return ran.stdout.strip()

    def _start(self, *command: str, secret: str = "", **variables: str) -> ServerProcess:
        variables |= self._environment | ({SECRET_VARIABLE: secret} if secret else {})
        process = ServerProcess(command, variables, ROOT)
        self._stack.callback(process.kill)
        return process


class System(Deployment):
    """A coordinator, with the banks and the clients of the loads that were prepared.

    The clients use the library of the banks, or with `python_clients` always that of Python.
    """

    def __init__(
        self,
        processes: Processes,
        stack: contextlib.ExitStack,
        journal: str = "postgresql",
        tree: Path = ROOT,
        counted: bool = False,
        python_clients: bool = False,
    ) -> None:
        super().__init__(processes, stack, journal, tree, counted)
        self._python_clients = python_clients
        self._banks: dict[TransferLoad, list[Bank]] = {}
        # Library -> the process of its clients, and its port.
        self._clients: dict[str, tuple[ServerProcess, str]] = {}

    def prepare(self, load: TransferLoad, warm_up_seconds: float) -> None:
        """Start and warm up the processes of a load, unless an earlier load has the same."""
        if _setup(load) in self._banks:
            return
        if (library := self._library(load)) not in self._clients:
            self._clients[library] = self._start_clients(library)
        debit, credit = self._banks[_setup(load)] = [self._start_bank(load, side) for side in SQL]
        for process in (*debit.instances, *credit.instances, self._clients[library][0]):
            process.wait_for(READY)
        self.turn(load if self._counted else _setup(load), warm_up_seconds)

    def turn(self, load: TransferLoad, seconds: float) -> Transfer:
        """Run a load from its first transfer to the end of its last one, and audit the accounts."""
        before = self._cpu_ms(load)
        took, latencies = self._run(load, seconds)
        used = cpu_per_transaction(before, self._cpu_ms(load), len(latencies))
        self.audit(load)
        p50_ms, p99_ms = quantile(latencies, 0.50), quantile(latencies, 0.99)
        return Transfer(load, len(latencies) / took, p50_ms, p99_ms, used)

    def count(self, load: TransferLoad) -> Counter[str]:
        """Run one transfer for each client, and return the increase of the counters."""
        before = self._counts(load)
        self._run(load, 0.0)
        # Otherwise the last record would share a commit with the next transfer only sometimes.
        self._wait_until_closed()
        readings = [before]

        def is_idle() -> bool:
            readings.append(self._counts(load))
            return readings[-1] == readings[-2]

        wait_until(is_idle, period_s=_POLL_SECONDS)
        return readings[-1] - before

    def audit(self, load: TransferLoad) -> None:
        """Require that the banks of a load have moved exactly the confirmed amounts."""
        if load.form == "decided":
            self._wait_until_closed()
        for bank in self._banks[_setup(load)]:
            accounts.audit(bank.url, bank.moved)

    def _run(self, load: TransferLoad, seconds: float) -> tuple[float, list[float]]:
        clients, port = self._clients[self._library(load)]
        try:
            return run_turn([port], self._banks[_setup(load)], load, seconds)
        except httpx.HTTPError as error:
            error.add_note(f"{load}: {clients.output}")
            raise

    def _cpu_ms(self, load: TransferLoad) -> CpuTimes:
        instances = [one for bank in self._banks[_setup(load)] for one in bank.instances]
        client = self._clients[self._library(load)][0]
        return self._cpu_times({load.journal, load.database}, client.pid, instances)

    def _counts(self, load: TransferLoad) -> Counter[str]:
        counts: Counter[str] = Counter()
        for file in ("coordinator", *(bank.name for bank in self._banks[_setup(load)])):
            owner = "coordinator's" if file == "coordinator" else "banks'"
            for number, value in enumerate(counters.open_counters(self._folder / file)):
                counts[f"{owner} {counters.NAMES[number]}"] += value
        return counts

    def _library(self, load: TransferLoad) -> str:
        has_own_clients = load.handler in ("go", "spring") and not self._python_clients
        return load.handler if has_own_clients else "python"

    @cached_property
    def _go_program(self) -> str:
        program = f"{self._folder}/bank"
        names = ["bank.go", "bank_batches.go"]
        sources = [str(Path(__file__).with_name(name)) for name in names]
        go(self._tree / "sdk/go/integration", "build", "-o", program, *sources)
        return program

    def _start_clients(self, library: str) -> tuple[ServerProcess, str]:
        port = str(free_port())
        if library == "go":
            command = [self._go_program, port]
        elif library == "spring":
            command = [*spring_bank.command(self._tree), port]
        else:
            command = [*self._python(f"{__package__}.clients"), port, self._address]
        return self._start(*command), port

    def _start_bank(self, load: TransferLoad, side: str) -> Bank:
        name = f"{side}_{len(self._banks)}"
        bank = self._create_bank(name, load.database)
        url = bank.url
        if load.distant or self._counted:
            url = self._behind_proxy(url, name)
        port = secret = ""
        if load.http or load.handler in ("go", "typescript"):
            port = str(free_port())
            route = (f"--url=http://127.0.0.1:{port}/", "--action=move:tcc", "--action=book:saga")
            secret = self._cli("participant", "add", name, "--server", self._address, *route)
        statements = [*SQL[side].values(), *SAGA_SQL[side].values()]
        if load.handler == "go":
            command = [self._go_program, port, name, url, *statements]
        elif load.handler == "typescript":
            build_typescript()
            program = Path(__file__).with_name("bank.mjs")
            command = [str(require("node")[0]), str(program), port, name, url, *statements[:3]]
        elif load.handler == "spring":
            command = [*spring_bank.command(self._tree), name, *statements]
            command.append(f"--spring.datasource.url={jdbc_url(load.database, url)}")
        elif load.reference:
            command = [*self._python(f"{__package__}.reference_bank"), load.handler, side, url]
        else:
            command = self._python(f"{__package__}.bank", name)
            command += [load.handler, side, name, url, self._address, port]
        variables = {
            "BANK_HANDLERS": "batch" if load.batches else "plain",
            "BANK_IS_COUNTED": "1" if self._counted else "",
        }
        for _ in range(load.instances):
            bank.instances.append(self._start(*command, secret=secret, **variables))
        if load.reference:
            register(self._address, _address_of(bank.instances[0]), [name], verb="move")
        return bank


def cpu_per_transaction(
    before: CpuTimes, after: CpuTimes, transactions: int, names: Sequence[str] = PROCESSES
) -> dict[str, float]:
    """Return the milliseconds for each kind of process."""
    used = dict.fromkeys(names, 0.0)
    for (name, pid), ms in after.items():
        used[name] += max(0.0, ms - before.get((name, pid), 0.0)) / transactions
    return used


def run_turn(
    ports: Sequence[str], banks: Sequence[Bank], load: TransferLoad, seconds: float
) -> tuple[float, list[float]]:
    """Divide a load among client processes; return its seconds and its sorted latencies in ms."""
    (debit, credit), ports = banks, ports[: load.clients]
    verb = "book" if load.form == "saga" else "move"

    def post(number: int) -> list[Any]:
        turn = {
            "debit": f"{debit.name}.{verb}",
            "senders": 1 if load.form in HOT_FORMS else ACCOUNTS,
            "amount": AMOUNT,
            "credit": f"{credit.name}.{verb}",
            "receivers": load.receivers,
            "clients": len(range(number, load.clients, len(ports))),
            "seconds": seconds,
            "form": "http" if load.http else load.form,
        }
        url = f"http://127.0.0.1:{ports[number]}/"
        # Without `verify`, each request would load the certificates of all authorities.
        response = httpx.post(url, json=turn, timeout=SECONDS_MAX, trust_env=False, verify=False)
        return list(response.raise_for_status().json())

    with ThreadPoolExecutor(len(ports)) as threads:
        took, shares = zip(*threads.map(post, range(len(ports))), strict=True)
    transfers = [transfer for share in shares for transfer in share]
    for sender, receiver, amount, _ in transfers:
        debit.moved[sender] -= amount
        credit.moved[receiver] += amount
    return max(took), sorted(latency * 1000 for *_, latency in transfers)


def _setup(load: TransferLoad) -> TransferLoad:
    """Return the load that stands for all with the same banks, and opens all their connections."""
    return replace(load, clients=64, receivers=ACCOUNTS, form="")


def _address_of(process: ServerProcess) -> str:
    return process.wait_for(r"listening on (\S+)")[1]
