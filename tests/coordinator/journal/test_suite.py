"""The conformance suite itself: all its tests are collected, and they detect planted bugs."""

from collections.abc import Awaitable, Callable, Sequence
from importlib import import_module
from pkgutil import iter_modules

import pytest
from trypact_coordinator import journal_conformance
from trypact_coordinator.core.errors import OwnershipLost
from trypact_coordinator.core.transaction import Transaction
from trypact_coordinator.journal import open_journal
from trypact_coordinator.journal.postgres import journal as postgres
from trypact_coordinator.journal.postgres.database import SQL
from trypact_coordinator.journal_conformance import takeover
from trypact_coordinator.journal_conformance.fixtures import Opener
from trypact_coordinator.journal_conformance.request_gate import RequestGate
from trypact_coordinator.journal_conformance.takeover import gate  # noqa: F401
from trypact_coordinator.ports import AppendResult, Write

from tests.support.servers import sql

pytestmark = pytest.mark.long


def functions_of(*modules: str) -> set[object]:
    names = (vars(import_module(module)) for module in modules)
    return {each[name] for each in names for name in each if name.startswith("test_")}


def test_command_and_repository_run_every_test_of_the_suite() -> None:
    prefix = f"{journal_conformance.__name__}."
    defined = functions_of(*(m.name for m in iter_modules(journal_conformance.__path__, prefix)))
    files = ("test_one_coordinator", "test_shared_journal", "test_takeover")

    assert functions_of(*(prefix + name for name in journal_conformance.MODULES)) == defined
    assert functions_of(*(f"tests.coordinator.journal.{name}" for name in files)) == defined


@pytest.fixture
def opener(request: pytest.FixtureRequest, postgres_url: str) -> Opener:
    return Opener([postgres_url], request.param)


@pytest.mark.parametrize("server", ["postgres", "mariadb"])
async def test_journal_opens_through_the_proxy_of_the_suite(
    server: str, request: pytest.FixtureRequest
) -> None:
    """Otherwise the tests that need the proxy would be skipped."""
    async with RequestGate(request.getfixturevalue(f"{server}_url")) as proxy:
        journal = open_journal(proxy.url)
        assert (await journal.open("me")).epoch == 1
        await journal.close()


class SlowWorkerJournal(postgres.PostgresJournal):
    """Acknowledges a batch before one of its rows is visible, like a slow server of Citus."""

    invisible = ""

    async def append(self, batch: Sequence[Write]) -> AppendResult:
        result = await super().append(batch)
        SlowWorkerJournal.invisible = batch[-1].record.transaction.xid
        return result

    async def in_flight(self, shard: int, after: str, limit: int) -> Sequence[Transaction]:
        page = await super().in_flight(shard, after, limit)
        return [tx for tx in page if tx.xid != SlowWorkerJournal.invisible]


@pytest.mark.parametrize("opener", [SlowWorkerJournal], indirect=True)
async def test_suite_detects_a_record_that_is_visible_late(open_another: Opener) -> None:
    with pytest.raises(AssertionError, match="missed 1 acknowledged records"):
        await takeover.test_takeover_finds_all_records_when_the_holder_keeps_writing(open_another)


class UnlockedLeaseJournal(postgres.PostgresJournal):
    """Checks its lease before a batch, without a lock that reaches the node of the successor."""

    async def append(self, batch: Sequence[Write]) -> AppendResult:
        if not await self._writer.run_named("lock_lease"):
            raise OwnershipLost
        return await super().append(batch)


@pytest.fixture
def unlocked_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove the lease from the statement of a batch."""
    unchecked = b"lease AS (SELECT %(lease_epoch)s::bigint AS epoch, %(synchronous_commit)s::text)"
    monkeypatch.setitem(SQL, "lease", unchecked)
    statement = postgres._batch_statement("inserted", "updated")
    monkeypatch.setitem(postgres.BATCH_STATEMENTS, (True, True, False), statement)


def delay_takeovers(monkeypatch: pytest.MonkeyPatch, wait: Callable[[], Awaitable[object]]) -> None:
    """Start each takeover only after `wait`, like a slow server."""
    take_over = takeover.Takeover.take_over

    async def delayed(self: takeover.Takeover) -> None:
        await wait()
        await take_over(self)

    monkeypatch.setattr(takeover.Takeover, "take_over", delayed)


@pytest.mark.usefixtures("unlocked_batch")
@pytest.mark.parametrize("opener", [UnlockedLeaseJournal], indirect=True)
@pytest.mark.parametrize(
    ("is_cut", "message"), [(False, "missed 32 acknowledged"), (True, "32 records have appeared")]
)
async def test_suite_detects_a_commit_after_the_end_of_its_lease(
    open_another: Opener,
    gate: RequestGate,  # noqa: F811
    is_cut: bool,
    message: str,
) -> None:
    with pytest.raises(AssertionError, match=message):
        await takeover.take_over_at_each_request(open_another, gate, is_cut=is_cut)


@pytest.mark.soak
@pytest.mark.usefixtures("unlocked_batch")
@pytest.mark.parametrize("opener", [UnlockedLeaseJournal], indirect=True)
@pytest.mark.parametrize("is_cut", [False, True])
async def test_suite_skips_a_race_when_the_takeover_outlasts_the_hold(
    open_another: Opener,
    gate: RequestGate,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
    is_cut: bool,
) -> None:
    monkeypatch.setattr(takeover, "_HOLD_S_MAX", 0)
    monkeypatch.setattr(takeover, "_STAGING_ATTEMPTS", 2)
    delay_takeovers(monkeypatch, lambda: gate._next.released.wait())

    with pytest.raises(pytest.skip.Exception, match="not staged: 2 takeovers"):  # noqa: TID251
        await takeover.take_over_at_each_request(open_another, gate, is_cut=is_cut)


@pytest.mark.soak
@pytest.mark.parametrize("opener", [open_journal], indirect=True)
async def test_suite_skips_a_race_when_the_server_has_ended_the_held_session(
    open_another: Opener,
    gate: RequestGate,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
    postgres_url: str,
) -> None:
    async def end_held_session() -> None:
        holder = "application_name = 'trypact h1-1' AND datname = current_database()"
        end = f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE {holder}"
        sql.execute(postgres_url, end)
        await gate._next.ended.wait()

    monkeypatch.setattr(takeover, "_STAGING_ATTEMPTS", 1)
    delay_takeovers(monkeypatch, end_held_session)

    with pytest.raises(pytest.skip.Exception, match="not staged"):  # noqa: TID251
        await takeover.take_over_at_each_request(open_another, gate, is_cut=False)
