"""Writes the audit log of an SQLite journal."""

import sqlite3
from collections.abc import Sequence

from trypact_coordinator.audit import RECENT_ROWS, AuditChain, AuditEntry, AuditRow
from trypact_coordinator.journal.sql_audit import audit_parameters
from trypact_coordinator.journal.sqlite.connection import SQL


def add_audit(
    connection: sqlite3.Connection, chain: AuditChain, epoch: int, entries: Sequence[AuditEntry]
) -> list[AuditRow]:
    """Append entries within the current commit; return their rows."""
    if not entries:
        return []
    found = connection.execute(SQL["audit_recent"], {"chain": epoch, "limit": RECENT_ROWS})
    rows = chain.next_rows(entries, epoch, found.fetchall())
    connection.executemany(SQL["add_audit_row"], [audit_parameters(row) for row in rows])
    return rows
