"""Copies a journal to another database, with its open transactions.

Both journals are owned meanwhile, so no coordinator can run on them. All rows are written in one
commit, so a failed copy leaves an empty journal, and the command can be repeated.
"""

from contextlib import aclosing
from typing import Any

import msgspec
from msgspec.structs import asdict, astuple
from trypact._shared.security.urls import hide_secrets

from trypact_coordinator.core.errors import InvalidArgument, JournalUnavailable
from trypact_coordinator.journal.location import REPLACED
from trypact_coordinator.journal.maintenance import backend, opened, verify
from trypact_coordinator.journal.named_queries import Session
from trypact_coordinator.journal.outcome import OutcomeRow
from trypact_coordinator.journal.row import COLUMNS, StoredRow
from trypact_coordinator.journal.sql_audit import audit_parameters, audit_row

_PAGE_SIZE = 500
# One row of attachments can have all payloads and results of a transaction.
_ATTACHMENTS_PAGE_SIZE = 20
_LAST_CHAIN = (1 << 63) - 1


class RowCounts(msgspec.Struct, frozen=True):
    """The numbers of rows in a journal."""

    transactions: int
    # Transactions that are not closed.
    open: int
    outcomes: int
    instances: int
    tokens: int
    # Of the audit log.
    audit: int
    alerts: int


async def copy(source: str, target: str, owner: str) -> RowCounts:
    """Copy a journal to an empty database; return the numbers of rows.

    The copy continues the incarnation and the batch numbers, and keeps a loss of history that is
    not accepted yet. Afterwards the source is marked as replaced, so that no coordinator starts
    on it by mistake, or decides from it alone.

    Args:
        source: the URL of the journal.
        target: the URL of the empty database.
        owner: the name of this process, for the errors of others.

    Raises InvalidArgument if the target is not empty, JournalLocked while a coordinator runs on
    either, SchemaMismatch, JournalMoved and JournalUnavailable.
    """
    async with opened(source, owner) as (original, term), opened(target, owner, create=True):
        await _require_consistent(source)
        async with backend(target).session(target) as new:
            if any(astuple(await _count(new))):
                raise InvalidArgument(
                    "TO",
                    f"must be an empty database, but the journal {hide_secrets(target)} is not "
                    "empty",
                )
            await _copy_transactions(source, new)
            # Only now, because the server would end a session that has been idle meanwhile.
            async with backend(source).session(source) as old:
                await _copy_rows(old, new)
                expected = await _count(old)
            await new.write("copy_term", [asdict(term)])
            copied = await _count(new)
            if copied != expected:
                raise JournalUnavailable(f"the copy would have {copied} instead of {expected}")
            if original.cluster:
                # Fails if this process has lost the lock, so that a coordinator may have run.
                await original.cluster.renew()
        await _require_consistent(target)
        await _mark_as_replaced(source, target)
        await original.report_loss(
            f"the journal has lost history: it was replaced by its copy {hide_secrets(target)}"
        )
    return copied


async def _require_consistent(url: str) -> None:
    if count := (await verify(url)).problems_total:
        raise JournalUnavailable(
            f"the journal {hide_secrets(url)} has {count} contradictions; "
            "`trypact journal verify` lists them"
        )


async def _count(session: Session) -> RowCounts:
    return RowCounts(*(await session.fetch("count_rows", {}))[0])


async def _copy_transactions(source: str, new: Session) -> None:
    page: list[dict[str, Any]] = []
    async with aclosing(backend(source).read(source)) as content:
        async for item in content:
            if isinstance(item, StoredRow):
                page.append({name: getattr(item, name) for name in COLUMNS})
            if len(page) == _PAGE_SIZE:
                await new.write("copy_transaction", page)
                page = []
    await new.write("copy_transaction", page)


async def _copy_rows(old: Session, new: Session) -> None:
    """Copy the attachments, the outcomes, the objects and the audit log."""
    last = {"xid": "", "number": 0}
    while rows := await old.fetch("attachments_after", {**last, "limit": _ATTACHMENTS_PAGE_SIZE}):
        copies = [{"xid": xid, "number": number, "content": value} for xid, number, value in rows]
        await new.write("copy_attachment", copies)
        last["xid"], last["number"] = rows[-1][:2]
    after = ""
    while rows := await old.fetch("outcomes_after", {"after": after, "limit": _PAGE_SIZE}):
        await new.write("copy_outcome", [asdict(OutcomeRow(*row)) for row in rows])
        after = rows[-1][0]
    objects = await old.fetch("all_objects", {})
    names = ("kind", "key", "content")
    await new.write("save_object", [dict(zip(names, row, strict=True)) for row in objects])
    page = {"chain": _LAST_CHAIN, "number": 0, "limit": _PAGE_SIZE}
    while rows := await old.fetch("audit_rows_before", page):
        await new.write("add_audit_row", [audit_parameters(audit_row(row)) for row in rows])
        page["chain"], page["number"] = rows[-1][:2]


async def _mark_as_replaced(source: str, target: str) -> None:
    """Save the target's address in the source; see `journal.location`."""
    async with backend(target).session(target) as new, backend(source).session(source) as old:
        address, _ = (await new.fetch("read_location", {}))[0]
        await old.write("save_location", [{"address": address, "identity": REPLACED}])
