"""Calls a plain function or a batch handler. Both public functions are an `Invoke`."""

import logging
from collections.abc import Sequence
from typing import Any, cast

from trypact._call import require_finished
from trypact._participant.handlers.bound import Handler, Job
from trypact.errors import HandlerAnswer, ParticipantError
from trypact.fence._fence import follows_database_error

logger = logging.getLogger("trypact.participant")


def invoke_alone(jobs: Sequence[Job], handle: Any) -> Sequence[object]:
    """Run the only call of a local transaction."""
    (job,) = jobs
    if job.handler.takes_batches:
        (result,) = _invoke_batch_handler(jobs, handle)
    else:
        result = cast("Handler", job.handler.function)(job.call, handle)
    if isinstance(result, HandlerAnswer):
        # Only an exception rolls back the handler's writes.
        raise result
    return [result]


def invoke_batch(jobs: Sequence[Job], handle: Any) -> Sequence[object]:
    """Run the calls of one batch handler."""
    results = _invoke_batch_handler(jobs, handle)
    for result in results:
        # This refusal follows a database error that another call of the batch may have caused.
        # Raising it fails the batch, so that each call runs again alone.
        if isinstance(result, HandlerAnswer) and follows_database_error(result):
            raise result
    return results


def _invoke_batch_handler(jobs: Sequence[Job], handle: Any) -> Sequence[object]:
    calls = [job.call for job in jobs]
    results = cast("Handler", jobs[0].handler.function)(calls, handle)
    subject = f"the batch handler of {calls[0].action} {calls[0].operation}"
    require_finished(results, subject)
    if results is None or results is False:
        return [results] * len(calls)
    if not isinstance(results, Sequence) or len(results) != len(calls):
        returned = len(results) if isinstance(results, Sequence) else type(results).__name__
        raise ParticipantError(
            f"{subject} returned {returned} for {len(calls)} calls; return a list with one item "
            "for each call, or None"
        )
    if any(call is not job.call for call, job in zip(calls, jobs, strict=True)):
        # It is now unclear whether the results follow the old or the new order. The problem is
        # logged here, because the log line of a failed batch omits the error's text.
        problem = f"{subject} reordered its list of calls; use `sorted(enumerate(calls), key=...)`"
        logger.warning(problem)
        raise ParticipantError(problem)
    return results
