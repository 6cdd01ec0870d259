"""Describes the journal's database, so that a participant can recognise it as its own.

A restore of a database with both the journal and a fence rewinds them together with the order
numbers. New orders then get the xids of lost ones, whose payments the provider replays, and no
check can find the loss. URLs cannot show this setup, because a database has many names and proxies.
"""

import asyncio
from collections.abc import Sequence
from contextlib import closing
from typing import Any, NamedTuple

from trypact_coordinator.journal.sqlite.connection import connect_to_read, mapped_errors
from trypact_coordinator.journal.url import database_of, sqlite_path
lazy from trypact_coordinator.journal.mysql.maintenance import database_at
lazy from trypact_coordinator.journal.postgres.database import PostgresDatabase


class _Queries(NamedTuple):
    # The names that SQLAlchemy has for this kind of database.
    dialects: tuple[str, ...]
    # A query that returns a row if any table may be a fence's. Applications can choose its name.
    fences: str
    # A query that returns the same row in all sessions of a database, and another row in each copy.
    place: str


_QUERIES = {
    "sqlite": _Queries(
        ("sqlite",),
        "SELECT 1 FROM sqlite_schema WHERE instr(sql, 'not_after') LIMIT 1",
        "SELECT file FROM pragma_database_list WHERE name = 'main'",
    ),
    "postgres": _Queries(
        ("postgresql",),
        "SELECT 1 FROM pg_attribute WHERE attname = 'not_after' LIMIT 1",
        "SELECT concat(extract(epoch FROM pg_postmaster_start_time()), ' ', current_database())",
    ),
    "mysql": _Queries(
        ("mysql", "mariadb"),
        "SELECT 1 FROM information_schema.columns"
        " WHERE table_schema = database() AND column_name = 'not_after' LIMIT 1",
        # The random id of the newest term. A server's name would not do: containers can share one,
        # and the nodes of one cluster have several. Without a journal, the query fails.
        "SELECT max(sha2(id, 256)) FROM coordinators WHERE epoch = {epoch}",
    ),
}


class Place(NamedTuple):
    """Identifies the journal's database by its dialects, a query, and the answer to that query."""

    dialects: tuple[str, ...]
    query: str
    answer: str


async def place_beside_fence(url: str) -> Place | None:
    """Describe the journal's database; None if it has no fence. Raises JournalUnavailable.

    A usual journal is alone in its database, so no participant needs to connect to its tenants.
    """
    kind = database_of(url)
    queries = _QUERIES[kind]
    query = queries.place
    if kind == "sqlite":
        fences, place = await asyncio.to_thread(_read_file, url, queries)
    else:
        database = PostgresDatabase(url) if kind == "postgres" else database_at(url)
        async with database.connected("trypact database check") as connection:
            fences = await connection.run(queries.fences.encode())
            if fences and kind == "mysql":
                ((epoch,),) = await connection.run(b"SELECT max(epoch) FROM coordinators")
                query = query.format(epoch=epoch or 0)
            place = await connection.run(query.encode()) if fences else ()
    return Place(queries.dialects, query, place[0][0]) if fences and place[0][0] else None


def _read_file(url: str, queries: _Queries) -> list[Sequence[Any]]:
    path = sqlite_path(url)
    with mapped_errors(path), closing(connect_to_read(path)) as connection:
        return [connection.execute(each).fetchall() for each in (queries.fences, queries.place)]
