"""Writes a batch of records with one SQL statement, which is its own commit.

`sqlite3` releases the interpreter's lock for each statement and waits to acquire it again. While
the event loop is busy that takes 1 ms or more, and the statement itself 0.1 ms. One statement for
each record would spend most of a commit in such waits. One statement for a batch raised the
throughput of 256 clients by 15 %.

The statement inserts into a temporary view, whose triggers check the term and write the rows. The
statements do not run on the event loop instead, because a slow disk or a program that locks the
file would block it. A shorter switch interval of the interpreter gains nothing.
"""

import sqlite3
from collections.abc import Sequence
from functools import lru_cache
from itertools import chain

from trypact_coordinator.core.errors import OwnershipLost
from trypact_coordinator.journal.row import Row, labels_text, participants_text
from trypact_coordinator.journal.sqlite.connection import SQL

# Rows in one statement. Each number of rows is a separate statement, and a connection caches 128
# prepared statements.
ROWS_MAX = 64

_Value = str | bytes | int | None


def create_triggers(connection: sqlite3.Connection) -> None:
    """Create the temporary view and triggers of a connection. Raises sqlite3.Error."""
    for name in (
        "create_batch_view",
        "create_check_term",
        "create_insert_transaction",
        "create_update_transaction",
        "create_delete_transaction",
    ):
        connection.execute(SQL[name])


def append(connection: sqlite3.Connection, epoch: int, rows: Sequence[Row]) -> bool:
    """Write at most ROWS_MAX rows, or none, under an epoch; return whether all were applied.

    Raises OwnershipLost for an old epoch, and sqlite3.Error. Then nothing is written.
    """
    values = chain(_term_values(epoch), *[_row_values(row) for row in rows])
    changes_before = connection.total_changes
    try:
        connection.execute(_statement(len(rows)), tuple(values))
    except sqlite3.IntegrityError as error:
        if error.sqlite_errorcode == sqlite3.SQLITE_CONSTRAINT_TRIGGER:
            raise OwnershipLost from error
        raise
    # The statement changes the term, each row, the labels of each new transaction, and the
    # attachments of the other transactions.
    further = [len(row.labels) if row.is_first else bool(row.attachment) for row in rows]
    expected = 1 + len(rows) + sum(further)
    return connection.total_changes - changes_before == expected


@lru_cache(maxsize=1 + ROWS_MAX)
def _statement(rows: int) -> str:
    """Return the statement for the term's row and a number of records."""
    placeholders = f"({', '.join('?' * len(_term_values(0)))})"
    return SQL["append"].format(rows=", ".join([placeholders] * (1 + rows)))


def _term_values(epoch: int) -> tuple[_Value, ...]:
    return (None, None, epoch, *[None] * 17)


def _row_values(row: Row) -> tuple[_Value, ...]:
    return (
        row.xid,
        row.version,
        row.epoch,
        row.write_id,
        row.state,
        row.due_at,
        row.settled_at,
        row.last_event_at,
        row.cause,
        row.paused,
        row.progress,
        row.spec,
        None if row.participants is None else participants_text(row.participants),
        row.created_at,
        row.name,
        row.initiator,
        labels_text(row.labels),
        row.scheduled,
        *(row.attachment or (None, None)),
    )
