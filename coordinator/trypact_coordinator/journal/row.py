"""The columns of a transaction's row.

The columns serve SQL: compare-and-set (version, epoch, write_id), recovery and retention (due_at,
created_at, last_event_at, cause) and filters (name, state, paused, scheduled, labels, participants,
initiator). The two blobs, `spec` and `progress`, are authoritative; `find_inconsistencies` compares
the columns with them.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from typing import Any

import msgspec
from trypact._shared.protocol.limits import XID_BYTES_MAX

from trypact_coordinator.audit import AuditEntry
from trypact_coordinator.core.errors import UnreadableRow, invariant
from trypact_coordinator.core.step_result import Record
from trypact_coordinator.core.transaction import (
    DECISION_OF,
    SETTLED,
    State,
    Transaction,
    participants_of,
)
from trypact_coordinator.journal.codec import (
    decode,
    encode_attachments,
    encode_progress,
    encode_spec,
    has_earlier_format,
)
from trypact_coordinator.journal.stored_causes import stored_causes
from trypact_coordinator.logs import Logger
from trypact_coordinator.ports import AppendResult, DecisionStatus, Write, WriteStatus

log = Logger(__name__)


class Row(msgspec.Struct, frozen=True, gc=False):
    """The columns of a record to write."""

    xid: str
    version: int
    epoch: int
    write_id: int
    state: int
    # None when the transaction is closed.
    due_at: int | None
    # None until settled.
    settled_at: int | None
    # The retention counts from this time. None while the transaction is open.
    last_event_at: int | None
    # None unless the transaction is stuck.
    cause: str | None
    paused: bool
    scheduled: bool
    progress: bytes
    created_at: int
    # The remaining columns are empty unless the record adds branches. `name`, `initiator` and
    # `labels` are written by the first record only.
    spec: bytes | None
    name: str | None
    initiator: str | None
    participants: tuple[str, ...] | None
    labels: tuple[str, ...]
    audit: AuditEntry | None
    # The number and the content of a new row of the table `attachments`.
    attachment: tuple[int, bytes] | None

    @property
    def is_first(self) -> bool:
        """Whether this is the transaction's first record."""
        return self.version == 1

    @property
    def is_valid(self) -> bool:
        """Whether the row satisfies the CHECK constraints, which some databases ignore."""
        return (
            1 <= len(self.xid.encode()) <= XID_BYTES_MAX
            and self.epoch >= 1
            and self.version >= 1
            and (self.due_at is not None or self.state >= State.CONFIRMED)
            and (self.due_at is None or 0 <= self.due_at < 1 << 63)
        )

    @property
    def size(self) -> int:
        """The approximate size of the row in bytes."""
        attached = len(self.attachment[1]) if self.attachment else 0
        return len(self.progress) + len(self.spec or b"") + attached + 200


def row_of(write: Write) -> Row:
    """Return the row of a record. Raises UnicodeError or a msgspec error if it has no encoding."""
    record = write.record
    tx = record.transaction
    adds_branches = record.admits or tx.version == 1
    return Row(
        xid=tx.spec.xid,
        version=tx.version,
        epoch=tx.epoch,
        write_id=write.write_id,
        state=int(tx.state),
        due_at=tx.due_at,
        settled_at=tx.settled_at if tx.settled else None,
        last_event_at=tx.last_event_at if tx.due_at is None else None,
        cause=stored_causes(tx),
        paused=tx.paused,
        scheduled=tx.scheduled,
        progress=encode_progress(tx),
        created_at=tx.created_at,
        spec=encode_spec(tx) if adds_branches else None,
        name=without_nul(tx.spec.name) if adds_branches else None,
        initiator=tx.spec.initiator if adds_branches else None,
        participants=participants_of(tx) if adds_branches else None,
        labels=labels_of(tx) if adds_branches else (),
        audit=record.audit,
        attachment=encode_attachments(tx, record.attaches) if record.attaches else None,
    )


def rows_of(batch: Sequence[Write]) -> list[Row]:
    """Return the rows of a batch, sorted by xid. Records without an encoding are only logged."""
    rows = []
    for write in batch:
        try:
            rows.append(row_of(write))
        except (ValueError, OverflowError) as error:
            log_rejected(write.record.transaction.xid, error)
    rows.sort(key=lambda row: row.xid)
    return rows


def log_rejected(xid: str, error: Exception) -> None:
    """Log that a record is invalid."""
    log.error("record rejected", xid=xid, error=str(error))


def split_rejected(rows: Sequence[Row], error: Exception) -> list[Sequence[Row]]:
    """Return the halves of a rejected statement's rows, to be written separately.

    Repeated splitting isolates the invalid records. A single row is logged, and nothing is
    returned.
    """
    if len(rows) == 1:
        log_rejected(rows[0].xid, error)
        return []
    half = len(rows) // 2
    return [rows[:half], rows[half:]]


def write_statuses(
    rows: Sequence[Row], stored: Iterable[tuple[str, int, int, int]]
) -> dict[str, WriteStatus]:
    """Return the status of each row by xid, from the stored (xid, version, epoch, write id)."""
    found = set(stored)
    return {
        row.xid: WriteStatus.APPLIED
        if (row.xid, row.version, row.epoch, row.write_id) in found
        else WriteStatus.CONFLICT
        for row in rows
    }


def append_result(
    batch: Sequence[Write], statuses: Mapping[str, WriteStatus], database_time: int
) -> AppendResult:
    """Return the result of a batch. Records without a status were rejected."""
    xids = [write.record.transaction.spec.xid for write in batch]
    return AppendResult(
        tuple([statuses.get(xid, WriteStatus.REJECTED) for xid in xids]), database_time
    )


@cache
def decision_status(state: int, is_closed: bool) -> DecisionStatus:
    """Return the status of a stored transaction or outcome, from its columns."""
    return DecisionStatus(DECISION_OF[State(state)], state >= State.CONFIRMED, bool(is_closed))


def labels_of(tx: Transaction) -> tuple[str, ...]:
    """Return a transaction's labels as stored, with each item of a value such as "17,18"."""
    labels = [label_of(key, value) for key, value in tx.spec.labels]
    for key, value in tx.spec.labels:
        if "," in value:
            labels += [label_of(key, item) for item in value.split(",") if item]
    return tuple(dict.fromkeys(labels))


def label_of(key: str, value: str) -> str:
    """Return a label as stored: "key value". Keys contain no space, so this is unambiguous."""
    return without_nul(f"{key} {value}")


def without_nul(text: str) -> str:
    """Replace NUL characters, which PostgreSQL's text columns reject. The blobs keep them."""
    return text.replace("\0", "\N{REPLACEMENT CHARACTER}")


def check_batch(batch: Sequence[Write]) -> None:
    """Raise InvariantViolated if an xid occurs twice in a batch."""
    xids = {write.record.transaction.spec.xid for write in batch}
    invariant(len(xids) == len(batch), "an xid occurs twice in a batch")


def decode_or_log(
    xid: str, spec: bytes, progress: bytes, attachments: Mapping[int, bytes] | None
) -> Transaction | None:
    """Decode a row; log it and return None if it is unreadable."""
    try:
        return decode(xid, spec, progress, attachments)
    except UnreadableRow as error:
        log.error("unreadable row", xid=xid, error=str(error))
        return None


# ---------------------------------------------------------------- verification


class Header(msgspec.Struct, frozen=True):
    """The data that `verify` reads before the rows."""

    schema_version: int
    instances: int
    # Some open transactions whose shard does not exist.
    without_shard: tuple[str, ...] = ()


class StoredRow(msgspec.Struct, frozen=True, array_like=True):
    """A row as `verify` reads it. The fields have the names of the columns."""

    xid: str
    name: str
    initiator: str
    state: int
    version: int
    epoch: int
    due_at: int | None
    created_at: int
    settled_at: int | None
    last_event_at: int | None
    cause: str | None
    paused: bool
    scheduled: bool
    labels: tuple[str, ...]
    participants: tuple[str, ...]
    spec: bytes
    progress: bytes
    # The contents of the transaction's rows in the table `attachments`, by their numbers.
    attachments: Mapping[int, bytes] = {}


COLUMNS = StoredRow.__struct_fields__[:-1]

# SQLite and MySQL have no arrays. `json.dumps` would create an encoder for each row.
labels_text = json.JSONEncoder(ensure_ascii=False).encode


def participants_text(participants: Sequence[str]) -> str:
    """Return the names with a space before and after each, for a database without arrays."""
    return f" {' '.join(participants)} "


def with_text_columns(row: Mapping[str, Any]) -> Mapping[str, Any]:
    """Convert the arrays of a StoredRow's columns to texts. Other rows are returned unchanged."""
    if "labels" not in row:
        return row
    participants = participants_text(row["participants"])
    return {**row, "labels": labels_text(row["labels"]), "participants": participants}


def from_text_columns(row: Sequence[Any]) -> StoredRow:
    """Convert a row of `rows_after` from a database that has neither booleans nor arrays."""
    *head, paused, scheduled, labels, participants, spec, progress = row
    flags = bool(paused), bool(scheduled)
    converted = (*head, *flags, json.loads(labels), participants.split(), spec, progress)
    return msgspec.convert(converted, StoredRow)


def find_inconsistencies(stored: StoredRow) -> list[str]:
    """Return the contradictions between a row's columns and blobs. Raises UnreadableRow."""
    tx = decode(stored.xid, stored.spec, stored.progress, stored.attachments)
    row = row_of(Write(Record(tx, forced=False, admits=True), write_id=0))
    # The conversion of a row sets these two columns.
    unchecked = ("last_event_at", "cause") if has_earlier_format(stored.progress) else ()
    found = [
        f"column {column} is {getattr(stored, column)!r}, but the transaction has {expected!r}"
        for column in COLUMNS
        if column not in ("spec", "progress", *unchecked)
        and getattr(stored, column) != (expected := getattr(row, column))
    ]
    closed = tx.settled and all(branch.state in SETTLED for branch in tx.branches)
    if tx.due_at is None and not closed:
        found.append("it is open, but has no due_at: no coordinator would resume it")
    return found
