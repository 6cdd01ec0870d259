"""Random operations return the same results from the databases and the memory journal."""

import asyncio
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace as with_fields
from trypact_coordinator.core.step_result import Record
from trypact_coordinator.core.transaction import IN_FLIGHT, NO_TIMER, Kind, State, Transaction
from trypact_coordinator.journal import open_journal
from trypact_coordinator.journal.memory import MemoryJournal
from trypact_coordinator.journal_conformance.sample_transactions import (
    T0,
    closed,
    created,
    decided,
    frozen,
    full_transaction,
)
from trypact_coordinator.ports import Instance, Journal, Query, Write

from tests.support.servers.sql import ERRORS, execute

pytestmark = pytest.mark.long

XIDS = st.sampled_from(["a", "B", "a'", "b\\", "c"])
TEXTS = st.sampled_from(["", "x", "é", 'quo"te\\', "nul\0", "{},NULL", "a b", "'; --"])
LABELS = st.lists(st.tuples(st.sampled_from(["k", "l"]), TEXTS), max_size=2).map(tuple)
DUE = st.sampled_from([None, IN_FLIGHT, 1, T0, T0 + 1, NO_TIMER])
SMALL = st.integers(0, 4)

begin = st.builds(
    lambda at, name, labels, epoch: ("begin", at, name or "n", labels, epoch),
    SMALL,
    TEXTS,
    LABELS,
    st.integers(1, 3),
)
# (next state, distance from the stored version, epoch, due time, whether it is forced)
update = st.builds(
    lambda *parts: ("update", *parts),
    st.sampled_from(["decided", "closed", "frozen", "all fields", "same"]),
    st.sampled_from([1, 1, 1, 1, 0, 2, -1]),
    st.integers(0, 3),
    DUE,
    st.booleans(),
)
batch = st.tuples(st.just("append"), st.dictionaries(XIDS, st.one_of(begin, update), min_size=1))
query = st.builds(
    Query,
    state=st.none() | st.sampled_from(State),
    name=st.sampled_from(["", "", "n", "é", "nul\0"]),
    labels=st.lists(st.tuples(st.sampled_from(["k", "l"]), TEXTS), max_size=2).map(tuple),
    participant=st.sampled_from(["", "", "inventory", "warehouse", "ware"]),
    stuck=st.sampled_from([None, None, True, False]),
    paused=st.sampled_from([None, None, True, False]),
    open=st.sampled_from([None, None, True, False]),
    created_before=st.none() | SMALL.map(lambda n: T0 + n),
    created_after=st.none() | SMALL.map(lambda n: T0 + n),
)
operation = st.one_of(
    batch,
    batch,
    batch,
    st.tuples(st.just("repeat")),
    st.tuples(st.just("find"), query, st.integers(1, 3)),
    st.tuples(st.just("due"), st.sampled_from([1, T0, T0 + 9, NO_TIMER]), st.integers(1, 3)),
    st.tuples(st.just("in_flight"), st.integers(1, 3)),
    st.tuples(st.just("prune"), st.integers(T0, T0 + 6), st.integers(1, 2)),
    st.tuples(st.just("load"), XIDS),
    st.tuples(st.just("delete_outcomes"), st.integers(T0, T0 + 6), st.integers(1, 2)),
    st.tuples(st.just("register"), st.sampled_from("pq"), st.sampled_from("12"), SMALL),
    st.tuples(st.just("deregister"), st.sampled_from("pq"), st.sampled_from("12")),
    st.tuples(st.just("reopen")),
)


class JournalPair:
    """A memory journal and a database journal that run the same operations."""

    def __init__(self, database: Journal) -> None:
        self.model = MemoryJournal()
        self.database = database
        self._write_id = 0
        self._latest: list[Write] = []
        self._shards: dict[Journal, tuple[int, ...]] = {}

    async def compare(self, call: Any) -> Any:
        expected = await call(self.model)
        assert await call(self.database) == expected
        return expected

    async def open(self) -> None:
        self._shards = {}
        for journal in (self.model, self.database):
            self._shards[journal] = (await journal.open("me")).shards

    async def close(self) -> None:
        await self.model.close()
        await self.database.close()

    async def run(self, operation: tuple[Any, ...]) -> None:
        match operation:
            case ("append", steps):
                self._latest = [await self._write(xid, step) for xid, step in steps.items()]
                await self._append()
            case ("repeat",):
                await self._append()
            case ("find", wanted, size):
                await self._find(wanted, size)
            case ("due", now, size):
                await self._due(now, size)
            case ("in_flight", size):
                await self.compare(partial(self._in_flight, size))
            case ("prune", before, limit):
                await self.compare(lambda journal: journal.prune(before, limit))
            case ("load", xid):
                await self.compare(lambda journal: journal.load(xid))
            case ("delete_outcomes", before, limit):
                await self.compare(lambda journal: journal.delete_outcomes(before, limit))
            case ("register", participant, name, at):
                row = Instance(participant, name, "e", (("v", (Kind.TCC,)),), at)
                await self.compare(lambda journal: journal.objects.save(row))
            case ("deregister", participant, name):
                row = Instance(participant, name, "", (), 0)
                await self.compare(lambda journal: journal.objects.delete(row))
            case _:
                await self.close()
                await self.open()
        await self.compare(lambda journal: journal.objects.all(Instance))

    async def _append(self) -> None:
        async def statuses(journal: Journal) -> Any:
            return (await journal.append(self._latest)).statuses

        await self.compare(statuses)
        for write in self._latest:
            await self.compare(lambda journal, x=write.record.transaction.xid: journal.load(x))

    async def _write(self, xid: str, step: tuple[Any, ...]) -> Write:
        self._write_id += 1
        if step[0] == "begin":
            _, at, name, labels, epoch = step
            record = created(xid, at=T0 + at, name="n", labels=labels, epoch=epoch)
            tx = record.transaction
            tx = with_fields(tx, spec=with_fields(tx.spec, name=name))
            return Write(Record(tx, forced=True, admits=True), self._write_id)
        _, how, ahead, epoch, due_at, forced = step
        stored = await self.model.load(xid) or created(xid).transaction
        tx = with_fields(
            _next_state(stored, how),
            version=stored.version + ahead,
            epoch=epoch or stored.epoch,
            due_at=due_at,
        )
        return Write(Record(tx, forced=forced, admits=how == "all fields"), self._write_id)

    async def _find(self, wanted: Query, size: int) -> None:
        cursor = ""
        while True:
            page = await self.compare(lambda journal, at=cursor: journal.find(wanted, at, size))
            cursor = page.next_cursor
            if not cursor:
                return

    async def _due(self, now: int, size: int) -> None:
        after = (0, "")
        while page := await self.compare(lambda journal, at=after: journal.due(now, at, size)):
            after = (page[-1].due_at, page[-1].transaction.xid)

    async def _in_flight(self, size: int, journal: Journal) -> dict[str, Transaction]:
        found = {}
        for shard in self._shards[journal]:
            after = ""
            while page := await journal.in_flight(shard, after, size):
                after = page[-1].xid
                found |= {tx.xid: tx for tx in page}
        return found


def _next_state(stored: Transaction, how: str) -> Transaction:
    """Return a next state of the stored transaction, which may be an impossible one."""
    record = Record(stored, forced=True)
    fresh = stored.state is State.TRYING and not stored.frozen and bool(stored.branches)
    if how == "decided" and fresh and stored.version == 1:
        return decided(record).transaction
    if how == "closed" and fresh and stored.version == 1:
        return closed(decided(record)).transaction
    if how == "frozen" and not stored.frozen:
        return frozen(record).transaction
    if how == "all fields":
        whole = full_transaction(stored.xid)
        return with_fields(whole, created_at=stored.created_at, spec=stored.spec)
    return stored


def clear(url: str) -> None:
    """Empty the database before the next example."""
    if url.startswith("sqlite"):
        for suffix in ("", "-wal", "-shm"):
            Path(url.removeprefix("sqlite:///") + suffix).unlink(missing_ok=True)
        return
    # The first example finds no tables.
    with suppress(*ERRORS):
        for table in ("transactions", "objects", "labels"):
            execute(url, f"DELETE FROM {table}")


@pytest.mark.parametrize(
    ("kind", "examples"), [("sqlite", 25), ("postgres", 10), ("mariadb", 10), ("mysql", 10)]
)
def test_database_journal_behaves_like_memory_journal(
    kind: str, examples: int, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    url = f"sqlite:///{tmp_path}/journal.db"
    if kind != "sqlite":
        url = request.getfixturevalue(f"{kind}_url")

    async def run_all(operations: list[tuple[Any, ...]]) -> None:
        pair = JournalPair(open_journal(url))
        await pair.open()
        try:
            for operation in operations:
                await pair.run(operation)
        finally:
            await pair.close()

    @settings(
        max_examples=examples,
        derandomize=True,
        database=None,
        phases=[Phase.generate],
    )
    @given(st.lists(operation, min_size=4, max_size=20))
    def explore(operations: list[tuple[Any, ...]]) -> None:
        clear(url)
        asyncio.run(run_all(operations))

    explore()
