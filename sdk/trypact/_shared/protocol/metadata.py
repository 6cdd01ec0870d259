"""The gRPC metadata that the SDK, the command line and the coordinator send."""

import re
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import lru_cache
from pathlib import Path
from typing import Any

lazy from google.protobuf.message import DecodeError
lazy from google.rpc import error_details_pb2, status_pb2

from trypact._shared.text_files import read_secret_text, read_variable

# Authenticates the coordinator in its calls to a participant; see RegisterResponse.call_key.
CALL_KEY = "trypact-call-key"
# Marks the health checks of a coordinator; see RegisterResponse.pings_later.
PING = "trypact-ping"
# Authenticates callers of the coordinator: `authorization: Bearer TOKEN`.
AUTHORIZATION = "authorization"
BEARER = "Bearer "
# The revision of the protocol; see revision.py.
REVISION_KEY = "trypact-revision"
# The installations that may process a call: "only ID", or "any". With "any", the coordinator
# returns its own id under the same key in the headers of the response.
INSTALLATION = "trypact-installation"
ANY_INSTALLATION = "any"
ONLY_INSTALLATION = "only "
# The endpoint of a participant that serves TLS starts with this.
TLS_PREFIX = "tls:"
# The host name in each certificate that an instance sends with its registration.
PINNED_NAME = "instance.invalid"
# A replaced token file is read again within this time.
TOKEN_FILE_SECONDS = 5.0

Metadata = tuple[tuple[str, str], ...]

_NOT_IN_TOKEN = re.compile(r"[^!-~]")
_token_file: ContextVar[str] = ContextVar("token_file", default="")


class TokenFileUnreadable(OSError):
    """The file that TRYPACT_TOKEN_FILE names cannot be read, so the request was not sent.

    It has a class of its own, because other OSErrors, such as TimeoutError, can occur after a
    request was sent.
    """


def token_metadata() -> Metadata:
    """Return the metadata of a call to the coordinator.

    It contains the token of the environment variable TRYPACT_TOKEN, or of the file that
    TRYPACT_TOKEN_FILE names. Raises TokenFileUnreadable.
    """
    if path := _token_file.get() or read_variable("TRYPACT_TOKEN_FILE"):
        token = _read(path, int(time.monotonic() / TOKEN_FILE_SECONDS))
    else:
        token = read_variable("TRYPACT_TOKEN")
    return metadata_of(token)


def metadata_of(token: str) -> Metadata:
    """Return the metadata with a token; none for an empty token."""
    # A token is visible ASCII. gRPC's error for other characters would quote the token.
    token = _NOT_IN_TOKEN.sub("", token)
    return ((AUTHORIZATION, BEARER + token),) if token else ()


@contextmanager
def using_token_file(path: Path) -> Iterator[None]:
    """Use another token in this block, and in the tasks that it creates.

    This gives each of several services in one process a token of its own.
    """
    previous = _token_file.set(str(path))
    try:
        yield
    finally:
        _token_file.reset(previous)


@lru_cache(maxsize=32)
def _read(path: str, period: int) -> str:
    """Return the content of a file, which is read once in each period."""
    try:
        return read_secret_text(path)
    except (OSError, UnicodeError) as error:
        raise TokenFileUnreadable(str(error)) from error


def reason_of(trailer: Any) -> str | None:
    """Return the ErrorInfo reason in the trailing metadata of a failed call.

    It is None without a google.rpc.Status, and "" for a status without a reason of trypact.
    """
    for key, value in trailer or ():
        if key == "grpc-status-details-bin":
            info = error_details_pb2.ErrorInfo()
            with suppress(DecodeError):
                for detail in status_pb2.Status.FromString(value).details:
                    if detail.Unpack(info) and info.domain == "trypact":
                        return str(info.reason)
            return ""
    return None
