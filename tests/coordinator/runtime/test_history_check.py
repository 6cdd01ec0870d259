"""The comparison of the journal's history with the positions that participants report."""

from contextlib import suppress

import pytest
from msgspec.structs import replace
from trypact_coordinator.core.errors import OwnershipLost
from trypact_coordinator.journal.memory import MemoryJournal
from trypact_coordinator.ports import Instance, Member, Term
from trypact_coordinator.runtime.cluster.history_check import (
    HistoryCheck,
    JournalPosition,
    signed_position,
)
from trypact_coordinator.runtime.settings import RuntimeSettings

from tests.support.shared_store import SharedStore

STARTED = 1_000
TERM = Term("me", 6, "journal", STARTED, batch=100)
INSTANCES = [Instance("bank", name, "127.0.0.1:1", (), 0) for name in ("a", "b")]


class Fixture:
    """A check that waits for two instances; `suspended` has the calls of `suspend_deadlines`."""

    def __init__(self, journal: MemoryJournal) -> None:
        self.suspended: list[int] = []
        self.journal = journal
        self.check = HistoryCheck(RuntimeSettings(), self.suspended.append, journal)
        self.check.start(TERM, "this", INSTANCES)

    async def loss(self, *members: Member) -> str:
        """Return the loss that the next heartbeat records. It must end the term."""
        with pytest.raises(OwnershipLost) as ended:
            await self.check.on_members(members)
        assert ended.value.after_loss
        assert 0 not in self.suspended
        return self.journal.store.loss


@pytest.fixture
async def fixture() -> Fixture:
    journal = MemoryJournal()
    await journal.open("me")
    return Fixture(journal)


async def test_deadlines_are_suspended_until_every_instance_has_reported(fixture: Fixture) -> None:
    fixture.check.on_report("bank", "a", JournalPosition())
    assert fixture.suspended == [STARTED]
    fixture.check.on_report("bank", "b", signed_position("journal", "earlier", 100))
    assert fixture.suspended == [STARTED, 0]


async def test_later_batch_of_another_term_is_a_loss(fixture: Fixture) -> None:
    fixture.check.on_report("bank", "a", signed_position("journal", "earlier", 101))
    fixture.check.on_report("bank", "b", JournalPosition())
    await fixture.check.on_members(())
    assert fixture.suspended == [STARTED]
    loss = await fixture.loss()
    assert "ended with batch 100" in loss
    assert "bank a has received batch 101" in loss


async def test_deadlines_are_suspended_until_a_later_batch_is_checked(fixture: Fixture) -> None:
    """The second report has the position that the reply to the first one contained."""
    fixture.check.on_report("bank", "b", JournalPosition())
    fixture.check.on_report("bank", "a", signed_position("journal", "earlier", 101))
    fixture.check.on_report("bank", "a", signed_position("journal", "this", 102))
    await fixture.check.on_members(())
    fixture.check.on_report("bank", "a", signed_position("journal", "this", 103))
    assert fixture.suspended == [STARTED]
    assert "bank a has received batch 101" in await fixture.loss()


async def test_position_of_a_new_coordinator_does_not_hide_a_lost_one(fixture: Fixture) -> None:
    new = Member(7, "new", "new", "new:7000", 105, 16)
    fixture.check.on_report("bank", "a", signed_position("journal", "earlier", 101))
    fixture.check.on_report("bank", "a", signed_position("journal", "new", 105))
    await fixture.check.on_members([new])
    assert "bank a has received batch 101" in await fixture.loss(new)


async def test_deadlines_are_suspended_until_a_delayed_report_is_checked(fixture: Fixture) -> None:
    new = Member(7, "new", "new", "new:7000", 105, 16)
    fixture.check.on_report("bank", "b", JournalPosition())
    fixture.check.on_report("bank", "a", signed_position("journal", "new", 105))
    await fixture.check.on_members(())
    fixture.check.on_report("bank", "a", signed_position("journal", "earlier", 101))
    await fixture.check.on_members([new])
    assert "bank a has received batch 101" in await fixture.loss(new)


async def test_later_batch_of_a_coordinator_in_a_restored_backup_is_a_loss(
    fixture: Fixture,
) -> None:
    """The backup contains its lease, which has not ended yet."""
    stored = Member(5, "earlier", "other", "other:7000", 100, 16)
    await fixture.check.on_members([stored])
    fixture.check.on_report("bank", "a", signed_position("journal", "earlier", 101))
    await fixture.check.on_members([stored])
    assert "bank a has received batch 101" in await fixture.loss(stored)


async def test_later_batch_is_reported_again_until_it_is_checked(fixture: Fixture) -> None:
    known = signed_position("journal", "earlier", 101)
    assert await fixture.check.exchange_position("bank", "a", known) == known
    await fixture.check.on_members(())
    assert await fixture.check.exchange_position("bank", "a", known) == known
    assert await fixture.loss()


async def test_later_batch_of_a_running_coordinator_is_no_loss(fixture: Fixture) -> None:
    fixture.check.on_report("bank", "b", JournalPosition())
    fixture.check.on_report("bank", "a", signed_position("journal", "new", 101))
    await fixture.check.on_members(())
    await fixture.check.on_members([Member(7, "new", "new", "new:7000", 102, 16)])
    assert fixture.journal.store.loss == ""
    assert fixture.suspended == [STARTED, 0]


@pytest.mark.parametrize("is_restored", [False, True])
async def test_later_batch_of_a_coordinator_that_has_just_stopped_is_a_loss_only_after_a_restore(
    is_restored: bool,
) -> None:
    """In a rolling restart, the old coordinator stops before the new one's first heartbeat."""
    store = SharedStore()
    old, new = MemoryJournal(store), MemoryJournal(store)
    await old.open("old", term_id="old")
    await old.cluster.renew()
    term = await new.open("new", term_id="new")
    check = HistoryCheck(RuntimeSettings(), lambda _: None, new)
    check.start(term, "new", INSTANCES)
    if not is_restored:
        await old.cluster.renew()
    await old.close()

    check.on_report("bank", "a", signed_position(term.incarnation, "old", term.batch + 1))
    with suppress(OwnershipLost):
        for _ in range(2):
            await check.on_members(await new.cluster.renew())

    assert bool(store.loss) is is_restored


@pytest.mark.parametrize(
    ("term_id", "lost_batches", "is_loss"),
    [("brief", 0, False), ("brief", 1, True), ("of a lost epoch 2", 0, True)],
)
async def test_coordinator_that_has_run_between_two_heartbeats_is_known_by_its_id(
    term_id: str, lost_batches: int, is_loss: bool
) -> None:
    store = SharedStore()
    steady, brief = MemoryJournal(store), MemoryJournal(store)
    term = await steady.open("steady", term_id="steady")
    check = HistoryCheck(RuntimeSettings(), lambda _: None, steady)
    check.start(term, "steady", INSTANCES)
    await brief.open("brief", term_id="brief")
    await brief.cluster.renew()
    await brief.close()

    known = signed_position(term.incarnation, term_id, store.batch + lost_batches)
    check.on_report("bank", "a", known)
    with suppress(OwnershipLost):
        for _ in range(2):
            await check.on_members(await steady.cluster.renew())

    assert bool(store.loss) is is_loss
    assert is_loss or (await check.exchange_position("bank", "a", known)).term_id == "steady"


@pytest.mark.parametrize(
    "known",
    [
        signed_position("journal", "this", 107),
        signed_position("another", "earlier", 101),
        replace(signed_position("journal", "earlier", 100), batch=101),
        replace(signed_position("journal", "this", 107), term_id="earlier"),
        replace(signed_position("journal", "earlier", 101), mac=b""),
        signed_position(signed_position("journal", "this", 107).incarnation, "earlier", 101),
    ],
    ids=["own term", "other journal", "other batch", "other term", "no MAC", "public id as key"],
)
async def test_own_term_other_journals_and_forged_positions_are_no_loss(
    fixture: Fixture, known: JournalPosition
) -> None:
    fixture.check.on_report("bank", "a", known)
    for _ in range(2):
        await fixture.check.on_members(())
    assert fixture.journal.store.loss == ""


async def test_running_coordinator_that_has_confirmed_the_history_ends_the_wait(
    fixture: Fixture,
) -> None:
    other = Member(5, "other", "other", "other:7000", 100, 16, is_confirmed=True)
    # It may have stopped before a backup that was restored.
    await fixture.check.on_members([other])
    assert fixture.suspended == [STARTED]
    await fixture.check.on_members([replace(other, heartbeat=101)])
    assert fixture.suspended == [STARTED, 0]
