"""The journal in a PostgreSQL database.

A batch is one statement that checks the lease, inserts new transactions and updates existing ones.
It is its own commit, so a batch costs one round trip and one flush, whatever its number of records.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import Any, TypeVar

import structlog

from trypact_coordinator.audit import AuditEntry, AuditPosition, AuditRow, append_entries
from trypact_coordinator.core.errors import HeldElsewhere, JournalUnavailable
from trypact_coordinator.core.transaction import Transaction
from trypact_coordinator.journal.audit_sql import (
    alert_change,
    audit_parameters,
    entries_to_write,
    log_audit,
)
from trypact_coordinator.journal.codec import decode
from trypact_coordinator.journal.outcome import outcome_rows
from trypact_coordinator.journal.postgres.array_literals import (
    ByteaArray,
    bool_array,
    nested_text_array,
    number_array,
    text_array,
)
from trypact_coordinator.journal.postgres.connection import (
    SQL,
    InvalidRecord,
    ReaderPool,
    WriterConnection,
)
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
from trypact_coordinator.journal.sql_reader import SqlReader, decode_heartbeat, encode_content
from trypact_coordinator.journal.transaction_query import Dialect, IndexHint
from trypact_coordinator.ports import (
    Alert,
    AppendResult,
    Heartbeat,
    Instance,
    Member,
    Term,
    Token,
    Write,
    WriteStatus,
)

# The size of one statement. A larger batch is split.
_STATEMENT_BYTES_MAX = 8 * 1024 * 1024
_UNFLUSHED_BATCHES_MAX = 64

_DIALECT = Dialect(
    parameter="%({})s",
    has_label="labels <> '{{}}' AND labels @> ARRAY[{label}]::text[]",
    has_text="(xid = {text} OR labels <> '{{}}' AND labels && ARRAY("
    "SELECT json_array_elements_text({text_labels}::json)))",
    has_participant="participants @> ARRAY[{participant}]::text[]",
    is_held="shard = ANY (%(held_shards)s::bigint[])",
)
_BY_INDEX = {"newest_first": "created_at DESC, xid DESC"}
# The sum prevents the planner from scanning the index on created_at for a few matching rows.
_BY_SORT = {"newest_first": "created_at + 0 DESC, xid DESC"}
_FIND_VARIANTS = {
    IndexHint.NEWEST: _BY_INDEX,
    IndexHint.STUCK: _BY_INDEX,
    IndexHint.OPEN: _BY_SORT,
    IndexHint.LABEL: _BY_SORT,
    IndexHint.XID: _BY_SORT,
}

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


class PostgresJournal(SqlReader):
    """A Journal in a PostgreSQL database.

    Args:
        url: `postgresql://user:password@host:port/database`, or any other URL that libpq accepts.
        moved: accept a database that was copied from another location.
        exclusive: fail to open while a coordinator uses the journal.
    """

    def __init__(self, url: str, *, moved: bool = False, exclusive: bool = False) -> None:
        super().__init__(load_queries("postgres"), _DIALECT, _FIND_VARIANTS)
        self._url = url
        self._writer = WriterConnection(url, moved=moved, exclusive=exclusive)
        self._readers = ReaderPool(url)
        self._write_lock = asyncio.Lock()
        # Lazy batches since the last flushed commit. Their commits do not wait for the disk, so a
        # crash of the server may lose the latest of them.
        self._unflushed: list[Sequence[Row]] = []
        # The records of the last flushed batch, with their statuses.
        self._last_flushed: tuple[Sequence[Row], dict[str, WriteStatus]] = (), {}
        # The connection was lost, so `_unflushed` must be written again.
        self._must_rewrite = False

    async def open(self, owner: str, address: str = "", term_id: str = "") -> Term:
        """See Journal."""
        term = await self._writer.open(owner, address, term_id)
        self._held_shards = list(term.shards)
        self._unflushed.clear()
        self._last_flushed = (), {}
        self._must_rewrite = False
        self._readers = ReaderPool(self._url)
        return term

    async def close(self) -> None:
        """See Journal."""
        await self._readers.close()
        await self._writer.close()

    # ------------------------------------------------------------ members

    async def renew(self) -> Sequence[Member]:
        """See Journal."""
        number = self._writer.latest_batch + 1
        rows = await self._run_with_lease("renew", {"number": number})
        if not rows:
            raise await self._writer.lease_error()
        members = [Member(*row) for row in rows]
        self._writer.on_heartbeats(number, members)
        return members

    async def read_members(self) -> Sequence[Member]:
        """See Journal."""
        return [Member(*row) for row in await self._read(self._sql["read_members"], {})]

    async def confirm_history(self) -> None:
        """See Journal."""
        await self._run_with_lease("confirm_history", {})

    async def share_loss(self, found: str) -> str:
        """See Journal."""
        rows = await self._run_with_lease("share_loss", {"loss": found})
        return str(rows[0][0]) or found

    async def end_lease(self, member: Member) -> bool:
        """See Journal."""
        parameters = {"member": member.epoch, "heartbeat": member.heartbeat}
        return bool(await self._run_with_lease("end_lease", parameters))

    async def take_over(self, limit: int) -> Sequence[int]:
        """See Journal."""
        await self._run_with_lease("take_over_shards", {"limit": limit})
        held = [shard for (shard,) in await self._run_with_lease("held_shards", {})]
        taken = [shard for shard in held if shard not in self._held_shards]
        self._held_shards += taken
        return taken

    async def delete_empty_shards(self) -> Sequence[int]:
        """See Journal."""
        rows = await self._run_with_lease("delete_empty_shards", {"new": self._writer.new_shards})
        deleted = [shard for (shard,) in rows]
        self._held_shards = [shard for shard in self._held_shards if shard not in deleted]
        return deleted

    # ------------------------------------------------------------ writing

    async def append(self, batch: Sequence[Write]) -> AppendResult:
        """See Journal."""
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
        """See Journal."""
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
        log_audit(added)
        return statuses, time

    async def _add_audit(self, entries: Sequence[AuditEntry]) -> list[AuditRow]:
        """Append entries within the current commit; return their rows."""
        if not entries:
            return []
        chain = self._writer.epoch
        found = await self._writer.run(SQL["audit_last"], {"chain": chain})
        rows = append_entries(entries, chain, AuditPosition(*found[0]) if found else None)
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
        try:
            await self._reconnect_if_lost()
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

    async def prune(self, settled_before: int, limit: int) -> int:
        """See Journal."""
        old = await self._closed_before(settled_before, limit)
        outcomes = outcome_rows(old)
        # In a commit of its own. Otherwise, another coordinator that starts a transaction with the
        # same xid waits for the deletion, and does not see the outcome.
        await self._run_with_lease(
            "save_outcomes",
            {
                "outcome_xid": [row.xid for row in outcomes],
                "settled_at": [row.settled_at for row in outcomes],
                "spec": [row.spec for row in outcomes],
                "progress": [row.progress for row in outcomes],
            },
        )
        return await self._delete("prune", {"xids": [xid for xid, _, _ in old]})

    async def delete_outcomes(self, settled_before: int, limit: int) -> int:
        """See Journal."""
        # Batches do not wait for this search. It is slow while a snapshot is open, because the
        # index keeps the entries of deleted rows.
        old = await self._read(
            self._sql["outcomes_before"], {"before": settled_before, "limit": limit}
        )
        return await self._delete("delete_outcomes", {"xids": [xid for (xid,) in old]})

    async def _delete(self, query: str, parameters: dict[str, Any]) -> int:
        """Run a query that returns whether there is a lease and how many rows it deleted."""
        has_lease, deleted = (await self._run_with_lease(query, parameters))[0]
        if not has_lease:
            raise await self._writer.lease_error()
        return int(deleted)

    async def last_batch(self) -> int:
        """See Journal."""
        return self._writer.batch

    async def accept_loss(self) -> None:
        """See Journal."""
        if not await self._run_with_lease("new_incarnation", {}):
            raise await self._writer.lease_error()

    async def save_instance(self, instance: Instance, audit: AuditEntry | None = None) -> None:
        """See Journal."""
        parameters = {
            "participant": instance.participant,
            "instance": instance.instance,
            "content": encode_content(instance),
        }
        if not await self._run_with_lease("save_instance", parameters, audit):
            raise await self._writer.lease_error()

    async def delete_instance(
        self, participant: str, instance: str, audit: AuditEntry | None = None
    ) -> None:
        """See Journal."""
        parameters = {"participant": participant, "instance": instance}
        if not await self._run_with_lease("delete_instance", parameters, audit):
            raise await self._writer.lease_error()

    @property
    def is_shared(self) -> bool:
        """See Journal."""
        return True

    async def exchange_heartbeats(self, received: Sequence[Heartbeat]) -> Sequence[Heartbeat]:
        """See Journal."""
        parameters = {
            "participants": [each.participant for each in received],
            "instances": [each.instance for each in received],
            "contents": [encode_content(each) for each in received],
        }
        rows = await self._run_with_lease("exchange_heartbeats", parameters)
        return [decode_heartbeat(row[0]) for row in rows]

    async def save_token(self, token: Token, audit: AuditEntry | None = None) -> None:
        """See Journal."""
        parameters = {"id": token.id, "content": encode_content(token)}
        if not await self._run_with_lease("save_token", parameters, audit):
            raise await self._writer.lease_error()

    async def replace_token(self, previous: Token, token: Token) -> None:
        """See Journal."""
        contents = {"previous": encode_content(previous), "content": encode_content(token)}
        await self._run_with_lease("replace_token", {"id": token.id, **contents})

    async def write_audit(self, entry: AuditEntry) -> None:
        """See AuditStorage."""
        async with self._commit_with_lease(entry):
            pass

    async def prune_audit(self, before: int) -> int:
        """See AuditStorage."""
        async with self._commit_with_lease():
            await self._writer.run(SQL["mark_audit_deleted"], {"before": before})
            return len(await self._writer.run(SQL["delete_audit"], {}))

    async def change_alert(self, cause: str, previous: Alert | None, new: Alert | None) -> bool:
        """See AlertStorage."""
        query, parameters = alert_change(cause, previous, new)
        async with self._commit_with_lease():
            return bool(await self._writer.run(SQL[query], parameters))

    async def _run_with_lease(
        self, query: str, parameters: dict[str, Any], audit: AuditEntry | None = None
    ) -> Sequence[Any]:
        """Run a query that checks the lease."""
        parameters = {"lease_epoch": self._writer.epoch, **parameters}
        if audit is not None:
            async with self._commit_with_lease(audit):
                return await self._writer.run(SQL[query], parameters)
        async with self._write_lock:
            await self._reconnect_if_lost()
            with _rejection_is_failure():
                return await self._writer.run(SQL[query], parameters)

    @asynccontextmanager
    async def _commit_with_lease(self, audit: AuditEntry | None = None) -> AsyncIterator[None]:
        """Run the block in one commit that checks the lease, and append an audit entry."""
        async with self._write_lock:
            await self._reconnect_if_lost()
            with _rejection_is_failure():
                async with self._writer.transaction():
                    await self._lock_lease()
                    yield
                    added = await self._add_audit([audit] if audit else [])
            log_audit(added)

    async def _lock_lease(self) -> None:
        """Lock the lease until the end of the commit. Raises OwnershipLost."""
        if not await self._writer.run(SQL["lock_lease"], {"lease_epoch": self._writer.epoch}):
            raise await self._writer.lease_error()

    # ------------------------------------------------------------ reading

    async def load(self, xid: str) -> Transaction | None:
        """See Journal."""
        rows = await self._read(self._sql["load"], {"xid": xid})
        if not rows:
            return None
        *row, holder, address = rows[0]
        if holder not in (None, self._writer.epoch):
            raise HeldElsewhere(address or "")
        return decode(*row)

    async def _read(self, sql: str, parameters: dict[str, Any]) -> Sequence[Any]:
        return await self._readers.run(sql.encode(), parameters)


@contextmanager
def _rejection_is_failure() -> Iterator[None]:
    """Raise JournalUnavailable instead of InvalidRecord."""
    try:
        yield
    except InvalidRecord as error:
        raise JournalUnavailable(f"PostgreSQL: {error}") from error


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
        f"{prefix}_stuck": text_array([row.stuck for row in rows]),
        f"{prefix}_paused": bool_array([row.paused for row in rows]),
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
        "insert_labels": nested_text_array([row.labels for row in rows]),
    }
