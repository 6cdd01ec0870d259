"""`FenceCleanupTask`: errors, shutdown and pauses."""

import asyncio
import logging
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import NullPool, create_engine, event
from trypact import Participant
from trypact.call import FenceRequest
from trypact.client import _rpc
from trypact.clock import now_us
from trypact.enums import Kind, Operation
from trypact.fence import (
    AsyncSqlAlchemyFence,
    SqlAlchemyFence,
    async_sqlite_engine,
    sqlite_engine,
)
from trypact.participant import _fence_cleanup
from trypact.participant._coordinator_clock import CoordinatorClock
from trypact.participant._fence_cleanup import OUTAGE_DELAY_S, UNKNOWN_LAG_S, FenceCleanupTask

from tests.support.waiting import SECONDS_MAX

OLDER_THAN_S = 60.0


class Sleeps:
    """A `sleep` that records durations; the given number of calls return immediately."""

    def __init__(self, number: int) -> None:
        self.seconds: list[float] = []
        self.exhausted = asyncio.Event()
        self._left = number

    async def __call__(self, seconds: float) -> None:
        self.seconds.append(seconds)
        self._left -= 1
        if self._left < 0:
            self.exhausted.set()
            await asyncio.Event().wait()


def create_old_row(folder: Path) -> SqlAlchemyFence:
    engine = sqlite_engine(folder / "shop.db", poolclass=NullPool)
    old = SqlAlchemyFence(engine, now=lambda: now_us() - 120_000_000)
    old.create_tables()
    old.run(FenceRequest("x", "b", "shop.sell", Kind.TCC, Operation.CANCEL), _must_not_run)
    return SqlAlchemyFence(engine)


def ignore(began_at: float, result: object) -> None:
    pass


def _must_not_run(handle: Any) -> bytes:
    raise AssertionError


@pytest.mark.parametrize(
    ("fence_of", "message", "is_outage"),
    [
        (
            lambda folder: SqlAlchemyFence(sqlite_engine(folder / "a.db"), now=lambda: 1 // 0),
            "ZeroDivisionError",
            False,
        ),
        (
            lambda folder: SqlAlchemyFence(create_engine("postgresql+psycopg://n@127.0.0.1:1/n")),
            "shop: fence cleanup failed: OperationalError",
            True,
        ),
        (create_old_row, "shop: fence cleanup failed: the coordinator at 127.0.0.1:1", True),
    ],
    ids=["a bug", "no database", "no coordinator"],
)
async def test_cleanup_task_logs_errors_reports_lag_and_continues(
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    fence_of: Callable[[Path], SqlAlchemyFence],
    message: str,
    is_outage: bool,
) -> None:
    monkeypatch.setattr(_rpc, "CONNECT_TIMEOUT_S", 0.0)
    sleeps, loop = Sleeps(2), asyncio.get_running_loop()
    lags: list[float] = []
    cleanup = FenceCleanupTask(
        "shop",
        {"": fence_of(tmp_path)},
        "127.0.0.1:1",
        OLDER_THAN_S,
        lambda since, _: lags.append(loop.time() - since),
        CoordinatorClock(),
        sleep=sleeps,
    )
    with caplog.at_level(logging.WARNING):
        cleanup.start()
        async with asyncio.timeout(SECONDS_MAX):
            await sleeps.exhausted.wait()
            await cleanup.stop()

    first, *later = sleeps.seconds
    interval_s = OLDER_THAN_S / 24
    assert 0 <= first <= interval_s
    assert caplog.text.count(message) == (1 if is_outage else 2)
    if is_outage:
        assert later == [OUTAGE_DELAY_S] * 2
    else:
        assert all(interval_s * 0.5 <= each <= interval_s * 1.5 for each in later)
    assert [lag // UNKNOWN_LAG_S for lag in lags] == [0, 1, 1]


@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
async def test_cleanup_task_stops_while_coordinator_hangs(tmp_path: Path, is_async: bool) -> None:
    create_old_row(tmp_path)
    path = tmp_path / "shop.db"
    fence = (
        AsyncSqlAlchemyFence(async_sqlite_engine(path, poolclass=NullPool))
        if is_async
        else SqlAlchemyFence(sqlite_engine(path, poolclass=NullPool))
    )
    with socket.create_server(("127.0.0.1", 0)) as hangs:
        endpoint = f"127.0.0.1:{hangs.getsockname()[1]}"
        cleanup = FenceCleanupTask(
            "shop", {"": fence}, endpoint, OLDER_THAN_S, ignore, CoordinatorClock(), sleep=Sleeps(1)
        )
        cleanup.start()
        await asyncio.to_thread(hangs.accept)
        async with asyncio.timeout(3):
            await cleanup.stop()


async def test_cleanup_task_keeps_recent_rows_when_its_clock_is_ahead(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    # The row is 120 s old by this machine's clock, which is 90 s ahead.
    fence, clock, sleeps = create_old_row(tmp_path), CoordinatorClock(), Sleeps(1)
    clock.ahead_us = -90_000_000
    cleanup = FenceCleanupTask(
        "shop", {"": fence}, "127.0.0.1:1", OLDER_THAN_S, ignore, clock, sleep=sleeps
    )
    cleanup.start()
    async with asyncio.timeout(SECONDS_MAX):
        await sleeps.exhausted.wait()
        await cleanup.stop()

    # An old row needs a request to the coordinator, which is not available.
    assert "fence cleanup failed" not in caplog.text


async def test_cleanup_task_pauses_for_at_most_six_intervals_after_a_long_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_fence_cleanup, "INTERVAL_S", 1e-9)
    sleeps = Sleeps(1)
    fence = SqlAlchemyFence(sqlite_engine(tmp_path / "shop.db"))
    fence.create_tables()
    cleanup = FenceCleanupTask(
        "shop", {"": fence}, "127.0.0.1:1", OLDER_THAN_S, ignore, CoordinatorClock(), sleep=sleeps
    )
    cleanup.start()
    async with asyncio.timeout(SECONDS_MAX):
        await sleeps.exhausted.wait()
        await cleanup.stop()

    assert sleeps.seconds[1] == 6 * 1e-9


def test_participant_fence_retention_defaults_to_one_day(tmp_path: Path) -> None:
    fence = SqlAlchemyFence(sqlite_engine(tmp_path / "shop.db"))
    assert Participant("shop", fence=fence).fence_retention == 24 * 3600
    assert Participant("shop", fence=fence, fence_retention=None).fence_retention is None
    with pytest.raises(ValueError, match=r"fence_retention: 59\.9 s; allowed: at least 60 s"):
        Participant("shop", fence=fence, fence_retention=59.9)


async def test_cleanup_task_cleans_other_databases_while_one_is_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_fence_cleanup, "INTERVAL_S", 1e-9)
    engine, runs, results = sqlite_engine(tmp_path / "shop.db"), [], []
    working = SqlAlchemyFence(engine)
    working.create_tables()
    down = SqlAlchemyFence(create_engine("postgresql+psycopg://n@127.0.0.1:1/n"))
    sleeps = Sleeps(4)
    event.listen(engine, "checkout", lambda *_: runs.append(len(sleeps.seconds)))
    cleanup = FenceCleanupTask(
        "shop",
        {"a": down, "b": working},
        "127.0.0.1:1",
        OLDER_THAN_S,
        lambda _, result: results.append(result),
        CoordinatorClock(),
        sleep=sleeps,
    )
    cleanup.start()
    async with asyncio.timeout(SECONDS_MAX):
        await sleeps.exhausted.wait()
        await cleanup.stop()

    assert (len(set(runs)), set(results)) == (2, {None})
