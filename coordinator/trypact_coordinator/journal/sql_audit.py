"""The audit log in a database: the AuditStorage, and functions for writing its rows."""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from msgspec.structs import asdict

from trypact_coordinator.audit import AuditEntry, AuditQuery, AuditRow, plan_pruning
from trypact_coordinator.journal.named_queries import NamedQueries
from trypact_coordinator.journal.outcome import pruned_page
from trypact_coordinator.journal.row import Row
from trypact_coordinator.logs import Logger
from trypact_coordinator.ports import Pruned, WriteStatus

log = Logger(__name__)


class SqlAudit:
    """An AuditStorage in the table `audit`."""

    def __init__(self, database: NamedQueries) -> None:
        self._database = database

    async def write(self, *entries: AuditEntry) -> None:
        await self._database.commit([], *entries)

    async def prune(self, before: int, limit: int, now: int) -> Pruned:
        found = await self._database.fetch("audit_before", {"before": before, "limit": limit})
        expired, entry = plan_pruning([audit_row(row) for row in found], before, limit, now)
        if entry is not None:
            last = {row.chain: row.number for row in sorted(expired, key=lambda row: row.number)}
            deletions = [
                ("delete_audit", {"chain": chain, "number": number, "before": before})
                for chain, number in last.items()
            ]
            allow = ("begin_audit_pruning", {"before": before})
            await self._database.commit([allow, *deletions, ("end_audit_pruning", {})], entry)
        elif len(found) == limit:
            log.warning(
                "expired rows of the audit log are kept",
                why="they follow a row with a later time, which has not expired",
                hash=found[0][-1],
            )
        return pruned_page([row.entry.at for row in expired])

    async def find(
        self, query: AuditQuery, before: tuple[int, int, int], limit: int
    ) -> Sequence[AuditRow]:
        rows = await self._database.fetch("find_audit", _search(query, before, limit))
        return [audit_row(row) for row in rows]

    async def count(self, query: AuditQuery, before: tuple[int, int, int], limit: int) -> int:
        return await self._database.count_rows("find_audit", _search(query, before, limit))

    async def rows_before(self, position: tuple[int, int], limit: int) -> Sequence[AuditRow]:
        chain, number = position
        parameters = {"chain": chain, "number": number, "limit": limit}
        rows = await self._database.fetch("audit_rows_before", parameters)
        return [audit_row(row) for row in rows]


def _search(query: AuditQuery, before: tuple[int, int, int], limit: int) -> dict[str, Any]:
    at, chain, number = before
    page = {"before_at": at, "chain": chain, "number": number, "limit": limit}
    parts = {"actor_part": _like(query.actor_part), "target_part": _like(query.target_part)}
    return asdict(query) | parts | page


def _like(part: str) -> str:
    """Return the pattern for the texts that contain a part; "" without a part."""
    return part and f"%{re.sub('[!%_]', r'!\g<0>', part)}%"


def audit_row(columns: Sequence[Any]) -> AuditRow:
    """Return a row of the table `audit`."""
    chain, number, *entry, previous_hashes, hash_ = columns
    return AuditRow(chain, number, AuditEntry(*entry), previous_hashes, hash_)


def audit_parameters(row: AuditRow) -> dict[str, Any]:
    """Return the parameters of the query `add_audit_row`."""
    position = {"chain": row.chain, "number": row.number}
    hashes = {"previous_hashes": row.previous_hashes, "hash": row.hash}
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
            write id). The entry of a retried write exists already.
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
