"""Converts exceptions of service methods to gRPC statuses.

The status of a CoordinatorError has a google.rpc.ErrorInfo with its reason, a BadRequest for an
invalid field, and a RetryInfo for a retry delay. Other exceptions become INTERNAL with a reference
id, under which the log has the traceback.
"""

import secrets

from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message
from google.rpc import code_pb2, error_details_pb2, status_pb2
from trypact._shared.protocol.text import shorten

from trypact_coordinator.core.errors import (
    AlreadyCancelled,
    CoordinatorError,
    HeldElsewhere,
    InvalidArgument,
    InvariantViolated,
    Overloaded,
)
from trypact_coordinator.logs import Logger
from trypact_coordinator.server.access import current_caller

DOMAIN = "trypact"
EXECUTE_STREAM = "/trypact.v1.TransactionService/ExecuteStream"
DETAILS_KEY = "grpc-status-details-bin"
# gRPC limits HTTP/2 trailers to 8 KiB. They contain the message twice: in the details, and escaped,
# where one byte may take three.
MESSAGE_BYTES_MAX = 1024
FIELD_BYTES_MAX = 256

_log = Logger(__name__)


class RelayedError(Exception):
    """An error that another coordinator has returned for a forwarded request."""

    def __init__(self, status: status_pb2.Status) -> None:
        super().__init__(status.message)
        self.status = status


def status_of(error: CoordinatorError) -> status_pb2.Status:
    """Return the google.rpc.Status of a coordinator error."""
    message = str(error)
    if isinstance(error, AlreadyCancelled) and not current_caller().sees_causes:
        message = error.concealed
    message = shorten(message, MESSAGE_BYTES_MAX)
    status = status_pb2.Status(code=code_pb2.Code.Value(error.status), message=message)
    _add(status, error_details_pb2.ErrorInfo(reason=error.reason, domain=DOMAIN))
    if isinstance(error, InvalidArgument):
        violation = error_details_pb2.BadRequest.FieldViolation(
            field=shorten(error.field, FIELD_BYTES_MAX),
            description=shorten(error.why, FIELD_BYTES_MAX),
        )
        _add(status, error_details_pb2.BadRequest(field_violations=[violation]))
    if isinstance(error, Overloaded | HeldElsewhere):
        delay = Duration()
        delay.FromMilliseconds(error.retry_after_ms)
        _add(status, error_details_pb2.RetryInfo(retry_delay=delay))
    return status


def status_bytes(method: str, error: Exception) -> bytes:
    """Return the serialized google.rpc.Status for an exception of a method."""
    data: bytes = status_of_exception(method, error).SerializeToString()
    return data


def status_of_exception(method: str, error: Exception) -> status_pb2.Status:
    """Return the google.rpc.Status for any exception of a method, and log unexpected ones."""
    if isinstance(error, InvariantViolated):
        _log.error("invariant violated", method=method, exc_info=error)
    if isinstance(error, CoordinatorError):
        return status_of(error)
    if isinstance(error, RelayedError):
        return error.status
    return _internal_error(method, error)


def _add(status: status_pb2.Status, detail: Message) -> None:
    status.details.add().Pack(detail)


def _internal_error(method: str, error: Exception) -> status_pb2.Status:
    reference = secrets.token_hex(4)
    _log.error("unexpected error", method=method, reference=reference, exc_info=error)
    status = status_pb2.Status(
        code=code_pb2.INTERNAL,
        message=f"Unexpected error in the coordinator; see reference {reference} in its log.",
    )
    info = error_details_pb2.ErrorInfo(
        reason="INTERNAL", domain=DOMAIN, metadata={"reference": reference}
    )
    _add(status, info)
    return status
