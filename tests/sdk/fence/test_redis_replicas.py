"""The fence and the publisher acknowledge no write on a primary with an undeclared replica."""

import subprocess
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from itertools import count

import pytest
from redis import Connection, ConnectionPool, Redis
from redis.exceptions import NoPermissionError
from trypact._call import PENDING, IncomingCall, Ok
from trypact._enums import Kind, Operation
from trypact.errors import FenceUnavailable
from trypact.fence import RedisFence
from trypact.outbox import Delivered, Message, RedisPublisher, Unknown

from tests.support.calls import run_call
from tests.support.servers.programs import require
from tests.support.servers.redis import RedisCluster, RedisSentinel, RedisServer, wait_for_redis

pytestmark = pytest.mark.redis

# In a cluster, the slot of this tag is on the primary that has the replica.
TAG = "b"
REFUSAL = "Redis has a replica.* pass replicas="
XIDS = (f"replicas-{number}" for number in count())


class Writers:
    """A fence and a publisher with the same options."""

    def __init__(self, client, async_client, **options):
        self.fence = RedisFence(client, prefix="replicas", hash_tag=TAG, **options)
        self.publisher = RedisPublisher(async_client, prefix="replicas:", **options)

    def try_(self, xid="", result=b""):
        call = IncomingCall(xid or next(XIDS), "b", "stock.take", Kind.TCC, Operation.TRY)
        return run_call(self.fence, call, lambda *_: result)

    async def check_success(self):
        assert self.try_() == Ok()
        assert await self.publisher.publish([Message(TAG)]) == [Delivered()]

    async def check_refusal(self, error=ValueError):
        with pytest.raises(error, match=REFUSAL):
            self.try_()
        (result,) = await self.publisher.publish([Message(TAG)])
        assert isinstance(result, Unknown)
        assert "pass replicas=" in result.reason


@asynccontextmanager
async def connected(servers, **client_options):
    """Provide a function that returns new `Writers` for some options."""
    async with servers.async_client(**client_options) as async_client:
        with servers.client(**client_options) as client:
            yield partial(Writers, client, async_client)


@pytest.fixture
def start(request):
    def start(kind=RedisServer, **settings):
        servers = kind(**settings)
        request.addfinalizer(servers.remove)
        return servers

    return start


def wait_for_links(primary, links):
    wait_for_redis(lambda: f"connected_slaves:{links}" in primary.call("INFO", "replication"))


@pytest.mark.one_case
@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("name", ["primary", "sentinel", "cluster"])
async def test_primary_with_a_replica_needs_the_declaration(request, name, protocol):
    servers = request.getfixturevalue("redis_cluster" if name == "cluster" else "redis_sentinel")
    servers = servers.primary if name == "primary" else servers

    async with connected(servers, protocol=protocol) as writers:
        with pytest.raises(ValueError, match=REFUSAL):
            writers().fence.create_tables()
        await writers().check_refusal()
        await writers(durable=True).check_refusal()
        await writers(replicas=0).check_success()
        await writers(replicas=1).check_success()


@pytest.mark.one_case
@pytest.mark.parametrize("is_disconnected", [False, True])
async def test_replica_that_attaches_later_stops_the_next_write(start, is_disconnected):
    primary = start()
    async with connected(primary) as writers:
        running, completing = writers(), writers()
        await running.check_success()
        completing.try_("pending", PENDING)

        replica = start(replicaof=f"127.0.0.1 {primary.port}")
        wait_for_links(primary, 1)
        if is_disconnected:
            replica.kill()
            wait_for_links(primary, 0)

        await running.check_refusal(FenceUnavailable)
        await running.check_refusal()
        await writers().check_refusal()
        fence = completing.fence
        with pytest.raises(FenceUnavailable, match=REFUSAL), fence.transaction() as pipeline:
            fence.complete(pipeline, "pending", "b", "try")


@pytest.mark.soak
@pytest.mark.parametrize("kind", [RedisSentinel, RedisCluster])
async def test_replica_that_only_a_sentinel_or_a_cluster_knows_needs_the_declaration(start, kind):
    servers = start(kind)
    servers.wait_until_replica_is_known()
    servers.replica.kill()
    servers.primary.kill()
    servers.primary.start()
    assert "repl_backlog_active:0" in servers.primary.call("INFO", "replication")

    async with connected(servers) as writers:
        await writers().check_refusal()


@contextmanager
def running_backup(primary, folder):
    primary.call("CONFIG", "SET", "repl-diskless-sync-delay", "600")
    cli = require("redis")[0].with_name("redis-cli")
    with subprocess.Popen([cli, "-p", str(primary.port), "--rdb", folder / "dump.rdb"]) as backup:
        try:
            wait_for_links(primary, 1)
            yield
        finally:
            backup.kill()
    wait_for_links(primary, 0)
    primary.call("CONFIG", "SET", "repl-diskless-sync-delay", "0")


def add_and_remove_replica(start, primary):
    replica = start(replicaof=f"127.0.0.1 {primary.port}")
    wait_for_links(primary, 1)
    replica.kill()
    primary.call("CONFIG", "SET", "repl-backlog-ttl", "1")
    wait_for_redis(lambda: "repl_backlog_active:0" in primary.call("INFO", "replication"))
    primary.call("CONFIG", "SET", "repl-backlog-ttl", "3600")


@pytest.mark.soak
@pytest.mark.parametrize("has_had_replica", [False, True])
async def test_backup_is_not_taken_for_a_replica(start, tmp_path, has_had_replica):
    primary = start()
    if has_had_replica:
        add_and_remove_replica(start, primary)
    async with connected(primary) as writers:
        running = writers()
        await running.check_success()

        with running_backup(primary, tmp_path):
            await running.check_success()
            await writers().check_success()

        await running.check_success()
        await writers().check_success()


@pytest.mark.soak
async def test_replica_that_follows_a_backup_stops_the_next_write(start, tmp_path):
    primary = start()
    async with connected(primary) as writers:
        running = writers()
        with running_backup(primary, tmp_path):
            await running.check_success()

        start(replicaof=f"127.0.0.1 {primary.port}")
        wait_for_links(primary, 1)

        await running.check_refusal(FenceUnavailable)


class ProxyConnection(Connection):
    """Makes the server reject INFO after MULTI, as a proxy may."""

    def pack_commands(self, commands):
        commands = list(commands)
        if commands[0] == ("MULTI",):
            commands = [("UNSUPPORTED",) if words[0] == "INFO" else words for words in commands]
        return super().pack_commands(commands)


def test_fence_works_behind_a_proxy_that_rejects_info_in_a_transaction(start):
    primary = start()
    pool = ConnectionPool.from_url(primary.url, connection_class=ProxyConnection)
    call = IncomingCall(next(XIDS), "b", "stock.take", Kind.TCC, Operation.TRY)

    with Redis.from_pool(pool) as client:
        assert run_call(RedisFence(client), call, lambda *_: b"") == Ok()

    assert "errorstat_EXECABORT:count=1" in primary.call("INFO", "errorstats")


async def test_declared_server_that_begins_to_deny_info_stays_usable(start):
    primary = start()
    async with connected(primary) as writers:
        running = writers(durable=True)
        await running.check_success()

        primary.call("ACL", "SETUSER", "default", "-info")

        with pytest.raises(NoPermissionError):
            running.try_()
        await running.check_success()
