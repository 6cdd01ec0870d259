"""Finds the database and the handler of calls, and passes both to `Fence.run`."""

import math
import time
from collections.abc import Hashable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, NoReturn

from trypact.call import IncomingCall
from trypact.enums import Operation
from trypact.errors import ParticipantError, Refuse
from trypact.fence.fence import Fence
from trypact.fence.rules import RUN_INDIVIDUALLY, CallResult, Claim, HandlerResult
from trypact.fence.store import HandleT, LoneStatement, Work
from trypact.instrumentation import HandlerObserver
from trypact.participant.calls.databases import ID_AGE_MAX_S, Databases, without_database
from trypact.participant.calls.sharing import Pauses, marked_actions
from trypact.participant.handlers.actions import Actions
from trypact.participant.handlers.bound import BoundHandler, run_handler
from trypact.participant.handlers.running import RunningHandlers

if TYPE_CHECKING:
    from trypact.participant.sql.statement import Statement

# The batch key of all statements.
_STATEMENTS = "statements"
# The batch key of all handlers with `shares_commit`.
IN_TURN = "in turn"


class Rehearsed(Exception):
    """Replaces the outcome of a rehearsal's handler, so that the fence rolls back."""


class UnfitColumn(ParticipantError):
    """The database would alter the values of a statement, or select the rows of another branch."""


class Runner:
    """Answers the calls of one participant. For the arguments, see `Participant`."""

    def __init__(
        self,
        actions: Actions,
        databases: Databases,
        workers: int,
        batch_size: int,
        batch_delay: float,
        observer: HandlerObserver | None,
    ) -> None:
        self.actions = actions
        self.databases = databases
        self.workers = workers
        self.batch_size = batch_size
        self.batch_delay = batch_delay
        self.is_async = databases.first.is_async
        self.running = RunningHandlers(observer)
        self.pauses = Pauses()
        # For each busy worker: its database, and when its call times out.
        self._busy: dict[object, tuple[str, float]] = {}

    def batch_key(self, call: IncomingCall) -> Hashable | None:
        """Return a value that is equal for calls that may share a local transaction; else None."""
        handler = self.actions.handlers_of(call).get(call.operation)
        if handler is None or not (
            handler.statement or handler.takes_many or handler.shares_commit
        ):
            return None
        fence = self.databases.fences.get(call.database)
        if fence is None or type(fence) is not type(self.databases.first):
            return None
        # These calls fail or have further checks, which concern no other call.
        is_identified = self.databases.is_identified(call.database, call.fence_id)
        if call.rehearsal or call.slow_commit or call.is_replay or not is_identified:
            return None
        if handler.statement:
            return _STATEMENTS if fence.groups_calls else None
        if self.batch_size == 1:
            return None
        if handler.shares_commit:
            return IN_TURN if fence.groups_calls and not self.pauses.is_paused(call) else None
        return handler if fence.runs_batch_handlers else None

    def run(self, calls: Sequence[IncomingCall], *, is_batch: bool = False) -> list[CallResult]:
        """Answer one call, or a batch of calls with one database and one `batch_key`.

        It blocks, and needs a greenlet if the fence is async. Raises HandlerNotFound,
        DatabaseChosen, OtherFence, and the errors of `Fence.run`.
        """
        worker = object()
        timeout_s = calls[0].timeout_ms / 1000 or math.inf
        self._busy[worker] = calls[0].database, time.monotonic() + timeout_s
        try:
            return self._run(calls, is_batch)
        finally:
            del self._busy[worker]

    def is_blocked(self, database: str) -> bool:
        """Whether calls to a database occupy all workers, although their timeouts have passed."""
        # Copied in one step, since other threads change the dictionary.
        busy = self._busy.copy().values()
        now = time.monotonic()
        return sum(name == database and at < now for name, at in busy) >= self.workers

    def _run(self, calls: Sequence[IncomingCall], is_batch: bool) -> list[CallResult]:
        first = calls[0]
        handler = self.actions.handler_of(first)
        if self.databases.are_named and not first.database:
            return [self._choose_database(first)]
        age_max_s = 0 if first.is_replay else ID_AGE_MAX_S
        fence = self.databases.identified(first.database, first.fence_id, age_max_s)
        if (is_batch or handler.columns) and (problem := self._column_problem(calls, fence)):
            if is_batch:
                return [RUN_INDIVIDUALLY] * len(calls)
            # The fence still answers a duplicate, and a Cancel that has nothing to undo.
            return fence.run(calls, Work(partial(_fail, problem)))
        if handler.shares_commit:
            # A participant in a web application has no start at which it could report the level.
            fence.check_isolation()
        # The lone call of a function has no neighbours to protect, and need not run twice.
        is_batch = is_batch and (len(calls) > 1 or handler.statement is not None)
        in_turn = is_batch and handler.shares_commit

        def run(claims: Sequence[Claim], handle: HandleT) -> list[HandlerResult]:
            if is_batch:
                jobs = [(self.actions.handler_of(claim.call), claim) for claim in claims]
            else:
                jobs = [(handler, claims[0])]
            return run_handler(jobs, handle, self.running, is_batch=is_batch and not in_turn)

        def rehearse(claims: Sequence[Claim], handle: HandleT) -> NoReturn:
            with suppress(Refuse):
                run(claims, handle)
            raise Rehearsed

        lone = None
        if (
            is_batch
            and len(calls) == 1
            and handler.statement
            and handler.statement.is_simple(fence.dialect)
        ):
            lone = self._lone_statement(handler, handler.statement, first)
        work = Work(
            rehearse if first.rehearsal else run,
            is_batch=is_batch,
            is_statement=handler.statement is not None,
            in_turn=in_turn,
            on_obstacle=self.pauses.pause,
            on_lock_wait=self.running.report_lock_wait,
            lone_statement=lone,
        )
        if in_turn or (handler.no_cancel and not handler.statement):
            calls = list(map(self._with_no_cancel, calls))
        return fence.run(calls, work)

    def _with_no_cancel(self, call: IncomingCall) -> IncomingCall:
        return call._replace(no_cancel=True) if self.actions.handler_of(call).no_cancel else call

    def check_database(self) -> None:
        """Compare the handlers with the only database; tenants are compared at their first call.

        It blocks as `run` does. Raises UnfitColumn and FenceUnavailable.
        """
        if self.databases.are_named:
            return
        for handlers in self.actions.handlers.values():
            for one in handlers.values():
                if one.columns and (problem := one.columns.problem("", self.databases.first)):
                    raise UnfitColumn(problem)
        if marked_actions(self.actions):
            self.databases.first.check_isolation()

    def _column_problem(self, calls: Sequence[IncomingCall], fence: Fence) -> str:
        for call in calls:
            columns = self.actions.handler_of(call).columns
            if columns and (problem := columns.call_problem(call, fence)):
                return problem
        return ""

    def _choose_database(self, call: IncomingCall) -> CallResult:
        """Raise DatabaseChosen, or return the answer to a call that belongs in no database."""
        # The Cancel of a step without a compensation has no request type.
        handlers = self.actions.handlers_of(call)
        handler = handlers.get(Operation.TRY) or handlers[Operation.DELIVER]
        try:
            raise self.databases.choose(handler.argument(call))
        except Refuse as refusal:
            return without_database(call, refusal)

    @contextmanager
    def _lone_statement(
        self, handler: BoundHandler, statement: "Statement", incoming: IncomingCall
    ) -> Iterator[LoneStatement]:
        call = handler.decode(incoming)
        fence = self.databases.fence(incoming.database)
        with self.running.context([call], incoming.timeout_ms):
            yield statement.lone(call, fence)


def _fail(reason: str, claims: Sequence[Claim], handle: object) -> NoReturn:
    raise Refuse(reason, failed=True)
