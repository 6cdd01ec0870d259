"""A transfer between two banks on PostgreSQL, for each kind of handler.

The loads of one kind take turns, so that changes in machine speed affect both sides of a ratio.
The accounts are audited after each turn.
"""

import asyncio
import contextlib
import functools
import os
import random
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from statistics import median

import aiohttp
import trypact
from trypact.ids import new_xid
from trypact.protocol.signatures import SECRET_VARIABLE

from tests.bench.closed_loop_client import quantile, register
from tests.bench.host_info import cpu_ms
from tests.bench.plan import Plan, Step
from tests.bench.processes import Processes
from tests.bench.results import BenchmarkResults, Transfer, TransferLoad
from tests.bench.transfer import accounts
from tests.bench.transfer.loads import HANDLERS, OTHER_JOURNALS, loads_of
from tests.servers.process import BIN, ServerProcess, free_address, free_port
from tests.servers.programs import find
from tests.support.repository import ROOT

ROUNDS = 3
AMOUNT = 5
_STARTUP_SECONDS = 12.0
# The last transfers of a turn, and its audit.
_TURN_END_SECONDS = 0.3


def transfer(plan: Plan) -> Iterator[Step]:
    """One step for each kind of handler."""
    for handler in HANDLERS:
        turns = len(loads_of(handler)) * (plan.seconds + ROUNDS * _TURN_END_SECONDS)
        run = functools.partial(_run, plan, handler)
        yield Step(f"transfer, {HANDLERS[handler]}", _STARTUP_SECONDS + turns, run)


def _run(plan: Plan, handler: str, processes: Processes, results: BenchmarkResults) -> str:
    loads = [one for one in loads_of(handler) if one.journal == "postgresql" or find(one.journal)]
    turns: dict[TransferLoad, list[Transfer]] = {load: [] for load in loads}
    with contextlib.ExitStack() as stack:
        journals = {load.journal for load in loads}
        systems = {journal: _System(processes, stack, handler, journal) for journal in journals}
        # The last load of each group of banks has the most clients, and opens all connections.
        for load in {(load.journal, _group(load)): load for load in loads}.values():
            systems[load.journal].start_banks(load)
            systems[load.journal].turn(load, plan.warm_up_seconds)
        for _ in range(ROUNDS):
            for load in loads:
                turns[load].append(systems[load.journal].turn(load, plan.seconds / ROUNDS))
            # A turn affects the next one.
            loads.reverse()
    measured = [_median(each) for each in turns.values()]
    results.transfers += measured
    return f"up to {max(one.rate for one in measured if not one.load.reference):,.0f} transfers/s"


def _median(turns: list[Transfer]) -> Transfer:
    return Transfer(
        turns[0].load,
        rate=median(turn.rate for turn in turns),
        p50_ms=median(turn.p50_ms for turn in turns),
        p99_ms=median(turn.p99_ms for turn in turns),
        cpu_ms={name: median(turn.cpu_ms[name] for turn in turns) for name in turns[0].cpu_ms},
    )


def _group(load: TransferLoad) -> str:
    """Return the suffix of the names of the participants that serve a load."""
    flags = {"_distant": load.distant, "_reference": load.reference, "_http": load.http}
    return f"{load.instances}{''.join(name for name, is_set in flags.items() if is_set)}"


class _System:
    """A coordinator, a client in this process, and groups of banks on the same two databases."""

    def __init__(
        self, processes: Processes, stack: contextlib.ExitStack, handler: str, kind: str
    ) -> None:
        self._stack, self._handler, self._postgres = stack, handler, processes.postgres
        kinds = (kind, "postgresql", "postgresql")
        journal, *urls = (stack.enter_context(processes.journal(each)) for each in kinds)
        self._servers = [self._postgres.pid]
        if kind in OTHER_JOURNALS:
            self._servers.append(processes.mysql[kind].pid)
        self._urls = dict(zip(accounts.SQL, urls, strict=True))
        for url in urls:
            accounts.create_tables(url)
        self._http_address = free_address()
        coordinator = processes.coordinator(journal, ("--http-listen", self._http_address))
        self._coordinator, self._address = stack.enter_context(coordinator)
        self._banks: dict[str, list[ServerProcess]] = {}
        # Bank -> account -> the sum of its confirmed transfers.
        self._moved: dict[str, Counter[int]] = {bank: Counter() for bank in self._urls}
        self._runner = stack.enter_context(asyncio.Runner())
        self._client = trypact.Client(self._address)
        stack.callback(lambda: self._runner.run(self._client.close()))
        self._session = self._runner.run(_http_session())
        stack.callback(lambda: self._runner.run(self._session.close()))

    def start_banks(self, load: TransferLoad) -> None:
        """Start the banks of a load, and wait until they are registered."""
        server = address = f"127.0.0.1:{self._postgres.port}"
        if load.distant:
            address = _address_of(self._start("delaying_proxy", str(self._postgres.port)))
        started = self._banks[_group(load)] = []
        for bank in [*self._urls] * load.instances:
            name, url = f"{bank}_{_group(load)}", self._urls[bank].replace(server, address)
            if load.reference:
                started.append(self._start("reference_bank", self._handler, bank, url))
                register(self._address, _address_of(started[-1]), [name], verb="move")
            elif load.http:
                port = str(free_port())
                arguments = (self._handler, bank, name, url, self._address, port)
                started.append(self._start("bank", *arguments, secret=self._add(name, port)))
            else:
                started.append(self._start("bank", self._handler, bank, name, url, self._address))
        for process in started:
            process.wait_for("listening on|running on|is registered with")

    def _add(self, name: str, port: str) -> str:
        """Register a bank that is called over HTTP; return its signing secret."""
        command: list[str | Path] = [
            *(BIN / "trypact", "participant", "add", name, "--server", self._address),
            *("--url", f"http://127.0.0.1:{port}/", "--action", "move:tcc"),
        ]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()

    def _start(self, module: str, *arguments: str, secret: str = "") -> ServerProcess:
        command = [sys.executable, "-m", f"tests.bench.transfer.{module}", *arguments]
        process = ServerProcess(command, {SECRET_VARIABLE: secret}, ROOT)
        self._stack.callback(process.kill)
        return process

    def turn(self, load: TransferLoad, seconds: float) -> Transfer:
        """Run a load from its first transfer to the end of its last one, and audit the accounts."""
        before, began = self._cpu_ms(load), time.perf_counter()
        latencies = self._runner.run(self._run_clients(load, began + seconds))
        took, after = time.perf_counter() - began, self._cpu_ms(load)
        for bank, url in self._urls.items():
            accounts.audit(url, self._moved[bank])
        return Transfer(
            load,
            rate=len(latencies) / took,
            p50_ms=quantile(latencies, 0.50),
            p99_ms=quantile(latencies, 0.99),
            cpu_ms={name: (after[name] - before[name]) / len(latencies) for name in after},
        )

    def _cpu_ms(self, load: TransferLoad) -> dict[str, float]:
        return {
            "coordinator": cpu_ms(self._coordinator.pid),
            "client": cpu_ms(os.getpid()),
            "participant": sum(cpu_ms(bank.pid) for bank in self._banks[_group(load)]),
            "database": sum(cpu_ms(pid, with_children=True) for pid in self._servers),
        }

    async def _run_clients(self, load: TransferLoad, until: float) -> list[float]:
        """Return the sorted latencies in milliseconds. Each client makes at least one transfer."""
        latencies: list[float] = []

        async def client() -> None:
            ended = 0.0
            while ended < until:
                began = time.perf_counter()
                await self._transfer(load)
                ended = time.perf_counter()
                latencies.append((ended - began) * 1000)

        await asyncio.gather(*(client() for _ in range(load.clients)))
        return sorted(latencies)

    async def _transfer(self, load: TransferLoad) -> None:
        sender, receiver = random.randint(1, accounts.ACCOUNTS), random.randint(1, load.receivers)
        moves = {
            f"{bank}_{_group(load)}.move": {"id": account, "n": AMOUNT}
            for bank, account in (("debit", sender), ("credit", receiver))
        }
        if load.http:
            url = f"http://{self._http_address}/v1/transactions/{new_xid()}"
            branches = [{"action": action, "payload": move} for action, move in moves.items()]
            body = {"name": "transfer", "branches": branches}
            async with self._session.put(url, json=body) as response:
                text = await response.text()
            assert response.status == 200, text
        else:
            await self._client.execute("transfer", [trypact.tcc(*move) for move in moves.items()])
        self._moved["debit"][sender] -= AMOUNT
        self._moved["credit"][receiver] += AMOUNT


async def _http_session() -> aiohttp.ClientSession:
    return aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0))


def _address_of(process: ServerProcess) -> str:
    return process.wait_for(r"listening on (\S+)")[1]
