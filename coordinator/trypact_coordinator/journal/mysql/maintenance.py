"""The `journal.maintenance.Backend` for MySQL."""

from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, nullcontext
from typing import Any

from trypact_coordinator.journal import schema
from trypact_coordinator.journal.clustered.maintenance import (
    DatabaseSession,
    in_transaction,
    read_rows,
    with_converted_rows,
)
from trypact_coordinator.journal.mysql.database import MysqlDatabase
from trypact_coordinator.journal.mysql.lock import locked
from trypact_coordinator.journal.mysql.vitess.database import VitessDatabase
from trypact_coordinator.journal.row import Header, StoredRow, from_text_columns, with_text_columns
from trypact_coordinator.journal.url import is_vitess

# A migration that waits for a table also blocks the writes of coordinators.
_TABLE_LOCK_TIMEOUT = b"SET lock_wait_timeout = 2"


def database_at(url: str, *, writable: bool = True) -> MysqlDatabase:
    """Return the database for a URL of MySQL or of Vitess."""
    return (VitessDatabase if is_vitess(url) else MysqlDatabase)(url, writable=writable)


async def migrate(url: str) -> schema.MigrationResult:
    """Migrate the schema and the rows to the newest version. A failed migration can be retried.

    Coordinators can run meanwhile if all missing migrations are additive.
    """
    database = database_at(url)
    async with database.connected("trypact journal migrate", _TABLE_LOCK_TIMEOUT) as connection:
        version = await connection.run_steps(schema.find_version(database.location))
        exclusive = schema.upgrade_from("mysql", version).needs_stop
        async with locked(database, "journal migrate") if exclusive else nullcontext():
            result = await connection.run_steps(schema.migrate("mysql", database.location))
            return await with_converted_rows(result, connection)


def read(url: str) -> AsyncGenerator[Header | StoredRow]:
    """Return a generator of the header and then every row. The server may be a replica."""
    return read_rows(database_at(url, writable=False), from_text_columns)


class MysqlSession(DatabaseSession):
    """Also writes the labels of copied transactions to their own table."""

    async def write(self, query: str, rows: Sequence[Mapping[str, Any]]) -> None:
        await super().write(query, [with_text_columns(row) for row in rows])
        if query == "copy_transaction":
            labels = [{**row, "label": label} for row in rows for label in set(row["labels"])]
            await super().write("copy_label", labels)


@asynccontextmanager
async def session(url: str) -> AsyncIterator[DatabaseSession]:
    """Open a session that commits at the end of the block."""
    async with in_transaction(database_at(url)) as connection:
        yield MysqlSession(connection)
