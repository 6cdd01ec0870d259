"""Measures recovery after `kill -9` of a coordinator with many open transactions.

The participant blocks half of the transactions in Try and half in Confirm until the coordinator is
killed. The clients are killed too, so that the restarted coordinator only recovers.
"""

import contextlib
import os
import signal
import sys
import threading
import time
from collections.abc import Iterator

import grpc
import msgspec
from trypact.v1 import admin_pb2
from trypact.v1.admin_pb2_grpc import AdminServiceStub
from trypact_coordinator.bootstrap import run as run_async

from tests.bench.budgets import record_rounds
from tests.bench.client import LoadSpec
from tests.bench.closed_loop_client import PARTICIPANTS, register
from tests.bench.open_loop_client import capacity_of
from tests.bench.plan import Plan, Step, by_round, in_turns, median_turn
from tests.bench.processes import Processes, start_module
from tests.bench.resource_usage import resident_mib
from tests.bench.results import BenchmarkResults, Recovery
from tests.support.repository import ROOT
from tests.support.servers.process import ServerProcess, start_coordinator

# No call times out while the participant blocks, and no call waits for another.
_LONG_TIMEOUTS = (
    *("--call-timeout", "5m", "--default-timeout", "10m", "--participant-concurrency", "100000"),
    # The participants send no heartbeats.
    *("--heartbeat-timeout", "24h"),
)
_TRANSACTIONS_PER_CLIENT = 5_000
_CAPACITY_CLIENTS = 256
_POLL_SECONDS = 0.01
_CLOSED_SECONDS_MAX = 60.0


def recovery(plan: Plan) -> Iterator[Step]:
    """Recovery after `kill -9` with open transactions."""
    cells = [(journal, count) for journal in plan.journals for count in plan.in_flight]

    def run(processes: Processes, results: BenchmarkResults) -> str:
        turns = in_turns(cells, lambda cell: _turn(processes, plan, *cell), plan.rounds)
        found = [median_turn(each, "closed_s") for each in turns]
        results.recoveries += found
        each_round = (BenchmarkResults(recoveries=each) for each in by_round(turns))
        record_rounds(results, "recovery", each_round)
        return f"all closed after at most {max(one.closed_s for one in found):.2f} s"

    yield Step("recovery", plan.rounds * sum(6.0 + count / 1000 for _, count in cells), run)


def _turn(processes: Processes, plan: Plan, kind: str, count: int) -> Recovery:
    participant, endpoint = start_module("blocking_participant", str(count * len(PARTICIPANTS)))
    with contextlib.ExitStack() as stack:
        stack.callback(participant.kill)
        journal = stack.enter_context(processes.journal(kind))
        coordinator, address = start_coordinator(journal, arguments=_LONG_TIMEOUTS)
        try:
            register(address, endpoint)
            idle = resident_mib(coordinator.pid)
            clients = [start_client(address, share) for share in split(count)]
            try:
                participant.wait_for("^blocking$")
                in_flight = resident_mib(coordinator.pid)
            finally:
                for client in clients:
                    client.kill()
        finally:
            coordinator.kill()
        os.kill(participant.pid, signal.SIGUSR1)
        participant.wait_for("^released$")
        began = time.perf_counter()
        coordinator, _ = start_coordinator(journal, listen=address)
        try:
            serving = time.perf_counter() - began
            wait_until_closed(address, _CLOSED_SECONDS_MAX)
            closed = time.perf_counter() - began
            require_none_cancelled(address)
            recovered = resident_mib(coordinator.pid)
            register(address, processes.participant("noop_participant")[1])
            seconds = plan.warm_up_seconds / 2, plan.seconds / 2
            capacity = run_async(capacity_of(address, _CAPACITY_CLIENTS, *seconds))
        finally:
            coordinator.stop()
        return Recovery(kind, count, serving, closed, idle, in_flight, recovered, capacity)


def split(in_flight: int) -> list[int]:
    """Distribute the transactions over clients, because a stream limits concurrent requests."""
    return [
        min(_TRANSACTIONS_PER_CLIENT, in_flight - first)
        for first in range(0, in_flight, _TRANSACTIONS_PER_CLIENT)
    ]


def start_client(address: str, clients: int) -> ServerProcess:
    """Start a client process with a number of concurrent transactions."""
    order = LoadSpec("one shot", address, clients, 0.0, 600.0)
    text = msgspec.json.encode(order).decode()
    return ServerProcess([sys.executable, "-m", "tests.bench.client", text], folder=ROOT)


def wait_until_closed(address: str, seconds_max: float) -> None:
    """Wait until no transaction is open."""
    with grpc.insecure_channel(address) as channel:
        admin = AdminServiceStub(channel)
        rest = threading.Event()
        deadline = time.perf_counter() + seconds_max
        while _find_one(admin, "open=true"):
            if time.perf_counter() > deadline:
                raise RuntimeError(f"not closed after {seconds_max} s")
            rest.wait(_POLL_SECONDS)


def require_none_cancelled(address: str) -> None:
    """Raise RuntimeError if a transaction was cancelled."""
    with grpc.insecure_channel(address) as channel:
        if cancelled := _find_one(AdminServiceStub(channel), "state=CANCELLED"):
            raise RuntimeError(f"unexpectedly cancelled: {cancelled}")


def _find_one(admin: AdminServiceStub, text: str) -> str:
    request = admin_pb2.ListTransactionsRequest(page_size=1, filter=text)
    found = admin.ListTransactions(request, timeout=30, wait_for_ready=True).transactions
    return str(found[0].xid) if found else ""
