"""Passes calls to a fence or a participant, as a worker does, and returns their answers."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from sqlalchemy.util import greenlet_spawn
from trypact import Participant
from trypact._call import Answer, IncomingCall, Ok
from trypact._drivers.sqlalchemy.asynchronous import in_greenlet
from trypact.fence import Fence
from trypact.fence._rules import CallResult, Claim, HandlerResult, Rerun, transition_after_handler
from trypact.fence._store import Work

# Takes the open connection and the stored result of the Try.
Handler = Callable[[Any, bytes], Any]


class BatchCall(NamedTuple):
    """A call of a batch, with the handler that would run it alone."""

    call: IncomingCall
    handler: Handler
    try_result: bytes = b""


BatchHandler = Callable[[Sequence[BatchCall], Any], Sequence[HandlerResult]]


def as_result(returned: Any) -> Any:
    """Return a handler's result for the fence. The handlers of tests succeed by returning bytes."""
    return Ok(returned) if isinstance(returned, bytes) else returned


def on_worker[ResultT](fence: Fence, function: Callable[..., ResultT], *arguments: Any) -> ResultT:
    """Call a blocking function; for an async fence, in a greenlet on a new event loop."""
    if fence.is_async:
        return asyncio.run(greenlet_spawn(function, *arguments))
    return function(*arguments)


def run_call(fence: Fence, call: IncomingCall, handler: Handler, **work: Any) -> Answer:
    """Run one call with a plain handler. Raises its error."""
    return on_worker(fence, _run_call, fence, call, handler, work)


async def run_call_async(fence: Fence, call: IncomingCall, handler: Handler) -> Answer:
    """Run one call with an async handler."""
    blocking = in_greenlet(lambda try_result, handle: handler(handle, try_result))
    return await greenlet_spawn(_run_call, fence, call, lambda c, tried: blocking(tried, c), {})


def run_batch(
    fence: Fence, calls: Sequence[BatchCall], handler: BatchHandler, **work: Any
) -> list[CallResult]:
    """Run the calls in one local transaction."""
    given = {id(one.call): one for one in calls}

    def run(claims: Sequence[Claim], handle: Any) -> Sequence[HandlerResult]:
        new = [given[id(one.call)]._replace(try_result=one.try_result) for one in claims]
        results = handler(new, handle)
        return list(map(as_result, results)) if isinstance(results, list) else results

    return fence.apply_once([one.call for one in calls], Work(run, is_batch=True, **work))


def run_effect(
    fence: Fence, xid: str, branch_id: str, operation: str, effect: Any, *more: Any, **named: Any
) -> Answer:
    """Complete a pending operation with a plain effect."""
    return fence.run_and_complete(
        xid, branch_id, operation, lambda handle: as_result(effect(handle)), *more, **named
    )


def answer_one(participant: Participant, call: IncomingCall) -> Answer:
    """Run one call individually. Raises its error."""
    return _only(on_worker(participant.fence, participant.runner.answer_calls, [call]))


async def answer_async(participant: Participant, call: IncomingCall) -> Answer:
    """Do the same as `answer_one` on the running event loop."""
    return _only(await greenlet_spawn(participant.runner.answer_calls, [call]))


def answer_many(participant: Participant, calls: Sequence[IncomingCall]) -> list[CallResult]:
    """Run the calls as a batch."""
    return on_worker(
        participant.fence, lambda: participant.runner.answer_calls(calls, is_batch=True)
    )


async def answer_many_async(
    participant: Participant, calls: Sequence[IncomingCall]
) -> list[CallResult]:
    """Do the same as `answer_many` on the running event loop."""
    return await greenlet_spawn(participant.runner.answer_calls, calls, is_batch=True)


def _run_call(fence: Fence, call: IncomingCall, handler: Handler, work: Any) -> Answer:
    def run(claims: Sequence[Claim], handle: Any) -> list[HandlerResult]:
        result = handler(handle, claims[0].try_result)
        # A coroutine is returned as it is, for the guard.
        is_coroutine = hasattr(result, "send") or hasattr(result, "__await__")
        return result if is_coroutine else [as_result(result)]

    return _only(fence.apply_once([call], Work(run, **work)))


def _only(results: Sequence[CallResult]) -> Answer:
    (result,) = results
    if isinstance(result, Exception):
        raise result
    assert not isinstance(result, Rerun)
    return result


class NoFence(Fence[None]):
    """Runs every call and stores nothing, so that it needs neither CPU nor real time."""

    def __init__(self, *, is_async: bool = False) -> None:
        self.is_async = is_async

    def apply_once(self, calls: Sequence[IncomingCall], work: Work[None]) -> list[CallResult]:
        claims = [Claim(call, None) for call in calls]
        results = zip(claims, work.handler(claims, None), strict=True)
        return [transition_after_handler(claim, result).result for claim, result in results]

    def identity(self) -> str:
        return "0" * 32
