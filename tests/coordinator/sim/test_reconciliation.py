"""Reconciliation with fences that the test changes, on virtual time."""

import asyncio
import random
from collections.abc import Awaitable, Callable

import pytest
from msgspec.structs import replace
from trypact._shared.protocol.limits import SKIP_WAIT_MS
from trypact.v1 import admin_pb2
from trypact_coordinator.audit import AuditEntry
from trypact_coordinator.core.errors import (
    AlreadyCancelled,
    AlreadyConfirmed,
    CauseChanged,
    NotDecided,
    SkipUnacknowledged,
)
from trypact_coordinator.core.events import (
    Answer,
    DecideCommand,
    Ok,
    PauseCommand,
    Pending,
    Reconnected,
    Refused,
    ResumeCommand,
    Retry,
    RetryCommand,
    SkipCommand,
    SkippedRow,
    Unknown,
)
from trypact_coordinator.core.policy import Policy
from trypact_coordinator.core.reconciliation import DifferenceKind
from trypact_coordinator.core.sentences import stuck_reason
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import (
    BranchSpec,
    Decision,
    Doubt,
    Failure,
    FenceStatus,
    Kind,
    Operation,
    SkipResult,
    Spec,
    Transaction,
)
from trypact_coordinator.journal.memory import MemoryStore
from trypact_coordinator.ports import (
    ExpiredPage,
    ExpiredQuery,
    FencePage,
    FenceQuery,
    FenceRow,
    Instance,
    Query,
    Skip,
    SkipAnswer,
)
from trypact_coordinator.runtime.reconciliation.repair import Repaired, RepairOutcome, Step
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.runtime.transactions.wait_conditions import WaitUntil
from trypact_coordinator.server.explain.allowed_commands import allowed_commands
from trypact_coordinator.server.explain.explanation import explain
from trypact_coordinator.server.monitoring.metrics import Metrics
from trypact_coordinator.testing.crashable_coordinator import CrashableCoordinator, CrashableJournal
from trypact_coordinator.testing.simulated_coordinator import SETTINGS

from tests.support.virtual_loop import StandaloneLoop

pytestmark = pytest.mark.long

T0 = 1_800_000_000_000_000
AUDIT = AuditEntry(T0, "ada", "reconcile", reason="restored")
BRANCHES = (BranchSpec("a", Kind.SAGA, "a.do"), BranchSpec("b", Kind.SAGA, "b.do"))
F = FenceStatus


class Site:
    """A coordinator, and two participants that store no rows except those of refusals."""

    def __init__(self, loop: StandaloneLoop) -> None:
        self.loop = loop
        self.store = MemoryStore(lambda: T0 + loop.now_us)
        # By xid and branch id. A branch belongs to the participant with its first letter.
        self.rows: dict[tuple[str, str], FenceStatus] = {}
        # The branch ids whose rows are those of messages, and those of tcc branches.
        self.messages: set[str] = set()
        self.reservations: set[str] = set()
        self.errors: dict[str, Unknown] = {}
        self.cleaned_until = 0
        # With several databases, the last one has all rows.
        self.databases: tuple[str, ...] = ()
        # The database of each skip that has closed a row.
        self.skips: list[str] = []
        self.hung: set[str] = set()
        self.calls: list[str] = []
        self.last_call: Call | None = None
        # By branch id; the default is OK.
        self.answers: dict[str, Answer] = {}
        # The seconds until the answer to an operation.
        self.delays: dict[Operation, float] = {}
        for name in "ab":
            kinds = (Kind.TCC, Kind.SAGA, Kind.MESSAGE)
            self.store.put(Instance(name, "1", name, (("do", kinds),), T0))

    async def start(self, **policy: int) -> None:
        settings = replace(SETTINGS, reconcile_every_ms=RuntimeSettings().reconcile_every_ms)
        self.process = CrashableCoordinator(
            "c",
            self.loop,
            CrashableJournal(self.store),
            dict.fromkeys("ab", self._answer),
            Policy(**policy),
            settings,
            lambda line: None,
            fence_handlers=dict.fromkeys("ab", self._call_fence),
        )
        await self.process.start()
        self.coordinator = self.process.coordinator

    async def _answer(self, call: Call) -> Answer:
        self.calls.append(f"{call.operation.name} {call.branch_id}")
        self.last_call = call
        if delay := self.delays.get(call.operation):
            await asyncio.sleep(delay)
        answer = self.answers.get(call.branch_id, Ok())
        if (
            call.operation is Operation.TRY
            and isinstance(answer, Refused)
            and not call.is_repeatable
        ):
            self.rows[call.xid, call.branch_id] = F.REFUSED
        return answer

    async def _call_fence(self, query: FenceQuery | ExpiredQuery | Skip) -> object:
        name = query.participant
        if name in self.hung:
            await asyncio.Event().wait()
        if isinstance(query, ExpiredQuery):
            return ExpiredPage((), self.store.now_us())
        if isinstance(query, Skip):
            return self._close_row(query)
        if self.databases and query.database != self.databases[-1]:
            return FencePage((), T0, databases=None if query.database else self.databases)
        kinds = dict.fromkeys(self.messages, Kind.MESSAGE)
        kinds |= dict.fromkeys(self.reservations, Kind.TCC)
        rows = tuple(
            FenceRow(*key, f"{name}.do", kinds.get(key[1], Kind.SAGA), status, T0)
            for key, status in self.rows.items()
            if key[1][0] == name and (key in query.branches or not query.branches)
        )
        return self.errors.get(name) or FencePage(rows, self.store.now_us(), self.cleaned_until)

    def _close_row(self, skip: Skip) -> SkipAnswer | Unknown:
        if self.databases and not skip.database:
            return SkipAnswer(None)
        self.skips.append(skip.database)
        self.answers[skip.branch_id] = Refused("BRANCH_SKIPPED: the fence refused it")
        row = SkippedRow(True, self.rows.get((skip.xid, skip.branch_id), F.MISSING))
        answer = SkipAnswer(row, self.store.now_us(), self.cleaned_until)
        return self.errors.get(skip.participant) or answer

    async def skip(self, branch_id: str, cause: str = "") -> SkipResult | None:
        command = SkipCommand("ada", "test", branch_id, cause)
        return (await self.coordinator.operators.run_command("x", command)).skip_result(branch_id)

    async def execute(self, xid: str) -> None:
        await self.coordinator.initiators.execute(
            Spec(xid, "n", 60_000, b"1"), BRANCHES, WaitUntil.SETTLED
        )
        await self.coordinator.writer.flush()

    async def replay(self, branch_id: str, operation: Operation) -> Repaired:
        step = Step("x", branch_id, operation, AUDIT)
        return (await self.coordinator.repairer.replay([step]))[0]

    async def lose_decision(self, **rows: FenceStatus) -> Transaction:
        """Restart after a loss, with the undecided transaction "x" and these fence rows."""
        await self.coordinator.initiators.begin(Spec("x", "n", 60_000, b"1", interactive=True))
        for branch in BRANCHES:
            await self.coordinator.initiators.try_branch("x", None, branch)
        return await self.lose(rows)

    async def lose_answer_of_pivot(self, **rows: FenceStatus) -> Transaction:
        """Restart after a loss, with a transaction "x" whose pivot "b" was sent."""
        self.answers["b"] = Unknown("connection reset", Failure.UNREACHABLE)
        branches = (BRANCHES[0], replace(BRANCHES[1], pivot=True, after=("a",)))
        await self.coordinator.initiators.execute(
            Spec("x", "n", 60_000, b"1"), branches, WaitUntil.BEGUN
        )
        assert (await self.after(1)).pivot_sent
        return await self.lose(rows)

    async def lose(self, rows: dict[str, FenceStatus]) -> Transaction:
        self.process.crash("with the primary")
        self.store.report_loss("a failover")
        self.rows |= {("x", branch_id): status for branch_id, status in rows.items()}
        self.calls.clear()
        await self.start()
        return await self.after(5)

    async def after(self, seconds: float) -> Transaction:
        await asyncio.sleep(seconds)
        return await self.coordinator.initiators.get("x")


def on_virtual_time(test: Callable[[Site], Awaitable[None]]) -> Callable[[], None]:
    async def run(site: Site) -> None:
        await site.start()
        await test(site)
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()

    def wrapper() -> None:
        with asyncio.Runner(loop_factory=lambda: StandaloneLoop(random.Random(1))) as runner:
            runner.run(run(Site(runner.get_loop())))

    return wrapper


@on_virtual_time
async def test_periodic_sample_reports_a_difference_until_it_is_repaired(site: Site) -> None:
    async def series() -> list[bytes]:
        lines = (await Metrics(site.coordinator).scrape(""))[0].splitlines()
        own = [line for line in lines if line.startswith(b"trypact_fence_differences")]
        return [line for line in own if not line.endswith(b" 0.0")]

    await site.execute("x")
    site.rows["x", "a"] = F.TRIED

    # Longer than the sampled hour, and also while the participant is down.
    await site.after(5_000)
    site.errors["b"] = Unknown("connection refused", Failure.UNREACHABLE)
    await site.after(600)
    assert await series() == [b'trypact_fence_differences{participant="b"} 1.0']
    assert sorted(site.calls) == ["TRY a", "TRY b"]
    site.errors.clear()
    site.rows["x", "b"] = F.TRIED
    await site.after(300)
    assert await series() == []


@on_virtual_time
async def test_transaction_in_doubt_waits_for_the_fence_that_decides_it(site: Site) -> None:
    site.errors["b"] = Unknown("connection refused", Failure.UNREACHABLE)
    await site.lose_decision(a=F.TRIED, b=F.CANCELLED)

    tx = await site.after(3_600)
    assert (tx.doubt, tx.stuck, site.calls) == (Doubt.NOT_INSPECTED, True, [])
    assert stuck_reason(tx).endswith("and not known at b")
    offered = {command.kind for command in allowed_commands(tx, T0, Policy())}
    assert admin_pb2.COMMAND_KIND_CANCEL not in offered
    assert "Start the participants whose state is not known" in explain(tx, T0)
    site.errors.clear()
    assert (await site.after(15)).decision is Decision.CANCEL
    assert sorted(site.calls) == ["CANCEL a", "CANCEL b"]


@on_virtual_time
async def test_operator_confirms_without_the_fence_of_a_participant(site: Site) -> None:
    """A rollback of the initiator waits meanwhile, because a Confirm may be lost."""
    site.errors["b"] = Unknown("no Inspect", Failure.NO_HANDLER)
    await site.lose_decision(a=F.TRIED)
    rollback = asyncio.create_task(
        site.coordinator.initiators.rollback("x", "", (), WaitUntil.DECIDED)
    )
    await site.after(600)

    confirm = DecideCommand("ada", "b has booked it", Decision.CONFIRM, ("a", "b"))
    tx = await site.coordinator.operators.run_command("x", confirm)

    assert (tx.settled, tx.stuck) == (True, False)
    with pytest.raises(AlreadyConfirmed):
        await rollback


@on_virtual_time
async def test_deadline_does_not_cancel_if_no_fence_shows_the_decision(site: Site) -> None:
    assert not (await site.lose_decision(a=F.TRIED, b=F.TRIED)).stuck

    tx = await site.after(60)

    assert (tx.doubt, tx.stuck) == (Doubt.NO_EVIDENCE, True)
    assert "`trypact tx confirm x a b --reason ...`" in explain(tx, T0)


@on_virtual_time
async def test_contradiction_stays_stuck_after_the_decision_of_an_operator(site: Site) -> None:
    tx = await site.lose_decision(a=F.CANCELLED, b=F.CONFIRMED)
    assert tx.doubt is Doubt.CONTRADICTION
    assert "and CANCELLED at a; b is TRYING in the journal and CONFIRMED at b" in stuck_reason(tx)

    confirm = DecideCommand("ada", "the buyer has paid", Decision.CONFIRM, ("a", "b"))
    tx = await site.coordinator.operators.run_command("x", confirm)

    assert stuck_reason(tx).endswith(": a is CONFIRMED in the journal and CANCELLED at a")
    skip = SkipCommand("ada", "booked by hand", "a", journal_only=True)
    assert not (await site.coordinator.operators.run_command("x", skip)).stuck


@on_virtual_time
async def test_branch_that_a_cancelled_transaction_lacks_becomes_stuck(site: Site) -> None:
    await site.lose_decision(a=F.CANCELLED, b=F.CANCELLED, b2=F.TRIED)
    await site.after(15)
    assert not (await site.coordinator.comparer.from_journal(Query(), "", ())).differences
    (found,) = (await site.coordinator.comparer.from_fence("b", T0 - 1, "")).differences
    assert (found.kind, found.branch.id) == (DifferenceKind.LOST_BRANCH, "b2")

    for _ in range(2):
        repaired = await site.coordinator.repairer.resolve("x", [("b", "b2")], AUDIT)

    assert repaired.outcome is RepairOutcome.STUCK
    tx = await site.after(0)
    assert stuck_reason(tx).endswith(": b2 is MISSING in the journal and TRIED at b")
    assert [row.entry.command for row in site.store.audit] == ["reconcile"]


@on_virtual_time
async def test_decision_on_a_lost_transaction_must_agree_with_its_fences(site: Site) -> None:
    site.rows |= {("x", "a"): F.CANCELLED, ("x", "b"): F.TRIED}
    await site.coordinator.repairer.resolve("x", [("a", "a"), ("b", "b")], AUDIT)
    run = site.coordinator.operators.run_command
    # The last known status of a fence counts while it cannot be read.
    site.errors["a"] = Unknown("connection refused", Failure.UNREACHABLE)

    with pytest.raises(AlreadyCancelled, match="CANCELLED at a; b is MISSING in the journal and"):
        await run("x", DecideCommand("ada", "by hand", Decision.CONFIRM, ("a", "b")))
    site.rows["x", "b"] = F.CANCELLED
    tx = await run("x", DecideCommand("ada", "by hand", Decision.CANCEL))

    assert (tx.settled, tx.stuck, site.calls) == (True, False, [])


@on_virtual_time
async def test_lost_branch_is_listed_before_the_decision(site: Site) -> None:
    await site.lose_decision(a=F.TRIED, b=F.TRIED, b2=F.TRIED)

    (found,) = (await site.coordinator.comparer.from_fence("b", T0 - 1, "")).differences
    repaired = await site.coordinator.repairer.resolve("x", [("b", "b2")], AUDIT)

    assert (found.kind, repaired.outcome) == (DifferenceKind.LOST_BRANCH, RepairOutcome.PENDING)
    assert "It may have had further branches" in explain(await site.after(60), T0)


@on_virtual_time
async def test_lost_message_of_a_cancelled_transaction_becomes_stuck(site: Site) -> None:
    """The lost Commit had added the message, which is the credit for a debit."""
    site.messages.add("b2")
    await site.lose_decision(a=F.TRIED, b=F.TRIED, b2=F.DELIVERED)
    await site.coordinator.operators.run_command("x", DecideCommand("ada", "?", Decision.CANCEL))

    (found,) = (await site.coordinator.comparer.from_fence("b", T0 - 1, "")).differences
    await site.coordinator.repairer.resolve("x", [("b", found.branch.id)], AUDIT)

    tx = await site.after(60)
    assert stuck_reason(tx).endswith(": b2 is MISSING in the journal and DELIVERED at b")
    assert (tx.settled, "DELIVER b2" in site.calls) == (True, False)


@on_virtual_time
async def test_lost_transaction_gains_the_branch_of_a_later_comparison(site: Site) -> None:
    site.rows |= {("x", "a"): F.CANCELLED, ("x", "b"): F.TRIED}
    await site.coordinator.repairer.resolve("x", [("b", "b")], AUDIT)

    (known,) = (await site.coordinator.comparer.from_journal(Query(), "", ())).differences
    (found,) = (await site.coordinator.comparer.from_fence("a", T0 - 1, "")).differences
    await site.coordinator.repairer.resolve("x", [("a", "a")], AUDIT)

    assert (known.kind, found.kind) == (DifferenceKind.CONTRADICTION, DifferenceKind.LOST_BRANCH)
    confirm = DecideCommand("ada", "by hand", Decision.CONFIRM, ("a", "b"))
    with pytest.raises(AlreadyCancelled):
        await site.coordinator.operators.run_command("x", confirm)


@on_virtual_time
async def test_decision_in_doubt_reads_the_fences_that_answer(site: Site) -> None:
    site.errors = dict.fromkeys("ab", Unknown("connection refused", Failure.UNREACHABLE))
    await site.lose_decision(a=F.TRIED, b=F.CANCELLED)
    site.errors.clear()
    site.hung.add("a")
    confirm = DecideCommand("ada", "a guess", Decision.CONFIRM, ("a", "b"))

    with pytest.raises(AlreadyCancelled):
        async with asyncio.timeout(4.5):
            await site.coordinator.operators.run_command("x", confirm)


@on_virtual_time
async def test_advice_to_confirm_names_the_steps_after_a_pivot(site: Site) -> None:
    site.answers["a"] = site.errors["a"] = Unknown("connection reset", Failure.UNREACHABLE)
    branches = (replace(BRANCHES[0], pivot=True), replace(BRANCHES[1], after=("a",)))
    await site.coordinator.initiators.execute(
        Spec("x", "n", 60_000, b"1"), branches, WaitUntil.BEGUN
    )

    assert "`trypact tx confirm x a b --reason ...`" in explain(await site.lose({}), T0)


async def stick_message(site: Site) -> None:
    site.answers["b"] = Refused("the account is closed")
    message = BranchSpec("b", Kind.MESSAGE, "b.do")
    await site.coordinator.initiators.execute(
        Spec("x", "n", 60_000, b"1"), (message,), WaitUntil.SETTLED
    )
    assert (await site.after(10)).stuck
    site.answers.clear()


@on_virtual_time
async def test_skip_reaches_no_fence_before_the_decision(site: Site) -> None:
    await site.coordinator.initiators.begin(Spec("x", "n", 60_000, b"1", interactive=True))
    await site.coordinator.initiators.try_branch("x", None, BRANCHES[0])

    with pytest.raises(NotDecided):
        await site.skip("a")

    assert site.skips == []


@on_virtual_time
async def test_skip_reaches_no_fence_when_its_cause_has_changed(site: Site) -> None:
    await stick_message(site)

    with pytest.raises(CauseChanged):
        await site.skip("b", cause="another")

    assert site.skips == []


@on_virtual_time
async def test_advice_is_to_repeat_a_skip_whose_answer_was_lost(site: Site) -> None:
    await stick_message(site)
    before = await site.after(0)
    site.errors["b"] = Unknown("no answer", Failure.TIMED_OUT)

    with pytest.raises(SkipUnacknowledged, match="may have closed the fence row"):
        await site.skip("b")

    assert await site.after(0) == before
    assert "Command: `trypact tx skip-branch x b " in explain(await site.after(100), T0)
    site.errors.clear()
    assert await site.skip("b") is SkipResult.NOT_APPLIED


@on_virtual_time
async def test_skip_ends_at_its_limit_when_calls_have_a_longer_timeout(site: Site) -> None:
    await stick_message(site)
    site.process.crash("for another policy")
    await site.start(call_timeout_ms=2 * SKIP_WAIT_MS)
    site.hung.add("b")

    with pytest.raises(SkipUnacknowledged, match=f"no answer within {SKIP_WAIT_MS} ms"):
        await site.skip("b")


@on_virtual_time
async def test_skip_finds_the_database_that_the_journal_lacks(site: Site) -> None:
    await stick_message(site)
    site.databases = ("acme", "zenith")

    with pytest.raises(SkipUnacknowledged, match="has chosen no database"):
        await site.skip("b")
    site.rows["x", "b"] = F.DELIVER_PENDING

    site.messages.add("b")
    assert (await site.skip("b"), site.skips) == (SkipResult.PENDING, ["zenith"])


@on_virtual_time
async def test_skip_reports_no_record_when_cleanup_may_have_deleted_the_row(site: Site) -> None:
    await stick_message(site)
    site.cleaned_until = site.store.now_us()

    assert await site.skip("b") is SkipResult.NO_RECORD


@on_virtual_time
async def test_stuck_call_waits_for_an_operator_when_its_skip_may_be_lost(site: Site) -> None:
    await stick_message(site)
    backup = dict(site.store.transactions)
    await site.coordinator.operators.run_command(
        "x", SkipCommand("ada", "paid by hand", "b", journal_only=True)
    )
    site.store.transactions = backup

    await site.lose({})
    await site.coordinator.operators.run_command("x", Reconnected("coordinator", "b is back", "b"))
    tx = await site.after(3_600)

    assert (tx.paused, tx.stuck, site.calls) == (True, True, [])
    assert "trypact tx skip-branch x b" in explain(tx, T0)
    await site.coordinator.operators.run_command("x", ResumeCommand("ada", "it was not paid"))
    assert ((await site.after(1)).stuck, site.calls) == (False, ["DELIVER b"])


@on_virtual_time
async def test_pause_after_a_loss_shows_at_once_and_outlasts_a_retry(site: Site) -> None:
    await stick_message(site)

    await site.lose({})

    assert (await site.coordinator.operators.find(Query(paused=True), "", 1)).transactions
    tx = await site.coordinator.operators.run_command("x", RetryCommand("ada", "b works again"))
    assert "What to do: Check the data of b" in explain(tx, T0)


@on_virtual_time
async def test_advice_warns_of_a_lost_skip_when_an_operator_had_paused(site: Site) -> None:
    await stick_message(site)
    await site.coordinator.operators.run_command("x", PauseCommand("ada", "to pay by hand"))

    assert "What to do: Check the data of b" in explain(await site.lose({}), T0)


@on_virtual_time
async def test_replay_goes_only_to_an_instance_with_its_action(site: Site) -> None:
    await site.execute("x")
    registry = site.coordinator.registry
    other = Instance("a", "2", "nowhere", (("other", (Kind.SAGA,)),), 0)
    await registry.register(other)
    for _ in range(2):
        assert (await site.replay("a", Operation.TRY)).outcome is RepairOutcome.REPAIRED

    await registry.register(replace(other, instance="1", endpoint="a"))

    repaired = await site.replay("a", Operation.TRY)
    assert repaired == Repaired(RepairOutcome.FAILED, "no live instance serves a.do (saga)", True)


@on_virtual_time
async def test_replay_avoids_an_instance_that_was_unreachable(site: Site) -> None:
    await site.execute("x")
    await site.coordinator.registry.register(Instance("a", "2", "dead", (("do", (Kind.SAGA,)),), 0))

    results = [await site.replay("a", Operation.TRY) for _ in range(4)]

    failed = Repaired(RepairOutcome.FAILED, "nothing serves dead", is_transient=True)
    assert sorted(results) == [*[Repaired(RepairOutcome.REPAIRED)] * 3, failed]


@on_virtual_time
async def test_replayed_poll_is_repaired_although_its_cancel_needs_no_retry(site: Site) -> None:
    site.answers["a"] = Pending(b"page")
    spec = Spec("x", "n", 60_000, b"1")
    await site.coordinator.initiators.execute(spec, BRANCHES[:1], WaitUntil.PENDING)
    site.answers["a"] = Refused("its row is missing")
    await site.coordinator.operators.run_command("x", DecideCommand("ada", "r", Decision.CANCEL))
    assert (await site.after(1)).stuck
    site.answers["a"] = Pending(b"page")
    site.delays = {Operation.TRY: 1, Operation.CANCEL: 3}

    replay = asyncio.create_task(site.replay("a", Operation.TRY))
    await asyncio.sleep(0.5)
    await site.coordinator.operators.run_command("x", RetryCommand("bob", "impatient"))

    assert await replay == Repaired(RepairOutcome.REPAIRED)
    assert site.calls == ["TRY a", "CANCEL a", "TRY a", "CANCEL a"]


@on_virtual_time
async def test_replay_waits_while_its_transaction_is_paused(site: Site) -> None:
    await site.coordinator.initiators.begin(Spec("x", "n", 60_000, b"1", interactive=True))
    await site.coordinator.initiators.try_branch("x", None, BRANCHES[0])
    await site.coordinator.operators.run_command("x", PauseCommand("ada", "to book by hand"))

    repaired = await site.replay("a", Operation.TRY)

    assert (repaired.outcome, site.calls) == (RepairOutcome.PENDING, ["TRY a"])


@on_virtual_time
async def test_skipped_branch_is_listed_without_an_alert_or_a_replay(site: Site) -> None:
    await stick_message(site)
    await site.coordinator.operators.run_command(
        "x", SkipCommand("ada", "paid by hand", "b", journal_only=True)
    )
    comparer = site.coordinator.comparer

    (found,) = (await comparer.from_journal(Query(), "", ())).differences
    await comparer.sample()

    assert (found.kind, found.replays, comparer.sampled) == (DifferenceKind.SKIPPED_BRANCH, (), [])


@on_virtual_time
async def test_refused_replay_cancels_an_undecided_transaction(site: Site) -> None:
    await site.coordinator.initiators.begin(Spec("x", "n", 60_000, b"1", interactive=True))
    await site.coordinator.initiators.try_branch("x", None, BRANCHES[0])
    site.answers["a"] = Refused("too little")

    repaired = await site.replay("a", Operation.TRY)

    assert repaired.outcome is RepairOutcome.REPAIRED
    assert (await site.after(0)).decision is Decision.CANCEL


@on_virtual_time
async def test_refused_replay_of_a_message_goes_to_an_operator(site: Site) -> None:
    message = BranchSpec("b", Kind.MESSAGE, "b.do")
    await site.coordinator.initiators.execute(
        Spec("x", "n", 60_000, b"1"), (message,), WaitUntil.SETTLED
    )
    await site.after(1)

    async def replay(answer: Answer) -> RepairOutcome:
        site.answers["b"] = answer
        return (await site.replay("b", Operation.DELIVER)).outcome

    assert await replay(Refused("unknown field", failed=True)) is RepairOutcome.STUCK
    assert await replay(Refused("the account is closed")) is RepairOutcome.STUCK
    tx = await site.after(0)
    assert stuck_reason(tx).endswith(": b is DELIVERED in the journal and MISSING at b")
    skip = SkipCommand("ada", "booked by hand", "b", journal_only=True)
    assert not (await site.coordinator.operators.run_command("x", skip)).stuck
    site.calls.clear()
    assert (await replay(Ok()), site.calls) == (RepairOutcome.UNCHANGED, [])


@on_virtual_time
async def test_refused_replay_stays_stuck_until_its_participant_answers_ok(site: Site) -> None:
    await site.execute("x")
    site.answers["a"] = Refused("too little")
    assert (await site.replay("a", Operation.TRY)).is_postponed
    # A skip or a replay has written this row, and its answer was lost.
    site.rows["x", "a"] = F.TRIED

    site.answers["a"] = Refused("BRANCH_SKIPPED: the fence refused it")
    await site.replay("a", Operation.TRY)
    assert (await site.after(0)).stuck
    site.answers["a"] = Ok()
    await site.replay("a", Operation.TRY)
    assert not (await site.after(0)).stuck


@on_virtual_time
async def test_failing_replay_is_postponed_at_its_second_error_and_can_be_skipped(
    site: Site,
) -> None:
    await site.execute("x")
    site.answers["a"] = Unknown("violates a constraint", Failure.HANDLER_FAILED)

    results = [await site.replay("a", Operation.TRY) for _ in range(2)]

    assert [each.is_postponed for each in results] == [False, True]
    assert await site.skip("a") is SkipResult.NOT_APPLIED


@on_virtual_time
async def test_replay_is_postponed_after_retry_unless_its_participant_is_overloaded(
    site: Site,
) -> None:
    await site.execute("x")

    for failure in (None, Failure.OVERLOADED):
        site.answers["a"] = Retry(100, "later", failure)
        assert (await site.replay("a", Operation.TRY)).is_postponed is (failure is None)


@on_virtual_time
async def test_committed_replay_with_another_result_goes_to_an_operator(site: Site) -> None:
    """These participants ignore the first result, as a fence of one's own may."""
    site.answers["a"] = Ok(b'{"seat": 1, "row": 2}')
    await site.execute("x")
    site.answers["a"] = Ok(b'{"row":2,"seat":1}')
    assert await site.replay("a", Operation.TRY) == Repaired(RepairOutcome.REPAIRED)
    site.answers["a"], site.rows["x", "a"] = Ok(b"7"), F.TRIED
    site.calls.clear()

    steps = [Step("x", branch_id, Operation.TRY, AUDIT) for branch_id in "ab"]
    (repaired,) = await site.coordinator.repairer.replay(steps)

    assert (repaired.outcome, site.calls) == (RepairOutcome.STUCK, ["TRY a"])
    assert 'returned {"seat": 1, "row": 2}, but the replay 7' in repaired.reason
    assert "TRIED at a; its replay has committed another" in stuck_reason(await site.after(0))
    found = await site.coordinator.comparer.from_journal(Query(), "", ())
    assert found.differences[0].kind is DifferenceKind.CONTRADICTION


async def deliver_and_rename(site: Site, first: str, second: str) -> None:
    """Deliver the message "a" of transaction "x" to one action, and subscribe another one."""

    async def subscribe(verb: str) -> None:
        actions, topics = ((verb, (Kind.MESSAGE,)),), (("paid", verb),)
        await site.coordinator.registration.register(
            Instance("a", "1", "a", actions, 0, topics=topics)
        )

    site.messages.add("a")
    await subscribe(first)
    copy = BranchSpec("a", Kind.MESSAGE, f"a.{first}", topic="paid", is_event_copy=True)
    await site.coordinator.initiators.execute(
        Spec("x", "n", 60_000, b"1"), (copy,), WaitUntil.SETTLED
    )
    await site.after(2)
    await subscribe(second)
    assert site.calls == ["DELIVER a"]


@on_virtual_time
async def test_row_of_a_message_may_have_the_former_action_of_its_subscriber(site: Site) -> None:
    await deliver_and_rename(site, "renamed", "renamed")
    site.rows["x", "a"] = F.DELIVERED

    found = await site.coordinator.comparer.from_journal(Query(), "", ())

    assert (found.differences, found.errors) == ([], {})


@on_virtual_time
async def test_lost_delivery_is_replayed_to_the_action_that_is_subscribed_now(site: Site) -> None:
    await deliver_and_rename(site, "do", "renamed")

    assert await site.replay("a", Operation.DELIVER) == Repaired(RepairOutcome.REPAIRED)
    assert site.calls == ["DELIVER a"] * 2


@on_virtual_time
async def test_late_delivery_is_lost_unless_cleanup_can_have_deleted_its_row(site: Site) -> None:
    site.answers["a-failed"] = Unknown("a bug", Failure.HANDLER_FAILED)
    # Its first call may have been committed, so its row can be much older than its answer.
    site.answers["a-unanswered"] = Unknown("no answer", Failure.TIMED_OUT)
    messages = [BranchSpec(name, Kind.MESSAGE, "a.do") for name in ("a-early", *site.answers)]
    messages.append(BranchSpec("b-timer", Kind.MESSAGE, "b.do", delay_ms=1_000_000))
    await site.coordinator.initiators.execute(
        Spec("x", "n", 60_000, b"1"), tuple(messages), WaitUntil.SETTLED
    )
    await site.after(1_000)
    site.answers.clear()
    await site.after(400)
    site.cleaned_until = since = T0 + 100_000_000

    found = await site.coordinator.comparer.from_journal(Query(), "", (), since)

    assert len(found.differences) == len(messages)
    # Cleanup deletes these rows only once its cutoff has passed the end of the transaction.
    tx, write_id = site.store.transactions["x"]
    site.cleaned_until = tx.closed_at
    found = await site.coordinator.comparer.from_journal(Query(), "", (), since)
    assert (found.differences, found.cleaned) == ([], {"a": 2, "b": 1})
    # Cleanup has not waited for a transaction that an earlier release has closed.
    site.cleaned_until, site.store.transactions["x"] = since, (replace(tx, closed_at=0), write_id)
    found = await site.coordinator.comparer.from_journal(Query(), "", (), since)
    assert [each.branch.id for each in found.differences] == ["a-failed", "b-timer"]
    assert found.cleaned == {"a": 1}


@on_virtual_time
async def test_failed_pivot_cancels_after_a_loss(site: Site) -> None:
    assert (await site.lose_answer_of_pivot(a=F.TRIED)).doubt is Doubt.NO_CANCEL_DUE

    site.answers["b"] = Refused("unknown field", failed=True)

    assert (await site.after(600)).decision is Decision.CANCEL


@on_virtual_time
async def test_lost_confirm_waits_for_the_result_of_a_try(site: Site) -> None:
    tx = await site.lose_answer_of_pivot(a=F.TRIED, b=F.TRIED)
    assert tx.doubt is Doubt.NOT_INSPECTED
    assert "does not return the result of its Try" in explain(tx, T0)
    with pytest.raises(AlreadyConfirmed, match="the fences show"):
        await site.coordinator.operators.run_command(
            "x", DecideCommand("ada", "?", Decision.CANCEL)
        )

    site.answers["b"] = Ok(b"receipt")

    tx = await site.after(15)
    assert (tx.decision, tx.branches[1].result) == (Decision.CONFIRM, b"receipt")


@on_virtual_time
async def test_repeated_request_follows_the_fences_when_its_reservation_has_expired(
    site: Site,
) -> None:
    await site.execute("x")
    await site.lose({})
    site.answers["a"] = Ok(b"seat", expires_at_us=T0)
    site.rows |= {("confirmed", "a"): F.CONFIRMED, ("undecided", "a"): F.TRIED}
    site.rows |= {(xid, "b"): F.TRIED for xid in ("confirmed", "undecided")}
    site.rows["half", "a"] = F.TRIED

    for xid in ("confirmed", "undecided", "half"):
        await site.coordinator.initiators.execute(
            Spec(xid, "n", 60_000, b"1"), BRANCHES, WaitUntil.BEGUN
        )
    await site.after(15)

    assert (await site.coordinator.initiators.get("confirmed")).decision is Decision.CONFIRM
    assert (await site.coordinator.initiators.get("undecided")).doubt is Doubt.NO_EVIDENCE
    assert (await site.coordinator.initiators.get("half")).decision is Decision.CANCEL


@on_virtual_time
async def test_operator_cancels_in_doubt_when_the_pivot_has_no_inspect(site: Site) -> None:
    site.errors["b"] = Unknown("no Inspect", Failure.NO_HANDLER)
    assert (await site.lose_answer_of_pivot(a=F.TRIED)).doubt is Doubt.NOT_INSPECTED

    cancel = DecideCommand("ada", "b has refused it", Decision.CANCEL)
    await site.coordinator.operators.run_command("x", cancel)

    assert ((await site.after(15)).settled, site.calls) == (True, ["CANCEL a"])


@on_virtual_time
async def test_periodic_sample_does_not_stop_the_coordinator_after_a_bug(site: Site) -> None:
    await site.execute("x")
    # The inspector raises IndexError for this row.
    site.rows["x", ""] = F.TRIED

    await asyncio.wait([site.coordinator.fatal], timeout=400)

    assert not site.coordinator.fatal.done()
    del site.rows["x", ""]
    await site.after(300)
    assert len(site.coordinator.comparer.sampled) == 2


@on_virtual_time
async def test_lost_cancel_waits_for_the_fence_with_a_shared_result(site: Site) -> None:
    steps = (
        BranchSpec("a", Kind.SAGA, "a.do", share_result=True),
        BranchSpec("b", Kind.SAGA, "b.do", after=("a",)),
        BranchSpec("b2", Kind.SAGA, "b.do", after=("b",)),
    )
    site.answers["a"] = site.errors["a"] = Unknown("down", Failure.UNREACHABLE)
    await site.coordinator.initiators.execute(Spec("x", "n", 60_000, b"1"), steps, WaitUntil.BEGUN)
    await site.lose({"a": F.TRIED, "b": F.TRIED, "b2": F.REFUSED})
    assert not (await site.after(100)).decided

    site.answers["a"] = Ok(b"7")
    del site.errors["a"]

    tx = await site.after(100)
    assert (tx.decision, tx.branches[0].result) == (Decision.CANCEL, b"7")


@on_virtual_time
async def test_replayed_confirm_receives_the_result_of_its_follower(site: Site) -> None:
    steps = (
        BranchSpec("a", Kind.TCC, "a.do"),
        BranchSpec("b", Kind.SAGA, "b.do", after=("a",), share_result=True),
    )
    site.answers["b"] = Ok(b"7")
    await site.coordinator.initiators.execute(
        Spec("x", "n", 60_000, b"1"), steps, WaitUntil.SETTLED
    )
    await site.coordinator.writer.flush()
    first = site.last_call
    site.reservations.add("a")
    site.rows["x", "a"] = F.TRIED

    await site.replay("a", Operation.CONFIRM)

    assert (first.is_replay, site.last_call.is_replay) == (False, True)
    assert first.shared_results == site.last_call.shared_results == (("b", "b.do", b"7"),)


@on_virtual_time
async def test_replays_obey_the_rate_limit_and_a_pause(site: Site) -> None:
    for xid in "xyz":
        await site.execute(xid)
    steps, rates = [Step(xid, "a", Operation.TRY, AUDIT) for xid in "xyz"], site.coordinator.rates
    site.calls.clear()

    await rates.set("a", "", 0)
    (paused,) = await site.coordinator.repairer.replay(steps)
    assert (paused.outcome, site.calls) == (RepairOutcome.PENDING, [])
    assert "the rate limit a is paused" in paused.reason

    await rates.set("a", "", 0.08)
    began_at, pages = site.loop.time(), []
    while left := steps[sum(pages) :]:
        pages.append(len(await site.coordinator.repairer.replay(left)))
    # A request returns after 5 s, even without a result.
    assert pages == [1, 0, 1, 0, 0, 1]
    assert (site.calls, round(site.loop.time() - began_at)) == (3 * ["TRY a"], 26)
