"""Errors of the shop's services. A business refusal is an answer, not an error.

    ShopError
    ├── Invalid             a field of the request is invalid
    ├── NotFound            the requested object does not exist
    ├── Conflict            the id is used for other content
    ├── PreconditionFailed  the request does not fit the current state
    ├── SignInFailed        name or password is wrong
    ├── Unauthenticated     the call has no valid key
    ├── Forbidden           the caller, or the user's role or shop, does not allow the request
    └── NotAnswering        a required service does not answer: retry the same request

Each has one gRPC status and one stable reason, in a google.rpc.ErrorInfo.
"""

from typing import ClassVar

import grpc
from trypact.protocol.text import shorten


class ShopError(Exception):
    """A shop request failed."""

    status: ClassVar[grpc.StatusCode] = grpc.StatusCode.INTERNAL
    reason: ClassVar[str] = "INTERNAL"


class Invalid(ShopError, ValueError):
    """A field of a request is not valid."""

    status = grpc.StatusCode.INVALID_ARGUMENT
    reason = "INVALID_ARGUMENT"

    def __init__(self, field: str, why: str, allowed: str) -> None:
        self.field = field
        # It can quote the value, and has to fit into gRPC's metadata.
        self.why = shorten(why)
        self.allowed = allowed
        super().__init__(f"{field}: {self.why}; allowed: {allowed}")


class NotFound(ShopError):
    """The requested object does not exist."""

    status = grpc.StatusCode.NOT_FOUND
    reason = "NOT_FOUND"


class Conflict(ShopError):
    """The id was used before, for other content."""

    status = grpc.StatusCode.ALREADY_EXISTS
    reason = "CONFLICT"


class PreconditionFailed(ShopError):
    """The request does not fit the current state; repeating it does not help."""

    status = grpc.StatusCode.FAILED_PRECONDITION
    reason = "FAILED_PRECONDITION"


class SignInFailed(ShopError):
    """The name or the password is wrong."""

    status = grpc.StatusCode.UNAUTHENTICATED
    reason = "SIGN_IN_FAILED"


class Unauthenticated(ShopError):
    """The call has no key of a known caller."""

    status = grpc.StatusCode.UNAUTHENTICATED
    reason = "UNAUTHENTICATED"


class Forbidden(ShopError):
    """The rights of the caller, or the role or the shop of the user, do not allow the request."""

    status = grpc.StatusCode.PERMISSION_DENIED
    reason = "FORBIDDEN"


class NotAnswering(ShopError):
    """A required service does not answer; retrying the same request is safe."""

    status = grpc.StatusCode.UNAVAILABLE
    reason = "NOT_ANSWERING"
