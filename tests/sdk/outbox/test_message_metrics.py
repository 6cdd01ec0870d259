"""The gauges of `observe_messages`, which need neither a relay nor a consumer."""

import asyncio
import json
import re
import threading
import time
from pathlib import Path
from typing import Any

import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from sqlalchemy import Connection
from sqlalchemy.ext.asyncio import create_async_engine
from trypact.contrib import _gauge_query as gauge_query
from trypact.contrib._gauge_query import GaugeQuery
from trypact.contrib.otel import observe_messages
from trypact.fence import sqlite_engine
from trypact.inbox import Inbox
from trypact.outbox import Delivered, Failed, Message, Outbox, Unknown

from tests.support.outbox import OutboxDatabase
from tests.support.repository import ROOT
from tests.support.waiting import SECONDS_MAX, until

AGE = "trypact_outbox_oldest_message_age_seconds"
DEAD_IN_OUTBOX = "trypact_outbox_dead_messages"
SKIPPED = "trypact_outbox_skipped_events"
# Only `trypact outbox relay` exports this gauge.
OPEN = "trypact_outbox_open_messages"
DEAD_IN_INBOX = "trypact_inbox_dead_messages"


class Gauges:
    """The exported values, by the names that Prometheus gives them."""

    def __init__(self, **tables: Any) -> None:
        self._reader = InMemoryMetricReader()
        observe_messages(tables, MeterProvider([self._reader], shutdown_on_exit=False))

    def collect(self) -> dict[tuple[str, str], float]:
        data = self._reader.get_metrics_data()
        resources = json.loads(data.to_json())["resource_metrics"] if data else []
        return {
            (
                metric["name"].replace(".", "_") + "_seconds" * (metric["unit"] == "s"),
                point["attributes"]["trypact.name"],
            ): point["value"]
            for resource in resources
            for metric in resource["scope_metrics"][0]["metrics"]
            for point in metric["data"]["data_points"]
        }

    async def on_thread(self) -> dict[tuple[str, str], float]:
        """Collect as a periodic exporter does."""
        return await asyncio.to_thread(self.collect)


@pytest.fixture(autouse=True)
def long_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gauge_query, "QUERY_TIMEOUT_S", SECONDS_MAX)


@pytest.fixture(params=["sync", "async"])
def engine(request: pytest.FixtureRequest, shop: OutboxDatabase, async_engine: Any) -> Any:
    return shop.engine if request.param == "sync" else async_engine


def outbox_has(age_s: float, dead: int) -> dict[tuple[str, str], float]:
    return {(AGE, "orders"): age_s, (DEAD_IN_OUTBOX, "orders"): dead}


async def test_outbox_age_grows_without_a_relay_until_the_message_is_delivered(
    shop: OutboxDatabase, engine: Any
) -> None:
    gauges = Gauges(orders=(engine, shop.outbox))
    assert await gauges.on_thread() == outbox_has(0, 0)
    for name in ("first", "second"):
        shop.order(name)
        shop.pass_time(200)
    assert await gauges.on_thread() == outbox_has(400, 0)

    shop.publisher.result = lambda message: Unknown("the broker is down")
    await shop.relay().drain()
    shop.pass_time(100)
    assert await gauges.on_thread() == outbox_has(500, 0)

    shop.publisher.result = lambda message: Delivered()
    await shop.relay().drain()
    assert await gauges.on_thread() == outbox_has(0, 0)


async def test_outbox_age_omits_a_dead_message_and_those_that_it_blocks(
    shop: OutboxDatabase, engine: Any
) -> None:
    gauges, relay = Gauges(orders=(engine, shop.outbox)), shop.relay(failures_max=2)
    dead = shop.order("dead", key="17")
    shop.order("blocked", key="17")
    shop.publisher.result = lambda message: Failed("no such topic")
    await relay.drain()
    shop.pass_time(10)
    assert await gauges.on_thread() == outbox_has(10, 0)

    await relay.drain()
    assert await gauges.on_thread() == outbox_has(0, 1)

    with shop.engine.begin() as connection:
        shop.outbox.skip(connection, [dead])
    assert await gauges.on_thread() == outbox_has(10, 0)


async def test_inbox_counts_the_dead_messages_of_each_group(
    shop: OutboxDatabase, inbox: Inbox, engine: Any
) -> None:
    strict, message = Inbox("billing", attempts_max=1), Message("order.paid")
    gauges = Gauges(shipping=(engine, inbox), billing=(engine, strict))

    with shop.engine.begin() as connection:
        for each in (inbox, strict):
            each.fail(connection, message, "a bug")

    assert await gauges.on_thread() == {
        (DEAD_IN_INBOX, "shipping"): 0,
        (DEAD_IN_INBOX, "billing"): 1,
    }


async def test_gauge_has_the_previous_result_when_an_event_loop_collects_it(engine: Any) -> None:
    query = GaugeQuery("a value", engine, lambda connection: 7)

    began_at = time.monotonic()
    query.value()
    # With an async engine, a wait would block the query until the wait ends.
    assert time.monotonic() - began_at < SECONDS_MAX
    await until(query._idle.is_set)

    assert query.value() == 7
    await until(query._idle.is_set)


async def test_gauges_are_absent_while_their_table_cannot_be_read(
    shop: OutboxDatabase, inbox: Inbox, engine: Any, caplog: pytest.LogCaptureFixture
) -> None:
    gauges = Gauges(orders=(engine, shop.outbox), shipping=(engine, inbox))
    assert len(await gauges.on_thread()) == 3

    shop.outbox.table.drop(shop.engine)

    assert await gauges.on_thread() == {(DEAD_IN_INBOX, "shipping"): 0}
    assert "of orders cannot be read" in caplog.text


def test_gauge_has_one_query_and_does_not_wait_for_it_when_the_database_hangs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gauge_query, "QUERY_TIMEOUT_S", 0.01)
    responds, queries = threading.Event(), []

    def hang(connection: Connection) -> float:
        queries.append(connection)
        return float(responds.wait(SECONDS_MAX))

    engine = sqlite_engine(tmp_path / "shop.db")
    query = GaugeQuery("a value", engine, hang)

    assert [query.value() for _ in range(3)] == [None] * 3

    responds.set()
    assert query._idle.wait(SECONDS_MAX)
    assert len(queries) == 1
    engine.dispose()


def test_async_engine_is_rejected_outside_of_its_event_loop() -> None:
    with pytest.raises(RuntimeError, match="in a coroutine"):
        Gauges(orders=(create_async_engine("sqlite+aiosqlite://"), Outbox()))


def test_alerts_and_reference_have_the_names_of_the_gauges() -> None:
    for file in ("deploy/prometheus/alerts.yml", "docs/reference/metrics.md"):
        names = re.findall(r"trypact_(?:out|in)box_\w+", (ROOT / file).read_text())

        assert set(names) - {OPEN} == {AGE, DEAD_IN_OUTBOX, SKIPPED, DEAD_IN_INBOX}, file
