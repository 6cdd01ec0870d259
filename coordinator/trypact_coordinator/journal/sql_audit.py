"""The audit log in a database: the AuditStorage, and functions for writing its rows."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from operator import itemgetter
from typing import Any

import structlog
from msgspec.structs import asdict

from trypact_coordinator.audit import AuditEntry, AuditPosition, AuditQuery, AuditRow
from trypact_coordinator.journal.named_queries import NamedQueries
from trypact_coordinator.journal.outcome import pruned_page
from trypact_coordinator.journal.row import Row
from trypact_coordinator.ports import Pruned, WriteStatus

log = structlog.get_logger(__name__)


class SqlAudit:
    """An AuditStorage in the tables `audit` and `audit_deleted`."""

    def __init__(self, database: NamedQueries) -> None:
        self._database = database

    async def write(self, entry: AuditEntry) -> None:
        await self._database.commit([], entry)

    async def prune(self, before: int, limit: int) -> Pruned:
        old = await self._database.fetch("audit_before", {"before": before, "limit": limit})
        last = {row[1]: AuditPosition(*row[1:]) for row in sorted(old, key=itemgetter(1, 2))}
        queries = ("mark_audit_deleted", "delete_audit")
        if statements := [(query, asdict(row)) for row in last.values() for query in queries]:
            await self._database.commit(statements)
        return pruned_page([row[0] for row in old])

    async def find(
        self, query: AuditQuery, before: tuple[int, int, int], limit: int
    ) -> Sequence[AuditRow]:
        at, chain, number = before
        cursor = {"before_at": at, "chain": chain, "number": number, "limit": limit}
        rows = await self._database.fetch("find_audit", {**asdict(query), **cursor})
        return [audit_row(row) for row in rows]

    async def rows_before(self, position: tuple[int, int], limit: int) -> Sequence[AuditRow]:
        chain, number = position
        parameters = {"chain": chain, "number": number, "limit": limit}
        rows = await self._database.fetch("audit_rows_before", parameters)
        return [audit_row(row) for row in rows]

    async def last_deleted(self) -> Sequence[AuditPosition]:
        return [AuditPosition(*row) for row in await self._database.fetch("audit_deleted", {})]


def audit_row(columns: Sequence[Any]) -> AuditRow:
    """Return a row of the table `audit`."""
    chain, number, *entry, previous_hash, hash_ = columns
    return AuditRow(chain, number, AuditEntry(*entry), previous_hash, hash_)


def audit_parameters(row: AuditRow) -> dict[str, Any]:
    """Return the parameters of the query `add_audit_row`."""
    position = {"chain": row.chain, "number": row.number}
    hashes = {"previous_hash": row.previous_hash, "hash": row.hash}
    return {**position, **asdict(row.entry), **hashes}


def entries_to_write(
    rows: Iterable[Row],
    statuses: Mapping[str, WriteStatus],
    stored_before: Collection[tuple[str, int, int, int]],
) -> list[AuditEntry]:
    """Return the audit entries of the records that this commit applies.

    Args:
        rows: the records with an entry.
        statuses: their results, by xid.
        stored_before: the writes that were stored before this commit, as (xid, version, epoch,
            write id). The entry of a repeated write exists already.
    """
    return [
        row.audit
        for row in rows
        if row.audit is not None
        and statuses.get(row.xid) is WriteStatus.APPLIED
        and (row.xid, row.version, row.epoch, row.write_id) not in stored_before
    ]


def log_audit(rows: Iterable[AuditRow]) -> None:
    """Log the written rows. Their hashes prove later that the journal's rows are unchanged."""
    for row in rows:
        entry = row.entry
        log.info(
            "audit",
            row=row.name,
            actor=entry.actor,
            command=entry.command,
            target=entry.target,
            result=entry.result,
            hash=row.hash,
        )
