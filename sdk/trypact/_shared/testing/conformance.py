"""The inputs of the conformance suite: an action, and a participant in the suite's process."""

import itertools
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from trypact._shared.testing.calls import Call
from trypact.v1.transaction_pb2 import Answer

REQUEST_TIMEOUT_S = 10.0

type Restart = Callable[[], Awaitable[None]]


@dataclass(frozen=True)
class ActionUnderTest:
    """An action of one kind, and the inputs for its cases."""

    action: str
    # "tcc", "saga", "message" or "notice".
    kind: str
    # Returns a payload that the action accepts; the argument is different for each branch.
    payload: Callable[[int], bytes]
    # Returns a payload that the action refuses; None if there is none.
    refused_payload: Callable[[int], bytes] | None = None
    # Returns a payload whose Try returns PENDING; None if there is none.
    pending_payload: Callable[[int], bytes] | None = None
    # Completes the pending Try of the branch "b" as refused, given its xid and its database.
    decline: Callable[[str, str], Awaitable[object]] | None = None
    # Lets a pending Try succeed, as a buyer does who pays, given its xid.
    approve: Callable[[str], Awaitable[object]] | None = None
    # Reads the business state as any comparable value; None if it cannot be read.
    probe: Callable[[], Awaitable[Any]] | None = None
    # Kills and restarts the participant; None if that is not possible.
    restart: Restart | None = None
    # Whether a payload fits the request type, which is known only in the participant's process.
    fits_request: Callable[[bytes], bool] = lambda payload: True
    # Seconds within which a call must succeed or be refused, retries included.
    request_timeout: float = REQUEST_TIMEOUT_S
    # The metadata of each call, and its results of earlier steps.
    metadata: Mapping[str, str] = field(default_factory=dict)
    shared_results: Mapping[str, bytes] = field(default_factory=dict)
    # The names of the checks that may be omitted.
    waived: Collection[str] = ()
    numbers: Iterator[int] = field(default_factory=lambda: itertools.count(1))
    # Whether the action is a saga step whose Try decides the transaction, and has no Cancel.
    is_local_pivot: bool = False

    @property
    def has_cancel(self) -> bool:
        """Whether a Cancel undoes the first operation."""
        return self.kind in ("tcc", "saga") and not self.is_local_pivot


class LocalParticipant(Protocol):
    """A participant that receives the messages of its gRPC service without a socket."""

    async def call_together(self, calls: Sequence[Call]) -> list[Answer]:
        """Answer calls that reach one instance at once, as those of one message do."""
        ...

    async def call_fence(self, request: Any) -> Any:
        """Return the response to a request that runs no handler, such as an `InspectRequest`."""
        ...

    async def close(self) -> None:
        """Wait for the running handlers, and stop the participant."""
        ...
