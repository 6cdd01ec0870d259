"""The same saga on trypact, DBOS and Restate, in turns: `make bench ARGS=--peers`."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

import httpx
from msgspec.structs import replace

from tests.bench.closed_loop_client import quantile
from tests.bench.peers.saga import KEY_TABLE, SAGA_SQL
from tests.bench.plan import Plan, Step, in_turns
from tests.bench.processes import Processes, temporary_folder
from tests.bench.results import BenchmarkResults, Saga
from tests.bench.transfer import accounts
from tests.bench.transfer.loads import USUAL
from tests.bench.transfer.system import Bank, System, run_turn
from tests.support.repository import ROOT
from tests.support.servers.process import ServerProcess, free_address, free_port
from tests.support.waiting import SECONDS_MAX, wait_until

CLIENTS = (64, 1)
RESTATE_VERSION = "1.8.1"
FOLDER = Path(__file__).parent
ENVIRONMENT = ROOT / ".cache/peers"
PYTHON = ENVIRONMENT / "bin/python"
# A Python process uses about one core, so DBOS and the service for Restate get one for each core.
_CORES = len(os.sched_getaffinity(0))
# Runs clients for some seconds, and audits the accounts. Returns the rate and the p50 in ms.
Turn = Callable[[int, float], tuple[float, float]]


def peers(plan: Plan) -> Iterator[Step]:
    rounds, seconds = 2 * plan.rounds - 1, plan.seconds / 2

    def run(processes: Processes, results: BenchmarkResults) -> str:
        install()
        with contextlib.ExitStack() as stack:
            systems = _start_systems(processes, stack)
            for turn in systems.values():
                turn(max(CLIENTS), 3 * plan.warm_up_seconds)
            cells = [(name, clients) for clients in CLIENTS for name in systems]
            turns = in_turns(cells, lambda cell: systems[cell[0]](cell[1], seconds), rounds)
        for cell, each in zip(cells, turns, strict=True):
            rates, p50s = map(sorted, zip(*each, strict=True))
            results.sagas.append(Saga(*cell, rates, quantile(p50s, 0.5)))
        return f"{len(cells)} loads, all audited"

    yield Step("peers", 30.0 + 4 * len(CLIENTS) * rounds * seconds, run)


def install() -> None:
    """Install the pinned versions into their own environment, unless it has them."""
    pins = f"{(FOLDER / 'requirements.txt').read_text()}{RESTATE_VERSION} {sys.version}"
    installed = ENVIRONMENT / "installed.txt"
    if installed.exists() and installed.read_text() == pins:
        return
    if not shutil.which("npm"):
        raise RuntimeError("Restate's server comes from npm; install Node.js")
    server = f"@restatedev/restate-server@{RESTATE_VERSION}"
    for command in (
        [sys.executable, "-m", "venv", "--clear", ENVIRONMENT],
        [PYTHON, "-m", "pip", "install", "--quiet", "-r", FOLDER / "requirements.txt"],
        ["npm", "install", "--ignore-scripts", "--no-audit", "--prefix", ENVIRONMENT, server],
    ):
        subprocess.run(command, check=True)
    installed.write_text(pins)


def _start_systems(processes: Processes, stack: contextlib.ExitStack) -> dict[str, Turn]:
    ours = System(processes, stack)

    def turn(handler: str, clients: int, seconds: float) -> tuple[float, float]:
        load = replace(USUAL, handler=handler, clients=clients, form="saga")
        ours.prepare(load, 0.0)
        seen = ours.turn(load, seconds)
        return seen.rate, seen.p50_ms

    pins = (FOLDER / "requirements.txt").read_text().splitlines()
    (dbos,) = (pin.partition("==")[2] for pin in pins if pin.startswith("dbos=="))
    return {
        "trypact, statements": partial(turn, "statement"),
        "trypact, plain handlers": partial(turn, "plain"),
        f"DBOS {dbos}": _dbos(processes, stack),
        f"Restate {RESTATE_VERSION}": _restate(processes, stack),
    }


def _dbos(processes: Processes, stack: contextlib.ExitStack) -> Turn:
    banks, ports = _banks(processes, stack), [str(free_port()) for _ in range(_CORES)]
    urls = [stack.enter_context(processes.journal("postgresql")), *(bank.url for bank in banks)]
    for port in ports:
        command = [PYTHON, "-m", f"{__package__}.dbos_bank", port, *urls]
        _start(stack, command).wait_for("listening on")
    return partial(_turn, banks, ports, "")


def _restate(processes: Processes, stack: contextlib.ExitStack) -> Turn:
    """Start one node with its defaults, with which it syncs its log before it acknowledges."""
    banks, port = _banks(processes, stack), str(free_port())
    ingress, admin, service = (free_address() for _ in range(3))
    settings = {
        "RESTATE_BASE_DIR": stack.enter_context(temporary_folder()),
        "RESTATE_BIND_ADDRESS": free_address(),
        "RESTATE_INGRESS__BIND_ADDRESS": ingress,
        "RESTATE_ADMIN__BIND_ADDRESS": admin,
        "RESTATE_LISTEN_MODE": "tcp",
        "RESTATE_DISABLE_TELEMETRY": "true",
        # By default, it logs the start and the end of each invocation.
        "RESTATE_LOG_FILTER": "warn",
    }
    (server,) = ENVIRONMENT.glob("node_modules/@restatedev/restate-server-*/bin/restate-server")
    _start(stack, [server], settings)
    command = [PYTHON, "-m", "hypercorn", "--config", FOLDER / "hypercorn.toml", "--bind", service]
    command += ["--workers", str(_CORES), f"{__package__}.restate_bank:app"]
    _start(stack, command, {"BANK_URLS": " ".join(bank.url for bank in banks)}).wait_for("Running")

    def has_service() -> bool:
        with contextlib.suppress(httpx.TransportError), httpx.Client(trust_env=False) as http:
            deployment = {"uri": f"http://{service}"}
            http.post(f"http://{admin}/deployments", json=deployment, timeout=SECONDS_MAX)
            return "bank" in http.get(f"http://{ingress}/restate/health").text
        return False

    wait_until(has_service, period_s=0.2)
    clients = [sys.executable, "-m", "tests.bench.transfer.clients", port, ingress]
    _start(stack, clients, {"TRYPACT_URL": f"http://{ingress}"}).wait_for("Running")
    return partial(_turn, banks, [port], "restate")


def _turn(
    banks: Sequence[Bank], ports: Sequence[str], form: str, clients: int, seconds: float
) -> tuple[float, float]:
    took, latencies = run_turn(ports, banks, replace(USUAL, clients=clients, form=form), seconds)
    for bank in banks:
        accounts.audit(bank.url, bank.moved)
    return len(latencies) / took, quantile(latencies, 0.5)


def _banks(processes: Processes, stack: contextlib.ExitStack) -> list[Bank]:
    banks = [Bank(name, stack.enter_context(processes.journal("postgresql"))) for name in SAGA_SQL]
    for bank in banks:
        accounts.create_tables(bank.url, KEY_TABLE)
    return banks


def _start(
    stack: contextlib.ExitStack,
    command: Sequence[str | Path],
    variables: Mapping[str, str] | None = None,
) -> ServerProcess:
    process = ServerProcess(command, variables, ROOT)
    stack.callback(process.wait)
    # The group includes Hypercorn's workers.
    stack.callback(os.killpg, process.pid, signal.SIGKILL)
    return process
