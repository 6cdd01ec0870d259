"""Rewrites the rows that an earlier release has stored; `earlier_formats` has their formats.

The objects are few, and are converted in the commit that records the migration. Transactions and
outcomes can be millions, and the coordinators must not stay stopped for that long. These rows are
therefore converted afterwards, in pages: first by `trypact journal migrate`, and then by a running
coordinator. The codec converts a row that it reads meanwhile, so no answer depends on the progress.

An object for each table has the last converted xid, and is written in the commit of its page. So a
kill loses no progress, and a copy or a backup of the journal continues where it was made.
"""

import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from itertools import batched
from typing import Any

from msgspec.structs import replace

from trypact_coordinator.journal import earlier_formats
from trypact_coordinator.journal.attachments import Fetch
from trypact_coordinator.journal.codec import (
    PROGRESS_FORMAT,
    encode_progress,
    encode_spec,
    has_earlier_format,
    reencode_progress,
)
from trypact_coordinator.journal.named_queries import Statement
from trypact_coordinator.journal.outcome import outcome_of
from trypact_coordinator.journal.row import decode_or_log
from trypact_coordinator.journal.schema import MigrationResult, Upgrade
from trypact_coordinator.journal.stored_causes import stored_causes

# Converting a page takes about 10 ms of a coordinator's event loop.
_PAGE_SIZE = 100
# A statement stays far below MySQL's `max_allowed_packet`.
_STATEMENT_BYTES_MAX = 1024 * 1024
# The time for which `trypact journal migrate` converts rows, and so prolongs a stop.
_COMMAND_SECONDS = 1.0
_CURSOR_KIND = "converting"
_TABLES = ("transactions", "outcomes")


def has_earlier_formats(upgrade: Upgrade) -> bool:
    """Whether the commit that records an upgrade must run `first_statements`."""
    return 0 < upgrade.version_before <= earlier_formats.LAST_SCHEMA_VERSION


def first_statements(
    upgrade: Upgrade, all_objects: Sequence[Any], last_attachments: Sequence[Any]
) -> Iterator[Statement]:
    """Yield the statements that begin the conversion, from the rows of two queries."""
    yield from earlier_formats.object_changes(upgrade.version_before, all_objects)
    yield from earlier_formats.leftover_attachments(last_attachments)
    for table in _TABLES:
        yield _save_cursor(table, "")


class RowConverter:
    """Converts transactions and outcomes. Coordinators and other converters may run meanwhile.

    Args:
        fetch: runs a named query.
        commit: runs statements in one commit.
        binds_lists: whether a statement takes a list for each column, instead of one row.
    """

    def __init__(
        self,
        fetch: Fetch,
        commit: Callable[[Sequence[Statement]], Awaitable[object]],
        *,
        binds_lists: bool,
    ) -> None:
        self._fetch = fetch
        self._commit = commit
        self._binds_lists = binds_lists
        self._converted_rows = 0

    async def convert_after(self, migration: MigrationResult) -> MigrationResult:
        """Convert rows for a limited time, and add the progress to the result of a migration."""
        stop_at = time.monotonic() + _COMMAND_SECONDS
        while (may_have_more := await self.convert_page()) and time.monotonic() < stop_at:
            pass
        return replace(migration, converted_rows=self._converted_rows, is_converting=may_have_more)

    async def convert_page(self) -> bool:
        """Convert the next page; return False if the conversion has ended, or was never needed."""
        for table in _TABLES:
            cursor = {"kind": _CURSOR_KIND, "key": table}
            if found := await self._fetch("object", cursor):
                break
        else:
            return False
        page = {"after": found[0][0].decode(), "format": PROGRESS_FORMAT, "limit": _PAGE_SIZE}
        rows = await self._fetch(f"{table}_to_convert", page)
        convert = _converted_transaction if table == "transactions" else _converted_outcome
        new = [each for row in rows if row[-1] is not None and (each := convert(*row))]
        is_last = len(rows) < _PAGE_SIZE
        advance = ("delete_object", cursor) if is_last else _save_cursor(table, rows[-1][0])
        await self._commit([*((f"convert_{table}", each) for each in self._bound(new)), advance])
        self._converted_rows += len(new)
        return not (is_last and table == _TABLES[-1])

    def _bound(self, rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Return the parameters of each statement that writes a part of these rows."""
        if not (rows and self._binds_lists):
            return rows
        largest = max(len(row["progress"]) for row in rows)
        parts = batched(rows, _STATEMENT_BYTES_MAX // (largest + 1) + 1, strict=False)
        return [{name: [row[name] for row in part] for name in part[0]} for part in parts]


def _save_cursor(table: str, after: str) -> Statement:
    return "save_object", {"kind": _CURSOR_KIND, "key": table, "content": after.encode()}


def _converted_transaction(
    xid: str, version: int, cause: str | None, settled_at: int | None, spec: bytes, progress: bytes
) -> dict[str, Any] | None:
    """Return the new columns of a row, which keeps its version. `settled_at` is None if it is open.

    A damaged row keeps its blobs, and gets the time by which it is pruned.
    """
    last_event_at = settled_at
    if tx := decode_or_log(xid, spec, progress, attachments=None):
        if not has_earlier_format(progress):
            return None
        progress = reencode_progress(tx, progress)
        cause = stored_causes(tx)
        last_event_at = tx.last_event_at if tx.due_at is None else None
    columns = {"progress": progress, "cause": cause, "last_event_at": last_event_at}
    return {"xid": xid, "version": version, **columns}


def _converted_outcome(xid: str, at: int, spec: bytes, progress: bytes) -> dict[str, Any] | None:
    tx = decode_or_log(xid, spec, progress, attachments=None)
    if tx is None:
        return None
    # A transaction that was pruned while it was unreadable still has its whole blobs.
    outcome = outcome_of(tx)
    blobs = {"spec": encode_spec(outcome), "progress": encode_progress(outcome)}
    return {"xid": xid, "last_event_at": at, **blobs}
