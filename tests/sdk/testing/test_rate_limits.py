"""The virtual time of an `Environment` moves the rate limits of its participants."""

from collections import defaultdict
from itertools import pairwise
from pathlib import Path

import pytest
from trypact import PENDING, RateLimit, RetryLater, message, saga
from trypact.fence import sqlite_engine
from trypact.outbox import Outbox
from trypact.testing import Environment, StandIn

pytestmark = pytest.mark.long


async def test_events_keep_the_order_of_their_keys_under_a_rate_limit(tmp_path: Path) -> None:
    engine, outbox = sqlite_engine(tmp_path / "orders.db"), Outbox()
    with engine.begin() as connection:
        outbox.create_tables(connection)
    times, steps = [], defaultdict(list)

    def send(event: list[int]) -> None:
        times.append(env.elapsed)
        steps[event[0]].append(event[1])

    mail = StandIn("mail.send", send, topics=["order.status"], rate_limit=RateLimit("smtp", 2))
    async with Environment([mail]) as env:
        await env.relay(engine)
        with engine.begin() as connection:
            for step in range(3):
                for key in range(4):
                    outbox.publish(connection, "order.status", f"order-{key}", [key, step])
        await env.run_until_idle()

    assert steps == {key: [0, 1, 2] for key in range(4)}
    assert min(later - earlier for earlier, later in pairwise(times)) >= 0.49


async def test_advance_without_a_time_runs_the_woken_polls_that_wait_for_a_rate_limit() -> None:
    paid, xids = [], ["order-1", "order-2", "order-3"]
    pay = StandIn("psp.pay", lambda _: None if paid else PENDING, rate_limit=RateLimit("api", 0.5))
    async with Environment([pay]) as env:
        for xid in xids:
            await env.execute("order", [saga("psp.pay", 1)], xid=xid, wait_until="pending")
        paid.append(True)
        for xid in xids:
            await env.wake(xid, "pay")

        await env.advance()

        assert [(await env.get(xid)).state for xid in xids] == 3 * ["confirmed"]


async def test_advance_without_a_time_runs_the_messages_that_wait_but_not_their_retries() -> None:
    sent = []

    def send(number: int) -> None:
        sent.append(number)
        raise RetryLater(after=0.1)

    async with Environment([StandIn("mail.send", send, rate_limit=RateLimit("smtp", 0.5))]) as env:
        for number in range(4):
            await env.execute("mail", [message("mail.send", number)])
        await env.advance(seconds=1)
        assert sent == [0]

        await env.advance()

        assert set(sent) == {0, 1, 2, 3}
