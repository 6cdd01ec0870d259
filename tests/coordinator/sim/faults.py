"""Random faults of the network and the journal. `Faults.stop` ends them."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from trypact_coordinator.core.errors import JournalUnavailable
from trypact_coordinator.core.events import Answer, Ok, Pending, Refused, Retry, Unknown
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import Decision, Operation, Transaction
from trypact_coordinator.journal.row import check_batch
from trypact_coordinator.ports import (
    AppendResult,
    DueTransaction,
    FenceRequest,
    Write,
    WriteStatus,
)
from trypact_coordinator.testing.crashable_coordinator import CrashableJournal

from tests.coordinator.sim.oracle import Oracle
from tests.coordinator.sim.participants import Site

Reporter = Callable[[str, str, Ok | Refused], Awaitable[None]]


class Faults:
    """The probability or number of each kind of fault in one run.

    Args:
        rng: the random numbers of the run.
        rate: the average probability of a fault of a call or commit; None to draw it.
    """

    def __init__(self, rng: random.Random, rate: float | None = None) -> None:
        self.rng = rng
        self.enabled = True
        if rate is None:
            rate = rng.choice((0.0, 0.03, 0.1, 0.25))

        def probability() -> float:
            return rate * rng.choice((0, 0, 1, 1, 2))

        self.request_lost = probability()
        self.request_late = probability()
        self.request_twice = probability()
        self.reply_lost = probability()
        self.garbage = probability()
        self.retry_answered = probability()
        self.confirm_refused = probability() / 2
        self.append_fails = probability()
        self.append_reply_lost = probability()
        self.load_fails = probability() / 4
        self.crashes = rng.choice((0, 0, 1, 2, 3))
        self.stops = rng.choice((0, 0, 0, 1))
        self.takeovers = rng.choice((0, 0, 0, 1, 2))
        self.site_crashes = rng.choice((0, 0, 1, 2))
        self.clock_jumps = rng.choice((0, 0, 0, 1, 3))
        self.latency_us = rng.choice((200, 2_000, 20_000))

    def happens(self, probability: float) -> bool:
        """Draw whether a fault occurs."""
        return self.enabled and self.rng.random() < probability

    def stop(self) -> None:
        """Inject no more faults."""
        self.enabled = False

    async def pause(self, max_us: int = 0) -> None:
        """Wait for a random time."""
        await asyncio.sleep(self.rng.randint(1, max_us or self.latency_us) / 1e6)


class Network:
    """The faulty connection to one participant.

    Args:
        site: the participant.
        faults: the faults of the run.
        report: sends the result of a PENDING operation to a coordinator.
        call_timeout_ms: the timeout of a call.
    """

    def __init__(self, site: Site, faults: Faults, report: Reporter, call_timeout_ms: int) -> None:
        self.site = site
        self.faults = faults
        self.report = report
        self.late_us = 3_000 * call_timeout_ms
        self.tasks: set[asyncio.Task[None]] = set()
        # Fails every call after the decision, also in the second phase.
        self.poisoned = False

    async def __call__(self, call: Call) -> Answer:
        faults = self.faults
        if faults.happens(faults.request_twice):
            self._later(call)
        if faults.happens(faults.request_lost):
            await faults.pause(self.late_us)
            return Unknown("connection reset")
        if faults.happens(faults.request_late):
            self._later(call)
            await faults.pause(self.late_us)
            return Unknown("connection reset")
        await faults.pause()
        answer = self.arrive(call)
        await faults.pause()
        if faults.happens(faults.reply_lost):
            await faults.pause(self.late_us)
            # Otherwise it arrives late, mostly after the timeout.
            if faults.happens(0.5):
                return Unknown("connection reset")
        return answer

    def arrive(self, call: Call) -> Answer:
        """Process a request at the participant, or fail it."""
        faults = self.faults
        if not self.site.up:
            return Unknown("connection refused")
        if self.poisoned and call.decision is not Decision.UNDECIDED:
            return Unknown("poison")
        if faults.happens(faults.garbage):
            return Unknown("garbage")
        if faults.happens(faults.retry_answered):
            return Retry(faults.rng.choice((0, 5, 300)))
        after_decision = call.decision is not Decision.UNDECIDED
        if (
            after_decision
            and call.operation is not Operation.DELIVER
            and faults.happens(faults.confirm_refused)
        ):
            return Refused("not today")
        answer = self.site.handle(call)
        if type(answer) is Pending:
            self._spawn(self._complete(call))
        return answer

    async def call_fence(self, request: FenceRequest[Any]) -> object:
        """Send a request to the site's fence. Calls can arrive before the answer does."""
        await self.faults.pause()
        if not self.site.up or self.faults.happens(0.2):
            return Unknown("no answer of the fence")
        answer = self.site.call_fence(request)
        await self.faults.pause()
        return answer

    def _later(self, call: Call) -> None:
        async def arrive_late() -> None:
            await self.faults.pause(self.late_us)
            self.arrive(call)

        self._spawn(arrive_late())

    async def _complete(self, call: Call) -> None:
        await self.faults.pause(400_000)
        key = (call.xid, call.branch_id)
        answer = self.site.complete(call)
        if isinstance(answer, Ok | Refused) and not self.faults.happens(0.3):
            await self.report(*key, answer)

    def _spawn(self, work: Awaitable[None]) -> None:
        task = asyncio.ensure_future(work)
        self.tasks.add(task)
        task.add_done_callback(self._finished)

    def _finished(self, task: asyncio.Task[None]) -> None:
        self.tasks.discard(task)
        if not task.cancelled():
            task.exception()


class FaultyJournal(CrashableJournal):
    """A memory journal whose commits fail or whose replies are lost.

    It calls `crash_at` before and after each commit.
    """

    def __init__(
        self, oracle: Oracle, faults: Faults, crash_at: Callable[[FaultyJournal, str], None]
    ) -> None:
        super().__init__(oracle.store)
        self.oracle = oracle
        self.faults = faults
        self.crash_at = crash_at

    async def append(self, batch: Sequence[Write]) -> AppendResult:
        check_batch(batch)
        await self.check_alive()
        await self.faults.pause()
        if self.faults.happens(self.faults.append_fails):
            raise JournalUnavailable("the commit failed")
        self.crash_at(self, "before a commit")
        await self.check_alive()
        held = {
            w.record.transaction.xid: self.oracle.durable(w.record.transaction.xid) for w in batch
        }
        self.require_lease()
        verdicts = tuple(map(self._apply, batch))
        for write, verdict in zip(batch, verdicts, strict=True):
            before = held[write.record.transaction.xid]
            again = before is not None and before.version == write.record.transaction.version
            if verdict is WriteStatus.APPLIED and not again:
                self.oracle.on_record(write, before)
        at = self.store.now_us()
        self.crash_at(self, "after a commit")
        await self.check_alive()
        await self.faults.pause()
        if self.faults.happens(self.faults.append_reply_lost):
            raise JournalUnavailable("the reply was lost")
        await self.check_alive()
        return AppendResult(verdicts, at)

    async def load(self, xid: str) -> Transaction | None:
        await self._read()
        return await super().load(xid)

    async def existing_xids(self, xids: Sequence[str]) -> frozenset[str]:
        await self._read()
        return await super().existing_xids(xids)

    async def in_flight(self, shard: int, after: str, limit: int) -> Sequence[Transaction]:
        await self._read()
        return await super().in_flight(shard, after, limit)

    async def due(self, now: int, after: tuple[int, str], limit: int) -> Sequence[DueTransaction]:
        await self._read()
        return await super().due(now, after, limit)

    async def _read(self) -> None:
        await self.check_alive()
        await self.faults.pause()
        await self.check_alive()
        if self.faults.happens(self.faults.load_fails):
            raise JournalUnavailable("cannot read")
