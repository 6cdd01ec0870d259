"""Order numbers from a counter in Redis and the order participant's database."""

import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import date
from itertools import islice

import pytest
from redis import Redis
from sqlalchemy import Engine, update
from trypact_shop.contracts.errors import NotAnswering
from trypact_shop.participants.order.storage.order_numbers import (
    BLOCK,
    NUMBERS_A_DAY_MAX,
    RANGE,
    OrderNumbers,
    suborder_ids,
)
from trypact_shop.participants.order.storage.tables import order_number

from tests.support.servers.redis import RedisServer
from tests.support.shop import harnesses
from tests.support.shop.buyer import TIMEOUT
from tests.support.shop.harnesses import Fixture
from tests.support.shop.participant_harness import ParticipantHarness

pytestmark = pytest.mark.long

# Takes argv[3] numbers with 16 threads.
_PROCESS = """
import json, sys
from concurrent.futures import ThreadPoolExecutor
from datetime import date
from sqlalchemy import create_engine
from trypact_shop.participants.order.storage.order_numbers import OrderNumbers

numbers = OrderNumbers(create_engine(sys.argv[1]), sys.argv[2])
day = date(2026, 12, 18)
with ThreadPoolExecutor(16) as pool:
    taken = pool.map(lambda _: numbers.take(day, 7, count=1), range(int(sys.argv[3])))
print(json.dumps(list(taken)))
"""

DAY, NEXT_DAY = date(2026, 12, 18), date(2026, 12, 19)


@pytest.fixture
def engine(harness_of: Callable[[Fixture], ParticipantHarness]) -> Engine:
    """The order participant's database."""
    return harness_of(harnesses.ORDER).engine


def test_order_number_has_the_day_a_counter_and_the_buyers_last_digits(engine: Engine) -> None:
    numbers = OrderNumbers(engine)

    order_id = numbers.take(DAY, buyer_user_id=4_007, count=3)

    assert order_id == 261218_0000001_007
    assert list(islice(suborder_ids(order_id), 2)) == [261218_0000002_007, 261218_0000003_007]
    assert numbers.take(DAY, buyer_user_id=5, count=1) == 261218_0000004_005
    assert numbers.take(NEXT_DAY, buyer_user_id=5, count=1) == 261219_0000001_005
    assert order_id < 2**53


def test_order_numbers_are_unique_across_services_and_threads(engine: Engine) -> None:
    services = [OrderNumbers(engine) for _ in range(3)]
    with ThreadPoolExecutor(4) as pool:
        taken = list(pool.map(lambda n: services[n % 3].take(DAY, 7, count=101), range(90)))

    used = {number + 1_000 * offset for number in taken for offset in range(101)}
    assert len(used) == 90 * 101


def test_order_numbers_report_when_a_day_is_used_up(engine: Engine) -> None:
    OrderNumbers(engine).take(DAY, 1, count=1)
    with engine.begin() as connection:
        last = NUMBERS_A_DAY_MAX // BLOCK * BLOCK
        connection.execute(update(order_number).values(reserved=last - BLOCK))
    numbers = OrderNumbers(engine)

    assert numbers.take(DAY, 1, count=BLOCK) == 261218_9998001_001
    for _ in range(2):
        with pytest.raises(NotAnswering, match="the order numbers of 261218 are used up"):
            numbers.take(DAY, 1, count=1)
    assert numbers.take(NEXT_DAY, 1, count=1) == 261219_0000001_001


@pytest.fixture
def redis_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[RedisServer]:
    """A server of this test, which keeps nothing on disk and is not skipped when it is slow."""
    monkeypatch.setattr("trypact_shop.participants.order.storage.redis_counter._TIMEOUT_S", TIMEOUT)
    server = RedisServer(appendonly="no")
    yield server
    server.remove()


def take(numbers: OrderNumbers, count: int) -> list[int]:
    """Take single numbers; return their counters."""
    return [numbers.take(DAY, 7, count=1) // 1_000 % 10_000_000 for _ in range(count)]


def test_order_numbers_of_processes_come_from_one_counter_in_redis(
    engine: Engine, redis_server: RedisServer
) -> None:
    first, second = (OrderNumbers(engine, redis_server.url) for _ in range(2))

    assert [take(first, 1), take(second, 1)] == [[1], [RANGE + 1]]
    # Its next range is larger than what is left of the block, so it begins a new one.
    assert second.take(DAY, 7, count=BLOCK - RANGE) == 261218_0001001_007
    with Redis.from_url(redis_server.url) as redis:
        assert redis.hget("order-number:261218", "last") == b"1900"


def test_order_numbers_are_unique_when_redis_restarts_empty(
    engine: Engine, redis_server: RedisServer
) -> None:
    services = [OrderNumbers(engine, redis_server.url) for _ in range(2)]
    taken: list[int] = []
    for _ in range(3):
        for numbers in services:
            taken += take(numbers, 2 * RANGE + 1)
        redis_server.kill()
        redis_server.start()

    assert len(set(taken)) == len(taken)


def test_order_numbers_are_unique_when_redis_restarts_with_old_data(
    engine: Engine, redis_server: RedisServer
) -> None:
    key, numbers = "order-number:261218", OrderNumbers(engine, redis_server.url)
    before = take(numbers, 1)
    with Redis.from_url(redis_server.url) as redis:
        old = redis.hgetall(key)
        before += take(numbers, RANGE)
    redis_server.kill()
    redis_server.start()
    with Redis.from_url(redis_server.url) as redis:
        redis.hset(key, mapping=old)

    after = take(OrderNumbers(engine, redis_server.url), RANGE)
    assert not set(after) & set(before)


def test_order_numbers_are_unique_after_a_failover(
    engine: Engine, redis_server: RedisServer
) -> None:
    """The old master still serves some processes, and the replica lacks its last numbers."""
    replica_server = RedisServer(appendonly="no", replicaof=f"127.0.0.1 {redis_server.port}")
    try:
        # Until a replica is attached, writes do not advance the offset for which WAIT waits.
        replica_server.wait_for_log("MASTER <-> REPLICA sync: Finished with success")
        old, new = (OrderNumbers(engine, server.url) for server in (redis_server, replica_server))
        taken = take(old, 1)
        with Redis.from_url(redis_server.url, socket_timeout=TIMEOUT) as master:
            # WAIT covers the replication stream only up to the last write of its own connection.
            master.set("replicated", 1)
            assert master.wait(1, 0) == 1
        with Redis.from_url(replica_server.url) as replica:
            assert replica.exists("order-number:261218")
            replica.replicaof("no", "one")
        for numbers in (old, new, old, new):
            taken += take(numbers, RANGE)
    finally:
        replica_server.remove()

    assert len(set(taken)) == len(taken)


def test_order_numbers_continue_without_redis(engine: Engine, redis_server: RedisServer) -> None:
    numbers = OrderNumbers(engine, redis_server.url)
    before = take(numbers, RANGE)
    redis_server.kill()

    # A whole block, after which Redis is used again.
    without = take(numbers, BLOCK)
    redis_server.start()
    after = take(numbers, 1)

    assert [before[0], without[0], after[0]] == [1, BLOCK + 1, 2 * BLOCK + 1]


@pytest.mark.processes
def test_order_numbers_are_unique_across_processes_with_16_threads(
    engine: Engine, redis_server: RedisServer
) -> None:
    url = engine.url.render_as_string(hide_password=False)
    command = [sys.executable, "-c", _PROCESS, url, redis_server.url, "3000"]
    processes = [subprocess.Popen(command, stdout=subprocess.PIPE) for _ in range(2)]
    taken = [number for process in processes for number in json.loads(process.communicate()[0])]

    assert len(set(taken)) == len(taken) == 6_000
