"""A coordinator inside another process that can crash at any event.

It is the real runtime between a journal and a transport that stop working at the crash. Tasks that
still run afterwards have no effect. Durable records remain in the store for the next coordinator.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from typing import Any, override

from trypact._shared.testing.virtual_loop import VirtualLoop, wait_forever

from trypact_coordinator.core.errors import JournalError
from trypact_coordinator.core.events import Answer
from trypact_coordinator.core.policy import Policy
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import Transaction
from trypact_coordinator.journal.memory import MemoryJournal, MemoryStore
from trypact_coordinator.ports import (
    AnswerCallback,
    AppendResult,
    DueTransaction,
    Endpoint,
    LateAnswer,
    Write,
)
from trypact_coordinator.runtime.clock import JournalClock
from trypact_coordinator.runtime.cluster.history_check import JournalPosition
from trypact_coordinator.runtime.coordinator import Coordinator
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.runtime.transactions.failpoints import Failpoints
from trypact_coordinator.transport.loopback import EndpointHandler, FenceHandler, LoopbackTransport


class CoordinatorCrashed(Exception):
    """The coordinator crashed before it answered."""


def report_positions(coordinator: Coordinator) -> None:
    """Report from all participants that they have received no batch of the journal."""
    for participant in coordinator.registry.overview():
        for instance in participant.instances:
            coordinator.history.on_report(
                instance.participant, instance.instance, JournalPosition()
            )


class CrashableJournal(MemoryJournal):
    """A journal in memory whose calls never return after the crash of its coordinator.

    `append` yields to the event loop before and after the commit, so that a crash can happen there.
    """

    def __init__(self, store: MemoryStore) -> None:
        super().__init__(store)
        self.crashed = False

    @override
    async def report_loss(self, found: str) -> None:
        await self.check_alive()
        await super().report_loss(found)

    @override
    async def append(self, batch: Sequence[Write]) -> AppendResult:
        await self.check_alive()
        return await self._unless_crashed(await super().append(batch))

    @override
    async def load(self, xid: str) -> Transaction | None:
        return await self._unless_crashed(await super().load(xid))

    @override
    async def existing_xids(self, xids: Sequence[str]) -> frozenset[str]:
        return await self._unless_crashed(await super().existing_xids(xids))

    @override
    async def in_flight(self, shard: int, after: str, limit: int) -> Sequence[Transaction]:
        return await self._unless_crashed(await super().in_flight(shard, after, limit))

    @override
    async def due(self, now: int, after: tuple[int, str], limit: int) -> Sequence[DueTransaction]:
        return await self._unless_crashed(await super().due(now, after, limit))

    async def check_alive(self) -> None:
        """Return, or never return if the coordinator has crashed."""
        if self.crashed:
            await wait_forever()

    async def _unless_crashed[ResultT](self, answer: ResultT) -> ResultT:
        await self.check_alive()
        return answer


class CrashableCoordinator:
    """A coordinator that runs until its crash, and has no effect afterwards.

    Args:
        name: of the process, for the trace.
        loop: the virtual loop that it runs on.
        journal: its journal.
        endpoints: the participants, by endpoint.
        policy: durations and retry limits of the core.
        settings: limits and intervals of the runtime.
        trace: called with each line of the trace.
        on_sent: called after each call to a participant was sent.
        origin_us: start value of its local clock.
        fence_handlers: read the participants' fences, by endpoint.
    """

    def __init__(
        self,
        name: str,
        loop: VirtualLoop,
        journal: CrashableJournal,
        endpoints: Mapping[str, EndpointHandler],
        policy: Policy,
        settings: RuntimeSettings,
        trace: Callable[[str], None],
        on_sent: Callable[[CrashableCoordinator, Call], None] = lambda process, call: None,
        origin_us: int = 0,
        fence_handlers: Mapping[str, FenceHandler] | None = None,
    ) -> None:
        self.name = name
        self.on_sent = on_sent
        self.loop = loop
        self.journal = journal
        self.trace = trace
        # Completed with the moment of the crash.
        self.crashed: asyncio.Future[str] = loop.create_future()
        self.failpoints = Failpoints(die=lambda: self.crash("at its failpoint"))
        self.coordinator = Coordinator(
            journal,
            _CrashableTransport(self, endpoints, fence_handlers),
            "term",
            JournalClock(lambda: (loop.now_us + origin_us) * 1000),
            policy,
            settings,
            self.failpoints,
        )
        self.coordinator.fatal.add_done_callback(self._fatal)

    @property
    def alive(self) -> bool:
        """Whether it has not crashed."""
        return not self.crashed.done()

    async def start(self, read_salt: Callable[[], Awaitable[str]] | None = None) -> bool:
        """Start the coordinator, as `Coordinator.start`; return False if it crashed or failed."""
        try:
            term = await self.call(self.coordinator.start(self.name, self.name, read_salt))
        except CoordinatorCrashed, JournalError:
            self.crash("during its start")
            return False
        report_positions(self.coordinator)
        self.trace(f"{self.name} started with epoch {term.epoch}")
        return True

    def crash(self, moment: str) -> None:
        """Crash now, without clean-up. `moment` is for the trace: "before a commit"."""
        if not self.alive:
            return
        self.trace(f"{self.name} crashed {moment}")
        self.journal.crashed = True
        self.crashed.set_result(moment)

    def _fatal(self, fatal: asyncio.Future[Any]) -> None:
        if not fatal.cancelled():
            self.crash(f"after the fatal error {type(fatal.result()).__name__}")

    async def call[ResultT](self, work: Coroutine[Any, Any, ResultT]) -> ResultT:
        """Run a call of the coordinator. Raises CoordinatorCrashed if it crashes meanwhile."""
        if not self.alive:
            work.close()
            raise CoordinatorCrashed
        task = self.loop.create_task(work)
        try:
            await asyncio.wait((task, self.crashed), return_when=asyncio.FIRST_COMPLETED)
        finally:
            if not task.done():
                task.cancel()
        if not self.alive:
            if task.done() and not task.cancelled():
                task.exception()
            raise CoordinatorCrashed
        return task.result()


class _CrashableTransport(LoopbackTransport):
    """A transport that neither sends nor receives after the crash of its coordinator."""

    def __init__(
        self,
        process: CrashableCoordinator,
        endpoints: Mapping[str, EndpointHandler],
        fence_handlers: Mapping[str, FenceHandler] | None,
    ) -> None:
        super().__init__(endpoints, fence_handlers)
        self._process = process

    def send(self, call: Call, endpoint: Endpoint, done: AnswerCallback) -> None:
        process = self._process
        if not process.alive:
            return
        name = f"{call.operation.name} {call.xid}/{call.branch_id} #{call.attempt}"
        process.trace(f"{process.name} sent {name} to {endpoint.address}")

        def on_answer(call: Call, answer: Answer | LateAnswer) -> None:
            if process.alive:
                process.trace(f"{process.name} received the answer to {name}: {answer}")
                done(call, answer)

        super().send(call, endpoint, on_answer)
        process.on_sent(process, call)
