"""The check of the fences after a start, with rows that the test writes, on virtual time."""

import asyncio
import inspect
import itertools
import random
from collections.abc import Awaitable, Callable

import pytest
from msgspec.structs import replace
from trypact_coordinator.core.events import Answer, DatabaseChosen, Ok, Pending, Refused, Unknown
from trypact_coordinator.core.policy import SECOND, Policy
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import (
    BranchSpec,
    Doubt,
    Failure,
    FenceStatus,
    Kind,
    Operation,
    Spec,
    State,
    Transaction,
    fence_of,
)
from trypact_coordinator.ports import FencePage, FenceQuery, FenceRow, Instance, UnreadFences
from trypact_coordinator.runtime.jobs import Stage
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.runtime.transactions.wait_conditions import WaitUntil
from trypact_coordinator.server.explain.explanation import explain
from trypact_coordinator.testing.crashable_coordinator import CrashableCoordinator, CrashableJournal

from tests.support.shared_store import SharedStore
from tests.support.virtual_loop import StandaloneLoop

pytestmark = pytest.mark.usefixtures("silent_log")

T0 = 1_800_000_000_000_000
F = FenceStatus
# The longest pause of a transaction and of an unread fence, with the Cancel that follows.
REACTION_S = 45
HEARTBEAT_TIMEOUT_S = RuntimeSettings().heartbeat_timeout_ms / 1000
SETTINGS = RuntimeSettings(clean_fences_every_ms=0, reconcile_every_ms=1 << 40)
DOWN = Unknown("connection refused", Failure.UNREACHABLE)
# A branch belongs to the participant with its id.
A, B = BranchSpec("a", Kind.SAGA, "a.do"), BranchSpec("b", Kind.SAGA, "b.do")


class Site:
    """Coordinators on one journal, and the participants "a", "b" and "c"."""

    def __init__(self, loop: StandaloneLoop) -> None:
        self.loop = loop
        self.store = SharedStore(lambda: T0 + loop.now_us)
        self.processes: list[CrashableCoordinator] = []
        self._names = (f"c{number}" for number in itertools.count())
        # By the name of the fence.
        self.rows: dict[str, list[FenceRow]] = {}
        self.errors: dict[str, Unknown] = {}
        self.databases: tuple[str, ...] = ()
        self.clock_ahead_us = self.cleaned_until = 0
        # A page has one row, and takes this long.
        self.page_s = 0.0
        self.pages = 0
        # By branch id; the default is OK.
        self.answers: dict[str, Answer] = {}
        self.calls: list[str] = []
        for name in "abc":
            # The last heartbeat lies in the future, so that the instance never lapses.
            self.store.put(Instance(name, "1", name, (("do", tuple(Kind)),), 2 * T0))

    async def start(self) -> None:
        process = CrashableCoordinator(
            next(self._names),
            self.loop,
            CrashableJournal(self.store),
            dict.fromkeys("abc", self._answer),
            Policy(),
            SETTINGS,
            lambda line: None,
            fence_handlers=dict.fromkeys("abc", self._inspect),
        )
        self.processes.append(process)
        assert await process.start()
        self.coordinator = process.coordinator

    async def restart(self, after_s: float = 100) -> None:
        """Kill all coordinators, whose leases remain, and start one after a time."""
        for process in self.processes:
            process.crash("with its machine")
            await process.coordinator.jobs.stop(Stage.LEASE)
        await asyncio.sleep(after_s)
        self.calls.clear()
        await self.start()

    async def begin(self, xid: str, *branches: BranchSpec, timeout_s: int = 60) -> None:
        """Begin an interactive transaction, which its initiator abandons."""
        initiators = self.coordinator.initiators
        await initiators.begin(Spec(xid, "n", timeout_s * 1000, b"1", interactive=True))
        for branch in branches:
            await initiators.try_branch(xid, None, branch)

    async def execute(self, xid: str, *branches: BranchSpec, timeout_s: int = 60) -> None:
        spec = Spec(xid, "n", timeout_s * 1000, b"1")
        await self.coordinator.initiators.execute(spec, branches, WaitUntil.BEGUN)
        await asyncio.sleep(1)

    def write(self, fence: str, xid: str, status: FenceStatus, branch_id: str = "") -> None:
        name, at = fence[0], self.store.now_us() + self.clock_ahead_us
        row = FenceRow(xid, branch_id or name, f"{name}.do", Kind.SAGA, status, at)
        self.rows[fence] = [*(r for r in self.rows.get(fence, ()) if r.xid != xid), row]

    async def after(self, seconds: float, xid: str = "x") -> Transaction:
        await asyncio.sleep(seconds)
        return self.store.transactions[xid][0]

    async def loss(self) -> str:
        await asyncio.sleep(10)
        return self.store.loss

    @property
    def unread(self) -> list[str]:
        return sorted(self.store.objects[UnreadFences]["fences"].fences)

    async def _answer(self, call: Call) -> Answer:
        if self.databases and not call.database:
            return DatabaseChosen(self.databases[-1])
        self.calls.append(f"{call.operation.name} {call.branch_id}")
        answer = self.answers.get(call.branch_id, Ok())
        if call.operation is not Operation.TRY:
            return Ok()
        status = {Ok: F.TRIED, Pending: F.TRY_PENDING, Refused: F.REFUSED}.get(type(answer))
        if status and not call.is_replay:
            self.write(fence_of(call.branch_id, call.database), call.xid, status)
        return answer

    async def _inspect(self, query: FenceQuery) -> FencePage | Unknown:
        name = fence_of(query.participant, query.database)
        now, rows = self.store.now_us() + self.clock_ahead_us, self.rows.get(name, ())
        if name in self.errors:
            return self.errors[name]
        if self.databases and not query.database:
            return FencePage((), 0, databases=self.databases)
        if query.branches:
            named = tuple(row for row in rows if (row.xid, row.branch_id) in query.branches)
            return FencePage(named, now, self.cleaned_until)
        self.pages += 1
        await asyncio.sleep(self.page_s)
        index = int(query.cursor or 0)
        page = tuple(
            row for row in rows[index : index + 1] if row.changed_at >= query.changed_since
        )
        return FencePage(page, now, next_cursor=str(index + 1) if rows[index + 1 :] else "")


def on_virtual_time(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    async def run(site: Site, **parameters: object) -> None:
        await site.start()
        await test(site, **parameters)
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()

    def wrapper(**parameters: object) -> None:
        with asyncio.Runner(loop_factory=lambda: StandaloneLoop(random.Random(1))) as runner:
            runner.run(run(Site(runner.get_loop()), **parameters))

    signature = inspect.signature(test)
    wrapper.__signature__ = signature.replace(parameters=list(signature.parameters.values())[1:])
    return wrapper


# ---------------------------------------------------------------- detection


@pytest.mark.parametrize(
    ("xid", "branch_id", "status", "lacking"),
    [
        ("later", "a", F.TRIED, "this transaction"),
        ("open", "added", F.TRIED, "this branch"),
        ("decided", "added", F.DELIVERED, "this branch"),
        ("open", "a", F.CONFIRMED, "its decision"),
        ("open", "a", F.CANCEL_PENDING, "its decision"),
        ("pivot", "c", F.TRIED, "its decision"),
        ("pivot", "b", F.TRIED, "the call of this pivot"),
        ("pivot", "a", F.TRY_PENDING, None),
        ("open", "a", F.REFUSED, None),
        ("decided", "a", F.CONFIRMED, None),
    ],
)
@on_virtual_time
async def test_check_reports_a_row_whose_record_the_journal_lacks(
    site: Site, xid: str, branch_id: str, status: FenceStatus, lacking: str | None
) -> None:
    await site.execute("decided", A)
    await site.begin("open", A)
    site.answers["a"] = DOWN
    pivot = replace(B, pivot=True, after=("a",))
    await site.execute("pivot", A, pivot, BranchSpec("c", Kind.SAGA, "c.do", after=("b",)))
    site.write("a" if branch_id == "added" else branch_id, xid, status, branch_id)

    await site.restart()

    found = f"{status.name} branch {branch_id} of {xid}, but the journal lacks {lacking}"
    assert (await site.loss()).endswith(found) if lacking else not await site.loss()
    assert not (lacking and site.calls)


@pytest.mark.parametrize("ahead_s", [-3_600, 0, 3_600])
@pytest.mark.parametrize("is_lost", [False, True])
@on_virtual_time
async def test_check_reads_only_the_rows_since_the_newest_transaction_on_any_clock(
    site: Site, ahead_s: int, is_lost: bool
) -> None:
    site.clock_ahead_us = ahead_s * SECOND
    site.write("a", "of the copied database", F.CONFIRMED)
    await asyncio.sleep(1)
    await site.execute("x", A)
    if is_lost:
        site.write("a", "later", F.TRIED)

    await site.restart()

    assert bool(await site.loss()) == is_lost


@on_virtual_time
async def test_rows_from_before_a_fence_was_accepted_show_no_loss(site: Site) -> None:
    await site.execute("x", A)
    site.write("a", "of the copied database", F.CONFIRMED)
    site.cleaned_until = site.store.now_us() + SECOND
    await site.restart()
    assert (await site.loss(), site.unread) == ("", [])


@on_virtual_time
async def test_empty_journal_is_not_checked(site: Site) -> None:
    site.write("a", "of the copied database", F.CONFIRMED)
    await site.restart()
    assert (await site.loss(), site.pages) == ("", 0)


@on_virtual_time
async def test_unread_fence_is_read_after_new_transactions_and_further_starts(site: Site) -> None:
    await site.execute("x", A)
    site.write("a", "later", F.TRIED)
    site.errors["a"] = DOWN
    await site.restart()
    await site.execute("new", B)
    assert (await site.after(0, "new")).state is State.CONFIRMED

    await site.restart()
    await site.start()
    assert (await site.loss(), site.unread) == ("", ["a"])
    site.errors.clear()

    assert "of later" in await site.loss()


@on_virtual_time
async def test_recorded_loss_is_not_reported_again_but_the_next_one_is(site: Site) -> None:
    await site.execute("x", A)
    site.write("a", "first", F.TRIED)
    await site.restart()
    assert "of first" in await site.loss()
    site.store.loss = ""

    for _ in range(2):
        await site.restart()
        assert await site.loss() == ""
    site.write("a", "second", F.TRIED)
    await site.restart()

    assert "of second" in await site.loss()


@on_virtual_time
async def test_start_beside_a_running_coordinator_reads_no_fence(site: Site) -> None:
    await site.execute("x", A)
    await site.start()
    await asyncio.sleep(2 * HEARTBEAT_TIMEOUT_S)
    assert (site.pages, site.unread) == (0, [])


@on_virtual_time
async def test_recent_lease_in_a_backup_does_not_count_as_a_running_coordinator(site: Site) -> None:
    await site.execute("x", A)
    site.write("a", "later", F.TRIED)
    await site.restart(after_s=0)
    assert "of later" in await site.loss()


@on_virtual_time
async def test_coordinators_that_start_together_read_each_fence_once(site: Site) -> None:
    await site.execute("x", A)
    await site.restart()
    await site.start()
    await asyncio.sleep(2 * HEARTBEAT_TIMEOUT_S)
    assert (site.pages, site.unread) == (3, [])


# ---------------------------------------------------------------- waiting transactions


@pytest.mark.parametrize("databases", [(), ("healthy", "down")])
@on_virtual_time
async def test_deadline_waits_until_a_fence_of_its_transaction_answers(
    site: Site, databases: tuple[str, ...]
) -> None:
    site.databases = databases
    await site.begin("x", A, B)
    site.errors = {fence_of(name, "down" if databases else ""): DOWN for name in "ab"}
    await site.restart()

    tx = await site.after(200)
    assert (tx.state, site.unread) == (State.TRYING, sorted(site.errors))
    assert "one of its participants has shown its fence" in explain(tx, site.store.now_us())
    # Many such transactions would otherwise leave no room for new ones.
    assert not all([await site.after(1) and len(site.coordinator) for _ in range(10)])
    del site.errors[min(site.errors)]

    assert not (await site.after(HEARTBEAT_TIMEOUT_S - 1)).decided
    assert (await site.after(REACTION_S)).state is State.CANCELLED


@on_virtual_time
async def test_failed_calls_cancel_no_transaction_until_its_fence_answers(site: Site) -> None:
    site.answers["a"], site.errors["a"] = Pending(), DOWN
    await site.execute("x", replace(A, attempts_max=2), timeout_s=600)
    site.answers["a"] = DOWN
    await site.restart(after_s=0)

    assert not (await site.after(60)).decided
    assert site.calls.count("TRY a") > 2
    site.errors.clear()

    assert (await site.after(REACTION_S)).state is State.CANCELLED


@on_virtual_time
async def test_new_transaction_is_cancelled_in_time_while_its_fence_is_unread(site: Site) -> None:
    await site.execute("old", A)
    site.errors["a"] = DOWN
    await site.restart()
    await site.begin("x", A, timeout_s=1)
    assert (await site.after(2)).state is State.CANCELLED


@pytest.mark.parametrize("failure", [Failure.NO_HANDLER, Failure.INVALID_ANSWER])
@on_virtual_time
async def test_participant_without_inspect_has_answered(site: Site, failure: Failure) -> None:
    await site.begin("x", A)
    site.errors["a"] = Unknown("it does not serve Inspect", failure)
    await site.restart()
    assert (await site.after(2 * HEARTBEAT_TIMEOUT_S)).state is State.CANCELLED


@on_virtual_time
async def test_saga_step_waits_for_the_loss_that_another_participant_shows(site: Site) -> None:
    await site.begin("x", A)
    site.write("c", "later", F.TRIED)
    site.errors["c"] = DOWN
    await site.restart()
    await asyncio.sleep(HEARTBEAT_TIMEOUT_S - 5)
    site.errors.clear()

    assert await site.loss()
    assert "CANCEL a" not in site.calls


@on_virtual_time
async def test_transaction_waits_for_a_large_fence_while_its_pages_arrive(site: Site) -> None:
    for number in range(20):
        site.write("b", f"old-{number}", F.CONFIRMED)
    await asyncio.sleep(1)
    await site.begin("x", A, B)
    site.write("b", "x", F.CONFIRMED)
    site.page_s = 2
    await site.restart()

    assert not (await site.after(60)).decided
    assert "lacks its decision" in site.store.loss


# ---------------------------------------------------------------- pending Tries after a loss


@pytest.mark.parametrize("has_follower", [False, True])
@pytest.mark.parametrize(
    ("downtime_s", "poll", "state", "doubt"),
    [
        (10, Ok(), State.CONFIRMED, None),
        (10, Pending(), State.TRYING, None),
        (10, Refused("expired"), State.CANCELLED, None),
        (10, DOWN, State.TRYING, Doubt.NO_CANCEL_DUE),
        (1_000, Ok(), State.TRYING, Doubt.NO_EVIDENCE),
        (1_000, Pending(), State.CANCELLED, None),
        (1_000, DOWN, State.TRYING, Doubt.NO_CANCEL_DUE),
    ],
)
@on_virtual_time
async def test_pending_try_proves_nothing_after_a_loss_until_it_is_polled(
    site: Site, downtime_s: int, poll: Answer, state: State, doubt: Doubt, has_follower: bool
) -> None:
    """The fences are from the same backup as the journal, and only the provider knows more."""
    site.answers["b"] = Pending(b"payment page")
    followers = [BranchSpec("c", Kind.SAGA, "c.do", after=("b",))] * has_follower
    await site.execute("x", A, replace(B, after=("a",)), *followers)
    site.store.report_loss("a restore")
    site.answers["b"] = poll
    await site.restart(downtime_s)

    tx = await site.after(20)
    assert (tx.state, tx.doubt) == (state, doubt)
    assert "TRY b" in site.calls
    if doubt is Doubt.NO_EVIDENCE:
        assert (await site.after(60)).timeline == tx.timeline
    elif not tx.decided:
        site.answers["b"] = Pending()
        assert (await site.after(150)).state is State.CANCELLED


@on_virtual_time
async def test_pending_try_is_cancelled_after_a_loss_if_a_budget_may_have_ended(site: Site) -> None:
    site.answers["a"] = Pending()
    await site.execute("x", replace(A, attempts_max=3), timeout_s=600)
    site.store.report_loss("a restore")
    await site.restart(10)

    assert (await site.after(20)).state is State.CANCELLED
    assert site.calls == ["TRY a", "CANCEL a"]


@on_virtual_time
async def test_failing_poll_after_a_loss_is_rare_and_its_order_leaves_memory(site: Site) -> None:
    site.answers["a"] = Pending(b"payment page")
    await site.execute("x", A)
    site.store.report_loss("a restore")
    site.answers["a"] = DOWN
    await site.restart(1_000)

    assert not (await site.after(300)).decided
    assert 1 < len(site.calls) < 10
    assert not len(site.coordinator)
