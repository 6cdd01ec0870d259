"""Decodes calls, passes them to a service's handler, and encodes its results for the fence.

`run_handler` does this for all three forms: a plain handler takes one call, a batch handler takes
many, and statements run as a batch handler that trypact provides.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import cached_property
from typing import TYPE_CHECKING, Any, TypeGuard, TypeVar

from trypact._database.loaded_types import is_loaded_type
from trypact._database.running_handler import running_transaction
from trypact.call import (
    Call,
    IncomingCall,
    PendingType,
    decode_result,
    encode_checked,
    require_finished,
)
from trypact.enums import Kind, Operation
from trypact.errors import (
    HandlerAnswer,
    ParticipantError,
    PayloadError,
    Refuse,
    ResultTooLarge,
    RetryLater,
)
from trypact.fence.external import Effect
from trypact.fence.fence import follows_database_error
from trypact.fence.rules import RUN_INDIVIDUALLY, WITH_RESULT, Claim, HandlerResult, Rerun
from trypact.participant.handlers.running import RunningHandlers
from trypact.payload import decode
from trypact.protocol.results import result_difference
from trypact.replays import forbid_replay, handling

if TYPE_CHECKING:
    from trypact.participant.sql.checks import ColumnChecks
    from trypact.participant.sql.statement import Statement, TryChecks

Handler = Callable[..., object]
MarkedT = TypeVar("MarkedT", bound=Handler)
TargetT = TypeVar("TargetT")

_BATCH_MARK = "__trypact_batch_handler__"
_SHARING_MARK = "__trypact_shares_commit__"
# A function of a request's type, which raises PayloadError for the payload of a Try or a message.
NEW_PAYLOAD_CHECK = "__trypact_check_new_payload__"


def batch_handler(handler: MarkedT) -> MarkedT:
    """Mark a handler that takes many calls of its operation at once.

        @batch_handler
        def confirm(self, calls: Sequence[Call[Reserve]], connection: Connection) -> None: ...

    The handler receives one or more calls, each of a different branch. It returns one item for each
    call, in the same order: the result, `Refuse(...)`, `RetryLater(...)` or PENDING. None means
    that all calls succeeded without a result.

    Its calls share a local transaction with each other, and never with another handler.

    The handler must not write anything for a call that it refuses or postpones. If it raises, all
    its writes are rolled back, and it runs again for each call individually.

    Raises TypeError for an object that cannot be marked.
    """
    _mark(handler, _BATCH_MARK)
    return handler


def shares_commit(target: TargetT) -> TargetT:
    """Let the calls of a plain handler, or of all in a class, share commits with other calls.

        @bank.tcc("debit")
        @shares_commit
        class Debit: ...

    Under load, up to 32 calls then run one after another in one local transaction, each behind a
    savepoint. A call ends as it would alone, except that PostgreSQL gives all of them the same
    `now()`. The handler should run a few quick statements and wait for nothing else, because the
    other calls wait for it.

    It needs PostgreSQL, MySQL or MariaDB at READ COMMITTED. At another level and on SQLite, the
    participant logs a warning and commits each call individually. With a fence outside of a SQL
    database, the participant raises TypeError at its start.

    Raises TypeError for a statement or a batch handler, which need no mark, and for an object that
    cannot be marked.
    """
    if is_statement(target) or is_batch_handler(target):
        raise TypeError(
            "shares_commit: statements and batch handlers already share commits; allowed: a plain "
            "handler, or the class of an action"
        )
    is_wrapped = isinstance(target, staticmethod | classmethod)
    _mark(target.__func__ if is_wrapped else target, _SHARING_MARK)  # type: ignore[attr-defined]
    return target


def _mark(target: object, mark: str) -> None:
    try:
        setattr(target, mark, True)
    except AttributeError:
        name = type(target).__name__
        raise TypeError(f"a {name} cannot be marked; allowed: the function itself") from None


def is_batch_handler(handler: object) -> bool:
    """Whether a handler is marked with `batch_handler`."""
    return bool(getattr(handler, _BATCH_MARK, False))


def is_statement(handler: object) -> "TypeGuard[Statement]":
    """Whether a handler is the result of `trypact.statement`."""
    return is_loaded_type(handler, "trypact.participant.sql.statement", "Statement")


def _handling(calls: Sequence[Call[object]]) -> AbstractContextManager[None]:
    origin = (calls[0].xid, calls[0].branch_id, calls[0].operation) if len(calls) == 1 else ()
    if calls and calls[0].database and (transaction := running_transaction()):
        transaction.is_tenant = True
    return handling(*origin, is_replay=any(call.is_replay for call in calls))


class BoundHandler:
    """The handler of one operation of one action.

    Args:
        request: the type to which payloads are decoded.
        function: a blocking function of (call, connection) or (calls, connection), or a statement.
        takes_many: whether the function is a batch handler.
        strict: whether unknown fields of payloads are rejected.
        checks: of the request and the result, for a Try or Deliver in an action with statements.
        columns: compares the action's statements with a database, if it has statements.
        no_cancel: whether the action has no compensation.
        declared_by: the user's handler and its action's class; either may have `shares_commit`.
    """

    def __init__(
        self,
        request: object,
        function: Callable[..., object],
        *,
        takes_many: bool = False,
        strict: bool = False,
        checks: "TryChecks | None" = None,
        columns: "ColumnChecks | None" = None,
        no_cancel: bool = False,
        declared_by: Sequence[object] = (),
    ) -> None:
        self._declared_by = declared_by
        self._request = request
        self._strict = strict
        self._checks = checks
        self.columns = columns
        self.statement = function if is_statement(function) else None
        self.function: Callable[..., object] = self.statement.run if self.statement else function
        self.takes_many = takes_many
        self.no_cancel = no_cancel

    @cached_property
    def shares_commit(self) -> bool:
        """Whether it is a plain handler with the mark, which may follow its registration."""
        is_marked = any(getattr(each, _SHARING_MARK, None) is True for each in self._declared_by)
        return is_marked and not (self.statement or self.takes_many)

    def decode(
        self, incoming: IncomingCall, try_result: bytes = b"", handle: Any = None
    ) -> Call[object]:
        """Return the handler's argument. Raises Refuse for an invalid payload."""
        call = self.argument(incoming, try_result)
        if self._checks is not None:
            self._checks.check(call, None, handle)
        return call

    def argument(self, call: IncomingCall, try_result: bytes = b"") -> Call[object]:
        """Do the same as `decode` without the checks of statements."""
        # Confirm and Cancel have to finish whatever a Try has accepted, even with other `Places`.
        places = call.operation in WITH_RESULT
        try:
            request = decode(call.payload, self._request, strict=self._strict, places=places)
            if places and (check := getattr(self._request, NEW_PAYLOAD_CHECK, None)):
                check(call.payload)
        except PayloadError as error:
            # A retry would have the same payload, so this is a refusal.
            raise Refuse(f"invalid payload: {error}", failed=True) from error
        return Call(
            xid=call.xid,
            branch_id=call.branch_id,
            action=call.action,
            kind=call.kind,
            operation=call.operation,
            request=request,
            attempt=call.attempt,
            decision=call.decision,
            trace_parent=call.trace_parent,
            metadata=call.metadata,
            initiator=call.initiator,
            is_replay=call.is_replay,
            encoded_try_result=try_result and decode_result(try_result).result,
            database=call.database,
            shared_results=call.shared_results,
        )

    def encode(
        self, incoming: IncomingCall, call: Call[object], result: object, handle: Any
    ) -> HandlerResult:
        """Return the handler's result for the fence."""
        if isinstance(result, HandlerAnswer | Rerun):
            return result
        try:
            encoded = _encode(call, result, incoming)
        except ResultTooLarge as error:
            if call.operation not in WITH_RESULT:
                # The fence discards the result of a Confirm or Cancel.
                return b""
            if _may_fail_for_good(incoming, handle):
                raise Refuse(str(error), failed=True) from error
            raise
        if self._checks is not None and isinstance(encoded, bytes):
            self._checks.check_result(call, result, encoded, handle)
        if incoming.first_result is not None and isinstance(encoded, bytes):
            _require_same_result(incoming.first_result, decode_result(encoded).result)
        return encoded


def run_handler(
    jobs: Sequence[tuple[BoundHandler, Claim]],
    handle: Any,
    running: RunningHandlers,
    *,
    is_batch: bool,
) -> list[HandlerResult]:
    """Return a result for each claimed call. Raises the errors of the handler.

    Args:
        jobs: the calls with their handlers, which differ only if all are statements.
        handle: the open connection.
        running: surrounds the handler.
        is_batch: whether the calls run as a batch. Otherwise a refusal is raised, not returned.
    """
    results: dict[int, HandlerResult] = {}
    calls: dict[int, Call[object]] = {}
    for n, (handler, claim) in enumerate(jobs):
        try:
            calls[n] = handler.decode(claim.call, claim.try_result, handle)
        except Refuse as refusal:
            results[n] = refusal
    if valid := list(calls.values()):
        handlers = [jobs[n][0] for n in calls]
        with running.context(valid, jobs[0][1].call.timeout_ms), _handling(valid):
            returned = _call(handlers, valid, handle, is_batch=is_batch)
            if not is_batch and isinstance(returned[0], HandlerAnswer):
                raise returned[0]
            for n, result in zip(calls, returned, strict=True):
                results[n] = jobs[n][0].encode(jobs[n][1].call, calls[n], result, handle)
    return [results[n] for n in range(len(jobs))]


def _call(
    handlers: Sequence[BoundHandler], calls: list[Call[object]], handle: Any, *, is_batch: bool
) -> Sequence[object]:
    """Return what the user's function or statements have returned for each call."""
    first = handlers[0]
    if first.statement is not None and is_batch:
        from trypact.participant.sql.batch import run_statements

        return run_statements([one.statement for one in handlers if one.statement], calls, handle)
    if not first.takes_many:
        return [first.function(calls[0], handle)]
    results = first.function(calls, handle)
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
    # The batch itself may have caused an error of the database, so it does not justify a refusal.
    return [
        RUN_INDIVIDUALLY if is_batch and follows_database_error(one) else one for one in results
    ]


def _may_fail_for_good(call: IncomingCall, handle: object) -> bool:
    """Whether a call may be refused after its handler has succeeded.

    The fence keeps the refusal of a Try, which would block a step after the pivot even when its
    handler is corrected. An external effect is not rolled back, and needs the Cancel of an error.
    """
    return call.operation is Operation.TRY and not call.no_cancel and not isinstance(handle, Effect)


def _require_same_result(first: bytes, replayed: bytes) -> None:
    if difference := result_difference(first, replayed):
        # Unlike an error, this answer has a text over HTTP too. The long delay ends the repair.
        raise RetryLater(60, reason=f"{difference}, which was not committed")


def _encode(call: Call[object], result: object, incoming: IncomingCall) -> bytes | PendingType:
    """Return a handler's result as bytes, or PENDING."""
    if isinstance(result, PendingType):
        forbid_replay("starts pending work")
        return result
    if call.is_replay and getattr(running_transaction(), "has_commit_hooks", False):
        forbid_replay("registers an `on_commit` callback")
    subject = f"{call.action} {call.operation}"
    try:
        return encode_checked(
            result,
            subject,
            is_try=call.operation is Operation.TRY,
            is_saga=call.kind is Kind.SAGA,
            coordinator_ahead_us=incoming.coordinator_ahead_us,
            needs_json=incoming.needs_json and call.operation in WITH_RESULT,
        )
    except PayloadError as error:
        raise ParticipantError(
            f"the handler of {subject} returned an invalid result: {error}; fix the handler, since "
            "a retry returns the same"
        ) from error
