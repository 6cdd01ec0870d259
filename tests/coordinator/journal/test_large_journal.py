"""Searches and pruning read few rows of a large journal, and do not delay other reads."""

import asyncio
import sqlite3
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from psycopg import AsyncConnection
from trypact_coordinator.core.transaction import State
from trypact_coordinator.journal import sql_journal
from trypact_coordinator.journal.postgres.journal import PostgresJournal
from trypact_coordinator.journal.sql_journal import Pool
from trypact_coordinator.journal.sqlite.journal import SqliteJournal
from trypact_coordinator.journal_conformance.sample_transactions import (
    T0,
    closed,
    created,
    decided,
    write,
)
from trypact_coordinator.ports import PruneScope, Query

from tests.coordinator.journal.cases import OLD_ROWS, ROWS, SEARCHES, WORD_SEARCHES
from tests.support.servers.sql import execute
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.long

# Copies of a closed transaction, of which the older half waits for a timer.
FILL = f"""
WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < {2 * ROWS})
INSERT INTO transactions (
    xid, due_at, created_at, name, state, version, epoch, write_id, settled_at, cause, paused,
    labels, participants, spec, progress, last_event_at{{shard}}
)
SELECT
    'x' || n, CASE WHEN n <= {ROWS} THEN {2 * T0} END, {T0 - 3 * ROWS} + n, name, state, version,
    epoch, write_id, settled_at, cause, paused, labels, participants, spec, progress,
    last_event_at{{shard}}
FROM transactions, numbers
"""

Journal = PostgresJournal | SqliteJournal


@pytest.fixture(params=["sqlite", "postgres"])
async def large(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Journal]:
    url = request.getfixturevalue("postgres_url") if request.param == "postgres" else ""
    journal = PostgresJournal(url) if url else SqliteJournal(tmp_path / "journal.db")
    await journal.open("me")
    first = created("x")
    for record in (first, decided(first), closed(decided(first))):
        await journal.append([write(record)])
    if url:
        async with await AsyncConnection.connect(url) as connection:
            await connection.execute(FILL.format(shard=", shard").encode() + b"; ANALYZE")
    else:
        with closing(sqlite3.connect(tmp_path / "journal.db", isolation_level=None)) as file:
            file.execute(FILL.format(shard=""))
    yield journal
    await journal.close()


async def work_of(
    journal: Journal, call: Callable[[], Awaitable[object]], *, needs_rows: bool = False
) -> int:
    """Return the rows that PostgreSQL reads for a call, or a fifth of the steps of SQLite."""
    read, work = journal._read, 0

    def count_steps() -> None:
        nonlocal work
        work += 1

    async def explain(sql: str, parameters: dict[str, Any], pool: Pool) -> Sequence[Any]:
        nonlocal work
        [([explained],)] = await read(f"EXPLAIN (ANALYZE, FORMAT JSON) {sql}", parameters, pool)
        work += rows_read(explained["Plan"])
        return await read(sql, parameters, pool) if needs_rows else []

    with pytest.MonkeyPatch.context() as patch:
        if isinstance(journal, SqliteJournal):
            for reader in journal._readers.values():
                reader.set_progress_handler(count_steps, 5)
        else:
            patch.setattr(journal, "_read", explain)
        await call()
    return work


def rows_read(plan: dict[str, Any]) -> int:
    rows = plan["Actual Rows"] + plan.get("Rows Removed by Filter", 0)
    own: int = rows * plan["Actual Loops"] if "Relation Name" in plan else 0
    return own + sum(map(rows_read, plan.get("Plans", ())))


async def test_searches_and_pruning_read_few_rows_of_a_large_journal(large: Journal) -> None:
    for query in SEARCHES:
        assert await work_of(large, partial(large.find, query, "", 5)) < ROWS / 10, query
    scope = PruneScope(T0 - 3 * ROWS)
    assert 0 < await work_of(large, partial(large.prune, 2 * T0, 5, scope)) < ROWS / 10

    names_with_ids = f"UPDATE transactions SET name = xid WHERE created_at > {T0 - 1.3 * ROWS}"
    if isinstance(large, SqliteJournal):
        assert large._writer is not None
        large._writer.execute(names_with_ids)
    else:
        await large._writer.run(names_with_ids.encode(), None)
    for query in (Query(participant="gone"), Query(state=State.CANCELLED), Query(name="x19000")):
        assert await work_of(large, partial(large.find, query, "", 5)) < ROWS / 10, query


async def test_searches_for_words_and_labels_read_few_rows_of_a_large_journal(
    large: Journal, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sql_journal, "FEW_ROWS", 100)
    label = (
        f"CASE WHEN created_at <= {T0 - 3 * ROWS + OLD_ROWS} THEN 'shop old' ELSE 'shop new' END"
    )
    if isinstance(large, SqliteJournal):
        url = f"sqlite:///{large._path}"
        execute(url, f"UPDATE transactions SET labels = json_array({label})")
        execute(url, "INSERT INTO labels SELECT labels ->> 0, created_at, xid FROM transactions")
    else:
        await large._writer.run(f"UPDATE transactions SET labels = ARRAY[{label}]".encode(), None)
    await large.update_search_index(2 * T0)

    for query in WORD_SEARCHES:
        find = partial(large.find, query, "", 5)
        assert await work_of(large, find, needs_rows=True) < ROWS / 10, query


@pytest.mark.soak
async def test_searches_skip_the_old_rows_that_a_backup_keeps(postgres_url: str) -> None:
    journal = PostgresJournal(postgres_url)
    await journal.open("me")
    first = created("x")
    for record in (first, decided(first), closed(decided(first))):
        await journal.append([write(record)])
    journal._held_shards += range(1_000, 2_000)
    read, pages = journal._read, []

    async def explain(sql: str, parameters: dict[str, Any], pool: Pool) -> Sequence[Any]:
        sql = f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {sql}"
        [([explained],)] = await read(sql, parameters, pool)
        pages.append(explained["Plan"]["Shared Hit Blocks"])
        return []

    async with (
        await AsyncConnection.connect(postgres_url, autocommit=True) as database,
        await AsyncConnection.connect(postgres_url) as backup,
    ):
        await database.execute(FILL.format(shard=", shard").encode())
        await backup.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        journal._read = explain  # type: ignore[method-assign]
        await database.execute("DELETE FROM transactions WHERE due_at IS NULL AND xid <> 'x'")
        await journal.find(Query(participant="gone"), "", 5)
        await database.execute("DELETE FROM transactions")
        for since in (0, 2 * T0 + 1):
            await journal.due(3 * T0, (since, ""), 5)
    await journal.close()

    of_search, of_all_timers, of_recent_timers = pages
    assert of_search < 50
    assert of_all_timers > 100
    assert of_recent_timers < 10


@pytest.mark.soak
async def test_requests_sweeper_cleaners_and_counts_do_not_wait_for_searches(
    large: Journal, monkeypatch: pytest.MonkeyPatch
) -> None:
    released = threading.Event()
    if isinstance(large, SqliteJournal):
        large._readers[Pool.SEARCHES].set_progress_handler(lambda: not released.wait(60), 1)
    else:
        monkeypatch.setitem(large._sql, "find_in_groups", "SELECT pg_sleep(60)")
    searches = [asyncio.create_task(large.find(Query(open=True), "", 5)) for _ in range(4)]
    await asyncio.sleep(0)
    try:
        async with asyncio.timeout(SECONDS_MAX):
            assert await large.load("x") is not None
            assert await large.due(T0, (0, ""), 5) == []
            assert "x" in await large.decisions(["x"])
            assert (await large.backlog()).stuck == 0
            await large.prune(2 * T0, 5)
        assert not any(search.done() for search in searches)
    finally:
        released.set()
        for search in searches:
            search.cancel()
        await asyncio.wait(searches)
