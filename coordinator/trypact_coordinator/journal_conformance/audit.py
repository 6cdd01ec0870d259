"""The audit log and the alerts of every journal."""

from typing import Any

from msgspec.structs import replace

from trypact_coordinator.audit import AuditEntry, AuditQuery
from trypact_coordinator.core.events import PauseCommand
from trypact_coordinator.core.step_result import Record
from trypact_coordinator.journal_conformance.fixtures import Opener
from trypact_coordinator.journal_conformance.sample_transactions import (
    T0,
    after_events,
    created,
    write,
)
from trypact_coordinator.ports import Alert, Instance, Journal, Pruned, Token, Write, WriteStatus
from trypact_coordinator.runtime.access.audit_log import AuditLog

APPLIED, CONFLICT, REJECTED = WriteStatus.APPLIED, WriteStatus.CONFLICT, WriteStatus.REJECTED
END = ((1 << 63) - 1, 0, 0)


class SetClock:
    """A clock that the test sets."""

    def __init__(self, time: int = T0) -> None:
        self.time = time

    def now(self) -> int:
        return self.time


def entry(target: str = "x", at: int = T0, **fields: Any) -> AuditEntry:
    return AuditEntry(at=at, actor="ada", command="pause", target=target, **fields)


def pause(record: Record) -> Record:
    xid = record.transaction.xid
    return after_events(record, PauseCommand("ada", "stocktaking", audit=entry(xid)))


async def targets(journal: Journal, **query: Any) -> list[str]:
    return [row.entry.target for row in await journal.audit.find(AuditQuery(**query), END, 100)]


async def verified(journal: Journal) -> int:
    """Return the number of rows, after checking their hashes."""
    verifier = await AuditLog(journal.audit, SetClock(), 1).verify()
    assert verifier.problems == []
    return verifier.rows


async def test_command_is_written_with_its_audit_entry(journal: Journal) -> None:
    first, second = created("a"), created("b")
    await journal.append([write(first), write(second)])
    batch = [write(pause(first)), write(created("c")), write(pause(second))]

    assert (await journal.append(batch)).statuses == (APPLIED,) * 3
    # A retried batch, after a lost reply, adds no rows.
    assert (await journal.append(batch)).statuses == (APPLIED,) * 3

    rows = await journal.audit.find(AuditQuery(), END, 100)
    assert sorted(row.entry.target for row in rows) == ["a", "b"]
    assert [row.number for row in rows] == [2, 1]
    assert await verified(journal) == 2


async def test_audit_has_no_entry_of_a_command_that_was_not_written(journal: Journal) -> None:
    first = created("x")
    await journal.append([write(first)])
    unaudited = after_events(first, PauseCommand("bob", "an inspection"))
    await journal.append([write(unaudited)])
    invalid = pause(created("y"))
    invalid = replace(invalid, transaction=replace(invalid.transaction, version=1, due_at=None))

    batch = [write(pause(first)), write(invalid), write(created("z"))]

    assert (await journal.append(batch)).statuses == (CONFLICT, REJECTED, APPLIED)
    assert await targets(journal) == []


async def test_changes_of_access_are_written_with_their_audit_entry(journal: Journal) -> None:
    instance = Instance("bank", "bank-1", "127.0.0.1:1", (), T0)
    await journal.objects.save(Token("t1", "ada", ("admin",), b"h", T0, "test"), entry("ada"))
    await journal.objects.save(instance, entry("rotated"))
    await journal.objects.delete(instance, entry("removed"))
    await journal.audit.write(entry("read", reason='nul \0 "é" {},'))

    assert await targets(journal) == ["read", "removed", "rotated", "ada"]
    assert (await journal.objects.all(Token), await journal.objects.all(Instance)) != ([], [])
    assert await verified(journal) == 4


async def test_audit_is_found_by_parts_in_any_letter_case(journal: Journal) -> None:
    for at, actor, target in ((1, "Ada", "Order-17"), (2, "bob", "order_1!%\\"), (3, "adam", "x")):
        await journal.audit.write(AuditEntry(at, actor, "pause", target))

    assert await targets(journal, actor_part="aDA") == ["x", "Order-17"]
    assert await targets(journal, actor_part="da", target_part="oRDER-1") == ["Order-17"]
    for part in ("_", "%", "!", "\\"):
        assert await targets(journal, target_part=part) == ["order_1!%\\"]


async def test_audit_is_found_by_its_fields_and_time(journal: Journal) -> None:
    for at, actor, command, target in (
        (3, "ada", "pause", "x"),
        (1, "bob", "pause", "x"),
        (2, "ada", "skip", "y"),
    ):
        await journal.audit.write(AuditEntry(at, actor, command, target))

    assert await targets(journal) == ["x", "y", "x"]
    assert await targets(journal, actor="ada") == ["x", "y"]
    assert await targets(journal, command="pause", target="x") == ["x", "x"]
    assert await targets(journal, since=2, until=3) == ["y"]
    (newest,) = await journal.audit.find(AuditQuery(), END, 1)
    cursor = (newest.entry.at, newest.chain, newest.number)
    rest = await journal.audit.find(AuditQuery(), cursor, 5)
    assert [row.entry.at for row in rest] == [2, 1]
    assert [await journal.audit.count(AuditQuery(), cursor, limit) for limit in (1, 5)] == [1, 2]


async def test_each_term_has_a_chain_that_continues_the_last_one(open_another: Opener) -> None:
    for _ in range(3):
        journal = open_another()
        await journal.open("me")
        await journal.audit.write(entry())
        await journal.audit.write(entry())
        rows = await verified(journal)
        await journal.close()

    assert rows == 6


async def test_old_audit_rows_are_deleted_and_the_rest_stays_verifiable(
    open_another: Opener,
) -> None:
    for term in range(2):
        journal = open_another()
        await journal.open("me")
        for at in range(3):
            await journal.audit.write(entry(f"{term}.{at}", at=term * 3 + at))
        if term == 0:
            await journal.close()

    assert await journal.audit.prune(0, 9, 10) == Pruned()
    assert await journal.audit.prune(2, 9, 10) == Pruned(2, 0, 1)
    assert await targets(journal, command="pause") == ["1.2", "1.1", "1.0", "0.2"]
    assert await verified(journal) == 5
    assert await journal.audit.prune(6, 3, 11) == Pruned(3, 2, 4)
    assert await verified(journal) == 3
    assert await journal.audit.prune(6, 3, 12) == Pruned(1, 5, 5)
    rows = await journal.audit.find(AuditQuery(), END, 9)
    assert [(row.entry.command, row.entry.target[-12:], row.entry.detail) for row in rows] == [
        ("prune", "000005+00:00", "deleted up to row 2.3"),
        ("prune", "000004+00:00", "deleted up to row 1.3, 2.2"),
        ("prune", "000001+00:00", "deleted up to row 1.2"),
    ]
    # The entries of prunings are deleted only with other rows, or as a full page.
    assert await journal.audit.prune(99, 4, 100) == Pruned()
    assert await journal.audit.prune(99, 3, 100) == Pruned(3, 10, 12)
    assert await verified(journal) == 1
    await journal.close()


async def test_alert_is_changed_only_from_its_expected_state(journal: Journal) -> None:
    opened = Alert("bank.pay", "bank.pay fails", T0)
    notified = replace(opened, notified_at=T0 + 1)

    assert await journal.objects.compare_and_set(None, opened)
    assert not await journal.objects.compare_and_set(None, notified)
    assert not await journal.objects.compare_and_set(notified, None)
    assert await journal.objects.compare_and_set(opened, notified)
    assert not await journal.objects.compare_and_set(opened, notified)
    assert await journal.objects.all(Alert) == [notified]
    assert await journal.objects.compare_and_set(notified, None)
    assert await journal.objects.all(Alert) == []


async def test_repeated_write_of_a_command_adds_no_second_row(journal: Journal) -> None:
    first = created("x")
    await journal.append([write(first)])
    command = Write(pause(first), 1_000_000)
    for _ in range(2):
        assert (await journal.append([command])).statuses == (APPLIED,)

    assert await targets(journal) == ["x"]
