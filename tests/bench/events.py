"""The cost of an event, while `trypact outbox relay` passes a backlog to one subscriber."""

import contextlib
import time
from collections.abc import Iterator

import grpc
import psycopg
from trypact.fence import _routines as routines
from trypact.v1 import registry_pb2, transaction_pb2
from trypact.v1.registry_pb2_grpc import RegistryServiceStub

from tests.bench.plan import Plan, Step
from tests.bench.processes import Processes
from tests.bench.resource_usage import ResourceUsage
from tests.bench.results import Backlog, BenchmarkResults
from tests.support.servers.process import BIN, ServerProcess
from tests.support.waiting import wait_until

FEW_KEYS = 10
# With many keys, each has the events of one order.
EVENTS_PER_KEY = 4
_TOPIC = "order.status"
_PUBLISH = """
SELECT count(trypact_publish(%s, 'order-' || n %% %s, json_build_object('number', n)::text))
FROM generate_series(1, %s) AS n"""
_OPEN = "SELECT 1 FROM trypact_outbox WHERE state IN ('NEW', 'SENT', 'FAILED') LIMIT 1"
_DELIVERED = "SELECT count(*) FROM trypact_outbox WHERE state = 'DELIVERED'"
_SECONDS_MAX = 600.0


def events(plan: Plan) -> Iterator[Step]:
    """Each backlog is measured once, because it lasts for thousands of events."""

    def step(size: int, keys: int) -> Step:
        def run(processes: Processes, results: BenchmarkResults) -> str:
            results.backlogs.append(one := measure(processes, size, keys))
            return f"{one.relay_ms + one.coordinator_ms:.2f} ms of CPU for each event"

        return Step(f"{size:,} events of {keys:,} keys", 5 + size / min(20 * keys, 1_000), run)

    for size in plan.backlogs:
        yield from (step(size, keys) for keys in (FEW_KEYS, size // EVENTS_PER_KEY))


def measure(processes: Processes, size: int, keys: int) -> Backlog:
    with contextlib.ExitStack() as stack:
        journal = stack.enter_context(processes.journal("postgresql"))
        coordinator, address = stack.enter_context(processes.coordinator(journal))
        _subscribe(address, processes.participant("noop_participant")[1])
        url = processes.postgres.create_database()
        stack.callback(processes.postgres.drop_database, url)
        database = stack.enter_context(psycopg.connect(url, autocommit=True))
        database.execute(routines.script("postgresql", "plain").encode())
        command = [BIN / "trypact", "outbox", "relay", "--database", url, "--server", address]
        relay = ServerProcess(command)
        stack.callback(relay.stop)
        relay.wait_for("^relaying")
        pids = {"relay": relay.pid, "coordinator": coordinator.pid}
        usage = ResourceUsage(pids, processes.postgres)
        with database.transaction():
            database.execute(_PUBLISH, (_TOPIC, keys, size))
            usage.start()
            began = time.perf_counter()
        wait_until(
            lambda: not database.execute(_OPEN).fetchone(), seconds_max=_SECONDS_MAX, period_s=0.2
        )
        rate = size / (time.perf_counter() - began)
        usage.end()
        # Each event and its one copy are delivered.
        assert database.execute(_DELIVERED).fetchone() == (2 * size,)
    cpu_ms = (usage.cpu_ms[name] / size for name in ("relay", "coordinator", "database"))
    return Backlog(size, keys, rate, *cpu_ms)


def _subscribe(coordinator: str, endpoint: str) -> None:
    kinds = [transaction_pb2.BRANCH_KIND_MESSAGE]
    request = registry_pb2.RegisterRequest(
        participant="tracking",
        instance="noop",
        endpoint=endpoint,
        actions=[registry_pb2.Action(verb="update", kinds=kinds, topics=[_TOPIC])],
    )
    with grpc.insecure_channel(coordinator) as channel:
        RegistryServiceStub(channel).Register(request, timeout=10, wait_for_ready=True)
