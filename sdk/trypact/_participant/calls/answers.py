"""Converts the result of a call to the answer of the protocol, for gRPC and for HTTP."""

import asyncio
import logging
import traceback

from trypact._call import Answer, IncomingCall, Ok, Refused, decode_result
from trypact._database.outage_log import OutageLog
from trypact._participant.calls.coordinator_clock import CoordinatorClock
from trypact._participant.calls.databases import DatabaseChosen, OtherFence
from trypact._participant.calls.forms import Rehearsed
from trypact._participant.calls.scheduler import Overloaded
from trypact._participant.calls.transient import is_transient
from trypact._participant.handlers.actions import HandlerNotFound
from trypact._protocol.text import shorten
from trypact.errors import FenceUnavailable, ParticipantError, RetryLater, TryTooLate
from trypact.v1 import transaction_pb2

logger = logging.getLogger("trypact.participant")


def error_answer(
    failure: transaction_pb2.Failure.ValueType, message: str
) -> transaction_pb2.Answer:
    """Return the answer to a failed call, whose outcome is unknown to the coordinator."""
    error = transaction_pb2.Answer.Error(failure=failure, message=shorten(message))
    return transaction_pb2.Answer(error=error)


def other_fence_answer(error: OtherFence) -> transaction_pb2.Answer:
    """Return the answer to a request that names another fence."""
    answer = error_answer(transaction_pb2.FAILURE_PARTICIPANT_ERROR, str(error))
    answer.error.fence_id = error.fence_id
    return answer


def to_wire(
    result: Answer | BaseException,
    call: IncomingCall,
    clock: CoordinatorClock,
    outage_log: OutageLog,
) -> transaction_pb2.Answer:
    """Return the answer for a call's result, and log its error."""
    if isinstance(result, FenceUnavailable):
        outage_log.warn(_describe(call), str(result))
    match result:
        case Ok(encoded):
            data, expires_at_us, is_coordinator_time = decode_result(encoded)
            if not is_coordinator_time:
                expires_at_us = clock.from_local(expires_at_us)
            ok = transaction_pb2.Answer.Ok(result=data, expires_at_us=expires_at_us)
            return transaction_pb2.Answer(ok=ok)
        case Refused(reason, failed):
            if failed:
                logger.error("%s failed: %s", _describe(call), reason)
            refused = transaction_pb2.Answer.Refused(reason=shorten(reason), failed=failed)
            return transaction_pb2.Answer(refused=refused)
        case RetryLater():
            return _retry(result)
        case DatabaseChosen():
            return transaction_pb2.Answer(database=result.name)
        case OtherFence():
            if call.fence_id != "?":
                why = f"{result}, but the coordinator expects {call.fence_id}; check the database"
                outage_log.warn(_describe(call), why)
            return other_fence_answer(result)
        case BaseException():
            return _error(result, call)
    return transaction_pb2.Answer(pending=transaction_pb2.Answer.Pending())


def _retry(later: RetryLater) -> transaction_pb2.Answer:
    retry = transaction_pb2.Answer.Retry(
        after_ms=round(later.after * 1000),
        reason=later.reason,
        overloaded=isinstance(later, Overloaded),
    )
    return transaction_pb2.Answer(retry=retry)


def _describe(call: IncomingCall) -> str:
    return f"{call.action} {call.operation} of {call.xid}"


def _error(error: BaseException, call: IncomingCall) -> transaction_pb2.Answer:
    """Log the error of a call, and return the answer with its cause."""
    subject = f"{call.action} {call.operation}"
    match error:
        case HandlerNotFound():
            return error_answer(transaction_pb2.FAILURE_NO_HANDLER, str(error))
        case Rehearsed():
            rehearsed = f"{subject}: the call is a rehearsal, and fails on purpose"
            return error_answer(transaction_pb2.FAILURE_PARTICIPANT_ERROR, rehearsed)
        case TryTooLate():
            return error_answer(transaction_pb2.FAILURE_TRY_TOO_LATE, f"{subject}: {error}")
        case FenceUnavailable():
            return error_answer(transaction_pb2.FAILURE_DATABASE_UNAVAILABLE, f"{subject}: {error}")
        case asyncio.CancelledError():
            stopped = f"{subject}: the participant has stopped"
            return error_answer(transaction_pb2.FAILURE_UNREACHABLE, stopped)
        case ParticipantError():
            logger.error("%s: %s", _describe(call), error)
            return error_answer(transaction_pb2.FAILURE_HANDLER_FAILED, str(error))
    # The exception's message may contain business data, so only its type is sent.
    name = type(error).__name__
    if call.attempt <= 1:
        logger.error("%s failed", _describe(call), exc_info=error)
    else:
        # The log has the traceback of the first attempt.
        where = traceback.extract_tb(error.__traceback__)[-1:]
        place = "".join(f" at {frame.filename}:{frame.lineno}" for frame in where)
        again = "%s failed again in attempt %d: %s%s: %s"
        logger.error(again, _describe(call), call.attempt, name, place, error)
    message = f"{subject}: the handler raised {name}; see the participant's log"
    if is_transient(error):
        # The coordinator gives a Try up after a few failures of its handler.
        return error_answer(transaction_pb2.FAILURE_PARTICIPANT_ERROR, message)
    return error_answer(transaction_pb2.FAILURE_HANDLER_FAILED, message)
