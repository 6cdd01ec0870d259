"""The coordinator of a test's environment: real services, a journal in memory, virtual time.

Its interface has only the messages of the protocol and the types of `trypact._shared.testing`, so
the test kit does not depend on the core, the ports or the runtime.
"""

import asyncio
import contextlib
import secrets
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from typing import Any, ClassVar, NoReturn

import structlog
from google.protobuf.message import Message
from trypact._shared.testing.calls import Call, NetworkError, Reply, RequestFailed
from trypact._shared.testing.stored_transaction import StoredTransaction
from trypact._shared.testing.virtual_loop import VirtualLoop
from trypact.v1.initiator_pb2 import ReportLocalCommitRequest
from trypact.v1.participant_pb2 import BranchCall
from trypact.v1.registry_pb2 import RegisterRequest

from trypact_coordinator.core import step_result
from trypact_coordinator.core.errors import CoordinatorError
from trypact_coordinator.core.events import Answer, Unknown
from trypact_coordinator.core.policy import Policy
from trypact_coordinator.core.sentences import entry_event
from trypact_coordinator.core.transaction import NEVER, Operation, Transaction
from trypact_coordinator.core.wakes import woken_call_at
from trypact_coordinator.journal.memory import MemoryStore
from trypact_coordinator.ports import (
    ALL_ROWS,
    DueTransaction,
    FenceRequest,
    Pruned,
    PruneScope,
    Write,
    WriteStatus,
)
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.runtime.transactions.failpoints import Failpoint
from trypact_coordinator.server.errors import DETAILS_KEY, status_of
from trypact_coordinator.server.registry_service import RegistryService
from trypact_coordinator.server.transaction_service import TransactionService
from trypact_coordinator.server.wire import instance_of
from trypact_coordinator.testing.crashable_coordinator import (
    CoordinatorCrashed,
    CrashableCoordinator,
    CrashableJournal,
)
from trypact_coordinator.testing.history import EQUAL_FAILURES_MAX, History
from trypact_coordinator.transport import fence_wire, wire
from trypact_coordinator.transport.loopback import EndpointHandler, FenceHandler

_FOREVER_MS = 1 << 40
SETTINGS = RuntimeSettings(
    # Transactions stay in memory, so timers are exact and the sweeper finds nothing.
    evict_after_ms=_FOREVER_MS,
    sweep_every_ms=3_600_000,
    recovery_scan_interval_ms=_FOREVER_MS,
    reconcile_every_ms=_FOREVER_MS,
    clean_fences_every_ms=0,
    ignores_fence_ids=True,
    heartbeat_timeout_ms=_FOREVER_MS,
    # No other coordinator uses the journal. Each heartbeat would delay tests that advance by days.
    lease_ms=_FOREVER_MS,
    renewal_interval_max_ms=_FOREVER_MS,
    heartbeat_interval_ms=_FOREVER_MS,
    registry_exchange_interval_ms=_FOREVER_MS,
)


class SimulatedCoordinator:
    """A coordinator that can crash and start again. Await its methods on the virtual loop.

    Args:
        loop: the virtual loop.
        now_us: the journal's clock, in microseconds since 1970.
        serve: delivers a call to its participant.
        call_fence: returns a participant's response to a request that runs no handler, such as an
            `InspectRequest`.

    Attributes:
        history: the trace, to which the coordinator adds its starts, crashes and records.
    """

    FAILPOINTS: ClassVar[Sequence[str]] = [each.value for each in Failpoint]

    def __init__(
        self,
        loop: VirtualLoop,
        now_us: Callable[[], int],
        serve: Callable[[Call], Awaitable[Reply]],
        call_fence: Callable[[Any], Awaitable[Message]],
    ) -> None:
        self.history = History(loop, self._transactions)
        self._loop = loop
        self._serve = serve
        self._call_fence = call_fence
        # By the endpoints of the registered participants.
        self._handlers: dict[str, EndpointHandler] = {}
        self._fence_handlers: dict[str, FenceHandler] = {}
        # The salt is not from the seed, because the runs of a test may use one account at a
        # provider.
        self._key_salt = secrets.token_hex(16)
        self._store = MemoryStore(now_us)
        # The transactions whose retention has ended, which `assert_atomic` must still check.
        self._pruned: dict[str, Transaction] = {}
        # Keeps crashed ones referenced: collecting their pending tasks would log warnings.
        self._processes: list[CrashableCoordinator] = []

    @property
    def _process(self) -> CrashableCoordinator:
        return self._processes[-1]

    # ------------------------------------------------------------ starts and crashes

    async def start(self) -> None:
        """Start, or start again after a crash, with the durable records."""
        self._store.crash()
        process = CrashableCoordinator(
            f"coordinator {len(self._processes) + 1}",
            self._loop,
            _ObservedJournal(self._store, self._on_record, self._pruned),
            self._handlers,
            Policy(),
            SETTINGS,
            lambda line: None,  # the history has its own trace
            fence_handlers=self._fence_handlers,
        )
        self._processes.append(process)
        self.history.note(f"{process.name} started")
        process.crashed.add_done_callback(partial(self._on_crashed, process.name))
        await process.start(self._read_key_salt)

    async def _read_key_salt(self) -> str:
        return self._key_salt

    def _on_crashed(self, name: str, moment: asyncio.Future[str]) -> None:
        # The future is cancelled if the loop ends first.
        if not moment.cancelled():
            self.history.note(f"{name} crashed {moment.result()}")

    @property
    def is_running(self) -> bool:
        """Whether it has not crashed since its last start."""
        return self._process.alive

    def crash(self, moment: str) -> None:
        """Crash now, without clean-up. `moment` is for the trace: "before a commit"."""
        self._process.crash(moment)

    def crash_at(self, failpoint: str, visit: int) -> None:
        """Crash when the n-th transaction reaches one of the `FAILPOINTS`."""
        self._process.failpoints.arm(f"{failpoint}:{visit}")
        self.history.note(f"{self._process.name} will crash at the failpoint {failpoint}")

    async def wait_crashed(self) -> None:
        """Wait until it has crashed."""
        await self._process.crashed

    @staticmethod
    @contextlib.contextmanager
    def silenced_log() -> Iterator[None]:
        """Drop the coordinator's log, unless the test has configured structlog."""
        if structlog.is_configured():
            yield
            return
        structlog.configure(processors=[_drop])
        try:
            yield
        finally:
            structlog.reset_defaults()

    # ------------------------------------------------------------ requests

    async def register(self, request: RegisterRequest) -> bool:
        """Register a participant; return False after a crash. Raises RequestFailed."""
        process = self._process
        self._handlers[request.endpoint] = self._call_handler
        self._fence_handlers[request.endpoint] = self._query_fence
        try:
            instance = instance_of(request, process.coordinator.clock.now())
            await process.call(process.coordinator.registration.register(instance))
        except CoordinatorCrashed:
            return False
        except CoordinatorError as error:
            raise RequestFailed(error.status, str(error)) from error
        return True

    async def send(self, path: str, request: Message, timeout_s: float) -> Any:
        """Return the response to a client's request, given the path of its gRPC method.

        Raises RequestFailed.
        """
        process = self._process
        if self._loop.time() * 1000 > SETTINGS.retention_ms:
            # The pruner would take hours longer, and so let a late request succeed in a test.
            with contextlib.suppress(CoordinatorCrashed):
                await process.call(process.coordinator.aging.apply_retention())
        if isinstance(request, ReportLocalCommitRequest):
            self._record_report(request)
        service = RegistryService if "RegistryService" in path else TransactionService
        method = getattr(service(process.coordinator), path.rpartition("/")[2])
        try:
            async with asyncio.timeout(timeout_s):
                return await process.call(method(request, None))
        except CoordinatorCrashed:
            raise RequestFailed("UNAVAILABLE", "the coordinator has crashed") from None
        except TimeoutError:
            message = f"no response within {timeout_s:g} s"
            raise RequestFailed("DEADLINE_EXCEEDED", message) from None
        except CoordinatorError as error:
            status = status_of(error)
            details = ((DETAILS_KEY, status.SerializeToString()),)
            raise RequestFailed(error.status, status.message, details) from error

    async def flush(self) -> None:
        """Write the records that wait for a shared commit."""
        with contextlib.suppress(CoordinatorCrashed):
            await self._process.call(self._process.coordinator.writer.flush())

    def local_commit(self, xid: str) -> Call | None:
        """Return the Try that the initiator of a transaction may run now, as a call."""
        tx, _ = self._store.transactions.get(xid, (None, 0))
        if tx is None or not tx.pivot_sent or (branch := tx.local_commit) is None:
            return None
        try_ = Operation.TRY
        return _encoded(
            step_result.Call(xid, branch.spec, try_, 1, tx.decision, 0, 0, database=branch.database)
        )

    def _record_report(self, report: ReportLocalCommitRequest) -> None:
        if report.HasField("answer") and (call := self.local_commit(report.xid)):
            self.history.record_answer(call, report.answer)

    # ------------------------------------------------------------ calls to participants

    async def _call_handler(self, call: step_result.Call) -> Answer:
        reply = await self._serve(_encoded(call))
        return Unknown(reply.message) if isinstance(reply, NetworkError) else wire.decode(reply)

    async def _query_fence[AnswerT](self, request: FenceRequest[AnswerT]) -> AnswerT | Unknown:
        response = await self._call_fence(fence_wire.message_of(request))
        return fence_wire.answer_of_message(request, response.SerializeToString())

    # ------------------------------------------------------------ transactions

    def transactions(self) -> Sequence[StoredTransaction]:
        """Return all transactions, sorted by xid, even those whose retention has ended."""
        return self._transactions()

    def _transactions(self) -> list[Transaction]:
        stored = {xid: held[0] for xid, held in self._store.transactions.items()}
        return [tx for _, tx in sorted((self._pruned | stored).items())]

    def seconds_until_requested_call(self, *, with_first_calls: bool) -> float | None:
        """Return the time until the next call that a wake has requested; None without such a call.

        With `with_first_calls`, a first call that waits for a rate limit counts too.
        """
        if not self.is_running:
            return None
        coordinator = self._process.coordinator
        now, in_memory = coordinator.clock.now(), map(coordinator.peek, self._store.transactions)
        at = min((woken_call_at(tx, now) for tx in in_memory if tx), default=NEVER)
        turn_at = coordinator.pacing.requested_call_at(with_first_calls=with_first_calls)
        at = min(at, max(turn_at, now + 1_000))
        return None if at == NEVER else (at - now) / 1e6

    async def wait_closed(self, timeout_s: float) -> Sequence[StoredTransaction]:
        """Wait until each transaction is closed or keeps failing; return those that are open."""
        ends_at = self._loop.time() + timeout_s
        delay = 0.05
        open_count = 0
        while (still_open := self._open_transactions()) and self._loop.time() < ends_at:
            if len(still_open) != open_count:
                # The test, or a transaction that has closed, may have removed a failure's cause.
                open_count = len(still_open)
                self.history.equal_failures.clear()
            if all(map(self._keeps_failing, still_open)):
                break
            await asyncio.sleep(delay)
            delay = min(delay * 1.5, 60.0)
        return still_open

    def _open_transactions(self) -> list[Transaction]:
        return [tx for tx in self._transactions() if tx.is_open]

    def _keeps_failing(self, tx: Transaction) -> bool:
        failures = self.history.equal_failures
        return any(
            branch.stuck and failures[tx.xid, branch.spec.id] >= EQUAL_FAILURES_MAX
            for branch in tx.branches
        )

    def _on_record(self, tx: Transaction, before: Transaction | None) -> None:
        """Add the new events of a durable record to the trace."""
        # The entries are compared by value, because a new entry can replace an earlier one.
        new = Counter(tx.timeline) - Counter(before.timeline if before else ())
        for entry in new.elements():
            event = f"{entry_event(entry)} {entry.branch_id}".rstrip()
            self.history.note(f"  journal: {event}", tx.xid)


class _ObservedJournal(CrashableJournal):
    """A journal that reports each durable record, and returns all timers at once.

    It adds the transactions that it prunes to `pruned`.
    """

    def __init__(
        self,
        store: MemoryStore,
        on_record: Callable[[Transaction, Transaction | None], None],
        pruned: dict[str, Transaction],
    ) -> None:
        super().__init__(store)
        self._on_record = on_record
        self._pruned = pruned

    async def prune(self, before: int, limit: int, scope: PruneScope = ALL_ROWS) -> Pruned:
        stored = self.store.transactions.copy()
        page = await super().prune(before, limit, scope)
        self._pruned |= {xid: stored[xid][0] for xid in stored.keys() - self.store.transactions}
        return page

    async def due(self, now: int, after: tuple[int, str], limit: int) -> Sequence[DueTransaction]:
        """Return future timers too, so that a new coordinator need not poll."""
        return await super().due(NEVER, after, limit)

    def _apply(self, write: Write) -> WriteStatus:
        tx = write.record.transaction
        before, _ = self.store.transactions.get(tx.xid, (None, 0))
        status = super()._apply(write)
        if status is WriteStatus.APPLIED:
            self._on_record(tx, before)
        return status


def _encoded(call: step_result.Call) -> Call:
    body = BranchCall()
    wire.write_call(body, call)
    return Call(call.operation.name.lower(), body, call.decision)


def _drop(logger: object, name: str, event: object) -> NoReturn:
    """Drop a log record."""
    raise structlog.DropEvent
