"""The port of the calls to participants and to their fences."""

from collections.abc import Callable
from typing import NamedTuple, Protocol

import msgspec

from trypact_coordinator.core.events import Answer, Ok, Refused, SkippedRow, Unknown
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import FenceStatus, Kind, Operation


class Endpoint(NamedTuple):
    """An instance of a participant, as the destination of calls."""

    # A gRPC target, or a URL.
    address: str
    # Sent with each call. The participant rejects calls without its own key. A call to a URL has
    # a signature of each key instead.
    call_keys: tuple[str, ...] = ()
    # The number of registrations of the instance. A process that restarts gets a new connection,
    # because the old one may be in back-off and would reject calls.
    registrations: int = 0
    # Sent with each request to a URL. They are secret.
    headers: tuple[tuple[str, str], ...] = ()
    # Whether the instance has announced its stop, so that a failed connection is no fault.
    is_deregistered: bool = False
    # The only certificates that the server may have, in PEM; "" to trust the authorities.
    pinned: str = ""
    # As in Instance.
    server_name: str = ""


class LateAnswer(msgspec.Struct, frozen=True, gc=False):
    """The result of an operation, received after the timeout of its call."""

    answer: Ok | Refused


AnswerCallback = Callable[[Call, Answer | LateAnswer], None]


class FenceRow(msgspec.Struct, frozen=True, gc=False):
    """The state of one branch at its participant."""

    xid: str
    branch_id: str
    action: str
    kind: Kind
    status: FenceStatus
    # On the participant's clock.
    changed_at: int


class FencePage(msgspec.Struct, frozen=True, gc=False):
    """The rows that a FenceQuery has found. Its instants are on the participant's clock."""

    # A page of changed rows may be empty although another one follows.
    rows: tuple[FenceRow, ...]
    now: int
    # Cleanup may have deleted the rows that last changed until then; 0 if it has deleted none.
    cleaned_until: int = 0
    # "" on the last page.
    next_cursor: str = ""
    # Replaces the other fields if the participant has several databases and the query names none.
    databases: tuple[str, ...] | None = None
    # The rows that last changed until then may be in an earlier fence; see `KnownFence.since`.
    replaced_at: int = 0
    # The rows that last changed earlier were copied from a fence with another id.
    identified_at: int = 0


class ExpiredRow(msgspec.Struct, frozen=True, gc=False):
    """A fence row whose retention has ended."""

    xid: str
    branch_id: str
    action: str
    kind: Kind
    status: FenceStatus


class ExpiredPage(msgspec.Struct, frozen=True, gc=False):
    """The rows that an ExpiredQuery has found. Its other fields are as in FencePage."""

    rows: tuple[ExpiredRow, ...]
    now: int
    # The retention has ended for rows that last changed until then.
    expired_until: int = 0
    next_cursor: str = ""
    databases: tuple[str, ...] | None = None


class SkipAnswer(msgspec.Struct, frozen=True, gc=False):
    """The result of a Skip. Its instants are as in FencePage."""

    # None if the participant has several databases and the request names none.
    row: SkippedRow | None
    now: int = 0
    cleaned_until: int = 0
    replaced_at: int = 0


class _FenceName(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    # As in `Call`.
    database: str = ""
    fence_id: str = ""


class FenceRequest[AnswerT](_FenceName, frozen=True):
    """A request that a fence answers without a handler. Each subclass is a method on the wire."""

    participant: str


class FenceQuery(FenceRequest[FencePage], frozen=True):
    """Inspect: reads the rows of `branches`, or else a page of the changed rows."""

    # (xid, branch id) of at most INSPECTED_BRANCHES_MAX branches.
    branches: tuple[tuple[str, str], ...] = ()
    # An instant on the participant's clock.
    changed_since: int = 0
    # The `next_cursor` of the previous page.
    cursor: str = ""


class ExpiredQuery(FenceRequest[ExpiredPage], frozen=True):
    """ListExpired: reads a page of the expired rows."""

    retention_ms: int
    cursor: str = ""


class Deletion(FenceRequest[None], frozen=True):
    """DeleteExpired: deletes expired rows, unless they changed after `before`."""

    retention_ms: int
    # A URL takes at most INSPECTED_BRANCHES_MAX.
    rows: tuple[ExpiredRow, ...]
    before: int


class Skip(FenceRequest[SkipAnswer], frozen=True):
    """Skip: closes the row of a branch, so that an operation can no longer run."""

    xid: str
    branch_id: str
    action: str
    kind: Kind
    operation: Operation


class Transport(Protocol):
    """Sends calls to participants."""

    def send(self, call: Call, endpoint: Endpoint, done: AnswerCallback) -> None:
        """Send a call to an endpoint, without blocking.

        `done` is called with an Answer exactly once, after this method has returned and within the
        call's timeout. Every failure (no connection, a timeout, an unreadable answer) is the
        answer Unknown; this method raises nothing. If a batch has not answered the call, its
        timeout starts again when it is sent alone.

        After a timeout, `done` may be called once more, with a LateAnswer. Its call may lack the
        payload.
        """
        ...

    async def check_endpoint(self, address: str) -> None:
        """Raise InvalidArgument unless an instance may register this address."""
        ...

    def disconnect(self, endpoint: Endpoint) -> None:
        """Close the connection to an endpoint; its calls in flight are soon answered Unknown."""
        ...

    async def ping(self, endpoint: Endpoint, timeout_ms: int) -> Unknown | None:
        """Check the network to an endpoint, but not its database; return the error or None."""
        ...

    async def call_fence[AnswerT](
        self, request: FenceRequest[AnswerT], endpoint: Endpoint, timeout_ms: int
    ) -> AnswerT | Unknown:
        """Send a request to a participant's fence. Raises nothing.

        The failure is NO_HANDLER if the participant does not serve its method. All rows of a page
        have valid ids and an action of the query's participant, and were selected by the query.
        """
        ...

    async def close(self) -> None:
        """Close all connections. Calls in flight are answered Unknown."""
        ...
