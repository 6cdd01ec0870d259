"""The forms in which handlers run: alone, with a list, as statements, or in a shared commit.

A form decides which calls share a local transaction, limits that transaction, and runs the calls
that the fence has claimed. The scheduler, the runner and the fence treat all forms alike. Each form
can also run a call alone, because the calls of a failed batch are repeated individually.

The modules for SQL are imported at their use, because other fences do not need them.
"""

import logging
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, NoReturn, cast
from weakref import WeakKeyDictionary

from trypact._call import IncomingCall, require_finished
from trypact._database.time_limits import (
    BATCH_MAX_S,
    TOO_SLOW,
    TURN_MAX_MS,
    TimeLimits,
    time_limits,
)
from trypact._enums import Kind, Operation
from trypact._participant.handlers.actions import Actions
from trypact._participant.handlers.bound import BoundHandler, Handler, Invoke, Job, run_handler
from trypact._participant.handlers.marks import has_shares_commit, is_batch_handler
from trypact._participant.handlers.running import RunningHandlers
from trypact._participant.sql.problems import UnfitTable
from trypact.errors import HandlerAnswer, ParticipantError, Refuse
from trypact.fence._fence import Fence, follows_database_error
from trypact.fence._rules import RUN_INDIVIDUALLY, CallResult, Claim, HandlerResult
from trypact.fence._store import ClaimHandler, LocalTransaction, Work

if TYPE_CHECKING:
    from trypact._participant.sql.action import SqlAction
    from trypact._participant.sql.execution import Execution
    from trypact.fence._sql.claim import SqlRows
    from trypact.fence._sql.fence import SqlFence
    from trypact.fence._sql.shared_commit.turns import ScopeCache

logger = logging.getLogger("trypact.participant")

# A handler that also writes through a connection of its own can wait for a row that its batch has
# locked. The server cannot detect this deadlock, because the batch's session is only idle.
BATCH_IDLE_TIMEOUT_MS = 3_000
# A batch of statements keeps its locks for as long as all lines of its calls take. The size of the
# payloads is a measure of these lines that needs no decoding.
STATEMENT_PAYLOAD_BYTES_MAX = 16 * 1024
# A batch of orders has to outwait a similar batch of another instance, which needs the same popular
# rows. So it waits 1 ms for this many bytes, which are about one line; see decision 0060.
_BYTES_PER_LOCK_WAIT_MS = 16
# The largest shared commit. PostgreSQL slows down when a transaction has written in more than 64
# savepoints, and each call has one, or two if its handler sets one too.
CALLS_IN_TURN_MAX = 32

_SHARED_LOCKS_ADVICE = (
    "its handler has shares_commit, which suits a handler that locks one row; remove the mark if "
    "it locks several, because the batches of two instances can then deadlock"
)


class Rehearsed(Exception):
    """Replaces the outcome of a rehearsal's handler, so that the fence rolls back."""


@dataclass(frozen=True, eq=False)
class BatchKey:
    """The rules by which the scheduler forms batches. Calls with the same object may share one."""

    # The participant's `batch_size` applies too.
    calls_max: int = sys.maxsize
    # For all calls together. A larger call forms a batch of its own.
    payload_bytes_max: int = sys.maxsize
    # The time after which a batch ends by itself, if it does. The next batch waits this much longer
    # before it starts beside that batch, whose rows it would probably need.
    duration_s: float = 0.0
    # Whether the calls run in the order of their payloads, instead of the order of their arrival.
    sorts_payloads: bool = False
    # Receives a call that hangs in its batch. If it is set, the other calls then run individually.
    on_hanging: Callable[[IncomingCall], None] | None = None


class Form:
    """A function whose calls each run alone, and the base class of the forms with batches."""

    def __init__(self, actions: Actions, running: RunningHandlers) -> None:
        self._actions = actions
        self._running = running
        self._alone: Work = Work(
            partial(self._run_claimed, self._invoke_alone), on_lock_wait=running.report_lock_wait
        )

    def batch_key(self, call: IncomingCall, fence: Fence, batch_size: int) -> BatchKey | None:
        """Return the key of a call that may share a local transaction; else None."""
        return None

    def check_database(self, fence: Fence) -> None:
        """Warn at the start if the database does not suit the form. Raises FenceUnavailable."""

    def run_alone(self, call: IncomingCall, fence: Fence) -> list[CallResult]:
        """Answer a call in a local transaction of its own. Raises the errors of `Fence.run`."""
        work = self._alone
        if call.rehearsal:
            work = work._replace(handler=partial(_rehearse, work.handler))
        return fence.run([call], work)

    def run_batch(self, calls: Sequence[IncomingCall], fence: Fence) -> list[CallResult]:
        """Answer calls with one batch key. Raises the errors of `Fence.run`."""
        # A failed batch is repeated call by call, which would run a single call's function twice.
        if len(calls) == 1:
            return self.run_alone(calls[0], fence)
        return self._run_together(calls, fence)

    def _run_together(self, calls: Sequence[IncomingCall], fence: Fence) -> list[CallResult]:
        return [RUN_INDIVIDUALLY] * len(calls)

    def _run_claimed(
        self, invoke: Invoke, claims: Sequence[Claim], handle: Any
    ) -> list[HandlerResult]:
        with_handlers = [(self._actions.handler_of(claim.call), claim) for claim in claims]
        return run_handler(with_handlers, handle, self._running, invoke)

    def _invoke_alone(self, jobs: Sequence[Job], handle: Any) -> Sequence[object]:
        result = self._result_of(jobs[0], handle)
        if isinstance(result, HandlerAnswer):
            # Only an exception rolls back the handler's writes.
            raise result
        return [result]

    def _result_of(self, job: Job, handle: Any) -> object:
        return cast("Handler", job.handler.function)(job.call, handle)


def _rehearse(handler: ClaimHandler[Any], claims: Sequence[Claim], handle: Any) -> NoReturn:
    with suppress(Refuse):
        handler(claims, handle)
    raise Rehearsed


# ---------------------------------------------------------------- batch handlers


class ListForm(Form):
    """One batch handler, which receives all calls of a batch in a list."""

    def __init__(self, actions: Actions, running: RunningHandlers) -> None:
        super().__init__(actions, running)
        self._key = BatchKey()
        self._together = self._alone._replace(
            handler=partial(self._run_claimed, _invoke_list),
            limits=list_limits,
            is_batch=True,
            on_failed_batch=_log_failed_list,
        )

    def batch_key(self, call: IncomingCall, fence: Fence, batch_size: int) -> BatchKey | None:
        """Return the key of this handler, at any isolation level."""
        return self._key if batch_size > 1 and fence.runs_batch_handlers else None

    def _run_together(self, calls: Sequence[IncomingCall], fence: Fence) -> list[CallResult]:
        return fence.run(calls, self._together)

    def _result_of(self, job: Job, handle: Any) -> object:
        return _results_of_list([job], handle)[0]


def list_limits(call_timeout_ms: int) -> TimeLimits:
    """Return the time limits for several calls of a batch handler."""
    return time_limits(call_timeout_ms)._replace(idle_ms=BATCH_IDLE_TIMEOUT_MS)


def _invoke_list(jobs: Sequence[Job], handle: Any) -> Sequence[object]:
    results = _results_of_list(jobs, handle)
    # The batch itself may have caused an error of the database, so it does not justify a refusal.
    return [RUN_INDIVIDUALLY if follows_database_error(one) else one for one in results]


def _results_of_list(jobs: Sequence[Job], handle: Any) -> Sequence[object]:
    calls = [job.call for job in jobs]
    results = cast("Handler", jobs[0].handler.function)(calls, handle)
    subject = f"the batch handler of {calls[0].action} {calls[0].operation}"
    require_finished(results, subject)
    if results is None or results is False:
        return [results] * len(calls)
    if not isinstance(results, Sequence) or len(results) != len(calls):
        returned = len(results) if isinstance(results, Sequence) else type(results).__name__
        raise ParticipantError(
            f"{subject} returned {returned} for {len(calls)} calls; allowed: a list with one item "
            "for each call, or None"
        )
    return results


def _log_failed_list(calls: Sequence[IncomingCall], error: Exception) -> None:
    if not isinstance(error, HandlerAnswer):
        logging.getLogger("trypact.fence").warning(
            "the batch handler of %s %s failed for %d calls; they run individually: %s",
            calls[0].action,
            calls[0].operation,
            len(calls),
            type(error).__name__,
        )


# ---------------------------------------------------------------- statements and counters


class StatementForm(Form):
    """All statements and counters of a participant, which run no code of the user."""

    def __init__(self, actions: Actions, running: RunningHandlers) -> None:
        super().__init__(actions, running)
        self._key = BatchKey(payload_bytes_max=STATEMENT_PAYLOAD_BYTES_MAX)
        self._alone = self._alone._replace(run=_run_unguarded, limits=time_limits)
        self._together = self._alone._replace(
            handler=partial(self._run_claimed, _invoke_statements), is_batch=True
        )

    def batch_key(self, call: IncomingCall, fence: Fence, batch_size: int) -> BatchKey | None:
        """Return the key even with a `batch_size` of 1, because a batch of one has a shortcut."""
        return self._key if fence.groups_calls else None

    def run_batch(self, calls: Sequence[IncomingCall], fence: Fence) -> list[CallResult]:
        """Answer calls in one local transaction, or a lone call in one round trip."""
        try:
            fence.check_isolation()
            if not fence.groups_calls:
                return [RUN_INDIVIDUALLY] * len(calls)
            if len(calls) == 1:
                result = self._run_in_one_round_trip(calls[0], cast("SqlFence[Any]", fence))
                if result is not None:
                    return [result]
        except Exception as error:
            return fence.fail_batch(calls, self._together, error)
        work = self._together._replace(batch_lock_wait_ms=self._lock_wait_ms(calls))
        return fence.run(list(map(self._with_effect, calls)), work)

    def run_alone(self, call: IncomingCall, fence: Fence) -> list[CallResult]:
        """Answer a call without the shortcut, and with the usual wait for locks."""
        return super().run_alone(self._with_effect(call), fence)

    def _with_effect(self, call: IncomingCall) -> IncomingCall:
        """Add the record of a Try, so that the claim stores it without a further statement."""
        if call.operation is Operation.TRY:
            handler = self._actions.handler_of(call)
            if handler.sql and handler.sql.records_effect:
                # An invalid request fails again after the claim, where it affects no other call.
                with suppress(Exception):
                    decoded = handler.argument(call)
                    return call._replace(effect=handler.sql.effect(decoded), decoded=decoded)
        return call

    def _lock_wait_ms(self, calls: Sequence[IncomingCall]) -> int:
        size = 0
        for call in calls:
            if cast("SqlAction", self._actions.handler_of(call).sql).has_lines(call.operation):
                size += len(call.payload)
        return min(size, STATEMENT_PAYLOAD_BYTES_MAX) // _BYTES_PER_LOCK_WAIT_MS

    def _run_in_one_round_trip(
        self, incoming: IncomingCall, fence: "SqlFence[Any]"
    ) -> CallResult | None:
        """Answer a call in one round trip; return None if its statement needs more."""
        handler = self._actions.handler_of(incoming)
        sql = cast("SqlAction", handler.sql)
        if not (fence.fits_one_round_trip and sql.is_one_statement(incoming.operation)):
            return None
        call = handler.argument(incoming)
        if (statement := sql.lone(call, fence)) is None:
            return None
        with self._running.context([call], incoming.timeout_ms):
            return fence.run_in_one_round_trip(incoming, statement)

    def _result_of(self, job: Job, handle: Any) -> object:
        execution = _execution_of(job, handle)
        result = execution.run(handle)
        execution.check_deferred(handle)
        return result


def _execution_of(job: Job, handle: Any) -> "Execution":
    try:
        return cast("SqlAction", job.handler.sql).execution(job.call, job.claim.try_effect, handle)
    except UnfitTable as error:
        raise error.as_failure() from None


def _run_unguarded(
    transaction: LocalTransaction[Any], handler: ClaimHandler[Any], claims: Sequence[Claim]
) -> Sequence[HandlerResult]:
    """Run statements without the guard, which only the user's functions need."""
    return handler(claims, cast("SqlRows[Any]", transaction).transaction)


def _invoke_statements(jobs: Sequence[Job], handle: Any) -> Sequence[object]:
    from trypact._participant.sql.batch import run_batch

    executions: list[Execution | None] = []
    for job in jobs:
        try:
            executions.append(_execution_of(job, handle))
        except HandlerAnswer:
            executions.append(None)
    return run_batch(executions, handle)


# ---------------------------------------------------------------- shared commits


class SharedCommitForm(Form):
    """All functions of a participant with `shares_commit`, whose calls run one after another."""

    def __init__(self, actions: Actions, running: RunningHandlers) -> None:
        from trypact.fence._sql.shared_commit.pauses import Pauses

        super().__init__(actions, running)
        # A call that runs alone can deadlock with the batch of another instance too.
        self._alone = self._alone._replace(
            on_lock_wait=partial(running.report_lock_wait, advice=_SHARED_LOCKS_ADVICE)
        )
        self._pauses = Pauses()
        self._scopes: WeakKeyDictionary[Fence, ScopeCache] = WeakKeyDictionary()
        self._key = BatchKey(
            calls_max=CALLS_IN_TURN_MAX,
            duration_s=BATCH_MAX_S,
            # The rows of a function are unknown, but a payload usually begins with their key. So
            # this order avoids most deadlocks with the batches of other instances.
            sorts_payloads=True,
            on_hanging=partial(self._pauses.pause, reason=TOO_SLOW),
        )

    def batch_key(self, call: IncomingCall, fence: Fence, batch_size: int) -> BatchKey | None:
        """Return the key, unless the call's handler has recently had to leave a batch."""
        may_share = batch_size > 1 and fence.groups_calls and not self._pauses.is_paused(call)
        return self._key if may_share else None

    def check_database(self, fence: Fence) -> None:
        """Warn of an isolation level at which the mark has no effect."""
        fence.check_isolation()

    def run_alone(self, call: IncomingCall, fence: Fence) -> list[CallResult]:
        """Check the database first, because an HTTP route never runs `check_database`."""
        fence.check_isolation()
        return super().run_alone(call, fence)

    def _run_together(self, calls: Sequence[IncomingCall], fence: Fence) -> list[CallResult]:
        from trypact.fence._sql.shared_commit.in_turn import run_in_turn
        from trypact.fence._sql.shared_commit.turns import ScopeCache

        fence.check_isolation()
        if not fence.groups_calls:
            return [RUN_INDIVIDUALLY] * len(calls)
        run = partial(run_in_turn, self._scopes.setdefault(fence, ScopeCache()), self._pauses)
        return fence.run(calls, self._alone._replace(run=run, limits=_turn_limits, is_batch=True))


def _turn_limits(call_timeout_ms: int) -> TimeLimits:
    return time_limits(call_timeout_ms)._replace(idle_ms=TURN_MAX_MS)


# ---------------------------------------------------------------- the choice


class Forms:
    """The forms of one participant's handlers. Handlers that share batches have the same object."""

    def __init__(self, actions: Actions, running: RunningHandlers) -> None:
        self._actions = actions
        self._running = running
        self._alone = Form(actions, running)
        self._statements = StatementForm(actions, running)
        self._chosen: dict[BoundHandler, Form] = {}

    def of(self, handler: BoundHandler) -> Form:
        """Return a handler's form, chosen at first use because a mark may follow registration."""
        if handler not in self._chosen:
            self._chosen[handler] = self._choose(handler)
        return self._chosen[handler]

    @cached_property
    def _shared_commit(self) -> Form:
        return SharedCommitForm(self._actions, self._running)

    def _shares_commit(self, handler: BoundHandler) -> bool:
        return isinstance(self.of(handler), SharedCommitForm)

    def _choose(self, handler: BoundHandler) -> Form:
        if handler.function is None:
            return self._statements
        if handler.declared_by and is_batch_handler(handler.declared_by[0]):
            return ListForm(self._actions, self._running)
        if any(map(has_shares_commit, handler.declared_by)):
            return self._shared_commit
        return self._alone

    def marked_operations(self, action: str, kind: Kind) -> list[Operation]:
        """Return the operations of an action whose handlers have `shares_commit`."""
        handlers = self._actions.handlers.get((action.partition(".")[2], kind), {})
        return [key for key, each in handlers.items() if self._shares_commit(each)]

    def check_marks(self, fence: Fence, batch_size: int) -> None:
        """Raise TypeError if a fence can never share commits; warn if this setup shares none.

        SQLite gets only a warning, because many applications use it in their tests.
        """
        names = {
            f"{self._actions.participant}.{verb}"
            for (verb, _), handlers in self._actions.handlers.items()
            if any(map(self._shares_commit, handlers.values()))
        }
        if not (marked := ", ".join(sorted(names))):
            return
        if not fence.dialect:
            raise TypeError(
                f"{marked}: has shares_commit, but {type(fence).__name__} commits each call "
                "individually; allowed: a fence in PostgreSQL, MySQL or MariaDB, or no "
                "shares_commit"
            )
        if fence.dialect == "sqlite":
            logger.warning("%s: shares_commit has no effect on SQLite", marked)
        elif batch_size == 1:
            logger.warning("%s: shares_commit has no effect with batch_size=1", marked)
