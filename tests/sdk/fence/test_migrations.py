"""Statements follow a migration of the application's tables without a restart."""

import asyncio
import itertools
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import datetime
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy.ext.asyncio import create_async_engine
from trypact import Participant, statement
from trypact._call import Ok
from trypact.fence import AsyncSqlAlchemyFence
from trypact.fence._rules import RUN_INDIVIDUALLY

from tests.sdk.fence.inventory import Inventory, call, on
from tests.support.calls import answer_async, answer_many_async

pytestmark = pytest.mark.postgres

POOLED = ("postgresql", "psycopg pool", "asyncpg", "psycopg, async", "django postgresql")
Deliver = Callable[[str, Any, int], list[Any]]


@pytest.fixture
def deliver(inventory: Inventory) -> Iterator[Deliver]:
    """Answers several messages at once. Its connections stay open, with their statements."""
    xids = map(str, itertools.count())
    if inventory.participant.fence.is_async:
        engine = create_async_engine(inventory.store.async_engine.url, pool_size=1)
        inventory.participant = Participant("inventory", fence=AsyncSqlAlchemyFence(engine))

    async def answers(*calls: Any) -> list[Any]:
        participant = inventory.participant
        results = await answer_many_async(participant, calls)
        return [
            await answer_async(participant, one) if result is RUN_INDIVIDUALLY else result
            for one, result in zip(calls, results, strict=True)
        ]

    def run(verb: str, request: Any, count: int) -> list[Any]:
        calls = [call("deliver", next(xids), request, verb) for _ in range(count)]
        is_async = inventory.participant.fence.is_async
        return loop.run(answers(*calls)) if is_async else inventory.answers(*calls)

    with asyncio.Runner() as loop:
        yield run
        if inventory.participant.fence.is_async:
            loop.run(engine.dispose())


@dataclass
class Entry:
    name: str
    n: int


@on(POOLED)
def test_statement_is_prepared_again_when_a_column_changes_its_type(
    inventory: Inventory, deliver: Deliver
) -> None:
    inventory.sql("CREATE TABLE entry (id SERIAL PRIMARY KEY, name TEXT, n SMALLINT)")
    insert, name = "INSERT INTO entry (name, n) VALUES (:name, :n)", str(UUID(int=1))
    inventory.participant.message("add", request=Entry)(statement(insert))
    inventory.participant.message("get", request=Entry)(statement(f"{insert} RETURNING id"))
    migrations = {"id TYPE BIGINT": 1, "n TYPE INT": 40_000, "name TYPE UUID USING name::uuid": 1}
    answers = []

    for migration, n in migrations.items():
        # psycopg prepares a statement at its sixth use.
        for verb, count in itertools.product(("add", "get"), (6, *[1] * 6)):
            answers += deliver(verb, Entry(name, 1), count)
        inventory.sql(f"ALTER TABLE entry ALTER {migration}")
        for verb, count in itertools.product(("add", "get"), (1, 2)):
            answers += deliver(verb, Entry(name, n), count)

    assert [one for one in answers if not isinstance(one, Ok)] == []
    assert inventory.sql("SELECT count(*) FROM entry") == [(len(answers),)]


@dataclass
class Reading:
    at: datetime
    n: int


@on(POOLED)
def test_statement_keeps_its_values_when_a_column_is_widened(
    inventory: Inventory, deliver: Deliver
) -> None:
    inventory.sql("CREATE TABLE reading (at DATE, n REAL)")
    add = statement("INSERT INTO reading VALUES (:at, :n)")
    inventory.participant.message("add", request=Reading)(add)
    for count in (2, 1):
        deliver("add", {"at": "2026-01-01T00:00:00", "n": 1}, count)
    inventory.sql(
        "TRUNCATE reading; ALTER TABLE reading ALTER at TYPE TIMESTAMP, ALTER n TYPE FLOAT8"
    )

    for count in (2, 1):
        assert (
            deliver("add", {"at": "2026-01-02T15:30:00", "n": 2**24 + 1}, count) == [Ok()] * count
        )

    assert inventory.sql("SELECT DISTINCT at::text, n FROM reading") == [
        ("2026-01-02 15:30:00", 2**24 + 1)
    ]
