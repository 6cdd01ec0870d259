"""The fence and the publisher refuse a Redis server that can lose their writes."""

from functools import partial

import pytest
from trypact import Participant
from trypact._call import IncomingCall, Ok
from trypact._enums import Kind, Operation
from trypact.errors import FenceUnavailable
from trypact.fence import RedisFence
from trypact.outbox import Delivered, Message, RedisPublisher, Unknown

from tests.support.calls import run_call
from tests.support.servers.redis import RedisServer, wait_for_redis

pytestmark = pytest.mark.redis

TRY = IncomingCall("x", "b", "stock.take", Kind.TCC, Operation.TRY)
NO_FILE = {"appendonly": "no"}
EVICTS = {"maxmemory": "1gb", "maxmemory-policy": "allkeys-lru"}
EVERY_SECOND = {"appendfsync": "everysec"}
NO_CONFIG = {"user": "default on nopass ~* &* +@all -config"}
HIDDEN = {"user": "default on nopass ~* &* +@all -info"}
# For each server: its settings, the argument `durable`, and a part of the refusal or None.
SERVERS = {
    "no append-only file": (NO_FILE, False, "set appendonly to yes"),
    "no append-only file, declared": (NO_FILE, True, None),
    "flushes every second": (EVERY_SECOND, False, "set appendfsync to always"),
    "flushes every second, declared": (EVERY_SECOND, True, None),
    "never flushes": ({"appendfsync": "no"}, False, "set appendfsync to always"),
    "pauses flushes": ({"no-appendfsync-on-rewrite": "yes"}, False, "on-rewrite to no"),
    "denies CONFIG": (EVERY_SECOND | NO_CONFIG, False, None),
    "evicts any key": (EVICTS, False, "set maxmemory-policy to noeviction"),
    "evicts any key, declared": (EVICTS, True, "set maxmemory-policy to noeviction"),
    "evicts keys that expire": (EVICTS | {"maxmemory-policy": "volatile-lru"}, False, None),
    "never full": (EVICTS | {"maxmemory": "0"}, False, None),
    "denies INFO": (HIDDEN, False, "pass durable=True"),
    "denies INFO, declared": (HIDDEN, True, None),
}


@pytest.fixture
def start(request):
    def start(settings):
        settings = dict(settings)
        user = settings.pop("user", None)
        server = RedisServer(**settings)
        request.addfinalizer(server.remove)
        if user:
            server.call("ACL", "SETUSER", *user.split())
        return server

    return start


def take(pipeline, try_result):
    pipeline.multi()
    pipeline.incr("taken")
    return b""


@pytest.mark.parametrize(("settings", "durable", "refusal"), SERVERS.values(), ids=SERVERS)
async def test_fence_and_publisher_refuse_a_server_that_can_lose_writes(
    start, settings, durable, refusal
):
    server = start(settings)
    async with server.async_client() as client:
        (published,) = await RedisPublisher(client, durable=durable).publish([Message("paid")])
    with server.client() as client:
        fence = partial(RedisFence, client, durable=durable)
        uses = (fence().create_tables, fence().identity, partial(run_call, fence(), TRY, take))
        if refusal is None:
            assert [use() for use in uses][-1] == Ok()
            assert published == Delivered()
            return
        for use in uses:
            with pytest.raises(ValueError, match=refusal):
                use()
        assert isinstance(published, Unknown)
        assert refusal in published.reason
        assert client.dbsize() == server.call("DBSIZE") == 0


async def test_fence_and_publisher_continue_when_the_server_has_become_durable(start):
    server = start(NO_FILE)
    async with server.async_client() as client:
        with server.client() as blocking:
            fence, publisher = RedisFence(blocking), RedisPublisher(client)
            with pytest.raises(ValueError, match="appendonly"):
                run_call(fence, TRY, take)
            assert await publisher.publish([Message("paid")]) != [Delivered()]

            server.call("CONFIG", "SET", "appendonly", "yes")

            assert run_call(fence, TRY, take) == Ok()
            assert await publisher.publish([Message("paid")]) == [Delivered()]


@pytest.mark.soak
async def test_server_that_loads_its_append_only_file_is_an_outage(start):
    # Loading takes 100 s, during which the server answers a command after each key.
    slow = {"key-load-delay": "10000", "loading-process-events-interval-bytes": "1024"}
    server = start(slow | {"rdbcompression": "no"})
    server.call("EVAL", "for n = 1, 10000 do redis.call('SET', n, string.rep('x', 1024)) end", 0)
    server.call("BGREWRITEAOF")
    server.wait_for_log("Background AOF rewrite finished successfully")
    server.kill()
    server.start(until="Loading RDB")

    async with server.async_client() as client:
        with server.client() as blocking:
            fence, publisher = RedisFence(blocking), RedisPublisher(client)
            fence.create_tables()
            with pytest.raises(FenceUnavailable, match="loading"):
                fence.identity()
            (published,) = await publisher.publish([Message("paid")])
            assert "loading" in published.reason

            server.call("CONFIG", "SET", "key-load-delay", "0")
            wait_for_redis(lambda: not blocking.info()["loading"])

            assert run_call(fence, TRY, take) == Ok()
            assert await publisher.publish([Message("paid")]) == [Delivered()]


async def test_participant_does_not_start_on_a_server_without_an_append_only_file(start):
    with start(NO_FILE).client() as client:
        stock = Participant("stock", fence=RedisFence(client))
        stock.message("restock")(lambda call, pipeline: None)
        with pytest.raises(ValueError, match="set appendonly to yes"):
            await stock.serve(coordinator="127.0.0.1:1").start()


@pytest.mark.soak
async def test_fence_and_publisher_check_each_node_of_a_cluster(redis_cluster, request):
    evicting = redis_cluster.servers[1]
    configure = partial(evicting.call, "CONFIG", "SET", "maxmemory-policy")
    configure("allkeys-lru", "maxmemory", "1gb")
    request.addfinalizer(partial(configure, "noeviction", "maxmemory", "0"))
    # The slots of these tags are on the first and on the second node.
    kept, evicted = "b", "c"
    fence = RedisFence(
        redis_cluster.shared_client, prefix="nodes", replicas=0, hash_tag=lambda xid, _: xid
    )

    assert run_call(fence, TRY._replace(xid=kept), lambda *_: b"") == Ok()
    with pytest.raises(ValueError, match="allkeys-lru"):
        run_call(fence, TRY._replace(xid=evicted), lambda *_: b"")
    async with redis_cluster.async_client() as client:
        publisher = RedisPublisher(client, prefix="nodes:", replicas=0)
        results = await publisher.publish([Message(kept), Message(evicted)])
    assert list(map(type, results)) == [Delivered, Unknown]
