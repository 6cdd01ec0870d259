"""The calls between a test's clients, its coordinator and its participants."""

from typing import NamedTuple

from trypact._shared.protocol.metadata import Metadata
from trypact.v1.participant_pb2 import BranchCall
from trypact.v1.transaction_pb2 import Answer

# An xid and a branch id.
type BranchKey = tuple[str, str]


class Call(NamedTuple):
    """The coordinator's call of a handler. Its text is "Try #1 of reserve (inventory.reserve)"."""

    # "try", "confirm", "cancel" or "deliver".
    operation: str
    body: BranchCall
    # The transaction's decision when the call was made, as its number on the wire.
    decision: int

    @property
    def participant(self) -> str:
        """The participant that serves the action."""
        return self.body.action.partition(".")[0]

    @property
    def branch(self) -> BranchKey:
        """The xid and the branch id."""
        return self.body.xid, self.body.branch_id

    def with_fields(self, **fields: int) -> Call:
        """Return a copy whose body has other numbers or flags in these fields."""
        body = BranchCall()
        body.CopyFrom(self.body)
        for name, value in fields.items():
            setattr(body, name, value)
        return self._replace(body=body)

    def __str__(self) -> str:
        body = self.body
        return f"{self.operation.capitalize()} #{body.attempt} of {body.branch_id} ({body.action})"


class NetworkError(NamedTuple):
    """Takes the place of an answer that does not reach the coordinator."""

    message: str


type Reply = Answer | NetworkError


class RequestFailed(Exception):
    """The coordinator has rejected a request, or has not answered it.

    Args:
        status: the name of a gRPC status, such as "UNAVAILABLE".
        message: the text of the error.
        metadata: the trailing metadata, which has the details of a rejection.
    """

    def __init__(self, status: str, message: str, metadata: Metadata = ()) -> None:
        super().__init__(message)
        self.status = status
        self.metadata = metadata
