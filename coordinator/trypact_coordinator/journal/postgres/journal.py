"""The journal in a PostgreSQL database.

A batch is one statement that checks the lease, inserts new transactions and updates existing ones.
It is its own commit, so a batch costs one round trip and one flush, whatever its number of records.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, TypeVar

import structlog

from trypact_coordinator.audit import RECENT_ROWS, AuditEntry, AuditRow
from trypact_coordinator.core.errors import HeldElsewhere, JournalUnavailable
from trypact_coordinator.core.transaction import Transaction
from trypact_coordinator.journal.codec import decode
from trypact_coordinator.journal.named_queries import Statement
from trypact_coordinator.journal.outcome import outcome_rows
from trypact_coordinator.journal.postgres.array_literals import (
    ByteaArray,
    bool_array,
    nested_text_array,
    number_array,
    text_array,
)
from trypact_coordinator.journal.postgres.cluster import PostgresCluster
from trypact_coordinator.journal.postgres.connection import ReaderPool, WriterConnection
from trypact_coordinator.journal.postgres.database import SQL, Database, InvalidRecord
from trypact_coordinator.journal.postgres.prepared_statement import PreparedStatement, Value
from trypact_coordinator.journal.row import (
    Row,
    append_result,
    check_batch,
    rows_of,
    split_rejected,
    write_statuses,
)
from trypact_coordinator.journal.schema import load_queries
from trypact_coordinator.journal.sql_audit import (
    audit_parameters,
    entries_to_write,
)
from trypact_coordinator.journal.sql_journal import Pool, SqlJournal
from trypact_coordinator.journal.transaction_query import Dialect
from trypact_coordinator.ports import (
    AppendResult,
    Term,
    Write,
    WriteStatus,
)

# The size of one statement. A larger batch is split.
_STATEMENT_BYTES_MAX = 8 * 1024 * 1024
_UNFLUSHED_BATCHES_MAX = 64
# After so many heartbeats, their numbers show a loss of the last batch, whose rows may be pruned.
_HEARTBEATS_AFTER_BATCH = 100
_POOL_SIZES = {Pool.REQUESTS: 3, Pool.MAINTENANCE: 1, Pool.SEARCHES: 2}

_DIALECT = Dialect(
    parameter="%({})s",
    has_label="labels <> '{{}}' AND labels @> ARRAY[{label}]::text[]",
    has_text="(xid = {text} OR labels <> '{{}}' AND labels && ARRAY("
    "SELECT json_array_elements_text({text_labels}::json)))",
    has_participant="participants @> ARRAY[{participant}]::text[]",
    is_held="shard = ANY (%(held_shards)s::bigint[])",
)

log = structlog.get_logger(__name__)

_ResultT = TypeVar("_ResultT")


def _batch_statement(*parts: str) -> PreparedStatement:
    """Return the statement that checks the lease and runs these parts."""
    ctes = b", ".join([SQL[part] for part in ("lease", *parts)])
    applied = b" + ".join([b"(SELECT count(*) FROM %b)" % part.encode() for part in parts])
    query = b"WITH %b SELECT (SELECT epoch FROM lease), %b, (%b)" % (
        ctes,
        applied,
        SQL["now"],
    )
    return PreparedStatement("_".join(["append", *parts]), query)


# (batch has new transactions, batch has existing ones) -> statement. Most batches have only one of
# the two, and a statement without the other part is cheaper to plan, send and run.
BATCH_STATEMENTS = {
    (True, False): _batch_statement("inserted"),
    (False, True): _batch_statement("updated"),
    (True, True): _batch_statement("inserted", "updated"),
}
# A statement with its parameters.
BatchStatement = tuple[PreparedStatement, dict[str, Value]]


class PostgresJournal(SqlJournal):
    """A Journal in a PostgreSQL database.

    Args:
        url: `postgresql://user:password@host:port/database`, or any other URL that libpq accepts.
        moved: accept a database that was copied from another location.
        exclusive: fail to open while a coordinator uses the journal.
    """

    def __init__(self, url: str, *, moved: bool = False, exclusive: bool = False) -> None:
        super().__init__(load_queries("postgres"), _DIALECT)
        self._database = Database(url)
        self._writer = WriterConnection(self._database, moved=moved, exclusive=exclusive)
        self._readers = self._new_readers()
        self._write_lock = asyncio.Lock()
        # Lazy batches since the last flushed commit. Their commits do not wait for the disk, so a
        # crash of the server may lose the latest of them.
        self._unflushed: list[Sequence[Row]] = []
        # The records of the last flushed batch, with their statuses.
        self._last_flushed: tuple[Sequence[Row], dict[str, WriteStatus]] = (), {}
        # The number of the last heartbeat before that batch.
        self._flushed_after_heartbeat = 0
        # The connection was lost, so `_unflushed` must be written again.
        self._must_rewrite = False
        self.cluster = PostgresCluster(
            self._writer, self._run_with_lease, self.fetch, self._held_shards
        )

    async def open(self, owner: str, address: str = "", term_id: str = "") -> Term:
        term = await self._writer.open(owner, address, term_id, self._require_last_flushed)
        self._held_shards[:] = term.shards
        self._unflushed.clear()
        self._last_flushed = (), {}
        self._must_rewrite = False
        self._readers = self._new_readers()
        return term

    async def close(self) -> None:
        for readers in self._readers.values():
            await readers.close()
        await self._writer.close()

    def _new_readers(self) -> dict[Pool, ReaderPool]:
        return {pool: ReaderPool(self._database, size) for pool, size in _POOL_SIZES.items()}

    # ------------------------------------------------------------ writing

    async def append(self, batch: Sequence[Write]) -> AppendResult:
        check_batch(batch)
        statuses: dict[str, WriteStatus] = {}
        rows = rows_of(batch)
        lazy = len(self._unflushed) < _UNFLUSHED_BATCHES_MAX and not any(
            write.record.forced for write in batch
        )
        time = 0
        async with self._write_lock:
            parts = _split_by_size(rows)
            while parts:
                part = parts.pop()
                try:
                    written, time = await self._write(part, lazy=lazy)
                    statuses |= written
                except InvalidRecord as error:
                    parts += split_rejected(part, error)
            if not time:
                await self._reconnect_if_lost()
                time = (await self._writer.run(SQL["now"], {}))[0][0]
        return append_result(batch, statuses, time)

    async def flush(self, xid: str) -> None:
        # A batch may be visible before `append` has added it to `_unflushed`.
        async with self._write_lock:
            if any(row.xid == xid for rows in self._unflushed for row in rows):
                # An idle coordinator writes no further batch. Repeating the last one changes
                # nothing, and its commit waits for the disk.
                await self._write(self._unflushed[-1], lazy=False)

    async def _write(
        self, rows: Sequence[Row], *, lazy: bool
    ) -> tuple[dict[str, WriteStatus], int]:
        """Write rows with one statement; return their statuses and the database's time.

        Raises InvalidRecord; then nothing is written.
        """
        audited = [row for row in rows if row.audit is not None]
        if audited:
            return await self._with_retry(partial(self._write_with_audit, rows, audited))
        statement = self._statement(rows, lazy=lazy)
        applied, time = await self._with_retry(partial(self._writer.append, *statement))
        statuses = await self._statuses(rows, applied)
        if lazy:
            self._unflushed.append(rows)
        else:
            self._on_flushed(rows, statuses)
        return statuses, time

    def _on_flushed(self, rows: Sequence[Row], statuses: dict[str, WriteStatus]) -> None:
        """Remember the records of a flushed commit, which flushes all earlier commits too."""
        self._unflushed.clear()
        if WriteStatus.APPLIED in statuses.values():
            self._last_flushed = rows, statuses
            self._flushed_after_heartbeat = self._writer.batch

    async def _write_with_audit(
        self, rows: Sequence[Row], audited: Sequence[Row]
    ) -> tuple[dict[str, WriteStatus], int]:
        """Write rows, and the audit entries of some of them, in one commit."""
        async with self._writer.transaction():
            # A repeated write waits here for the first one, whose reply was lost.
            await self._lock_lease()
            stored_before = set(await self._stored_writes(audited))
            applied, time = await self._writer.append(*self._statement(rows, lazy=False))
            statuses = await self._statuses(rows, applied)
            added = await self._add_audit(entries_to_write(audited, statuses, stored_before))
        self._on_flushed(rows, statuses)
        self._audit_chain.confirm(added)
        return statuses, time

    async def _add_audit(self, entries: Sequence[AuditEntry]) -> list[AuditRow]:
        """Append entries within the current commit; return their rows."""
        if not entries:
            return []
        chain = self._writer.epoch
        found = await self._writer.run(SQL["audit_recent"], {"chain": chain, "limit": RECENT_ROWS})
        rows = self._audit_chain.next_rows(entries, chain, found)
        for row in rows:
            await self._writer.run(SQL["add_audit_row"], audit_parameters(row))
        return rows

    async def _statuses(self, rows: Sequence[Row], applied: int) -> dict[str, WriteStatus]:
        if applied == len(rows):
            return dict.fromkeys([row.xid for row in rows], WriteStatus.APPLIED)
        return write_statuses(rows, await self._stored_writes(rows))

    async def _stored_writes(self, rows: Sequence[Row]) -> Sequence[Any]:
        xids = text_array([row.xid for row in rows])
        return await self._writer.run(SQL["stored_writes"], {"xids": xids})

    async def _with_retry(self, write: Callable[[], Awaitable[_ResultT]]) -> _ResultT:
        """Write, and repeat it once if the connection was lost.

        The first attempt may have been committed without a reply.
        """
        await self._reconnect_if_lost()
        try:
            return await write()
        except JournalUnavailable as error:
            log.warning("journal write interrupted; repeating it", error=str(error))
        await self._reconnect_if_lost()
        return await write()

    async def _reconnect_if_lost(self) -> None:
        """Restore a lost connection and repeat the batches that a server crash may have lost."""
        self._must_rewrite = await self._writer.reconnect_if_lost() or self._must_rewrite
        if self._must_rewrite:
            await self._require_held_shards()
            await self._require_last_flushed()
            await self._writer.confirm_history()
            for rows in self._unflushed:
                await self._writer.append(*self._statement(rows, lazy=False))
            self._unflushed.clear()
            self._must_rewrite = False

    async def _require_held_shards(self) -> None:
        """Report a loss if the database lacks a takeover. Raises OwnershipLost.

        The former holder may have its lease again, and both would drive the transactions.
        """
        parameters = {"shards": self._held_shards, "lease_epoch": self._writer.epoch}
        lost = await self._writer.run(SQL["held_by_others"], parameters)
        if lost:
            await self._writer.report_loss(
                f"{len(lost)} shards were taken over, and are not any more"
            )

    async def _require_last_flushed(self) -> None:
        """Report a loss if the database lacks the last flushed batch. Raises OwnershipLost.

        A failover to a copy can lose the latest batches. It keeps their order, so the last one
        shows whether earlier ones are lost.
        """
        if self._writer.batch - self._flushed_after_heartbeat > _HEARTBEATS_AFTER_BATCH:
            return
        rows, statuses = self._last_flushed
        applied = [row for row in rows if statuses[row.xid] is WriteStatus.APPLIED]
        xids = text_array([row.xid for row in applied])
        found = await self._writer.run(SQL["stored_versions"], {"xids": xids})
        stored: dict[str, int | None] = dict(found)
        for row in applied:
            version = stored.get(row.xid, 0)
            if version is not None and version < row.version:
                await self._writer.report_loss(
                    f"transaction {row.xid} had version {row.version} and has {version}"
                )

    def _statement(self, rows: Sequence[Row], *, lazy: bool) -> BatchStatement:
        values: dict[str, Value] = {
            "lease_epoch": str(self._writer.epoch),
            "synchronous_commit": "off" if lazy else "on",
        }
        inserted = [row for row in rows if row.is_first]
        updated = [row for row in rows if not row.is_first]
        if inserted:
            values |= _insert_columns(inserted)
            values["insert_shard"] = str(next(self._writer.next_shard))
        if updated:
            values |= _columns("update", updated)
        return BATCH_STATEMENTS[bool(inserted), bool(updated)], values

    async def _replace_with_outcomes(self, closed: Sequence[tuple[str, bytes, bytes]]) -> None:
        outcomes = outcome_rows(closed)
        # In a commit of its own. Otherwise, another coordinator that starts a transaction with the
        # same xid waits for the deletion, and does not see the outcome.
        await self._run_with_lease(
            "save_outcomes",
            {
                "outcome_xid": text_array([row.xid for row in outcomes]),
                "state": number_array([row.state for row in outcomes]),
                "settled_at": number_array([row.settled_at for row in outcomes]),
                "initiator": text_array([row.initiator for row in outcomes]),
                "participants": text_array([row.participants for row in outcomes]),
                "spec": [row.spec for row in outcomes],
                "progress": [row.progress for row in outcomes],
            },
        )
        await self._delete("prune", {"xids": text_array([xid for xid, _, _ in closed])})

    async def _delete(self, query: str, parameters: dict[str, Any]) -> None:
        """Run a query that returns whether there is a lease."""
        ((has_lease,),) = await self._run_with_lease(query, parameters)
        if not has_lease:
            raise await self._writer.lease_error()

    async def last_batch(self) -> int:
        return self._writer.batch

    async def commit(self, statements: Sequence[Statement], audit: AuditEntry | None = None) -> int:
        if audit is None and len(statements) == 1 and f"{statements[0][0]}_with_lease" in SQL:
            return await self._commit_at_once(*statements[0])
        returned = 0
        async with self._connected_writer(), self._writer.transaction():
            await self._lock_lease()
            for query, parameters in statements:
                returned = len(await self._writer.run(SQL[query], parameters))
            added = await self._add_audit([audit] if audit else [])
        self._audit_chain.confirm(added)
        return returned

    async def _commit_at_once(self, query: str, parameters: dict[str, Any]) -> int:
        """Commit a statement in one round trip.

        All coordinators change the rows of the traffic and of alerts. One that is paused before its
        COMMIT would keep such a row locked, and the batches of the others would wait with them.
        """
        ((has_lease, changed),) = await self._run_with_lease(f"{query}_with_lease", parameters)
        if not has_lease:
            raise await self._writer.lease_error()
        return int(changed)

    async def _run_with_lease(self, query: str, parameters: dict[str, Any]) -> Sequence[Any]:
        """Run a query that checks the lease itself, which takes one round trip."""
        parameters = {"lease_epoch": self._writer.epoch, **parameters}
        async with self._connected_writer():
            return await self._writer.run(SQL[query], parameters)

    @asynccontextmanager
    async def _connected_writer(self) -> AsyncIterator[None]:
        """Reserve the writer for the block, and raise JournalUnavailable for rejected data."""
        async with self._write_lock:
            await self._reconnect_if_lost()
            try:
                yield
            except InvalidRecord as error:
                raise JournalUnavailable(f"PostgreSQL: {error}") from error

    async def _lock_lease(self) -> None:
        """Lock the lease until the end of the commit. Raises OwnershipLost."""
        if not await self._writer.run(SQL["lock_lease"], {"lease_epoch": self._writer.epoch}):
            raise await self._writer.lease_error()

    # ------------------------------------------------------------ reading

    async def load(self, xid: str) -> Transaction | None:
        rows = await self.fetch("load", {"xid": xid})
        if not rows:
            return None
        *row, holder, address = rows[0]
        if holder not in (None, self._writer.epoch):
            raise HeldElsewhere(address or "")
        return decode(*row)

    async def _read_flushed(self, query: str, parameters: dict[str, Any]) -> Sequence[Any]:
        """Read in a flushed commit, which also flushes the lazy records of other coordinators."""
        # Old rows are rarely cached, and batches must not wait while the disk reads them.
        await self.fetch(query, parameters)
        sql = SQL["read_flushed"].replace(b"{query}", SQL[query])
        async with self._connected_writer():
            rows = await self._writer.run(sql, {"lease_epoch": self._writer.epoch, **parameters})
            if not rows:
                raise await self._writer.lease_error()
        return [row for row in rows if row[0] is not None]

    async def _read(self, sql: str, parameters: dict[str, Any], pool: Pool) -> Sequence[Any]:
        return await self._readers[pool].run(sql.encode(), parameters)


def _split_by_size(rows: Sequence[Row]) -> list[Sequence[Row]]:
    """Split a batch into parts of limited size, usually one."""
    parts: list[Sequence[Row]] = []
    start = size = 0
    for index, row in enumerate(rows):
        size += row.size
        if size > _STATEMENT_BYTES_MAX and index > start:
            parts.append(rows[start:index])
            start, size = index, row.size
    if rows:
        parts.append(rows[start:])
    return parts


def _columns(prefix: str, rows: Sequence[Row]) -> dict[str, Value]:
    """Return the parameters for the columns of all records."""
    return {
        f"{prefix}_xid": text_array([row.xid for row in rows]),
        f"{prefix}_version": number_array([row.version for row in rows]),
        f"{prefix}_epoch": number_array([row.epoch for row in rows]),
        f"{prefix}_write_id": number_array([row.write_id for row in rows]),
        f"{prefix}_state": number_array([row.state for row in rows]),
        f"{prefix}_due_at": number_array([row.due_at for row in rows]),
        f"{prefix}_settled_at": number_array([row.settled_at for row in rows]),
        f"{prefix}_cause": text_array([row.cause for row in rows]),
        f"{prefix}_paused": bool_array([row.paused for row in rows]),
        f"{prefix}_scheduled": bool_array([row.scheduled for row in rows]),
        f"{prefix}_progress": ByteaArray([row.progress for row in rows]),
        f"{prefix}_spec": ByteaArray([row.spec for row in rows]),
        f"{prefix}_participants": nested_text_array([row.participants for row in rows]),
    }


def _insert_columns(rows: Sequence[Row]) -> dict[str, Value]:
    """Return the parameters for new transactions."""
    return {
        **_columns("insert", rows),
        "insert_created_at": number_array([row.created_at for row in rows]),
        "insert_name": text_array([row.name for row in rows]),
        "insert_initiator": text_array([row.initiator for row in rows]),
        "insert_labels": nested_text_array([row.labels for row in rows]),
    }
