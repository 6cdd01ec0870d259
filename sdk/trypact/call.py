"""The argument of handlers, and their answers."""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from types import MappingProxyType
from typing import Any, Final, Generic, NamedTuple, TypeVar, overload

from trypact._numbers import after_try
from trypact.enums import Decision, Kind, Operation
from trypact.payload import decode

RequestT = TypeVar("RequestT")
ResultT = TypeVar("ResultT")


@dataclass(frozen=True, slots=True)
class Call(Generic[RequestT]):
    """The argument of a handler. All calls of a branch have the same request.

    >>> call = Call("xid", "stock", "inventory.reserve", Kind.TCC, Operation.TRY, {"pieces": 2})
    >>> call.request["pieces"], str(call.operation), call.attempt
    (2, 'try', 1)
    """

    xid: str
    branch_id: str
    # "participant.verb".
    action: str
    kind: Kind
    operation: Operation
    request: RequestT
    # 1 for the first call of this operation.
    attempt: int = 1
    # For Deliver: the transaction's decision.
    decision: Decision = Decision.UNDECIDED
    # The initiator's W3C traceparent, or empty.
    trace_parent: str = ""
    # The transaction's metadata, for example the tenant; see `Client.execute`.
    metadata: Mapping[str, str] = field(default_factory=dict, hash=False)
    # For Confirm and Cancel: the result of the branch's Try, which `try_result` decodes.
    encoded_try_result: bytes = b""
    # The name of the token that started the transaction, even if a joined service has added this
    # branch; empty if it was started without a token. The coordinator has authenticated it.
    initiator: str = ""

    @overload
    def try_result(self, as_type: type[ResultT]) -> ResultT: ...
    @overload
    def try_result(self, as_type: Any = Any) -> Any: ...
    def try_result(self, as_type: Any = Any) -> Any:
        """In a Confirm or Cancel, return the result of the branch's Try as the given type.

        The result comes from the fence row, so a Cancel can read it even if the answer to the Try
        was lost. Without a type, it is returned as a plain JSON value. It is None if the Try
        returned nothing, or is still PENDING. Raises PayloadError if the result does not fit the
        type.
        """
        return after_try(lambda: decode(self.encoded_try_result, as_type))


class FenceRequest(NamedTuple):
    """The part of a call that the fence needs."""

    xid: str
    branch_id: str
    action: str
    kind: Kind
    operation: Operation
    # A Try is rejected after this time, in microseconds since 1970-01-01T00:00Z; 0 for no limit.
    not_after_us: int = 0
    # How long the caller waits for the answer, in milliseconds; 0 for no limit.
    timeout_ms: int = 0
    on_lock_wait: "Callable[[FenceRequest], object] | None" = None

    def report_lock_wait(self, *, of_batch: bool = False) -> None:
        """Report that a timeout or a deadlock has ended a wait of this call for a lock.

        With `of_batch`, it is unknown which call of its batch has waited, and the xid is left out.
        """
        if self.on_lock_wait is not None:
            self.on_lock_wait(self._replace(xid="") if of_batch else self)


class IncomingCall(NamedTuple):
    """A call with its undecoded payload."""

    fenced: FenceRequest
    payload: bytes
    attempt: int
    decision: Decision
    trace_parent: str
    metadata: Mapping[str, str] = MappingProxyType({})
    # How far the coordinator's clock is ahead of this machine's.
    coordinator_ahead_us: int = 0
    initiator: str = ""
    # Whether the result must be JSON, because the call has arrived over HTTP.
    needs_json: bool = False


class PendingType(Enum):
    """The type of PENDING.

    >>> def approve(call, connection):
    ...     return PENDING  # completed later with `client.report`
    """

    PENDING = "pending"


# Returned by a handler that accepts a call and completes it later, with `Participant.completer`.
PENDING: Final = PendingType.PENDING


class Reserved(Generic[ResultT]):
    """Returned by the Try of a tcc branch to limit how long the transaction stays undecided.

        return Reserved(Held(seat), expires_in=15 * 60)

    The coordinator decides before the reservation expires, as if that were the transaction's
    timeout. Confirm or Cancel may arrive later, so keep the reservation until then.

    Args:
        result: the result of Try.
        expires_in: seconds from now, by this service's clock.

    Raises ValueError unless `expires_in` is positive and finite.

        >>> def try_(call, connection):
        ...     return Reserved({"number": 12}, expires_in=600.0)
    """

    __slots__ = ("expires_in", "result")

    def __init__(self, result: ResultT, *, expires_in: float) -> None:
        if not 0 < expires_in < math.inf:
            raise ValueError(f"expires_in: {expires_in} s; allowed: a positive, finite number")
        self.result = result
        self.expires_in = expires_in


class Ok(NamedTuple):
    """The operation succeeded, now or in an earlier call, which has the result."""

    result: bytes = b""


class Refused(NamedTuple):
    """The participant refused the operation, which has no effect."""

    reason: str
    # The reason is a technical one; see `Refuse`.
    failed: bool = False


class Pending(NamedTuple):
    """The participant accepted the operation and completes it later."""


Answer = Ok | Refused | Pending
