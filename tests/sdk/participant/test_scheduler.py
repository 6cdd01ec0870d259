"""`Scheduler`: batches, single calls and shutdown."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Sequence
from types import SimpleNamespace
from typing import Any

import pytest
from sqlalchemy.util import await_only
from trypact._call import Answer, IncomingCall, Ok
from trypact._enums import Kind, Operation
from trypact._participant.calls import scheduler as scheduler_module
from trypact._participant.calls.runner import BatchKey
from trypact._participant.calls.scheduler import Scheduler
from trypact._participant.handlers.actions import Actions
from trypact._participant.handlers.bound import BoundHandler
from trypact.errors import RetryLater
from trypact.fence._rules import RUN_INDIVIDUALLY, CallResult

from tests.support.stopped_clock import StoppedClock
from tests.support.waiting import SECONDS_MAX

USUAL = BatchKey(BoundHandler(None, None))
OTHER = BatchKey(BoundHandler(None, None))


def call(
    xid: str, operation: Operation = Operation.TRY, timeout_ms: int = 0, branch: str = "b"
) -> IncomingCall:
    return IncomingCall(
        xid, branch, "inventory.reserve", Kind.TCC, operation, timeout_ms=timeout_ms
    )


class LockTimeout(Exception):
    sqlstate = "55P03"


class FakeParticipant:
    """A `Runner` whose xids select the behaviour; records which calls ran together."""

    def __init__(self) -> None:
        self.is_async = False
        self.actions = Actions("inventory")
        self.running = self
        self.workers = 3
        self.external_workers = 1
        self.batch_size = 4
        self.batch_delay = 0.0
        self.databases = SimpleNamespace(
            threads=int, first=SimpleNamespace(has_short_lock_waits=True)
        )
        self.ran: list[list[str]] = []
        # The limit for lock waits of each individual call.
        self.lock_waits_ms: list[int] = []
        # How often overdue handlers were reported.
        self.checks = 0
        # Calls named `hold...` set `inside` and wait for `release`.
        self.inside = threading.Event()
        self.release = threading.Event()
        # Set once as many async handlers run as there are workers.
        self.full = asyncio.Event()

    def batch_key(self, call: IncomingCall) -> BatchKey | None:
        xid = call.xid
        return None if xid.startswith("single") else OTHER if xid.startswith("other") else USUAL

    def answer_calls(
        self, calls: Sequence[IncomingCall], *, is_batch: bool
    ) -> Sequence[CallResult]:
        if is_batch:
            return self._run_batch(calls)
        return [await_only(self._run_async(*calls)) if self.is_async else self._run_one(*calls)]

    def report_overdue(self) -> None:
        self.checks += 1

    def _run_one(self, call: IncomingCall) -> Answer:
        self.lock_waits_ms.append(call.lock_wait_ms)
        self._run([call])
        if "locked" in call.xid:
            raise LockTimeout
        if call.xid.startswith("exit"):
            raise SystemExit
        return Ok(b"individually")

    async def _run_async(self, call: IncomingCall) -> Answer:
        self.ran.append([call.xid])
        if len(self.ran) == self.workers:
            self.full.set()
        if call.xid.startswith("exit"):
            raise SystemExit
        await asyncio.to_thread(self.release.wait, SECONDS_MAX)
        return Ok(b"async")

    def _run_batch(self, calls: Sequence[IncomingCall]) -> Sequence[CallResult]:
        self._run(calls)
        if any(one.xid.startswith("exit") for one in calls):
            raise SystemExit
        return [
            RUN_INDIVIDUALLY if one.xid.startswith("reject") else Ok(b"in a batch")
            for one in calls
            if not one.xid.startswith("missing")
        ]

    def _run(self, calls: Sequence[IncomingCall]) -> None:
        xids = [one.xid for one in calls]
        self.ran.append(xids)
        if any("hold" in xid for xid in xids):
            self.inside.set()
            assert self.release.wait(SECONDS_MAX)


Submit = Callable[..., "asyncio.Future[Answer | BaseException]"]


@pytest.fixture
def participant() -> FakeParticipant:
    return FakeParticipant()


@pytest.fixture
async def submit(participant: FakeParticipant) -> AsyncIterator[Submit]:
    loop = asyncio.get_running_loop()
    schedulers: list[Scheduler] = []

    def submit(xid: str, *fields: Any, **named: Any) -> asyncio.Future[Answer | BaseException]:
        if not schedulers:
            schedulers.append(Scheduler(participant, loop))
        result: asyncio.Future[Answer | BaseException] = loop.create_future()
        schedulers[0].submit(call(xid, *fields)._replace(**named), result.set_result)
        return result

    yield submit
    participant.release.set()
    await schedulers[0].close()


@pytest.mark.parametrize("is_async", [False, True])
async def test_scheduler_batches_calls_that_arrive_together(
    participant: FakeParticipant, submit: Submit, is_async: bool
) -> None:
    participant.is_async = is_async
    answers = await asyncio.gather(*map(submit, "abc"))

    assert answers == [Ok(b"in a batch")] * 3
    assert participant.ran == [["a", "b", "c"]]


async def test_scheduler_batches_calls_that_arrive_during_a_batch(
    participant: FakeParticipant, submit: Submit
) -> None:
    first = submit("hold")
    await asyncio.to_thread(participant.inside.wait, SECONDS_MAX)
    others = [submit(xid) for xid in "abcdef"]
    participant.release.set()
    await asyncio.gather(first, *others)

    assert participant.ran == [["hold"], ["a", "b", "c", "d"], ["e", "f"]]


async def test_scheduler_runs_unbatched_calls_beside_a_batch(
    participant: FakeParticipant, submit: Submit
) -> None:
    batch = submit("hold")
    await asyncio.to_thread(participant.inside.wait, SECONDS_MAX)

    assert [await submit("single 1"), await submit("single 2")] == [Ok(b"individually")] * 2
    assert not batch.done()


async def test_scheduler_answers_call_while_its_worker_runs_the_next_one(
    participant: FakeParticipant, submit: Submit
) -> None:
    participant.workers = 1
    quick, slow = submit("single quick"), submit("single hold")

    assert await quick == Ok(b"individually")
    assert not slow.done()


async def test_scheduler_runs_batches_of_one_call_concurrently(
    participant: FakeParticipant, submit: Submit
) -> None:
    participant.batch_size = 1
    slow = submit("hold")

    assert await submit("a") == Ok(b"in a batch")
    assert not slow.done()


async def test_scheduler_keeps_calls_with_different_keys_apart(
    participant: FakeParticipant, submit: Submit
) -> None:
    await asyncio.gather(*map(submit, ("a", "other 1", "b", "other 2")))

    assert sorted(participant.ran) == [["a", "b"], ["other 1", "other 2"]]


async def test_scheduler_runs_rejected_batch_calls_individually(
    participant: FakeParticipant, submit: Submit
) -> None:
    answers = await asyncio.gather(*map(submit, ("a", "reject", "b")))

    assert answers == [Ok(b"in a batch"), Ok(b"individually"), Ok(b"in a batch")]
    assert participant.ran == [["a", "reject", "b"], ["reject"]]


async def test_scheduler_starts_next_batch_after_a_slow_one_times_out(
    participant: FakeParticipant, submit: Submit, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scheduler_module, "BATCH_WAIT_TIMEOUT_S", 0.0)
    slow = submit("hold")
    await asyncio.to_thread(participant.inside.wait, SECONDS_MAX)

    assert await submit("a") == Ok(b"in a batch")
    assert not slow.done()
    participant.release.set()
    assert await slow == Ok(b"in a batch")


async def test_scheduler_alternates_batches_and_single_calls(
    participant: FakeParticipant, submit: Submit
) -> None:
    participant.workers = 1
    first = submit("hold")
    await asyncio.to_thread(participant.inside.wait, SECONDS_MAX)
    others = [submit(xid) for xid in ("a", "b", "c", "d", "e", "single 1", "single 2")]
    participant.release.set()
    await asyncio.gather(first, *others)

    assert participant.ran == [["hold"], ["a", "b", "c", "d"], ["single 1"], ["e"], ["single 2"]]


async def test_scheduler_runs_calls_individually_after_batch_exception(
    participant: FakeParticipant, submit: Submit
) -> None:
    good, bad = await asyncio.gather(submit("a"), submit("exit"))

    assert good == Ok(b"individually")
    assert isinstance(bad, SystemExit)


async def test_scheduler_runs_calls_individually_when_a_result_is_missing(
    participant: FakeParticipant, submit: Submit
) -> None:
    answers = await asyncio.gather(*map(submit, ("a", "missing", "b")))

    assert answers == [Ok(b"individually")] * 3
    assert await submit("next") == Ok(b"in a batch")


async def test_scheduler_delivers_other_results_when_a_callback_fails(
    participant: FakeParticipant,
) -> None:
    loop = asyncio.get_running_loop()
    scheduler = Scheduler(participant, loop)
    result: asyncio.Future[Answer | BaseException] = loop.create_future()

    def fail(answer: Answer | BaseException) -> None:
        raise ValueError("the stream is gone")

    scheduler.submit(call("a"), fail)
    scheduler.submit(call("b"), result.set_result)

    assert await result == Ok(b"in a batch")
    await scheduler.close()


# ---------------------------------------------------------------- accumulation


async def run_batch(
    participant: FakeParticipant, submit: Submit, clock: StoppedClock, xids: str, took_s: float
) -> None:
    """Run a batch with the given duration, and remove it from the record."""
    participant.batch_delay = 0.05
    answers = [submit("hold"), *map(submit, xids)]
    await asyncio.to_thread(participant.inside.wait, SECONDS_MAX)
    clock.now_s += took_s
    participant.release.set()
    await asyncio.gather(*answers)
    participant.ran.clear()


@pytest.mark.parametrize(
    ("took_s", "waited_s", "ran"),
    [
        (0.02, 0.019, [["b", "c"]]),
        (0.02, 0.02, [["b"], ["c"]]),
        (1.0, 0.049, [["b", "c"]]),
        (1.0, 0.05, [["b"], ["c"]]),
    ],
)
async def test_scheduler_accumulates_calls_for_duration_of_previous_batch(
    participant: FakeParticipant,
    submit: Submit,
    clock: StoppedClock,
    took_s: float,
    waited_s: float,
    ran: list[list[str]],
) -> None:
    await run_batch(participant, submit, clock, "a", took_s)
    first = submit("b")
    await asyncio.sleep(0)
    clock.now_s += waited_s
    if len(ran) == 2:
        await first
    second = submit("c")
    await asyncio.sleep(0)
    clock.now_s += 1.0
    await asyncio.gather(first, second)

    assert participant.ran == ran


async def test_scheduler_does_not_accumulate_calls_by_default(
    participant: FakeParticipant, submit: Submit, clock: StoppedClock
) -> None:
    answers = [submit("hold"), submit("a")]
    await asyncio.to_thread(participant.inside.wait, SECONDS_MAX)
    clock.now_s += 0.1
    participant.release.set()
    await asyncio.gather(*answers)

    # The clock stands still, so a delay would never end.
    assert await submit("b") == Ok(b"in a batch")


async def test_scheduler_starts_full_batch_without_accumulation(
    participant: FakeParticipant, submit: Submit, clock: StoppedClock
) -> None:
    await run_batch(participant, submit, clock, "a", 0.1)
    await asyncio.gather(*map(submit, "bcde"))

    assert participant.ran == [["b", "c", "d", "e"]]


async def test_scheduler_starts_single_call_during_accumulation(
    participant: FakeParticipant, submit: Submit, clock: StoppedClock
) -> None:
    await run_batch(participant, submit, clock, "a", 0.1)

    assert await submit("single") == Ok(b"individually")


async def test_scheduler_does_not_delay_calls_after_batch_of_one_transaction(
    participant: FakeParticipant, submit: Submit, clock: StoppedClock
) -> None:
    participant.batch_delay = 0.05
    answers = [submit("hold", Operation.TRY, 0, branch) for branch in ("order", "stock")]
    await asyncio.to_thread(participant.inside.wait, SECONDS_MAX)
    clock.now_s += 0.1
    participant.release.set()
    await asyncio.gather(*answers)
    first = submit("a")
    await asyncio.sleep(0)
    second = submit("b")
    await asyncio.sleep(0)
    clock.now_s += 1.0
    await asyncio.gather(first, second)

    assert participant.ran == [["hold", "hold"], ["a"], ["b"]]


async def test_scheduler_close_cancels_accumulation(
    participant: FakeParticipant, clock: StoppedClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = asyncio.get_running_loop()
    participant.batch_delay = 0.05
    scheduler = Scheduler(participant, loop)
    answers = [loop.create_future() for _ in range(2)]
    for xid, answer in zip(["hold", "a"], answers, strict=True):
        scheduler.submit(call(xid), answer.set_result)
    await asyncio.to_thread(participant.inside.wait, SECONDS_MAX)
    timers: list[asyncio.TimerHandle] = []
    call_later = loop.call_later

    def record_timer(*arguments: Any) -> asyncio.TimerHandle:
        timers.append(call_later(*arguments))
        return timers[-1]

    monkeypatch.setattr(loop, "call_later", record_timer)
    clock.now_s += 0.1
    participant.release.set()
    await asyncio.gather(*answers)
    await scheduler.close()

    assert [timer.cancelled() for timer in timers] == [True]


# --------------------------------------------------------------- duplicate and expired calls


@pytest.mark.parametrize("xid", ["hold", "single hold"])
async def test_scheduler_gives_repeated_call_the_answer_of_the_running_one(
    participant: FakeParticipant, submit: Submit, xid: str
) -> None:
    participant.workers = 2
    first = submit(xid)
    await asyncio.to_thread(participant.inside.wait, SECONDS_MAX)
    repeated = [submit(xid) for _ in range(5)]
    cancel = submit(xid, Operation.CANCEL)

    # None of them occupies the other worker.
    assert await submit("single") == Ok(b"individually")
    assert participant.ran == [[xid], ["single"]]
    participant.release.set()
    assert set(await asyncio.gather(*repeated)) == {await first}
    await cancel
    assert participant.ran == [[xid], ["single"], [xid]]


async def test_scheduler_shares_no_answer_between_calls_that_name_different_fences(
    participant: FakeParticipant, submit: Submit
) -> None:
    await asyncio.gather(submit("single", fence_id="a"), submit("single", fence_id="b"))

    assert participant.ran == [["single"], ["single"]]


async def test_scheduler_repeats_all_calls_of_a_branch_that_a_batch_returns(
    participant: FakeParticipant, submit: Submit
) -> None:
    answers = await asyncio.gather(submit("reject"), submit("reject"), submit("a"))

    assert answers == [Ok(b"individually"), Ok(b"individually"), Ok(b"in a batch")]
    assert participant.ran == [["reject", "a"], ["reject"]]


async def test_scheduler_returns_calls_that_wait_too_long(
    participant: FakeParticipant, submit: Submit, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scheduler_module, "TIMEOUT_CHECK_INTERVAL_S", 0.0)
    participant.workers = 1
    running = submit("single hold")
    await asyncio.to_thread(participant.inside.wait, SECONDS_MAX)
    answers = await asyncio.gather(
        *(submit(xid, Operation.TRY, 1) for xid in ("single hold", "single", "a"))
    )

    assert all(isinstance(answer, RetryLater) for answer in answers)
    assert [isinstance(answer, scheduler_module.NoFreeWorker) for answer in answers] == [
        False,
        True,
        True,
    ]
    assert [str(answer) for answer in answers] == [
        "an earlier call of this branch is still running",
        *["the participant is busy and has not started the call"] * 2,
    ]
    assert participant.checks > 0
    participant.release.set()
    # The running call is answered however late it is.
    assert await running == Ok(b"individually")
    assert participant.ran == [["single hold"]]


@pytest.mark.parametrize(("waited_s", "starts"), [(2.4, True), (2.5, False)])
async def test_scheduler_starts_call_within_half_of_its_timeout(
    participant: FakeParticipant,
    submit: Submit,
    monkeypatch: pytest.MonkeyPatch,
    waited_s: float,
    starts: bool,
) -> None:
    participant.workers = 1
    running = submit("single hold")
    await asyncio.to_thread(participant.inside.wait, SECONDS_MAX)
    loop = asyncio.get_running_loop()
    now_s = loop.time()
    monkeypatch.setattr(loop, "time", lambda: now_s)
    waiting = submit("a", Operation.TRY, 5_000)
    monkeypatch.setattr(loop, "time", lambda: now_s + waited_s)
    participant.release.set()

    assert await running == Ok(b"individually")
    assert isinstance(await waiting, Ok if starts else RetryLater)
    assert participant.ran == [["single hold"], *[["a"]] * starts]


# ---------------------------------------------------------------- locked rows


async def test_scheduler_shortens_lock_waits_only_while_long_waits_fail(
    participant: FakeParticipant, submit: Submit, clock: StoppedClock
) -> None:
    for later_s, row, limit_ms in [
        (0, "free", 2_250),
        (0, "locked", 2_250),
        (1, "free", 100),
        (9, "locked", 2_250),
        (4, "locked", 100),
        (10, "free", 100),
        (2, "free", 2_250),
    ]:
        clock.now_s += later_s
        answer = await submit(f"single {row}", Operation.TRY, 5_000)

        assert type(answer) is (Ok if row == "free" else RetryLater)
        assert participant.lock_waits_ms[-1] == pytest.approx(limit_ms, abs=1)


async def test_scheduler_gives_waiters_half_of_the_workers_and_no_batch(
    participant: FakeParticipant, submit: Submit, clock: StoppedClock
) -> None:
    participant.workers = 2
    waiters = ["reject locked 1", "reject locked 2"]
    for xid in waiters:
        await submit(xid)
    participant.ran.clear()

    answers = await asyncio.gather(*map(submit, [*waiters, "a", "b"]))

    assert list(map(type, answers)) == [RetryLater, RetryLater, Ok, Ok]
    assert sorted(participant.ran) == [["a", "b"], waiters[:1]]


async def test_scheduler_runs_no_batches_on_mysql_while_a_row_is_locked(
    participant: FakeParticipant, submit: Submit, clock: StoppedClock
) -> None:
    participant.databases.first.has_short_lock_waits = False
    await submit("single locked")

    assert await submit("a") == Ok(b"individually")
    clock.now_s += 16
    assert await submit("b") == Ok(b"in a batch")


# ---------------------------------------------------------------- async handlers


async def test_scheduler_limits_concurrent_async_handlers(
    participant: FakeParticipant, submit: Submit
) -> None:
    participant.is_async = True
    answers = [submit(f"single {number}") for number in range(5)]
    await participant.full.wait()
    for _ in range(10):
        await asyncio.sleep(0)

    assert len(participant.ran) == 3
    participant.release.set()
    assert await asyncio.gather(*answers) == [Ok(b"async")] * 5
    assert len(participant.ran) == 5


async def test_scheduler_returns_system_exit_of_async_handler(
    participant: FakeParticipant, submit: Submit
) -> None:
    participant.is_async = True
    participant.release.set()
    bad, good = await asyncio.gather(submit("exit single"), submit("single"))

    assert isinstance(bad, SystemExit)
    assert good == Ok(b"async")


async def test_scheduler_close_waits_for_async_handlers(
    participant: FakeParticipant,
) -> None:
    participant.is_async, participant.workers = True, 1
    loop = asyncio.get_running_loop()
    scheduler = Scheduler(participant, loop)
    result: asyncio.Future[Answer | BaseException] = loop.create_future()
    scheduler.submit(call("single"), result.set_result)
    await participant.full.wait()
    closing = asyncio.create_task(scheduler.close(60.0))
    for _ in range(10):
        await asyncio.sleep(0)
    assert not closing.done()
    participant.release.set()

    await closing
    assert await result == Ok(b"async")
