"""Fault injection: a script of faults for the calls of an action.

    env.faults("inventory.reserve").lose_reply().refuse_once("sold out")
    env.faults("balance.pay", operation="confirm").fail(3).then_hang()

Each step applies to one call, or to `times` calls. Calls after the last step are delivered without
a fault, unless a `then_...` method sets a fault for them.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple, Protocol, Self

from trypact._shared.protocol.limits import RETRY_AFTER_MS_MAX
from trypact._shared.protocol.text import shorten
from trypact._shared.testing.calls import Call, NetworkError, Reply
from trypact._shared.testing.virtual_loop import wait_forever
from trypact.errors import InvalidRequest
from trypact.v1.transaction_pb2 import Answer


class Deliver(Protocol):
    """Delivers a call to its participant."""

    async def __call__(self, call: Call, *, crash: bool = False) -> Answer:
        """Return the answer. With `crash`, the participant crashes before the handler's commit."""
        ...


class Fault(NamedTuple):
    """A fault for one call."""

    # For the trace.
    name: str
    apply: Callable[[Call, Deliver], Awaitable[Reply]]


class Script:
    """The faults to inject into the next calls of an action; see `Environment.faults`.

    >>> async with Environment([inventory]) as env:
    ...     script = env.faults("inventory.reserve", "try").lose_reply().then_refuse("sold_out")
    ...     try:
    ...         await env.execute("order", [tcc("inventory.reserve", {"pieces": 1})])
    ...     except TransactionCancelled as error:
    ...         print(error.reason)
    sold_out
    """

    def __init__(self) -> None:
        self._steps: deque[Fault] = deque()
        self._remaining: Fault | None = None

    def next(self) -> Fault | None:
        """Return the fault for the next call; None for no fault."""
        return self._steps.popleft() if self._steps else self._remaining

    # ------------------------------------------------------------ the next calls

    def pass_through(self, times: int = 1) -> Self:
        """Deliver calls without a fault."""
        return self._add(Fault("none for this call", lambda call, deliver: deliver(call)), times)

    def refuse_once(self, reason: str = "refused by a fault script") -> Self:
        """Refuse one call. The participant does not receive it.

        Args:
            reason: the refusal's reason, such as "insufficient_funds".

        Returns:
            This script, for chaining.
        """
        return self._add(_refuse(reason), 1)

    def fail(self, times: int = 1) -> Self:
        """Fail calls as if the participant were unreachable."""
        return self._add(_FAIL, times)

    def hang(self, times: int = 1) -> Self:
        """Drop calls before they reach the participant, so that they time out."""
        return self._add(_HANG, times)

    def lose_reply(self, times: int = 1) -> Self:
        """Deliver calls and drop their replies, so that they time out.

        Args:
            times: the number of calls to affect.

        Returns:
            This script, for chaining.

        Raises:
            InvalidRequest: `times` is less than 1.
        """
        return self._add(Fault("reply lost", _lose_reply), times)

    def lose_commit(self, times: int = 1) -> Self:
        """Crash the participant after its handler, before the local transaction commits.

        Effects outside of the local transaction remain, and happen again with the next attempt.
        """
        return self._add(Fault("participant crashed before its commit", _lose_commit), times)

    def duplicate(self, times: int = 1) -> Self:
        """Deliver calls twice, and return the second response."""
        return self._add(Fault("delivered twice", _duplicate), times)

    def delay(self, seconds: float, times: int = 1) -> Self:
        """Deliver calls late. After the timeout of a call, only a result or refusal counts."""
        _require_not_negative("seconds", seconds)
        return self._add(Fault(f"delayed by {seconds:g} s", partial(_delay, seconds)), times)

    def retry_later(self, seconds: float = 1.0, times: int = 1) -> Self:
        """Respond with RETRY. The participant does not receive the calls."""
        _require_not_negative("seconds", seconds)
        retry = retry_after(round(min(seconds * 1000, RETRY_AFTER_MS_MAX)))
        return self._add(Fault(f"RETRY in {seconds:g} s", _always(retry)), times)

    def pending(self, times: int = 1) -> Self:
        """Respond with PENDING, so that the coordinator polls. The participant is not called."""
        return self._add(PENDING_FAULT, times)

    # ------------------------------------------------------------ all further calls

    def then_hang(self) -> Self:
        """Drop all further calls, so that they time out."""
        return self._then(_HANG)

    def then_fail(self) -> Self:
        """Fail all further calls."""
        return self._then(_FAIL)

    def then_refuse(self, reason: str = "refused by a fault script") -> Self:
        """Refuse all further calls."""
        return self._then(_refuse(reason))

    def _add(self, fault: Fault, times: int) -> Self:
        if times < 1:
            raise InvalidRequest(f"times must be at least 1, got {times}")
        self._steps.extend([fault] * times)
        return self

    def _then(self, fault: Fault) -> Self:
        self._remaining = fault
        return self


async def _lose_reply(call: Call, deliver: Deliver) -> Reply:
    await deliver(call)
    return await wait_forever()


async def _lose_commit(call: Call, deliver: Deliver) -> Reply:
    await deliver(call, crash=True)
    return PARTICIPANT_CRASHED


async def _duplicate(call: Call, deliver: Deliver) -> Reply:
    await deliver(call)
    return await deliver(call)


async def _delay(seconds: float, call: Call, deliver: Deliver) -> Reply:
    await asyncio.sleep(seconds)
    return await deliver(call)


def _always(reply: Reply) -> Callable[[Call, Deliver], Awaitable[Reply]]:
    async def apply(call: Call, deliver: Deliver) -> Reply:
        return reply

    return apply


def retry_after(after_ms: int) -> Answer:
    """Return the answer RETRY."""
    return Answer(retry=Answer.Retry(after_ms=after_ms))


def refusal(reason: str) -> Answer:
    """Return the answer REFUSED."""
    return Answer(refused=Answer.Refused(reason=shorten(reason)))


def _refuse(reason: str) -> Fault:
    return Fault("REFUSED", _always(refusal(reason)))


# The answer that the coordinator receives after a crash of the participant.
PARTICIPANT_CRASHED = NetworkError(
    "UNAVAILABLE: injected fault: participant crashed before its commit"
)
PENDING_FAULT = Fault("PENDING", _always(Answer(pending=Answer.Pending())))
_FAIL = Fault(
    "participant unreachable",
    _always(NetworkError("UNAVAILABLE: injected fault: participant unreachable")),
)
_HANG = Fault("call lost", lambda call, deliver: wait_forever())


def _require_not_negative(field: str, value: float) -> None:
    if not 0 <= value < float("inf"):
        raise InvalidRequest(f"{field} must be finite and at least 0, got {value}")
