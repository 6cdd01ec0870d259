"""Runs the function of `execute(store=...)` as the Try of a pivot; see `_client/execution.py`.

The Try has two handlers. The initiator runs its function, and a call of the coordinator runs a
handler that refuses. Both claim the same fence row, so the first to commit answers for both.
"""

import inspect
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from typing import Any, NoReturn, cast

from trypact._branch import Branch
from trypact._call import IncomingCall, Ok, PendingType, Refused, decode_result, encode_checked
from trypact._client.branches import saga
from trypact._client.local_commit import Grant, LocalResult
from trypact._database.running_handler import in_users_thread, running_transaction
from trypact._enums import Kind, Operation
from trypact._participant.calls.databases import OtherFence
from trypact._participant.calls.runner import Runner
from trypact._participant.handlers.bound import BoundHandler
from trypact._participant.handlers.sessions import blocking_handler
from trypact._participant.handlers.signatures import handler_name, is_async_def, return_type
from trypact._protocol.ids import LOCAL_COMMIT, UNKNOWN_FENCE
from trypact.errors import (
    FenceUnavailable,
    HandlerAnswer,
    InvalidRequest,
    OutcomeUnknown,
    ParticipantError,
    PayloadError,
    Refuse,
    TryTooLate,
)
from trypact.fence._fence import Fence
from trypact.fence._rules import Claim, HandlerResult
from trypact.fence._store import Work
from trypact.payload import decode, encode
from trypact.payload._encoding import require_decodable
from trypact.v1 import initiator_pb2

# The function starts only within this time of the request that found its transaction undecided.
# Cleanup keeps a row for five minutes or longer, so a frozen process cannot outlast its refusal.
GRANT_LIFETIME_US = 60 * 1_000_000
# The shortest wait for a lock, which applies even if the request has no time left.
_LOCK_WAIT_S_MIN = 2.0
_SUBJECT = "the function of `store`"


def can_commit(fence: object) -> bool:
    """Return whether a fence supports `execute(store=...)`."""
    return getattr(type(fence), "runs_local_commits", False)


def _not_committed(why: str) -> Refuse:
    return Refuse("NOT_COMMITTED", why, failed=True)


def _refuse(call: object, connection: object) -> NoReturn:
    """Answer a call that has found no row. The stored refusal excludes any later commit."""
    raise _not_committed("the initiator has not stored its rows in time")


class LocalCommitAction:
    """Declares the action of a participant, and implements `LocalCommits`."""

    def __init__(self, runner: Runner) -> None:
        fence = runner.databases.first
        if not can_commit(fence):
            raise InvalidRequest(
                "participant must have a SqlAlchemyFence, an AsyncSqlAlchemyFence or a "
                f"DjangoFence, but {runner.actions.participant} has a {type(fence).__name__}"
            )
        self._runner = runner
        runner.actions.handlers[LOCAL_COMMIT, Kind.SAGA] = {
            Operation.TRY: BoundHandler(str, _refuse, no_cancel=True),
            Operation.CANCEL: BoundHandler(bytes, lambda call, connection: None),
        }

    def prepare(self, function: object, *, in_callers_thread: bool) -> "StoreFunction":
        """Check the argument `store`. Raises InvalidRequest."""
        if running_transaction():
            raise InvalidRequest(
                "store cannot be used in a handler, because the fence commits the handler's "
                "writes; start the transaction through the outbox instead"
            )
        if in_callers_thread and self._runner.is_async:
            raise InvalidRequest(
                "a SyncClient cannot run store with an async fence; use the async client in an "
                "`async def`, or a SqlAlchemyFence"
            )
        checked = _checked_function(function, self._runner.databases.first)
        return StoreFunction(self._runner, checked, in_callers_thread=in_callers_thread)


def _checked_function(function: object, fence: Fence) -> Callable[..., object]:
    rule = "store must be a function that takes (tx, session) and writes your rows"
    if not callable(function):
        raise InvalidRequest(f"{rule}, got a {type(function).__name__}")
    try:
        # A decorator may add arguments, so only the outermost signature counts.
        inspect.signature(function, follow_wrapped=False).bind(None, None)
    except (TypeError, ValueError):
        name = handler_name(function)
        raise InvalidRequest(f"{rule}, but {name} takes different arguments") from None
    if is_async_def(function) and not fence.is_async:
        raise InvalidRequest(
            f"the store function {handler_name(function)} is async, but its {type(fence).__name__} "
            "is not; use a plain function, or an AsyncSqlAlchemyFence"
        )
    return function


def _value_type(function: Callable[..., object]) -> object:
    """Return the type to which the stored result of a function is decoded."""
    try:
        value_type = return_type(function)
        require_decodable(value_type)
    except (NameError, TypeError) as error:
        raise InvalidRequest(
            f"the result of the store function {handler_name(function)} is stored as JSON, and "
            f"cannot be decoded to its return annotation: {error}"
        ) from None
    return value_type


class StoreFunction:
    """The function of one `execute`; implements `LocalCommit`. Raises InvalidRequest."""

    def __init__(
        self, runner: Runner, function: Callable[..., object], *, in_callers_thread: bool
    ) -> None:
        self.is_async = runner.is_async
        self.value_type: Any = _value_type(function)
        try:
            self._function = blocking_handler("store", function, 1, is_async=self.is_async)
        except TypeError as error:
            raise InvalidRequest(str(error)) from None
        self._runner = runner
        self._context = in_users_thread if in_callers_thread else nullcontext
        self._begin = initiator_pb2.Begin()
        self._database = ""

    # ------------------------------------------------------------ before the Tries

    def pivot(self, begin: initiator_pb2.Begin, branches: Sequence[Branch]) -> Branch:
        """Return the pivot. Its payload names the database, so that no call can choose another."""
        for branch in branches:
            _check_branch(branch)
        self._begin = begin
        self._database = self._choose_database()
        _require_no_atomic(self._runner.databases.fence(self._database))
        self._require_writable()
        tried = [branch for branch in branches if not branch.is_delivery]
        # Only the last steps are named, because the number of their shared results is limited.
        earlier = {each for branch in tried for each in branch.after}
        last = [branch.id for branch in tried if branch.id not in earlier]
        action = self._runner.actions.local_commit
        return saga(action, self._database, id=LOCAL_COMMIT, after=last, pivot=True)

    def _choose_database(self) -> str:
        databases = self._runner.databases
        if not databases.are_named:
            return ""
        call = self._call(self._begin.xid)
        try:
            return databases.choose(BoundHandler(None, None).argument(call)).name
        except (Refuse, TypeError, AttributeError) as error:
            raise InvalidRequest(
                "store has no database, because the participant's `database` function chose none "
                f"for {call.action}, whose call has the xid and the metadata but no request: "
                f"{error}"
            ) from error

    def _require_writable(self) -> None:
        """Start no Try during an outage, because only a write to the fence releases its goods."""
        databases = self._runner.databases
        with self._context():
            # The first connection may have broken while it was idle, or lead to a former primary.
            with suppress(FenceUnavailable):
                databases.require_writable(self._database)
                return
            try:
                databases.require_writable(self._database)
            except FenceUnavailable as error:
                # An earlier request with this key may have been confirmed.
                why = f"this request was not sent, because your database is unavailable: {error}"
                raise OutcomeUnknown(self._begin.xid, why) from error

    def _call(self, xid: str) -> IncomingCall:
        return IncomingCall(
            xid,
            LOCAL_COMMIT,
            self._runner.actions.local_commit,
            Kind.SAGA,
            Operation.TRY,
            no_cancel=True,
            trace_parent=self._begin.trace_parent,
            metadata=dict(self._begin.metadata),
            database=self._database,
        )

    def now_us(self) -> int:
        """Return the fence's time."""
        return self._runner.databases.fence(self._database).now()

    # ------------------------------------------------------------ the Try

    def run(self, grant: Grant, timeout_s: float) -> LocalResult:
        """Run the function, unless the fence already has an answer.

        No error is retried once the function has started, because a rollback does not undo its
        changes to the caller's objects.
        """
        has_started = False

        def invoke(jobs: object, handle: object) -> list[object]:
            return [decode_result(self._encode(self._function(grant.tx, handle)))]

        def handler(claims: Sequence[Claim], handle: object) -> list[HandlerResult]:
            nonlocal has_started
            has_started = True
            return self._runner.decode_and_invoke(invoke, claims, handle)

        try:
            return self._try(grant, timeout_s, Work(handler, may_retry=lambda: not has_started))
        except (TryTooLate, FenceUnavailable) as error:
            if not has_started:
                return LocalResult(error=error, is_transient=True)
            return LocalResult(error=_database_error(error), is_callers_error=True)
        except Exception as error:
            return LocalResult(error=error, is_callers_error=True)

    def give_up(self, grant: Grant, failed: LocalResult) -> LocalResult:
        """Store a refusal. If only the reply to a COMMIT was lost, this finds its result."""
        # Other initiators receive this text, so it lacks the exception's message.
        refusal = _not_committed(f"{_SUBJECT} has failed with {type(failed.error).__name__}")
        try:
            stored = self._try(grant, 0, Work(lambda claims, handle: [refusal]))
        except Exception as error:
            # If no retry succeeds, the coordinator's call stores the refusal.
            return failed._replace(is_transient=isinstance(error, TryTooLate | FenceUnavailable))
        return failed._replace(answer=stored.answer, fence_id=stored.fence_id, is_transient=False)

    def _try(self, grant: Grant, timeout_s: float, work: Work[Any]) -> LocalResult:
        """Return the fence's answer. Raises TryTooLate, and the errors of `Fence.apply_once`."""
        call = self._call(grant.tx.xid)._replace(
            payload=encode(self._database),
            not_after_us=grant.requested_at_us + GRANT_LIFETIME_US,
            timeout_ms=round(max(timeout_s, _LOCK_WAIT_S_MIN) * 1_000),
        )
        work = work._replace(subject=_SUBJECT, on_lock_wait=self._report_lock_wait)
        with self._context():
            fence_id = self._identify(grant.fence_id)
            (answer,) = self._runner.databases.fence(self._database).apply_once([call], work)
        if isinstance(answer, Exception):
            raise answer
        return LocalResult(cast("Ok | Refused", answer), fence_id)

    def _identify(self, expected: str) -> str:
        """Return the fence's id. Raises ParticipantError if the coordinator expects another."""
        try:
            self._runner.databases.identified(self._database, expected)
        except OtherFence as other:
            if expected == UNKNOWN_FENCE:
                return other.fence_id
            raise ParticipantError(
                f"{_SUBJECT} was not run, because this process has the fence {other.fence_id}, but "
                f"{self._runner.actions.participant} has the fence {expected}; connect it to the "
                "right database, or see `trypact participant accept-fence`"
            ) from None
        return expected

    def _report_lock_wait(self, call: IncomingCall) -> None:
        advice = "if the request's own session holds it, close that session before `execute`"
        self._runner.running.report_lock_wait(call, advice)

    def _encode(self, result: object) -> bytes:
        """Return the stored form of the function's result, which is never empty."""
        if isinstance(result, HandlerAnswer):
            # Only an exception rolls back the function's writes.
            raise result
        if isinstance(result, PendingType):
            raise ParticipantError(
                f"{_SUBJECT} must not return PENDING; return a result or raise Refuse"
            )
        try:
            encoded = encode_checked(result, _SUBJECT, is_try=True, is_saga=True, needs_json=True)
            # Before the commit, because the caller of a paid order must not get this error.
            decode(encoded, self.value_type)
        except PayloadError as error:
            part = f"the field {error.field} of the result" if error.field else "the result"
            raise ParticipantError(
                f"{part} of {_SUBJECT} {error.why}; return a value that matches the function's "
                "return annotation, such as the order's id or a dataclass"
            ) from error
        return encoded or b"null"


def _check_branch(branch: Branch) -> None:
    subject = f"the branch {branch.id!r}"
    if branch.pivot:
        raise InvalidRequest(
            f"{subject} cannot be a pivot, because with store the local commit is the only pivot"
        )
    if branch.id == LOCAL_COMMIT:
        raise InvalidRequest(
            f"{subject} has the id that store uses for the local commit; give it another id"
        )
    if LOCAL_COMMIT in branch.after and not branch.is_delivery:
        raise InvalidRequest(
            f"{subject} must be a message or a notice, because it follows the local commit of store"
        )


def _require_no_atomic(fence: Fence) -> None:
    database = getattr(fence, "database", None)
    is_in_atomic_block = getattr(database, "is_in_atomic_block", None)
    if is_in_atomic_block and is_in_atomic_block():
        raise InvalidRequest(
            "store cannot run inside an open atomic() block, which would delay the commit; leave "
            "the block first, exempt the view from ATOMIC_REQUESTS with "
            "@transaction.non_atomic_requests, and test it with TransactionTestCase or "
            "transactional_db"
        )


def _database_error(error: Exception) -> Exception:
    """Return the error that the fence has wrapped, which the caller's `except` clause expects."""
    while isinstance(error, FenceUnavailable) and isinstance(error.__cause__, Exception):
        error = error.__cause__
    return error
