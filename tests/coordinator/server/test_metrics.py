"""`/metrics` and `/healthz` of a coordinator process."""

import asyncio
import contextlib
import resource
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from trypact._shared.protocol.ids import uuid7
from trypact.v1 import admin_pb2, initiator_pb2
from trypact_coordinator.core.policy import Policy
from trypact_coordinator.journal.memory import MemoryJournal
from trypact_coordinator.ports import Backlog
from trypact_coordinator.runtime.clock import JournalClock
from trypact_coordinator.runtime.coordinator import Coordinator
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.server.grpc_server import Server
from trypact_coordinator.server.http_server import HttpServer
from trypact_coordinator.server.monitoring.backlog_cache import BacklogCache
from trypact_coordinator.server.monitoring.metric_definitions import MetricType
from trypact_coordinator.server.monitoring.metrics import METRICS, Metrics
from trypact_coordinator.transport.grpc import GrpcTransport

from tests.support.harness import MESSAGE, TCC, Harness, branch, registration
from tests.support.metrics_client import Scrape, get, scrape, scrape_until
from tests.support.scripted_participant import (
    ScriptedParticipant,
    fails,
    ok,
    pends,
    refuses,
)
from tests.support.servers.process import ServerProcess, start_coordinator

pytestmark = pytest.mark.long

DECIDED = 2
FAST_SETTINGS = (
    *("--http-listen", "127.0.0.1:0", "--backoff-base", "1ms", "--backoff-cap", "1ms"),
    *("--attempts-until-stuck", "2", "--shutdown-grace", "1ms"),
)


class CoordinatorProcess(Harness):
    """A coordinator in its own process, with HTTP."""

    def __init__(self, process: ServerProcess, address: str, participant: Any) -> None:
        server: Any = SimpleNamespace(address=address)
        super().__init__(server, None, participant)  # type: ignore[arg-type]
        self.process = process
        self.url = process.wait_for(r"metrics at (\S+)/metrics")[1]

    async def scrape(self) -> Scrape:
        return await scrape(self.url)

    async def until(self, holds: Callable[[Scrape], bool]) -> Scrape:
        return await scrape_until(self.url, holds)


@contextlib.asynccontextmanager
async def run_coordinator(journal: str) -> AsyncIterator[CoordinatorProcess]:
    process, address = await asyncio.to_thread(start_coordinator, journal, arguments=FAST_SETTINGS)
    async with ScriptedParticipant() as participant:
        harness = CoordinatorProcess(process, address, participant)
        await harness.registry.Register(registration(participant.endpoint))
        yield harness
        await harness.channel.close()
        assert await asyncio.to_thread(process.stop) == 0


@pytest.fixture(params=["sqlite", "postgres"])
async def harness(
    request: pytest.FixtureRequest, tmp_path: Path, processes: None
) -> AsyncIterator[CoordinatorProcess]:
    if request.param == "sqlite":
        journal = f"sqlite:///{tmp_path}/journal.db"
    else:
        journal = request.getfixturevalue("postgres_url")
    async with run_coordinator(journal) as kept:
        yield kept


def settled(count: int) -> Callable[[Scrape], bool]:
    return lambda s: sum(s.series("transactions_settled_total").values()) == count


async def test_metrics_count_transactions_calls_and_commits(
    harness: CoordinatorProcess,
) -> None:
    for number in range(3):
        await harness.execute(branch("a"), branch("b"), xid=f"good{number}")
    harness.participant.on("no", "Try", refuses("out_of_stock"))
    await harness.execute(branch("no"), xid="refused")

    metrics = await harness.until(settled(4))

    assert metrics("transactions_started_total") == 4
    assert metrics.series("transactions_settled_total") == {
        ("confirmed",): 3,
        ("cancelled",): 1,
    }
    assert metrics("transaction_duration_seconds_count") == 4
    assert metrics.series("branch_attempts_total") == {
        ("try", "ok", "inventory"): 6,
        ("try", "refused", "inventory"): 1,
        ("confirm", "ok", "inventory"): 6,
    }
    # Three records for a confirmed transaction, two for a refused one.
    assert metrics("journal_batch_size_sum") == 3 * 3 + 2
    batches = metrics("journal_batch_size_count")
    assert batches is not None
    assert 2 <= batches <= 11
    assert metrics("journal_commit_seconds_count") == batches
    assert metrics("participant_queue_length", participant="inventory") == 0
    assert metrics("participant_unresponsive", participant="inventory") == 0
    assert metrics("coordinator_epoch") == 1


async def test_metrics_show_the_rate_and_the_queue_of_a_limit(harness: CoordinatorProcess) -> None:
    labels = {"participant": "inventory", "limit": "inventory/mail"}
    await harness.declare_rate_limit("tell", "mail", 2.5)
    idle = await harness.scrape()

    await harness.admin.SetRateLimit(
        admin_pb2.SetRateLimitRequest(participant="inventory", per_second=0)
    )
    for xid in ("first", "second"):
        await harness.execute(branch("note", MESSAGE), xid=xid)
    paused = await harness.scrape()

    names = ("requests_per_second", "queue_length", "queue_age_seconds")
    assert [idle(f"rate_limit_{name}", **labels) for name in names] == [2.5, 0, 0]
    rate, length, age = (paused(f"rate_limit_{name}", **labels) for name in names)
    assert (rate, length, bool(age)) == (0, 2, True)


async def test_metrics_count_failed_transactions_apart_from_refused_ones(
    harness: CoordinatorProcess,
) -> None:
    harness.participant.on("no", "Try", refuses("out_of_stock"))
    await harness.execute(branch("no"), xid="refused")
    failed = (await harness.scrape()).series("transactions_failed_total")
    harness.participant.on("misfit", "Try", fails("invalid payload"))
    await harness.execute(branch("misfit"), xid="failed")
    attempts = (await harness.scrape()).series("branch_attempts_total")
    assert attempts["try", "refused", "inventory"] == attempts["try", "failed", "inventory"] == 1

    metrics = await harness.until(settled(2))

    assert failed == {("inventory",): 0}
    assert metrics.series("transactions_failed_total") == {("inventory",): 1}


async def test_metrics_count_rejected_transactions_by_reason(
    harness: CoordinatorProcess,
) -> None:
    for action in ("ghost.act", "inventory.dance", "inventory.leap"):
        with pytest.raises(grpc.aio.AioRpcError):
            await harness.execute(branch(action=action), xid=action)

    metrics = await harness.scrape()

    refusals = metrics.series("transactions_rejected_total")
    assert {reason: count for (reason,), count in refusals.items() if count} == {
        "UNKNOWN_PARTICIPANT": 1,
        "UNKNOWN_ACTION": 2,
    }
    assert refusals["OVERLOADED",] == 0
    assert metrics("transactions_started_total") == 0


async def test_metrics_count_open_and_stuck_transactions_by_state(
    harness: CoordinatorProcess,
) -> None:
    harness.participant.on("broken", "Confirm", refuses("no such reservation"))
    await harness.execute(branch("broken", TCC), xid="stuck_transactions", wait_until=DECIDED)
    await harness.begin("undecided", timeout_ms=600_000)
    harness.participant.on("mail", "Deliver", pends())
    await harness.execute(branch("mail", MESSAGE), xid="undelivered")

    def all_counted(metrics: Scrape) -> bool:
        labels = {"participant": "inventory", "operation": "deliver", "outcome": "pending"}
        return (
            metrics("stuck_transactions") == 1
            and metrics("open_transactions", state="confirmed") == 1
            and metrics("branch_attempts_total", **labels) == 1
        )

    metrics = await harness.until(all_counted)

    assert metrics.series("branches_stuck_total") == {("inventory",): 1}
    assert metrics.series("open_transactions") == {
        ("trying",): 1,
        ("confirming",): 1,
        ("cancelling",): 0,
        ("confirmed",): 1,
        ("cancelled",): 0,
    }
    ages = metrics.series("oldest_open_transaction_age_seconds")
    assert {state for (state,), age in ages.items() if age > 0} == {
        "trying",
        "confirming",
        "confirmed",
    }


@pytest.mark.processes
async def test_metrics_show_an_unresponsive_participant(
    tmp_path: Path,
) -> None:
    async with run_coordinator("memory:") as harness:
        await harness.participant.die()
        many = [branch(f"b{n}") for n in range(10)]
        undecided = asyncio.ensure_future(harness.execute(*many, xid="x", timeout_ms=600_000))

        metrics = await harness.until(
            lambda s: s("participant_unresponsive", participant="inventory") == 1
        )

        key = {"participant": "inventory", "operation": "try"}
        unknown = metrics("branch_attempts_total", outcome="unknown", **key)
        assert unknown is not None
        assert unknown >= 8
        assert metrics("transactions_in_memory") == 1
        undecided.cancel()


async def test_exported_metrics_match_their_definitions(
    harness: CoordinatorProcess,
) -> None:
    harness.participant.on("a", "Try", pends(), ok())
    await harness.execute(branch("a"), wait_until=initiator_pb2.WAIT_UNTIL_PENDING)
    await harness.admin.RetryTransaction(admin_pb2.RetryTransactionRequest(xid="x", reason="poll"))
    await harness.until(settled(1))
    await harness.transactions.ReportBranch(
        initiator_pb2.ReportBranchRequest(xid="x", branch_id="a")
    )
    with pytest.raises(grpc.aio.AioRpcError):
        await harness.execute(branch(action="ghost.act"), xid="refused")
    await harness.declare_rate_limit("tell", "mail", 2)

    metrics = await harness.scrape()

    ours = {name for name in metrics.families if name.startswith("trypact_")}
    # This coordinator has no certificate.
    defined = {name: metric for name, metric in METRICS.items() if "_tls_" not in name}
    assert ours == {name.removesuffix("_total") for name in defined}
    for name, metric in defined.items():
        family = metrics.families[name.removesuffix("_total")]
        assert family.type == metric.kind.value
        assert family.samples, name
        suffixes = {"le"} if metric.kind is MetricType.HISTOGRAM else set()
        assert {key for sample in family.samples for key in sample.labels} == {
            *metric.labels,
            *suffixes,
        }
    assert "process_resident_memory_bytes" in metrics.families


async def test_metrics_format_follows_accept_header(harness: CoordinatorProcess) -> None:
    _, headers, _ = await get(f"{harness.url}/metrics")
    assert headers["content-type"].startswith("text/plain; version=0.0.4")


async def test_readyz_reports_starting_serving_and_stopping() -> None:
    coordinator = new_coordinator(MemoryJournal())
    http = HttpServer("127.0.0.1:0", insecure=False)
    await http.start()
    assert await status(http) == (503, "starting\n")
    await coordinator.start("test")
    await http.open(coordinator, Server(coordinator, "127.0.0.1:0", insecure=False, rpcs_max=1))
    assert await status(http) == (200, "serving\n")
    http.drain()
    assert await status(http) == (503, "stopping\n")
    await coordinator.stop(0)
    # After the coordinator has stopped, only the journal's metrics are missing.
    last = await scrape(http.url)
    assert last("transactions_started_total") == 0
    assert "trypact_open_transactions" not in last.names
    await http.stop()
    await http.stop()


@pytest.mark.soak
@pytest.mark.processes
async def test_idle_http_connections_do_not_block_healthz_or_grpc(tmp_path: Path) -> None:
    process = await asyncio.to_thread(
        ServerProcess,
        [
            *("sh", "-c", 'ulimit -n 320; exec trypact serve "$@"', "sh"),
            *("--listen", "127.0.0.1:0", "--journal", f"sqlite:///{tmp_path}/journal.db"),
            *("--http-listen", "127.0.0.1:0"),
        ],
    )
    url = (await asyncio.to_thread(process.wait_for, r"metrics at (\S+)/metrics"))[1]
    address = (await asyncio.to_thread(process.wait_for, r"^listening on (\S+)"))[1]
    host, port = url.removeprefix("http://").split(":")
    idle = [await asyncio.open_connection(host, int(port)) for _ in range(1_100)]

    code, _, body = await get(f"{url}/healthz")
    async with grpc.aio.insecure_channel(address) as channel:
        stub: Any = health_pb2_grpc.HealthStub(channel)
        health = await stub.Check(health_pb2.HealthCheckRequest(), timeout=10)

    assert (code, body) == (200, "serving\n")
    assert health.status == health_pb2.HealthCheckResponse.SERVING
    for _, writer in idle:
        writer.close()
    assert await asyncio.to_thread(process.stop) == 0


@pytest.mark.soak
@pytest.mark.processes
async def test_coordinator_raises_soft_limit_of_open_files(tmp_path: Path) -> None:
    command = 'ulimit -Sn 256; ulimit -Hn; exec trypact serve "$@"'
    process = await asyncio.to_thread(
        ServerProcess,
        ["sh", "-c", command, "sh", "--listen", "127.0.0.1:0", "--journal", "memory:"],
    )
    hard = int((await asyncio.to_thread(process.wait_for, r"^(\d+)$"))[1])
    await asyncio.to_thread(process.wait_for, r"^listening on")

    assert resource.prlimit(process.pid, resource.RLIMIT_NOFILE) == (hard, hard)
    assert await asyncio.to_thread(process.stop) == 0


async def status(http: HttpServer) -> tuple[int, str]:
    code, _, body = await get(f"{http.url}/readyz")
    assert (await get(f"{http.url}/healthz"))[::2] == (200, body)
    return code, body


async def test_concurrent_scrapes_count_the_backlog_once() -> None:
    journal = CountingJournal()
    coordinator = new_coordinator(journal)
    await coordinator.start("test")
    cache = BacklogCache(coordinator)

    first = await asyncio.gather(*(cache.latest() for _ in range(5)))
    second = await cache.latest()

    assert {*first, second} == {Backlog((), 0)}
    assert journal.counted == 1
    await cache.close()
    await coordinator.stop(0)


async def test_scrape_omits_backlog_while_journal_does_not_respond() -> None:
    journal = CountingJournal()
    coordinator = new_coordinator(journal)
    await coordinator.start("test")
    metrics = Metrics(coordinator, backlog_timeout_s=0)
    journal.answers.clear()

    page, content_type = await metrics.scrape("application/openmetrics-text; version=1.0.0")

    assert content_type.startswith("application/openmetrics-text")
    assert b"trypact_coordinator_epoch 1.0" in page
    assert b"trypact_coordinator_ready 1.0" in page
    assert b"trypact_stuck_transactions" not in page
    await metrics.close()
    await coordinator.stop(0)


class CountingJournal(MemoryJournal):
    """A memory journal that counts its backlog queries and can block them."""

    def __init__(self) -> None:
        super().__init__()
        self.counted = 0
        self.answers = asyncio.Event()
        self.answers.set()

    async def backlog(self) -> Backlog:
        self.counted += 1
        await self.answers.wait()
        return await super().backlog()


def new_coordinator(journal: MemoryJournal) -> Coordinator:
    return Coordinator(
        journal=journal,
        transport=GrpcTransport(),
        term_id=uuid7(),
        clock=JournalClock(),
        policy=Policy(),
        settings=RuntimeSettings(),
    )
