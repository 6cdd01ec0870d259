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

Each has one gRPC status and one stable reason, in a google.rpc.ErrorInfo. Its wording for the web
pages is in a google.rpc.LocalizedMessage.
"""

from typing import ClassVar, Self

import grpc

# The wording for users of each failure that is not caused by their request.
TRY_AGAIN = "A part of the shop is not available at the moment. Try again in a minute"
# The wording for users of a form that was filled in for an earlier state of its order.
OUTDATED = (
    "The order has changed since you opened its page, so this step was not taken. "
    "Check the order, and try again"
)
# The wording shares the 8 KiB of gRPC's metadata with the message and the other details.
_FOR_USER_BYTES_MAX = 512
_PROBLEM_BYTES_MAX = 1024
# The fields that have another name on the web pages.
_LABELS = {"express_company": "carrier", "mobile": "phone number"}
# The statuses of orders and returns in a sentence, where their names do not fit.
_STATUS_TEXTS = {
    "PENDING": "not confirmed yet",
    "CREATED": "not paid yet",
    "CLOSED": "refunded",
    "APPLIED": "waiting for the seller",
    "AGREED": "waiting for the buyer's parcel",
    "APPEALED": "waiting for the platform",
    "REFUNDING": "being refunded",
    "ENDED": "closed",
}


def status_text(name: str) -> str:
    """Return the status of an order or a return for users, as the words that follow "is"."""
    return _STATUS_TEXTS.get(name) or name.lower().replace("_", " ")


def pieces_text(count: int) -> str:
    """Return a number of pieces for users: "1 piece"."""
    return "1 piece" if count == 1 else f"{count} pieces"


def label(field: str) -> str:
    """Return the name of a request's field for users."""
    return _LABELS.get(field) or field.removesuffix("_cents").replace("_", " ").replace(".", " ")


def _shorten(text: str, bytes_max: int) -> str:
    """Return at most `bytes_max` bytes of a text, with "?" for surrogates and NUL."""
    encoded = text.replace("\0", "?").encode(errors="replace")
    if len(encoded) <= bytes_max:
        return encoded.decode()
    return encoded[: bytes_max - len("…".encode())].decode(errors="ignore") + "…"


class ShopError(Exception):
    """A shop request failed."""

    status: ClassVar[grpc.StatusCode] = grpc.StatusCode.INTERNAL
    reason: ClassVar[str] = "INTERNAL"

    def __init__(self, message: str, *, for_user: str = "") -> None:
        super().__init__(message)
        self.for_user = _shorten(for_user or message, _FOR_USER_BYTES_MAX)

    @classmethod
    def in_status(cls, subject: str, number: int, status: str, fix: str) -> Self:
        """Return the error for a step that the status of an order or a return does not allow."""
        return cls(
            f"{subject} {number} is {status}; {fix}",
            for_user=f"This step is not possible, because the {subject} is {status_text(status)}",
        )


class Invalid(ShopError, ValueError):
    """A field of a request is not valid.

    The message is the field's name followed by `problem`, such as "must be at least 1, got 0".
    """

    status = grpc.StatusCode.INVALID_ARGUMENT
    reason = "INVALID_ARGUMENT"

    def __init__(self, field: str, problem: str, *, for_user: str = "") -> None:
        self.field = field
        # It can quote the value, and has to fit into gRPC's metadata.
        problem = _shorten(problem, _PROBLEM_BYTES_MAX)
        super().__init__(f"{field} {problem}", for_user=for_user or f"{label(field)} {problem}")


class NotFound(ShopError):
    """The requested object does not exist."""

    status = grpc.StatusCode.NOT_FOUND
    reason = "NOT_FOUND"


class Conflict(ShopError):
    """The id was used before, for other content."""

    status = grpc.StatusCode.ALREADY_EXISTS
    reason = "CONFLICT"


class PreconditionFailed(ShopError):
    """The request does not fit the current state; a retry does not help."""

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

    def __init__(self, message: str) -> None:
        # The message is for logs and commands, and can name addresses and settings.
        super().__init__(message, for_user=TRY_AGAIN)
