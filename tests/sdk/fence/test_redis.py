"""`RedisFence`: optimistic locking and durability."""

import contextlib
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import redis
from trypact._call import PENDING, Ok, Refused
from trypact._enums import Operation
from trypact.errors import FenceUnavailable, ParticipantError, Refuse
from trypact.fence import RedisFence
from trypact.fence._inspection import InspectQuery

from tests.sdk.fence.stock import Gate, Shop, open_store, refused_by
from tests.support.databases import REDIS_STOCK, RedisStock
from tests.support.servers.redis import DEPLOYMENTS, RedisSentinel, RedisServer
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.long

TRY, CONFIRM, CANCEL, DELIVER = Operation


@pytest.fixture(params=DEPLOYMENTS)
def shop(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Shop]:
    shop = Shop(open_store(request.param, request, tmp_path))
    yield shop
    shop.close()


def test_redis_fence_refuses_try_overtaken_by_cancel(shop: Shop, gate: Gate) -> None:
    tried = shop.start("try", gate.hold(shop.move_try))
    assert gate.inside.wait(SECONDS_MAX)
    cancelled = shop.run("cancel")
    gate.open()

    assert cancelled == Ok()
    answer = tried.result(SECONDS_MAX)
    assert isinstance(answer, Refused)
    assert answer.reason.startswith("ALREADY_CANCELLED")
    assert (shop.status, shop.stock) == ("CANCELLED", (10, 0, 0))


@pytest.mark.parametrize("operation", ["try", "confirm", "cancel"])
def test_redis_fence_commits_one_of_concurrent_duplicates(
    shop: Shop, gate: Gate, operation: str
) -> None:
    if operation != "try":
        shop.run("try")
    first = shop.start(operation, gate.hold(getattr(shop, f"move_{operation}")))
    assert gate.inside.wait(SECONDS_MAX)
    second = shop.run(operation)
    gate.open()

    assert first.result(SECONDS_MAX) == second
    assert shop.stock == {"try": (8, 2, 0), "confirm": (8, 0, 2), "cancel": (10, 0, 0)}[operation]


def test_redis_fence_commits_one_duplicate_when_watching_connection_is_closed(
    shop: Shop, gate: Gate
) -> None:
    def closing(pipeline: Any) -> bytes:
        # As a failed health check does, or `disconnect` of the pool on another thread.
        pipeline.connection.disconnect()
        return shop.move_try(pipeline)

    first = shop.start("try", gate.hold(closing))
    assert gate.inside.wait(SECONDS_MAX)
    second = shop.run("try")
    gate.open()

    assert first.result(SECONDS_MAX) == second
    assert shop.stock == (8, 2, 0)


@pytest.mark.parametrize("loss", ["disconnect", "reset"])
def test_redis_fence_rejects_a_try_that_watches_again_after_losing_the_watch_of_its_row(
    shop: Shop, gate: Gate, loss: str
) -> None:
    def watching_again(pipeline: Any) -> bytes:
        getattr(pipeline.connection if loss == "disconnect" else pipeline, loss)()
        with contextlib.suppress(redis.WatchError):
            pipeline.watch(REDIS_STOCK)
        return shop.move_try(pipeline)

    tried = shop.start("try", gate.hold(watching_again))
    assert gate.inside.wait(SECONDS_MAX)
    assert shop.run("cancel") == Ok()
    gate.open()

    if loss == "disconnect":
        assert refused_by(tried.result(SECONDS_MAX)) == "ALREADY_CANCELLED"
    else:
        with pytest.raises(ParticipantError):
            tried.result(SECONDS_MAX)
    assert (shop.status, shop.stock) == ("CANCELLED", (10, 0, 0))


def test_redis_fence_repeats_a_handler_that_has_caught_a_lost_connection(shop: Shop) -> None:
    endings: list[object] = []

    def reserve(pipeline: Any) -> object:
        if endings:
            pipeline.connection.disconnect()
        try:
            pipeline.watch(REDIS_STOCK)
        except redis.RedisError:
            if isinstance(ending := endings.pop(), Exception):
                raise ending from None
            return ending
        pipeline.multi()
        return b"reserved"

    for number, ending in enumerate([Refuse("out_of_stock"), PENDING, b"nothing reserved"]):
        endings.append(ending)
        assert shop.run("try", reserve, xid=f"x{number}") == Ok(b"reserved"), ending


def test_redis_fence_accepts_either_concurrent_confirm_or_cancel(shop: Shop, gate: Gate) -> None:
    shop.run("try")
    confirmed = shop.start("confirm", gate.hold(shop.move_confirm))
    assert gate.inside.wait(SECONDS_MAX)
    assert shop.run("cancel") == Ok()
    gate.open()

    assert isinstance(confirmed.result(SECONDS_MAX), Refused)
    assert shop.stock == (10, 0, 0)


def test_redis_fence_retries_handler_when_watched_key_changes(shop: Shop) -> None:
    seen: list[int] = []

    def last_ones(pipeline: Any) -> bytes:
        pipeline.watch(REDIS_STOCK)
        left = int(pipeline.hget(REDIS_STOCK, "sellable"))
        seen.append(left)
        if len(seen) == 1:
            shop.store.client.hset(REDIS_STOCK, "sellable", 1)  # type: ignore[attr-defined]
        if left < 10:
            raise Refuse(f"OUT_OF_STOCK: {left} left")
        pipeline.multi()
        pipeline.hincrby(REDIS_STOCK, "sellable", -10)
        return b""

    assert shop.run("try", last_ones) == Refused("OUT_OF_STOCK: 1 left")
    assert seen == [10, 1]
    assert shop.stock == (1, 0, 0)


def test_redis_fence_raises_unavailable_after_repeated_conflicts(shop: Shop) -> None:
    def disturbed(pipeline: Any) -> bytes:
        pipeline.watch(REDIS_STOCK)
        shop.store.client.hincrby(REDIS_STOCK, "sold", 1)  # type: ignore[attr-defined]
        return b""

    with pytest.raises(FenceUnavailable, match="WatchError"):
        shop.run("try", disturbed)
    assert shop.status is None


@pytest.mark.parametrize("write", ["set", "delete", "unwatch", "script"])
def test_redis_fence_rejects_writes_before_multi(shop: Shop, write: str) -> None:
    def early(pipeline: Any) -> bytes:
        match write:
            case "set":
                pipeline.set(REDIS_STOCK, "all of it")
            case "delete":
                pipeline.delete(REDIS_STOCK)
            case "unwatch":
                pipeline.unwatch()
            case _:
                pipeline.eval("redis.call('DEL', KEYS[1])", 1, REDIS_STOCK)
        return b""

    with pytest.raises(ParticipantError, match=r"before multi\(\) could not be rolled back"):
        shop.run("try", early)
    assert (shop.status, shop.stock) == (None, (10, 0, 0))


def test_redis_fence_accepts_clock_and_reading_subcommands_before_multi(shop: Shop) -> None:
    def reserve(pipeline: Any) -> bytes:
        assert pipeline.time()[0] > 0
        assert pipeline.memory_usage(REDIS_STOCK) > 0
        return shop.move_try(pipeline)

    shop.run("try", reserve)
    assert shop.stock == (8, 2, 0)


def test_redis_fence_raises_when_a_command_fails_at_exec(shop: Shop) -> None:
    def wrong(pipeline: Any) -> bytes:
        shop.store.change(pipeline, sold=1)
        pipeline.incr(REDIS_STOCK)
        return b""

    with pytest.raises(
        ParticipantError, match=r"failed, but the other commands were applied: .*WRONGTYPE"
    ):
        shop.run("try", wrong)
    assert (shop.status, shop.stock) == ("TRIED", (10, 0, 1))


def test_redis_fence_loads_registered_script_into_empty_cache(shop: Shop) -> None:
    client = shop.store.client  # type: ignore[attr-defined]
    sell = client.register_script("redis.call('HINCRBY', KEYS[1], 'sold', 1)")

    def scripted(pipeline: Any) -> bytes:
        pipeline.multi()
        sell([REDIS_STOCK], client=pipeline)
        return b""

    client.script_flush()
    assert shop.run("try", scripted) == Ok()
    assert shop.stock == (10, 0, 1)


@pytest.mark.parametrize("setting", ["min-replicas-to-write", "maxmemory"])
def test_redis_fence_raises_unavailable_while_server_rejects_writes(
    shop: Shop, setting: str
) -> None:
    client = shop.store.client  # type: ignore[attr-defined]
    client.config_set(setting, 2)
    try:
        with pytest.raises(FenceUnavailable, match=r"NOREPLICAS|maxmemory"):
            shop.run("try")
    finally:
        client.config_set(setting, 0)
    assert (shop.status, shop.stock) == (None, (10, 0, 0))


def test_redis_fence_complete_must_precede_multi(shop: Shop) -> None:
    shop.run("try", lambda pipeline: PENDING)

    with (
        pytest.raises(ParticipantError, match=r"before multi\(\) is called"),
        shop.fence.transaction() as pipeline,
    ):
        pipeline.multi()
        shop.fence.complete(pipeline, "x", "b", "try")
    assert shop.status == "TRY_PENDING"


def test_redis_fence_complete_rejects_other_pipelines(shop: Shop) -> None:
    pipeline = shop.store.client.pipeline()  # type: ignore[attr-defined]
    with pytest.raises(TypeError, match=r"fence\.transaction\(\)"):
        shop.fence.complete(pipeline, "x", "b", "try")


def test_redis_fence_completion_overtaken_by_cancel_has_no_effect(shop: Shop) -> None:
    shop.run("try", lambda pipeline: PENDING)

    with pytest.raises(redis.WatchError), shop.fence.transaction() as pipeline:
        shop.fence.complete(pipeline, "x", "b", "try", ok=1)
        shop.store.change(pipeline, sold=1)
        shop.run("cancel", lambda pipeline: b"")
    assert (shop.status, shop.stock) == ("CANCELLED", (10, 0, 0))


@pytest.mark.parametrize("name", DEPLOYMENTS)
def test_redis_fence_stores_binary_results_with_decoding_client(
    request: pytest.FixtureRequest, name: str, tmp_path: Path
) -> None:
    shop = Shop(open_store(name, request, tmp_path))
    client = request.getfixturevalue(DEPLOYMENTS[name]).client(decode_responses=True)
    shop.fence = RedisFence(client, replicas=0)
    every_byte = bytes(range(256))

    assert shop.run("try", lambda pipeline: every_byte) == Ok(every_byte)
    assert shop.run("try") == Ok(every_byte)
    client.close()
    shop.close()


@pytest.mark.redis
def test_redis_fence_raises_unavailable_when_server_is_unreachable() -> None:
    server = RedisServer()
    client = redis.Redis.from_url(server.fence_url, retry=None)
    shop = Shop(RedisStock(client))
    server.kill()

    with pytest.raises(FenceUnavailable):
        shop.run("try")
    client.close()
    server.remove()


@pytest.mark.redis
def test_redis_fence_keeps_answers_after_crash_of_durable_server() -> None:
    server = RedisServer()
    try:
        shop = Shop(RedisStock(redis.Redis.from_url(server.fence_url)))
        first = shop.run("try")
        server.kill()
        server.start()

        assert shop.run("try") == first
        assert shop.stock == (8, 2, 0)
        shop.close()
    finally:
        server.remove()


def test_redis_fence_runs_branches_of_one_transaction_concurrently(shop: Shop) -> None:
    start = threading.Barrier(4)

    def call(branch_id: str) -> object:
        start.wait(SECONDS_MAX)
        return shop.run("try", branch_id=branch_id)

    futures = [shop._threads.submit(call, str(number)) for number in range(4)]

    assert all(isinstance(future.result(SECONDS_MAX), Ok) for future in futures)
    assert shop.stock == (2, 8, 0)
    assert len(shop.ran) == 4


def test_redis_fence_inspects_no_replica(redis_sentinel: RedisSentinel) -> None:
    with redis_sentinel.replica.client() as replica, pytest.raises(FenceUnavailable, match="read"):
        RedisFence(replica).inspect(InspectQuery("inventory", [("x", "b")]))


def test_redis_fence_rejects_async_client() -> None:
    with pytest.raises(
        TypeError,
        match=r"client must be a sync redis.Redis .*, got a redis\.asyncio\.client\.Redis",
    ):
        RedisFence(redis.asyncio.Redis())  # type: ignore[arg-type]
