"""The history of the traffic in the journal."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import psycopg
import pytest
from trypact._shared.protocol.limits import TRAFFIC_ACTIONS_MAX, TRAFFIC_NAMES_MAX
from trypact.v1 import admin_pb2
from trypact_coordinator.bootstrap import running
from trypact_coordinator.core.errors import JournalUnavailable
from trypact_coordinator.ports import TrafficCounts, TrafficInterval
from trypact_coordinator.runtime.stats import ANONYMOUS, OTHER, SERIES_OK
from trypact_coordinator.server.monitoring.traffic_history import INTERVALS_MS
from trypact_coordinator.settings import Settings

from tests.support.harness import Harness, branch, refused, run_harness
from tests.support.http_api import ORDER, serve_http
from tests.support.scripted_participant import ScriptedParticipant, refuses
from tests.support.servers.postgres import PostgresServer
from tests.support.servers.process import free_address
from tests.support.shared_store import SharedStore

_SKIP_LOCKED = "FOR UPDATE SKIP LOCKED"


async def traffic(harness: Harness, **fields: Any) -> Any:
    return await harness.admin.GetTraffic(admin_pb2.GetTrafficRequest(**fields))


async def save(harness: Harness) -> None:
    assert harness.server.traffic is not None
    await harness.coordinator.writer.flush()
    await harness.server.traffic.save()


async def reject(harness: Harness) -> None:
    with refused("FAILED_PRECONDITION", "UNKNOWN_PARTICIPANT"):
        await harness.execute(branch(action="none.use"))


async def rejected_in_each_range(harness: Harness) -> set[int]:
    return {(await traffic(harness, range_ms=each)).total.rejected for each in INTERVALS_MS}


@contextlib.asynccontextmanager
async def coordinator_of(journal: str) -> AsyncIterator[Harness]:
    settings = Settings(listen=free_address(), journal=journal, admin_socket="off")
    async with running(settings) as server, ScriptedParticipant() as participant:
        harness = Harness(server.server, server.coordinator, participant)
        async with harness.channel:
            yield harness


async def test_traffic_is_never_locked_while_postgres_waits_for_the_coordinator(
    postgres_server: PostgresServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a paused coordinator would delay the batches of all others."""
    url, locked = postgres_server.create_database(), []
    async with coordinator_of(url) as harness:
        journal: Any = harness.coordinator._journal
        run = journal._writer.run

        async def run_and_look(*arguments: Any, **more: Any) -> Any:
            rows = await run(*arguments, **more)
            with psycopg.connect(url) as other:
                count = "SELECT count(*) FROM (SELECT FROM objects WHERE kind = 'traffic' {}) AS t"
                found = [other.execute(count.format(x)).fetchone() for x in ("", _SKIP_LOCKED)]
            locked.append(found[0] != found[1])
            return rows

        await reject(harness)
        await save(harness)
        with monkeypatch.context() as patch:
            patch.setattr(journal._writer, "run", run_and_look)
            await reject(harness)
            await save(harness)

    assert set(locked) == {False}


async def test_traffic_adds_concurrent_saves_of_two_coordinators(
    postgres_server: PostgresServer,
) -> None:
    url = postgres_server.create_database()
    async with coordinator_of(url) as first, coordinator_of(url) as second:
        for _ in range(3):
            for each in (first, second):
                each.coordinator.stats.on_request_failed("OVERLOADED")
            await asyncio.gather(save(first), save(second))

        assert await rejected_in_each_range(first) == await rejected_in_each_range(second) == {6}


async def test_traffic_survives_a_restart(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/journal.db"
    for count in (1, 2):
        async with coordinator_of(url) as harness:
            await reject(harness)
            await save(harness)
            assert await rejected_in_each_range(harness) == {count}


async def test_traffic_is_selected_by_name_and_action(harness: Harness) -> None:
    harness.participant.on("full", "Try", refuses("sold out"))
    await harness.execute(branch(), xid="1", name="order")
    await harness.execute(branch("full"), xid="2", name="order")
    await save(harness)
    await harness.execute(branch(), xid="3", name="refund")
    await harness.coordinator.writer.flush()

    order = await traffic(harness, name="order")
    calls = await traffic(harness, action="inventory.reserve")

    assert (order.total.ok, order.total.refused, order.names["refund"].ok) == (1, 1, 1)
    assert sum(each.ok for each in order.intervals) == 1
    assert 0 < order.total.median_us <= order.total.p99_us
    assert (calls.total.refused, calls.total.failed) == (1, 0)
    with refused("INVALID_ARGUMENT", "INVALID_ARGUMENT"):
        await traffic(harness, range_ms=1)


async def test_traffic_counts_names_and_actions_beyond_the_limits_together(
    harness: Harness,
) -> None:
    for number in range(TRAFFIC_NAMES_MAX + 1):
        await harness.execute(branch(), xid=str(number), name=f"name{number}")
    await save(harness)
    for number in range(TRAFFIC_ACTIONS_MAX + 1):
        harness.coordinator.stats.on_call("order", f"stock.use{number}", SERIES_OK, 1)

    found = await traffic(harness, name=OTHER)

    assert (len(found.names), found.total.ok) == (TRAFFIC_NAMES_MAX + 1, 1)
    assert (len(found.actions), found.actions[OTHER].ok) == (TRAFFIC_ACTIONS_MAX + 1, 2)


async def test_traffic_replaces_expired_intervals(harness: Harness) -> None:
    objects = harness.coordinator.objects
    for range_ms, interval_ms in INTERVALS_MS.items():
        for index in range(range_ms // interval_ms):
            expired = TrafficCounts(rejections={"OVERLOADED": 100})
            await objects.save(TrafficInterval(f"{range_ms} {index:03}", 0, expired))
    rows = len(await objects.all(TrafficInterval))

    await reject(harness)
    await save(harness)

    assert await rejected_in_each_range(harness) == {1}
    assert len(await objects.all(TrafficInterval)) == rows


async def test_traffic_is_counted_once_when_the_result_of_a_save_is_lost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    store = SharedStore()
    async with (
        run_harness(store, name="first") as first,
        run_harness(store, name="second", registers=False) as second,
    ):
        objects = type(first.coordinator.objects)
        compare_and_set = objects.compare_and_set

        async def lose_result(*arguments: Any) -> bool:
            await compare_and_set(*arguments)
            raise JournalUnavailable("the connection was lost")

        with monkeypatch.context() as patch:
            patch.setattr(objects, "compare_and_set", lose_result)
            await reject(first)
            with pytest.raises(JournalUnavailable):
                await save(first)
            assert await rejected_in_each_range(first) == {1}
        await save(first)

        assert await rejected_in_each_range(second) == {1}


async def test_traffic_counts_rejections_of_the_http_server(harness: Harness) -> None:
    async with serve_http(harness) as http:
        assert (await http.put("1", content="name=order")).status_code == 415
        assert (await http.put("1", json={"unknown": 1})).status_code == 400
        assert (await http.put("1/unknown", json={})).status_code == 404
        assert (await http.put("1?until=never", json={})).status_code == 400
        assert (await http.put("1", headers={"origin": "https://a.example"})).status_code == 403
        assert (await http.get("1")).status_code == 404

    assert dict((await traffic(harness)).rejections) == {"INVALID_ARGUMENT": 4, ANONYMOUS: 1}


async def test_traffic_separates_callers_without_a_known_token(harness: Harness) -> None:
    tokens = harness.coordinator.tokens
    _, admin = await tokens.create("ada", ["admin"], "test")
    _, revoked = await tokens.create("shop", ["initiator"], "test")
    await tokens.revoke("shop")

    with refused("UNAUTHENTICATED", "UNAUTHENTICATED"):
        await harness.execute(branch())
    async with serve_http(harness) as http:
        for secret in ("guessed", revoked):
            headers = {"authorization": f"Bearer {secret}"}
            assert (await http.put("1", json=ORDER, headers=headers)).status_code == 401
            assert (await http.put("1", content="x", headers=headers)).status_code == 415

    metadata = [("authorization", f"Bearer {admin}")]
    found = await harness.admin.GetTraffic(admin_pb2.GetTrafficRequest(), metadata=metadata)
    assert dict(found.rejections) == {ANONYMOUS: 3, "UNAUTHENTICATED": 1, "INVALID_ARGUMENT": 1}
