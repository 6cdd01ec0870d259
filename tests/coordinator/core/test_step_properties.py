"""Property tests of `step`: the invariants hold in random histories.

Hypothesis draws a transaction and its history: answers, late answers, timers, requests, operator
commands, and restarts that lose lazy records.
"""

from hypothesis import given, settings
from hypothesis import strategies as st
from trypact._shared.protocol.limits import TIMELINE_ENTRIES_MAX
from trypact_coordinator.core.errors import CallerError
from trypact_coordinator.core.events import (
    Answered,
    CommitRequested,
    DecideCommand,
    Event,
    Ok,
    PauseCommand,
    Pending,
    Recovered,
    Refused,
    Registered,
    Reported,
    ResumeCommand,
    Retry,
    RetryCommand,
    RollbackRequested,
    SkipCommand,
    TimerFired,
    Unknown,
)
from trypact_coordinator.core.policy import Policy
from trypact_coordinator.core.step import begin, freeze, step, tombstone
from trypact_coordinator.core.step_result import Call, StepResult
from trypact_coordinator.core.transaction import (
    IN_FLIGHT,
    NO_TIMER,
    SETTLED,
    BranchSpec,
    BranchState,
    Decision,
    DeliverOn,
    Kind,
    Operation,
    Spec,
    State,
    Transaction,
)
from trypact_coordinator.core.validation import fingerprint

START = 1_000_000_000
POLICY = Policy(
    call_timeout_ms=50,
    backoff_base_ms=10,
    backoff_cap_ms=100,
    stuck_retry_interval_ms=300,
    attempts_until_stuck=2,
    notice_attempts=2,
    pending_poll_interval_ms=30,
)
WAITS_MS = (0, 1, 10, 50, 200, 1000)
ANSWERS = (
    Ok(b"r"),
    Ok(b"r"),
    Refused("no"),
    Refused("?", failed=True),
    Retry(20),
    Retry(0),
    Pending(),
    Unknown("?"),
)
ACT = {"actor": "ops", "reason": "why"}


@st.composite
def branch_specs(draw: st.DrawFn) -> tuple[BranchSpec, ...]:
    specs: list[BranchSpec] = []
    for n in range(draw(st.integers(1, 5))):
        kind = draw(st.sampled_from(Kind))
        delivery = kind in (Kind.MESSAGE, Kind.NOTICE)
        names = [s.id for s in specs if delivery or not s.is_delivery]
        after = draw(st.lists(st.sampled_from(names), unique=True, max_size=2)) if names else []
        specs.append(
            BranchSpec(
                id=f"b{n}",
                kind=kind,
                action="p.do",
                after=tuple(after),
                on=draw(st.sampled_from(DeliverOn)) if delivery else DeliverOn.CONFIRM,
                delay_ms=draw(st.sampled_from((0, 0, 40))) if delivery else 0,
            )
        )
    return tuple(specs)


class World:
    """Steps one transaction and checks the invariants after every step."""

    def __init__(self, specs: tuple[BranchSpec, ...], interactive: bool, timeout_ms: int) -> None:
        self.now = START
        self.late = specs[-1:] if interactive else ()
        specs = specs[: len(specs) - len(self.late)]
        spec = Spec(
            xid="x",
            name="n",
            timeout_ms=timeout_ms,
            fingerprint=fingerprint("n", timeout_ms, specs),
            interactive=interactive,
        )
        # Calls in flight with their timeouts.
        self.in_flight: list[tuple[Call, int]] = []
        # Until when the Try of a branch may still be running.
        self.may_run_until: dict[str, int] = {}
        # Calls in flight whose operation has a result from elsewhere.
        self.resolved: set[Call] = set()
        self.records: list[Transaction] = []
        self.forced = 0
        # Branches whose Try was sent at least once.
        self.tried: set[str] = set()
        self.tx: Transaction | None = None
        self.apply(begin(spec, specs, self.now, 1, POLICY))

    def do(self, event: Event) -> None:
        assert self.tx is not None
        before = self.tx
        try:
            result = step(before, event, self.now, POLICY)
        except CallerError:
            return
        self.apply(result)

    def commit(self, *deliveries: BranchSpec) -> None:
        assert self.tx is not None
        self.do(CommitRequested(deliveries, tuple(b.spec.id for b in self.tx.branches)))

    def apply(self, result: StepResult) -> None:
        before, after = self.tx, result.transaction
        if before is not None:
            self.check_immutable_parts(before, after)
            assert after.version == before.version + (result.record is not None)
        if result.record is not None:
            assert result.record.transaction is after
            if result.record.forced:
                self.forced = len(self.records)
            self.records.append(after)
            self.check_due(result)
        self.check_decision(before, result)
        for call in result.calls:
            self.check_call(before, after, call)
            answer_due_at = self.now + call.timeout_ms * 1000
            self.in_flight.append((call, answer_due_at))
            if call.operation is Operation.TRY:
                assert call.not_after == answer_due_at
                self.may_run_until[call.branch_id] = answer_due_at
                self.tried.add(call.branch_id)
        self.tx = after
        self.check_timer(result)

    def check_immutable_parts(self, before: Transaction, after: Transaction) -> None:
        assert after.spec == before.spec
        if before.decided:
            assert after.decision is before.decision
            assert after.decided_at == before.decided_at
        if before.settled:
            assert after.state is before.state
        assert len(after.branches) >= len(before.branches)
        for one, other in zip(before.branches, after.branches, strict=False):
            assert other.spec == one.spec
            if one.state in SETTLED:
                assert other.state is one.state
            if one.state is BranchState.REGISTERED and one.spec.id in self.tried:
                assert other.state is not BranchState.CANCELLED, (
                    "cancelled without a call, but its Try may have run"
                )
        assert len(after.timeline) <= TIMELINE_ENTRIES_MAX

    def check_decision(self, before: Transaction | None, result: StepResult) -> None:
        tx = result.transaction
        if tx.decided and (before is None or not before.decided):
            assert result.record is not None
            assert result.record.forced, "the record of a decision is forced"
        if tx.decision is Decision.CONFIRM:
            unconfirmed = {
                BranchState.REGISTERED,
                BranchState.TRYING,
                BranchState.REFUSED,
                BranchState.CANCELLING,
                BranchState.CANCELLED,
            }
            tries = [b for b in tx.branches if not b.spec.is_delivery]
            assert not any(b.state in unconfirmed for b in tries)
        if tx.settled:
            assert all(b.state in SETTLED for b in tx.branches if not b.spec.is_delivery)

    def check_call(self, before: Transaction | None, after: Transaction, call: Call) -> None:
        old = before.branch(call.branch_id) if before else None
        new = after.branch(call.branch_id)
        assert new is not None
        assert new.in_flight
        assert not after.paused
        for other, _ in self.in_flight:
            same = (other.branch_id, other.operation) == (call.branch_id, call.operation)
            assert not same or other in self.resolved, "two calls of one operation at the same time"
        assert old is None or old.state not in SETTLED
        assert call.attempt == new.attempt >= 1
        assert call.decision is after.decision
        if call.operation is Operation.TRY:
            assert not after.decided
            named = [after.branch(branch_id) for branch_id in new.spec.after]
            assert all(b is not None and b.state is BranchState.TRIED for b in named)
        elif call.operation is Operation.CONFIRM:
            assert after.decision is Decision.CONFIRM
        elif call.operation is Operation.CANCEL:
            assert after.decision is Decision.CANCEL
            assert self.may_run_until.get(call.branch_id, 0) <= self.now
            self.check_compensation_order(after, call.branch_id)
        else:
            wanted = {DeliverOn.CONFIRM: Decision.CONFIRM, DeliverOn.CANCEL: Decision.CANCEL}
            assert wanted.get(new.spec.on, after.decision) is after.decision
            assert self.now >= after.decided_at + new.spec.delay_ms * 1000

    def check_compensation_order(self, tx: Transaction, branch_id: str) -> None:
        branch = tx.branch(branch_id)
        assert branch is not None
        if branch.spec.kind is Kind.SAGA:
            for later in tx.branches:
                if later.spec.kind is Kind.SAGA and branch_id in later.spec.after:
                    assert later.state in SETTLED, "compensated before a later step"

    def check_due(self, result: StepResult) -> None:
        tx = result.transaction
        is_open = not tx.settled or any(b.state not in SETTLED for b in tx.branches)
        assert (tx.due_at is None) == (not is_open)
        if tx.frozen:
            assert tx.due_at == NO_TIMER
        elif any(b.in_flight for b in tx.branches):
            assert tx.due_at == IN_FLIGHT
        elif is_open and not tx.paused:
            assert tx.due_at == result.wake_at

    def check_timer(self, result: StepResult) -> None:
        tx = result.transaction
        in_flight = any(b.in_flight for b in tx.branches)
        is_open = not tx.settled or any(b.state not in SETTLED for b in tx.branches)
        if result.wake_at is not None:
            assert result.wake_at > self.now
            assert is_open
        elif is_open and not tx.paused and not tx.frozen:
            assert in_flight, "an open transaction without calls has a timer"
        if not tx.decided and not tx.frozen:
            assert result.wake_at is not None
            assert result.wake_at <= tx.deadline_at

    def restart(self, index: int, down_ms: int = 0) -> None:
        """Recover from the last forced record or a later lazy one, and lose the rest."""
        assert self.tx is not None
        index = max(index % len(self.records), self.forced)
        kept = self.records[index]
        del self.records[index + 1 :]
        self.in_flight.clear()
        self.now += down_ms * 1000
        self.tx = kept
        self.do(Recovered(kept.epoch + 1))

    def answer(self, pick: int, answer: Ok | Refused | Retry | Pending | Unknown) -> None:
        if not self.in_flight:
            return
        call, _ = self.in_flight.pop(pick % len(self.in_flight))
        if type(answer) is not Unknown and call.operation is Operation.TRY:
            self.may_run_until.pop(call.branch_id, None)
        self.do(Answered(call.branch_id, call.operation, call.attempt, answer))

    def late_answer(self, pick: int, answer: Ok | Refused | Retry | Pending | Unknown) -> None:
        """Answers to other operations and attempts than the outstanding ones."""
        assert self.tx is not None
        branch = self.tx.branches[pick % len(self.tx.branches)] if self.tx.branches else None
        if branch is None:
            return
        for operation in Operation:
            definite = isinstance(answer, Ok | Refused)
            if definite and operation is Operation.TRY:
                continue
            if definite:
                self.resolve(branch.spec.id)
            self.do(Answered(branch.spec.id, operation, branch.attempt + 1, answer))

    def report(self, pick: int, answer: Ok | Refused) -> None:
        assert self.tx is not None
        if self.tx.branches:
            branch = self.tx.branches[pick % len(self.tx.branches)]
            self.may_run_until.pop(branch.spec.id, None)
            self.resolve(branch.spec.id)
            self.do(Reported(branch.spec.id, Operation.TRY, answer))

    def resolve(self, branch_id: str) -> None:
        self.resolved |= {call for call, _ in self.in_flight if call.branch_id == branch_id}

    def pass_time(self, ms: int) -> None:
        """Advance the clock. Calls that time out are answered with Unknown."""
        until = self.now + ms * 1000
        for call, due_at in [o for o in self.in_flight if o[1] <= until]:
            self.in_flight.remove((call, due_at))
            self.now = max(self.now, due_at)
            self.do(Answered(call.branch_id, call.operation, call.attempt, Unknown("timeout")))
        self.now = until
        self.do(TimerFired())


picks = st.integers(0, 7)
moves = st.one_of(
    st.tuples(st.just("answer"), picks, st.sampled_from(ANSWERS)),
    st.tuples(st.just("answer"), picks, st.just(Ok(b"r"))),
    st.tuples(st.just("late_answer"), picks, st.sampled_from(ANSWERS)),
    st.tuples(st.just("report"), picks, st.sampled_from([Ok(b"r"), Refused("no")])),
    st.tuples(st.just("pass_time"), st.sampled_from(WAITS_MS)),
    st.tuples(st.just("restart"), picks),
    st.sampled_from(
        [
            ("commit",),
            ("do", RollbackRequested("why")),
            ("do", RetryCommand(**ACT)),
            ("do", PauseCommand(**ACT)),
            ("do", ResumeCommand(**ACT)),
            ("do", ResumeCommand(**ACT)),
            ("do", DecideCommand(**ACT, decision=Decision.CONFIRM, branch_ids=("b0",))),
            ("do", DecideCommand(**ACT, decision=Decision.CONFIRM, branch_ids=("b0", "b1"))),
            ("do", DecideCommand(**ACT, decision=Decision.CANCEL)),
            ("do", SkipCommand(**ACT, branch_id="b0")),
            ("register",),
        ]
    ),
)


@settings(max_examples=400)
@given(branch_specs(), st.booleans(), st.sampled_from((30, 400)), st.lists(moves, max_size=25))
def test_step_keeps_invariants_in_random_histories(specs, interactive, timeout_ms, history):
    world = World(specs, interactive, timeout_ms)
    for name, *arguments in history:
        if name == "register":
            for spec in world.late:
                if spec.is_delivery:
                    world.commit(spec)
                else:
                    world.do(Registered(spec))
        else:
            getattr(world, name)(*arguments)


chains = st.lists(st.sampled_from([Kind.TCC, Kind.SAGA]), min_size=1, max_size=3).map(
    lambda kinds: tuple(
        BranchSpec(f"b{n}", kind, "p.do", after=(f"b{n - 1}",) if n else ())
        for n, kind in enumerate(kinds)
    )
)
crashes = st.one_of(
    st.tuples(st.just("answer"), picks, st.just(Ok(b"r"))),
    st.tuples(st.just("answer"), picks, st.just(Unknown("?"))),
    st.tuples(st.just("pass_time"), st.sampled_from((10, 10, 50))),
    st.tuples(st.just("restart"), picks, st.sampled_from((0, 45, 100))),
)


@settings(max_examples=400)
@given(chains, st.lists(crashes, max_size=12))
def test_step_keeps_invariants_across_restarts(specs, history):
    world = World(specs, interactive=False, timeout_ms=30)
    for name, *arguments in history:
        getattr(world, name)(*arguments)


@settings(max_examples=100)
@given(branch_specs(), st.lists(moves, max_size=12))
def test_transaction_closes_when_all_calls_succeed(specs, history):
    world = World(specs, interactive=False, timeout_ms=400)
    for name, *arguments in history:
        if name != "register":
            getattr(world, name)(*arguments)
    world.do(ResumeCommand(**ACT))
    for _ in range(40):
        world.do(RetryCommand(**ACT))
        while world.in_flight:
            world.answer(0, Ok(b"r"))
        world.pass_time(400)
    assert world.tx is not None
    assert world.tx.settled
    assert all(branch.state in SETTLED for branch in world.tx.branches)
    assert world.records[-1].due_at is None


def test_frozen_transaction_has_no_timer_and_no_call():
    spec = BranchSpec("b", Kind.TCC, "p.do")
    result = begin(Spec("x", "n", 1000, b""), (spec,), START, 1, POLICY)
    frozen = freeze(result.transaction, "broken", START, POLICY)
    assert frozen.record is not None
    assert frozen.record.due_at == NO_TIMER
    assert frozen.wake_at is None
    assert not any(branch.in_flight for branch in frozen.transaction.branches)
    again = step(frozen.transaction, TimerFired(), START + (1 << 50), POLICY)
    assert again.transaction == frozen.transaction
    assert again.record is None


def test_tombstone_is_closed_by_its_first_record():
    result = tombstone("x", START, 1, POLICY)
    assert result.record is not None
    assert result.record.forced
    assert result.record.due_at is None
    assert result.transaction.state is State.CANCELLED
