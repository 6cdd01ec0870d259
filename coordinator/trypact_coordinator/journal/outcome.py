"""Outcomes: what the journal keeps of a transaction after its retention.

An outcome prevents the xid, usually a business key, from being executed again. A retry with the
same content returns it, and other content is rejected. It is a transaction without its branches,
labels and timeline, stored in a table of its own.
"""

from collections.abc import Iterable, Sequence

import msgspec
from msgspec.structs import replace

from trypact_coordinator.core.transaction import Transaction, participants_of
from trypact_coordinator.journal.codec import attached_bytes, encode_progress, encode_spec
from trypact_coordinator.journal.row import decode_or_log
from trypact_coordinator.ports import Pruned

# The size of the transactions that are read at a time. Their payloads may be large.
PAGE_BYTES_MAX = 8 * 1024 * 1024


class OutcomeRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The columns of an outcome."""

    xid: str
    state: int
    # The time of the transaction's last event, from which the outcome's retention counts.
    last_event_at: int
    initiator: str
    # Names with spaces between them.
    participants: str
    spec: bytes
    progress: bytes


def outcome_of(tx: Transaction) -> Transaction:
    """Return a closed transaction without everything that its outcome does not need."""
    spec = replace(tx.spec, labels=(), trace_parent="", metadata=())
    tx = replace(tx, spec=spec, former_participants=participants_of(tx))
    return replace(tx, branches=(), ended_calls=(), receipts=(), timeline=(), attachments=())


def within_page_size(closed: Iterable[OutcomeRow]) -> list[OutcomeRow]:
    """Return the first transactions whose attachments one commit can delete without a long wait."""
    page, size = [], 0
    for row in closed:
        page.append(row)
        size += attached_bytes(row.progress)
        if size >= PAGE_BYTES_MAX:
            break
    return page


def outcome_rows(closed: Iterable[OutcomeRow]) -> list[OutcomeRow]:
    """Return the outcomes of closed transactions, whose rows still have their whole blobs.

    An unreadable transaction keeps its blobs. Without an outcome, its xid would become unknown, and
    a retry would execute it again.
    """
    return [_reduced(row) for row in closed]


def _reduced(row: OutcomeRow) -> OutcomeRow:
    tx = decode_or_log(row.xid, row.spec, row.progress, attachments=None)
    if tx is None:
        return row
    outcome = outcome_of(tx)
    spec, progress = encode_spec(outcome), encode_progress(outcome)
    return replace(row, spec=spec, progress=progress)


def pruned_page(times: Sequence[int]) -> Pruned:
    """Return the result of pruning the rows with these times."""
    return Pruned(len(times), min(times, default=0), max(times, default=0))
