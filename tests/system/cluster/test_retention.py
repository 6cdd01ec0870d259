"""Under full load, with retentions of seconds, no table of the journal or of a service grows."""

import asyncio
import contextlib
import itertools
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest
import trypact
from redis.asyncio import Redis
from sqlalchemy import Engine, inspect, text
from trypact._concurrency.clock import now_us
from trypact.fence import SqlAlchemyFence, postgresql_engine
from trypact.inbox import Consumer, Inbox
from trypact.outbox import Message, Outbox, RedisPublisher, RedisSubscription, Relay, RelayConfig

from tests.support.servers.postgres import PostgresServer
from tests.support.servers.process import start_coordinator
from tests.support.servers.redis import RedisServer

pytestmark = [
    pytest.mark.soak,
    pytest.mark.processes,
    pytest.mark.postgres,
    pytest.mark.timeout(600),
]

SECONDS = 150
BUYERS = 96
# A fence row needs its outcome, so outcomes are kept longest.
ARGUMENTS = (
    "--retention=3s",
    "--outcome-retention=30s",
    "--fence-retention=3s",
    "--call-timeout=5s",
)
# Table -> the column with the time of a row, and the seconds for which the row is kept.
RETENTIONS = {
    "transactions": ("coalesce(last_event_at, created_at)", 3),
    "outcomes": ("last_event_at", 33),
    "trypact_fence": ("greatest(updated_at, not_after)", 3),
    "trypact_outbox": ("updated_at", 3),
    "trypact_inbox": ("updated_at", 22),
}
STREAM, STREAM_RETENTION = "retention:{paid}", 3
# For the pauses of the cleaners, and for a busy machine. A cleaner exceeds it if it deletes less
# than five sixths of the rows.
LAG_SECONDS_MAX = 25


@pytest.fixture
def postgres() -> Iterator[PostgresServer]:
    """A server that vacuums and analyzes its tables several times within the retentions."""
    server = PostgresServer({"autovacuum": "on", "autovacuum_naptime": "3s"})
    yield server
    server.remove()


@contextlib.asynccontextmanager
async def coordinators(journal: str) -> AsyncIterator[list[str]]:
    with contextlib.ExitStack() as stack:
        addresses = []
        for _ in range(3):
            process, address = await asyncio.to_thread(
                start_coordinator, journal, arguments=ARGUMENTS
            )
            stack.callback(process.kill)
            addresses.append(address)
        yield addresses


def participant(engine: Engine) -> trypact.Participant:
    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    bank = trypact.Participant("bank", fence=fence)

    @bank.tcc("pay")
    class Pay:
        def try_(self, call: Any, connection: Any) -> None: ...
        def confirm(self, call: Any, connection: Any) -> None: ...
        def cancel(self, call: Any, connection: Any) -> None: ...

    return bank


async def buy(client: trypact.Client, results: Counter[str]) -> None:
    """Start each transaction as soon as the last one has ended."""
    for number in itertools.count():
        try:
            await client.execute("pay", [trypact.tcc("bank.pay")], labels={"n": str(number)})
            results["confirmed"] += 1
        except trypact.errors.TrypactError as error:
            results[type(error).__name__] += 1


async def pass_messages(engine: Engine, redis: Redis, results: Counter[str]) -> None:
    """Send messages through an outbox, a stream and an inbox, as fast as they are handled."""
    outbox, inbox = Outbox(), Inbox("mail", retention=20)
    with engine.begin() as connection:
        outbox.create_tables(connection)
        inbox.create_tables(connection)
    publisher = RedisPublisher(
        redis, prefix="retention:", retention=STREAM_RETENTION, duplicate_window=3
    )
    consumer = Consumer(engine, inbox, lambda message, connection: None)
    deliveries = aiter(RedisSubscription(redis, "paid", "mail", "mail-1", prefix="retention:"))

    def add() -> None:
        with engine.begin() as connection:
            outbox.add_many(connection, [Message("paid") for _ in range(20)])

    async with Relay(engine, outbox, publisher, config=RelayConfig(retention=3, purge_interval=1)):
        while True:
            await asyncio.to_thread(add)
            for _ in range(20):
                assert await consumer.handle(await anext(deliveries))
                results["messages"] += 1


def measure(journal: Engine, service: Engine) -> dict[str, tuple[int, float]]:
    """Return the rows of each table, and the seconds for which its oldest one is overdue."""
    found = {}
    for engine in (journal, service):
        with engine.connect() as connection:
            for table in inspect(connection).get_table_names():
                column, seconds = RETENTIONS.get(table, ("NULL::bigint", 0))
                # The traffic reuses a fixed number of rows, but only after a day.
                where = "WHERE kind <> 'traffic'" if table == "objects" else ""
                query = text(f"SELECT count(*), min({column}) FROM {table} {where}")
                rows, oldest = connection.execute(query).one()
                found[table] = rows, (now_us() - oldest) / 1e6 - seconds if oldest else 0.0
    return found


async def watch(journal: Engine, service: Engine, redis: Redis) -> dict[str, list[int]]:
    """Check the age of the rows every ten seconds; return the sizes of each table."""
    sizes, ends_at = defaultdict(list), time.monotonic() + SECONDS
    while time.monotonic() < ends_at:
        await asyncio.wait([asyncio.Future[None]()], timeout=10)
        found = await asyncio.to_thread(measure, journal, service)
        first: Any = await redis.xrange(STREAM, count=1)
        age = now_us() / 1e6 - int(first[0][0].partition(b"-")[0]) / 1000 if first else 0
        found["stream"] = await redis.xlen(STREAM), age - STREAM_RETENTION
        for table, (rows, lag) in found.items():
            sizes[table].append(rows)
            assert lag < LAG_SECONDS_MAX, f"{table} grows: {sizes[table]}"
    return sizes


async def test_tables_keep_their_size_under_full_load(
    postgres: PostgresServer, redis_server: RedisServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("trypact.fence._cleanup.RETENTION_MIN_S", 1)
    url = postgres.create_database()
    journal, service = postgresql_engine(url), postgresql_engine(postgres.create_database())
    results = Counter[str]()
    async with contextlib.AsyncExitStack() as stack:
        stack.callback(journal.dispose)
        stack.callback(service.dispose)
        addresses = await stack.enter_async_context(coordinators(url))
        serving = participant(service).serve(coordinator=",".join(addresses))
        await (await stack.enter_async_context(serving)).wait_registered()
        redis = await stack.enter_async_context(Redis.from_url(redis_server.url))
        clients = [await stack.enter_async_context(trypact.Client(each)) for each in addresses]
        async with asyncio.TaskGroup() as group:
            load = [group.create_task(buy(clients[n % 3], results)) for n in range(BUYERS)]
            load.append(group.create_task(pass_messages(service, redis, results)))
            sizes = await watch(journal, service, redis)
            for task in load:
                task.cancel()

    print(*(f"{table}: {rows}" for table, rows in sizes.items()), sep="\n")
    print({result: f"{count / SECONDS:.1f}/s" for result, count in results.items()})
    # Each table either has a cleaner and rows until the end, or does not depend on the load.
    assert all(max(sizes.pop(table)[-5:]) > 0 for table in (*RETENTIONS, "stream"))
    assert {table: rows for table, rows in sizes.items() if len(set(rows)) > 1} == {}
