"""The contract of `ports.Journal` for several coordinators."""

import asyncio

import pytest
from msgspec.structs import replace

from trypact_coordinator.audit import AuditEntry
from trypact_coordinator.core.errors import HeldElsewhere, OwnershipLost
from trypact_coordinator.journal.memory import MemoryJournal
from trypact_coordinator.journal_conformance.audit import verified
from trypact_coordinator.journal_conformance.contract import store_closed
from trypact_coordinator.journal_conformance.fixtures import Opener
from trypact_coordinator.journal_conformance.sample_transactions import (
    T0,
    backing_off,
    created,
    decided,
    write,
)
from trypact_coordinator.ports import (
    Alert,
    Health,
    Heartbeat,
    Instance,
    Journal,
    Member,
    Query,
    Term,
    Token,
    WriteStatus,
)


class Coordinator:
    """An open journal with its term."""

    def __init__(self, journal: Journal, term: Term) -> None:
        self.journal = journal
        self.term = term
        self.epoch = term.epoch

    async def begin(self, *xids: str) -> None:
        statuses = (await self.journal.append([write(created(xid)) for xid in xids])).statuses
        assert set(statuses) == {WriteStatus.APPLIED}

    async def member(self, epoch: int) -> Member:
        return next(each for each in await self.journal.cluster.renew() if each.epoch == epoch)

    async def in_flight(self, shards: tuple[int, ...]) -> set[str]:
        return {tx.xid for shard in shards for tx in await self.journal.in_flight(shard, "", 99)}


@pytest.fixture
async def coordinators(open_another: Opener) -> list[Coordinator]:
    """Three coordinators: "a", "b" and "c"."""
    journals = [open_another() for _ in "abc"]
    return [
        Coordinator(journal, await journal.open(name, f"{name}:7000"))
        for name, journal in zip("abc", journals, strict=True)
    ]


async def test_coordinators_can_create_a_journal_at_the_same_time(open_another: Opener) -> None:
    journals = [open_another() for _ in range(4)]
    terms = await asyncio.gather(
        *(journal.open(f"c{number}") for number, journal in enumerate(journals))
    )
    assert sorted(term.epoch for term in terms) == [1, 2, 3, 4]
    shards = [shard for term in terms for shard in term.shards]
    assert len(shards) == len(set(shards))


async def test_each_coordinator_drives_its_own_transactions(
    coordinators: list[Coordinator],
) -> None:
    a, b, _ = coordinators
    await a.begin("x", "y")
    assert await a.in_flight(a.term.shards) == {"x", "y"}
    assert await b.in_flight(b.term.shards) == set()
    with pytest.raises(HeldElsewhere) as caught:
        await b.journal.load("x")
    assert caught.value.address == "a:7000"
    await a.journal.append([write(backing_off(created("x"), T0))])
    assert [due.transaction.xid for due in await a.journal.due(T0 + 10**9, (0, ""), 9)] == ["x"]
    assert await b.journal.due(T0 + 10**9, (0, ""), 9) == []


async def test_find_returns_transactions_of_all_coordinators_or_only_held_ones(
    coordinators: list[Coordinator],
) -> None:
    a, b, _ = coordinators
    await a.begin("x")
    await b.begin("y")
    for query, expected in (
        (Query(open=True), {"x", "y"}),
        (Query(open=True, held=True), {"x"}),
        (Query(held=True), {"x"}),
    ):
        page = await a.journal.find(query, "", 9)
        assert {tx.xid for tx in page.transactions} == expected


async def test_xid_of_another_coordinator_is_conflict(coordinators: list[Coordinator]) -> None:
    a, b, _ = coordinators
    await a.begin("x")
    assert (await b.journal.append([write(created("x"))])).statuses == (WriteStatus.CONFLICT,)


async def test_renew_returns_members_with_increasing_heartbeats(
    coordinators: list[Coordinator],
) -> None:
    a, b, _ = coordinators
    members = await a.journal.cluster.renew()
    assert [(each.name, each.address) for each in members] == [
        (name, f"{name}:7000") for name in "abc"
    ]
    assert [each.shards for each in members] == [len(each.term.shards) for each in coordinators]
    before = await b.member(a.epoch)
    await a.journal.cluster.renew()
    after = await b.member(a.epoch)
    assert after.heartbeat > before.heartbeat
    # Higher than the earlier heartbeats of all coordinators.
    assert await a.journal.last_batch() > before.heartbeat


async def test_last_heartbeat_outlasts_the_lease_and_a_restart(
    coordinators: list[Coordinator], open_another: Opener
) -> None:
    a, journal = coordinators[0], open_another()
    brief = Coordinator(journal, await journal.open("brief", term_id="first start"))
    await brief.journal.cluster.renew()
    await brief.begin("x")
    last = await journal.last_batch()
    await journal.close()
    await open_another().open("brief", term_id="second start")
    assert await a.journal.cluster.last_heartbeat("first start") == last > a.term.batch
    assert await a.journal.cluster.last_heartbeat("of a lost history") == 0


async def test_members_show_confirmation_of_the_history(
    coordinators: list[Coordinator],
) -> None:
    a, b, _ = coordinators
    await a.journal.cluster.confirm_history()
    assert [each.is_confirmed for each in await b.journal.cluster.renew()] == [True, False, False]


async def test_loss_ends_all_leases_and_is_shown_until_it_is_accepted(
    coordinators: list[Coordinator], open_another: Opener
) -> None:
    await coordinators[0].journal.report_loss("a batch is missing")

    for each in coordinators:
        with pytest.raises(OwnershipLost):
            await each.journal.cluster.renew()
    again = open_another()
    await again.open("d")
    assert (await again.cluster.read_status()).loss == "a batch is missing"
    await again.accept_loss(AuditEntry(1, "ada", "accept loss"))
    assert (await again.cluster.read_status()).loss == ""


async def test_read_members_returns_the_members_of_renew_without_a_heartbeat(
    coordinators: list[Coordinator],
) -> None:
    a, b, _ = coordinators
    assert await b.journal.cluster.end_lease(await b.member(a.epoch))
    renewed = await b.journal.cluster.renew()
    members = await b.journal.cluster.read_members()
    assert [each.has_lease for each in members] == [False, True, True]
    assert [replace(each, heartbeat=0) for each in members] == [
        replace(each, heartbeat=0) for each in renewed
    ]
    assert await b.journal.cluster.read_members() == members


async def test_coordinator_without_lease_cannot_write(coordinators: list[Coordinator]) -> None:
    a, b, _ = coordinators
    await a.begin("x")
    await store_closed(a.journal, created("old"))
    assert await b.journal.cluster.end_lease(await b.member(a.epoch))
    for operation in (
        a.journal.append([write(decided(created("x")))]),
        a.journal.append([write(created("y"))]),
        a.journal.cluster.renew(),
        a.journal.prune(2 * T0, 1),
        a.journal.objects.delete(Instance("p", "1", "p:1", (), T0)),
        a.journal.objects.compare_and_set(None, Alert("p.do", "it fails", T0)),
        a.journal.audit.write(AuditEntry(T0, "ada", "pause")),
    ):
        with pytest.raises(OwnershipLost):
            await operation
    assert not await a.journal.cluster.take_over(99)
    assert await b.journal.existing_xids(["x", "y"]) == {"x"}


async def test_lease_does_not_end_after_another_heartbeat(coordinators: list[Coordinator]) -> None:
    a, b, _ = coordinators
    seen = await b.member(a.epoch)
    await a.journal.cluster.renew()
    assert not await b.journal.cluster.end_lease(seen)
    await a.begin("x")


async def test_shards_of_ended_lease_are_taken_over_once(coordinators: list[Coordinator]) -> None:
    a, b, c = coordinators
    xids = [f"x{n}" for n in range(40)]
    for xid in xids:
        await a.begin(xid)
    with pytest.raises(HeldElsewhere):
        await b.journal.load("x1")
    assert not await b.journal.cluster.take_over(99)
    await a.journal.close()
    with pytest.raises(HeldElsewhere) as caught:
        await b.journal.load("x1")
    assert caught.value.address == ""
    ended = await b.member(a.epoch)
    assert (ended.has_lease, ended.shards) == (False, len(a.term.shards))

    first = tuple(await b.journal.cluster.take_over(1))
    both = await asyncio.gather(b.journal.cluster.take_over(99), c.journal.cluster.take_over(99))
    await b.journal.cluster.take_over(99)

    assert len(first) == 1
    of_b, of_c = {*first, *both[0]}, set(both[1])
    assert of_b | of_c == set(a.term.shards)
    assert not of_b & of_c
    found = await b.in_flight(tuple(of_b)), await c.in_flight(tuple(of_c))
    assert sorted([*found[0], *found[1]]) == sorted(xids)
    for xid in found[0]:
        assert await b.journal.load(xid) == created(xid).transaction
        assert (await b.journal.append([write(decided(created(xid)))])).statuses == (
            WriteStatus.APPLIED,
        )


async def test_restarted_coordinator_continues_its_shards(
    coordinators: list[Coordinator], open_another: Opener
) -> None:
    a, b, _ = coordinators
    await a.begin("x")
    await b.begin("y")
    again = open_another()
    term = await again.open("a")
    assert set(term.shards) > set(a.term.shards)
    assert await again.load("x") == created("x").transaction
    if not isinstance(a.journal, MemoryJournal):
        with pytest.raises(OwnershipLost, match="same name, 'a'"):
            await a.journal.cluster.renew()
    with pytest.raises(OwnershipLost):
        await a.begin("z")
    with pytest.raises(HeldElsewhere):
        await again.load("y")


async def test_outcomes_are_read_by_every_coordinator(coordinators: list[Coordinator]) -> None:
    a, b, _ = coordinators
    settled_at = (await store_closed(a.journal, created("x"))).transaction.settled_at
    assert settled_at
    assert (await b.journal.prune(settled_at + 1, 9)).count == 1
    outcome = await b.journal.load("x")
    assert outcome is not None
    assert outcome.settled


async def test_each_coordinator_continues_its_own_chain_of_the_audit_log(
    coordinators: list[Coordinator],
) -> None:
    async def write_audit(coordinator: Coordinator) -> None:
        for at in range(5):
            await coordinator.journal.audit.write(AuditEntry(at, "ada", "pause"))

    await asyncio.gather(*map(write_audit, coordinators))

    assert await verified(coordinators[0].journal) == 15


async def test_one_of_several_coordinators_changes_an_alert(
    coordinators: list[Coordinator],
) -> None:
    """A cluster that acknowledges a commit and rolls it back shows that only in some rounds."""
    previous = None
    for at in range(1, 100):
        changed = await asyncio.gather(
            *(
                each.journal.objects.compare_and_set(
                    previous, Alert("bank.pay", "it fails", T0, at, each.epoch)
                )
                for each in coordinators
            )
        )
        assert sum(changed) == 1
        (previous,) = await coordinators[0].journal.objects.all(Alert)


async def test_coordinators_exchange_heartbeats_of_instances(
    coordinators: list[Coordinator],
) -> None:
    a, b, _ = coordinators
    await a.journal.objects.save(Instance("bank", "1", "bank:1", (), T0))
    first = Heartbeat("bank", "1", T0, clock_ahead_us=-3)
    removed = Heartbeat("bank", "removed", T0)

    await a.journal.cluster.exchange_instances([first, removed])
    assert (await b.journal.cluster.exchange_instances([])).heartbeats == [first]
    later = Heartbeat("bank", "1", T0 + 1)
    await b.journal.cluster.exchange_instances([later])
    assert (await a.journal.cluster.exchange_instances([])).heartbeats == [later]


async def test_token_of_another_coordinator_is_not_overwritten(
    coordinators: list[Coordinator],
) -> None:
    a, b, _ = coordinators
    token = Token("t1", "shop", ("initiator",), b"hash", T0, "ada")
    await a.journal.objects.save(token)
    used = replace(token, last_used_at=T0 + 1)
    await b.journal.objects.compare_and_set(token, used)
    assert await a.journal.objects.all(Token) == [used]

    revoked = replace(used, revoked_at=T0 + 2)
    await a.journal.objects.save(revoked)
    await b.journal.objects.compare_and_set(used, replace(used, last_used_at=T0 + 3))

    assert await b.journal.objects.all(Token) == [revoked]


async def test_completed_shards_are_deleted(coordinators: list[Coordinator]) -> None:
    a, b, c = coordinators
    done = await store_closed(a.journal, created("done"))
    await a.begin("open")
    await a.journal.close()
    taken = set(await b.journal.cluster.take_over(99))
    deleted = set(await b.journal.cluster.delete_empty_shards())

    assert len(deleted) == len(a.term.shards) - 1
    assert deleted < taken
    assert await b.in_flight(a.term.shards) == {"open"}
    # A closed transaction without a holder is read by every coordinator.
    assert await c.journal.load("done") == done.transaction
    assert not await c.journal.cluster.delete_empty_shards()


async def test_heartbeat_shows_the_health_to_other_coordinators(
    coordinators: list[Coordinator],
) -> None:
    a, b, _ = coordinators
    assert (await b.member(a.epoch)).health == Health()
    for batches in (1, 2):
        health = Health(can_read=True, batches=batches, unreachable=("stock",), reached=("bank",))
        await a.journal.cluster.renew(health)
        assert (await b.member(a.epoch)).health == health
