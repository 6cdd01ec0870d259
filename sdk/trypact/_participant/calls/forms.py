"""The forms in which handlers run: alone, with a list, or as statements.

A form decides which calls share a local transaction, limits that transaction, and runs the calls
that the fence has claimed. The scheduler, the runner and the fence treat all forms alike. Each form
can also run a call alone, because the calls of a failed batch are repeated individually.

The modules for SQL are imported at their use, because other fences do not need them.
"""

import logging
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn, cast

from trypact._call import IncomingCall, require_finished
from trypact._database.time_limits import (
    TimeLimits,
    time_limits,
)
from trypact._enums import Operation
from trypact._participant.handlers.actions import Actions
from trypact._participant.handlers.bound import BoundHandler, Handler, Invoke, Job, run_handler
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


class Rehearsed(Exception):
    """Replaces the outcome of a rehearsal's handler, so that the fence rolls back."""


@dataclass(frozen=True, eq=False)
class BatchKey:
    """The rules by which the scheduler forms batches. Calls with the same object may share one."""

    # For all calls together. A larger call forms a batch of its own.
    payload_bytes_max: int = sys.maxsize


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
        return self._key if batch_size > 1 else None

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

    def _choose(self, handler: BoundHandler) -> Form:
        if handler.function is None:
            return self._statements
        if handler.takes_batches:
            return ListForm(self._actions, self._running)
        return self._alone
