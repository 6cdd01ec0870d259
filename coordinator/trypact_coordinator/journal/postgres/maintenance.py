"""Migrates and reads a PostgreSQL journal, for `journal.maintenance`."""

from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any

import msgspec
from trypact.protocol.urls import hide_secrets

from trypact_coordinator.journal.postgres.connection import (
    acquire_lock,
    lock_error,
    require_schema,
    run_steps,
)
from trypact_coordinator.journal.postgres.database import (
    SQL,
    Connection,
    Row,
    connected,
    run,
    run_many,
    transaction,
)
from trypact_coordinator.journal.row import Header, StoredRow
from trypact_coordinator.journal.schema import (
    MigrationResult,
    find_version,
    migrate,
    missing_migrations,
    require_version,
)

_PAGE_SIZE = 500
_TABLE_LOCK_TIMEOUT = b"SET lock_timeout = '2s'"


async def migrate_database(url: str) -> MigrationResult:
    """Migrate the database's schema to the newest version, under the journal's lock.

    Coordinators can run meanwhile if all missing migrations are additive.
    """
    location = hide_secrets(url)
    async with connected(url, "trypact journal migrate") as connection:
        await require_schema(connection, url)
        version = await run_steps(connection, find_version(location))
        missing = missing_migrations("postgres", version)
        exclusive = not all(migration.is_additive for migration in missing)
        if not await acquire_lock(connection, exclusive=exclusive):
            raise await lock_error(connection, url)
        # A migration that waits for a table also blocks the writes of coordinators.
        await run(connection, _TABLE_LOCK_TIMEOUT)
        return await run_steps(connection, migrate("postgres", location))


class DatabaseSession:
    """Runs named queries in one transaction; see `journal.copying.Session`."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    async def fetch(self, query: str, parameters: Mapping[str, Any]) -> Sequence[Row]:
        """Run a query; return its rows."""
        return await run(self._connection, SQL[query], parameters)

    async def write(self, query: str, rows: Sequence[Mapping[str, Any]]) -> None:
        """Run a query once for each row."""
        await run_many(self._connection, SQL[query], [_to_postgres(row) for row in rows])


@asynccontextmanager
async def session_on_database(url: str) -> AsyncIterator[DatabaseSession]:
    """Open a session that commits at the end of the block."""
    async with connected(url, "trypact journal copy") as connection, transaction(connection):
        yield DatabaseSession(connection)


def _to_postgres(row: Mapping[str, Any]) -> Mapping[str, Any]:
    """Convert tuples, which psycopg would adapt as records, to lists."""
    return {name: list(v) if isinstance(v, tuple) else v for name, v in row.items()}


async def read_database(url: str) -> AsyncGenerator[Header | StoredRow, None]:
    """Yield the header and then every row, read page by page."""
    async with connected(url, "trypact journal verify", writable=False) as connection:
        await run(connection, b"SET default_transaction_read_only = on")
        version = await run_steps(connection, require_version("postgres", hide_secrets(url)))
        instances = (await run(connection, SQL["count_instances"]))[0][0]
        without_shard = [xid for (xid,) in await run(connection, SQL["without_shard"])]
        yield Header(version, instances, tuple(without_shard))
        after = ""
        while rows := await run(
            connection, SQL["rows_after"], {"after": after, "limit": _PAGE_SIZE}
        ):
            for row in rows:
                yield msgspec.convert(row, StoredRow)
            after = rows[-1][0]
