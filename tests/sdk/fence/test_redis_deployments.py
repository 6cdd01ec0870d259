"""Fence, publisher and subscription while Redis fails over, moves a slot or loses a node."""

import asyncio
import itertools
import signal
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, suppress
from typing import Any

import pytest
from trypact._call import PENDING, Answer, IncomingCall, Ok, Refused
from trypact._enums import Kind, Operation
from trypact.errors import FenceUnavailable, ParticipantError
from trypact.fence import RedisFence
from trypact.fence import _cleanup as cleanup_module
from trypact.fence._inspection import InspectQuery
from trypact.outbox import Delivered, Failed, Message, RedisPublisher, RedisSubscription, Unknown
from trypact.outbox._brokers.redis_streams import stream_of

from tests.support.calls import run_call
from tests.support.cleanup import UNDONE, Cleaned, clean_up
from tests.support.databases import Clock
from tests.support.servers.redis import (
    DEPLOYMENTS,
    WAIT_S_MAX,
    RedisCluster,
    RedisSentinel,
    wait_for_redis,
)
from tests.support.waiting import last_for

pytestmark = pytest.mark.redis

# Hash tags, topics and branch ids with a slot on the first, second and third node of a cluster.
TAGS = ("b", "c", "a")
FIRST, SECOND = TAGS[:2]
WORKERS = 3
# Between two attempts of a worker.
PAUSE_S = 0.02
Replicated = RedisSentinel | RedisCluster


def by_branch(xid: str, branch_id: str) -> str:
    return branch_id


def call(fence: RedisFence, operation: str, xid: str, handler: Any, tag: str = FIRST) -> Answer:
    request = IncomingCall(xid, tag, "inventory.reserve", Kind.TCC, Operation(operation))
    return run_call(fence, request, lambda pipeline, try_result: handler(pipeline) or b"")


def nothing(pipeline: Any) -> None:
    pass


async def deliver(publisher: RedisPublisher, message: Message) -> None:
    async with asyncio.timeout(WAIT_S_MAX):
        while await publisher.publish([message]) != [Delivered()]:
            await last_for(PAUSE_S)


class Load:
    """Workers that retry each Try and each message until it succeeds, and a consumer."""

    def __init__(self, client: Any, async_client: Any, replicas: int) -> None:
        self._client, self._async_client = client, async_client
        self._reserve = client.register_script("redis.call('RPUSH', KEYS[1], ARGV[1])")
        self.fence = RedisFence(client, hash_tag=by_branch, replicas=replicas)
        self._publisher = RedisPublisher(async_client, replicas=replicas)
        self._numbers = itertools.count()
        self._is_stopping = False
        self._changed = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []
        self.succeeded: dict[str, list[str]] = {"try": [], "publish": []}
        # By worker.
        self._attempts: Counter[tuple[str, int]] = Counter()
        self.received: set[str] = set()

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run the load; then check that each success has had its effect exactly once."""
        workers = list(itertools.product(self.succeeded, range(WORKERS)))
        self._attempts.update(dict.fromkeys(workers, 0))
        self._tasks = [asyncio.create_task(self._work(*worker)) for worker in workers]
        self._tasks.append(asyncio.create_task(self._consume()))
        try:
            yield
            self._is_stopping = True
            async with asyncio.timeout(WAIT_S_MAX):
                await asyncio.gather(*self._tasks[:-1])
            await asyncio.to_thread(self._check)
            await self.until(lambda: self.received >= set(self.succeeded["publish"]))
        finally:
            for task in self._tasks:
                task.cancel()
            await asyncio.wait(self._tasks)

    async def successes(self) -> None:
        """Wait for ten more Tries and ten more messages."""
        before = {kind: len(done) for kind, done in self.succeeded.items()}
        await self.until(lambda: all(len(self.succeeded[k]) >= n + 10 for k, n in before.items()))

    async def attempts(self) -> None:
        """Wait until each worker has begun and ended an attempt."""
        before = dict(self._attempts)
        await self.until(lambda: all(self._attempts[k] >= n + 2 for k, n in before.items()))

    async def until(self, condition: Callable[[], object]) -> None:
        """Wait for a condition of the load. Raises the error of a worker."""
        async with asyncio.timeout(WAIT_S_MAX):
            while not condition():
                self._changed.clear()
                await self._changed.wait()
                for task in filter(asyncio.Task.done, self._tasks):
                    task.result()

    async def _work(self, kind: str, worker: int) -> None:
        while not self._is_stopping:
            name, is_done = f"n{next(self._numbers)}", False
            while not is_done:
                is_done = await (self._try(name) if kind == "try" else self._publish(name))
                self._attempts[kind, worker] += 1
                self._changed.set()
                await last_for(PAUSE_S)
            self.succeeded[kind].append(name)

    async def _try(self, xid: str) -> bool:
        def reserve(pipeline: Any) -> None:
            pipeline.multi()
            self._reserve([f"{{{FIRST}}}:reserved"], [xid], client=pipeline)

        with suppress(FenceUnavailable):
            assert await asyncio.to_thread(call, self.fence, "try", xid, reserve) == Ok()
            return True
        return False

    async def _publish(self, name: str) -> bool:
        (result,) = await self._publisher.publish([Message(FIRST, id=name)])
        assert not isinstance(result, Failed)
        return result == Delivered()

    async def _consume(self) -> None:
        async for delivery in RedisSubscription(self._async_client, FIRST, "mail", "mail-1"):
            self.received.add(delivery.message.id)
            self._changed.set()
            # The entry is delivered again after an error.
            with suppress(Exception):
                await delivery.ack()

    def _check(self) -> None:
        reserved = self._client.lrange(f"{{{FIRST}}}:reserved", 0, -1)
        assert sorted(map(bytes.decode, reserved)) == sorted(self.succeeded["try"])
        added = [fields[b"id"].decode() for _, fields in self._client.xrange(stream_of(FIRST))]
        assert sorted(name for name in added if name != "new") == sorted(self.succeeded["publish"])


@asynccontextmanager
async def clients(servers: Replicated, **options: Any) -> AsyncIterator[tuple[Any, Any]]:
    with servers.client(**options) as client:
        async with servers.async_client(**options) as async_client:
            yield client, async_client


@pytest.fixture
def cluster(redis_cluster: RedisCluster) -> Iterator[RedisCluster]:
    """The session's cluster, without keys."""
    for server in redis_cluster.servers[:3]:
        server.call("FLUSHALL")
    yield redis_cluster
    for server in redis_cluster.servers[:3]:
        server.call("FLUSHALL")


@pytest.fixture
def servers(kind: type[Replicated], fault: str) -> Iterator[Replicated]:
    servers = kind() if fault == "forced" else kind(down_after_ms=3_000)
    yield servers
    servers.remove()


@pytest.mark.one_case
@pytest.mark.redis
@pytest.mark.parametrize("kind", [RedisSentinel, RedisCluster])
@pytest.mark.parametrize(
    "fault", ["forced", *(pytest.param(one, marks=pytest.mark.soak) for one in ("crash", "hang"))]
)
async def test_redis_failover_loses_no_success_with_replicas(
    servers: Replicated, fault: str
) -> None:
    async with clients(servers) as (client, async_client):
        load, unreplicated = (
            Load(client, async_client, 1),
            RedisFence(client, hash_tag=by_branch, replicas=0),
        )

        def answer(operation: str) -> Answer:
            answers: list[Answer] = []

            def attempt() -> object:
                with suppress(FenceUnavailable):
                    answers.append(call(unreplicated, operation, "lost", nothing))
                return answers

            wait_for_redis(attempt)
            return answers[0]

        async with load.running():
            await load.successes()
            servers.interrupt_replication()
            assert await asyncio.to_thread(answer, "try") == Ok()
            await load.attempts()
            if fault == "hang":
                servers.primary.signal(signal.SIGSTOP)
            else:
                servers.primary.kill()
            if fault == "forced":
                await asyncio.to_thread(servers.force_failover)
            await asyncio.to_thread(servers.wait_for_failover)

            # All three find the new primary while the former one is still away.
            await deliver(RedisPublisher(async_client, replicas=0), Message(FIRST, id="new"))
            await load.until(lambda: "new" in load.received)
            refused = await asyncio.to_thread(answer, "confirm")
            assert isinstance(refused, Refused)
            assert refused.reason.startswith("NOT_TRIED")

            if fault == "hang":
                servers.replica.signal(signal.SIGCONT)
            else:
                await asyncio.to_thread(servers.replica.start)
            if fault == "forced":
                servers.rejoin()
            await load.successes()


@pytest.mark.parametrize("name", ["redis sentinel", "redis cluster"])
async def test_redis_requests_succeed_only_when_replicated_even_if_repeated(
    request: pytest.FixtureRequest, name: str
) -> None:
    servers, message = request.getfixturevalue(DEPLOYMENTS[name]), Message(FIRST)
    async with clients(servers) as (client, async_client), clients(servers) as earlier:
        fence = RedisFence(client, hash_tag=by_branch, replicas=1)
        publisher = RedisPublisher(async_client, replicas=1)

        def complete() -> None:
            with fence.transaction() as pipeline:
                fence.complete(pipeline, "pending", FIRST, "try")

        # The replica stays connected, and has acknowledged all earlier writes.
        servers.replica.signal(signal.SIGSTOP)
        try:
            # Other connections have made the first attempts.
            unreplicated = RedisFence(earlier[0], hash_tag=by_branch, replicas=0)
            call(unreplicated, "try", "repeated", nothing)
            call(unreplicated, "try", "pending", lambda pipeline: PENDING)
            await deliver(RedisPublisher(earlier[1], replicas=0), message)
            results = await asyncio.gather(
                asyncio.to_thread(call, fence, "try", "new", nothing),
                asyncio.to_thread(call, fence, "try", "repeated", nothing),
                asyncio.to_thread(complete),
                publisher.publish([Message(FIRST)]),
                publisher.publish([message]),
                return_exceptions=True,
            )
        finally:
            servers.replica.signal(signal.SIGCONT)

        assert list(map(type, results[:3])) == [FenceUnavailable] * 3
        assert all("0 of 1 replicas received it" in str(result) for result in results)
        await deliver(publisher, message)
        assert call(fence, "try", "new", pytest.fail) == Ok()
        assert client.xlen(stream_of(FIRST)) == 2
        client.flushall()


@pytest.mark.soak
async def test_redis_cluster_loses_and_repeats_nothing_when_slot_moves(
    cluster: RedisCluster,
) -> None:
    async with clients(cluster) as (client, async_client):
        load = Load(client, async_client, 0)
        async with load.running():
            for target, key in (
                (cluster.servers[1], stream_of(FIRST)),
                (cluster.primary, f"{{{FIRST}}}:reserved"),
            ):
                await load.successes()
                finish = cluster.begin_migration(key, target)
                try:
                    await load.attempts()
                finally:
                    finish()
            await load.successes()


def test_redis_cluster_inspection_misses_no_row_and_no_deletion(
    cluster: RedisCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("trypact._drivers.redis.fence._PAGE_ROWS", 1)
    monkeypatch.setattr("trypact._drivers.redis.fence._LISTED_ROWS", 1)
    clock, client = Clock(), cluster.shared_client
    fence = RedisFence(client, prefix="inspected", hash_tag=by_branch, now=clock, replicas=0)
    keys = [("x", tag) for tag in TAGS]
    for tag in TAGS:
        call(fence, "cancel", "x", nothing, tag)
    named, first = InspectQuery("inventory", keys), fence.inspect(InspectQuery("inventory"))

    # A row moves to the node that the list has already passed.
    listed, moved = first.rows[0].branch_id, next(t for t in TAGS if t != first.rows[0].branch_id)
    key, source = f"inspected:{{{moved}}}:x {moved}", cluster.owner(moved)
    finish = cluster.begin_migration(key, cluster.owner(listed))
    query = InspectQuery("inventory", cursor=first.next_cursor)
    for each in (named, query):
        with pytest.raises(FenceUnavailable):
            fence.inspect(each)
    finish()
    found = {listed}
    while query.cursor:
        page = fence.inspect(query)
        found |= {row.branch_id for row in page.rows}
        query = query._replace(cursor=page.next_cursor)
    assert found == set(TAGS)
    cluster.begin_migration(key, source)()

    clock.us += 600_000_000
    wait_for_redis(lambda: clean_up(fence, {"x": UNDONE}, 300) == Cleaned(0))
    # The node of the first slot is restored from a backup before the cleanup.
    (first_marker,) = [k for k in client.scan_iter("inspected:*") if client.keyslot(k) == 0]
    client.delete(first_marker)
    for each in keys:
        page = fence.inspect(InspectQuery("inventory", [each]))
        assert (page.rows, page.cleaned_until_us) == ([], clock.us - 300_000_000)


@pytest.mark.soak
@pytest.mark.parametrize("fault", [signal.SIGSTOP, signal.SIGKILL], ids=["hangs", "is down"])
async def test_redis_cluster_serves_other_nodes_while_one_fails(
    cluster: RedisCluster, fault: signal.Signals
) -> None:
    # With this timeout, a request that waits for the failed node cannot end during the test.
    async with clients(cluster, socket_timeout=10 * WAIT_S_MAX) as (client, async_client):
        fence, publisher = (
            RedisFence(client, hash_tag=by_branch, replicas=0),
            RedisPublisher(async_client, replicas=0),
        )
        assert await publisher.publish([Message(tag) for tag in TAGS]) == [Delivered()] * 3
        failed = cluster.owner(FIRST)
        failed.signal(fault)
        try:
            for _ in range(3):
                with suppress(TimeoutError):
                    async with asyncio.timeout(0.1):
                        assert await publisher.publish([Message(FIRST)]) != [Delivered()]
            mixed = asyncio.create_task(publisher.publish([Message(FIRST), Message(SECOND)]))
            async with asyncio.timeout(WAIT_S_MAX):
                assert await publisher.publish([Message(SECOND)]) == [Delivered()]
                deliveries = aiter(RedisSubscription(async_client, SECOND, "mail", "mail-1"))
                for _ in range(3):
                    await (await anext(deliveries)).ack()
            assert call(fence, "try", "x", nothing, SECOND) == Ok()
            if fault is signal.SIGKILL:
                assert list(map(type, await mixed)) == [Unknown, Delivered]
                fence.create_tables()
                new_client = cluster.async_client()
                assert await RedisPublisher(new_client, replicas=0).publish([Message(SECOND)]) == [
                    Delivered()
                ]
                await new_client.nodes_manager.aclose()
                with pytest.raises(FenceUnavailable):
                    call(fence, "try", "x", nothing, FIRST)
        finally:
            cluster.restart(failed)
        await mixed
        await deliver(publisher, Message(FIRST))


@pytest.mark.one_case
@pytest.mark.parametrize("use", ["watch", "read", "write", "script", "caught"])
@pytest.mark.parametrize("other", ["{f}", f"{{{SECOND}}}"], ids=["same node", "other node"])
def test_redis_cluster_fence_rejects_key_in_another_slot(
    cluster: RedisCluster, use: str, other: str
) -> None:
    def handler(pipeline: Any) -> None:
        if use in ("watch", "read"):
            (pipeline.watch if use == "watch" else pipeline.get)(other)
        pipeline.multi()
        pipeline.incr(f"{{{FIRST}}}")
        if use == "script":
            pipeline.eval("redis.call('INCR', KEYS[1])", 1, other)
        with suppress(*([ParticipantError] if use == "caught" else [])):
            pipeline.incr(other)

    assert cluster.owner("{f}") is cluster.owner(FIRST)
    with pytest.raises(
        ParticipantError, match=r"the key '\{.\}' is in a different cluster slot.*hash_tag"
    ):
        call(RedisFence(cluster.shared_client, hash_tag=by_branch, replicas=0), "try", "x", handler)
    assert list(cluster.shared_client.scan_iter()) == []


def test_cleanup_removes_rows_on_all_nodes_of_redis_cluster(
    cluster: RedisCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert list(map(cluster.owner, TAGS)) == cluster.servers[:3]
    monkeypatch.setattr(cleanup_module, "READ_ROWS_MAX", 3)
    monkeypatch.setattr(cleanup_module, "PAGE_ROWS", 6)
    xids, clock = [f"x{number}" for number in range(10)], Clock()
    with cluster.client() as client:
        # Several SCANs are needed for the first node.
        client.mset({f"{{{FIRST}}}:{number}": "data" for number in range(3_000)})
        fence = RedisFence(client, prefix="fence[*]", hash_tag=by_branch, now=clock, replicas=0)
        for xid, tag in itertools.product([*xids, "open"], [*TAGS, "f"]):
            call(fence, "cancel", xid, nothing, tag)
        clock.us += 300_000_000

        assert clean_up(fence, dict.fromkeys(xids, UNDONE), 300) == Cleaned(40)
        left = {key.split(b":")[2] for key in client.scan_iter("fence*", 1_000)}
        assert {name[:4] for name in left - {b"cleaned"}} == {b"open"}
