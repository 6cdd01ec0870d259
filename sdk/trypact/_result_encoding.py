"""The encoding of results in fence rows.

A fence stores bytes. Almost always these are the result itself. The result of a reservation that
expires is framed with its expiry, so that a repeated call returns the same one.
"""

from typing import Any, NamedTuple

from trypact._local_transactions.results import require_finished
from trypact.call import Reserved
from trypact.clock import now_us
from trypact.errors import ParticipantError, ResultTooLarge
from trypact.payload import JSON_SYNTAX, encode
from trypact.protocol.limits import RESULT_BYTES_MAX

# Not the beginning of any JSON. A result in bytes that begins like this is framed too.
_FRAME_PREFIX = b"\xff\x00trypact-expires"
_INSTANT_BYTES = 8
# Set in instants of the coordinator's clock.
_COORDINATOR_TIME = 1 << 63


class EncodedResult(NamedTuple):
    """The bytes of a result, and the expiry of a reservation."""

    result: bytes
    # Microseconds since 1970-01-01T00:00Z; 0 for never.
    expires_at_us: int = 0
    # Whether the expiry is an instant of the coordinator's clock, not of this machine's.
    is_coordinator_time: bool = False


def encode_value(result: Any, source: str, *, allow_reserved: bool) -> EncodedResult:
    """Encode the result of a handler or a report.

    Args:
        result: any value that `trypact.payload` can encode, or a `Reserved`.
        source: the handler or report, for the error.
        allow_reserved: whether the result may be a `Reserved`.

    Raises ParticipantError for a `Reserved` that is not allowed, and PayloadError.
    """
    if isinstance(result, EncodedResult):
        return result
    if not isinstance(result, Reserved):
        return EncodedResult(encode(result))
    if not allow_reserved:
        raise ParticipantError(
            f"{source} returned Reserved; allowed: only for the Try of a tcc branch"
        )
    return EncodedResult(encode(result.result), now_us() + round(result.expires_in * 1_000_000))


def encode_checked(
    result: Any,
    source: str,
    *,
    allow_reserved: bool,
    coordinator_ahead_us: int | None = None,
    needs_json: bool = False,
) -> bytes:
    """Encode a result for the fence.

    Another instance, with another clock, may return the stored result. So the expiry is converted
    to the coordinator's clock, if the difference to this machine's is known.

    Raises the errors of `encode_value`, ResultTooLarge, and with `needs_json` the error of
    `require_json`.
    """
    require_finished(result, source)
    data, expires_at_us, _ = encode_value(result, source, allow_reserved=allow_reserved)
    if len(data) > RESULT_BYTES_MAX:
        raise ResultTooLarge(
            f"the result of {source} has {len(data)} bytes; allowed: at most {RESULT_BYTES_MAX}"
        )
    if needs_json:
        require_json(data, source)
    if not expires_at_us or coordinator_ahead_us is None:
        return encode_result(data, expires_at_us)
    return encode_result(data, expires_at_us + coordinator_ahead_us, is_coordinator_time=True)


def require_json(result: bytes, source: str) -> None:
    """Raise ParticipantError unless a result is empty, or one JSON value in UTF-8."""
    try:
        JSON_SYNTAX.decode(result.decode() or "null")
    except (ValueError, RecursionError):
        raise ParticipantError(
            f"the result of {source} is not JSON in UTF-8, which an answer over HTTP needs; "
            "allowed: other bytes as text, for example in base64"
        ) from None


def encode_result(
    result: bytes, expires_at_us: int = 0, *, is_coordinator_time: bool = False
) -> bytes:
    """Return the bytes that a fence stores."""
    if not expires_at_us and not result.startswith(_FRAME_PREFIX):
        return result
    instant = expires_at_us | _COORDINATOR_TIME if is_coordinator_time else expires_at_us
    return _FRAME_PREFIX + instant.to_bytes(_INSTANT_BYTES, "big") + result


def decode_result(stored: bytes) -> EncodedResult:
    """Return the arguments that `encode_result` had."""
    if not stored.startswith(_FRAME_PREFIX):
        return EncodedResult(stored)
    start = len(_FRAME_PREFIX) + _INSTANT_BYTES
    instant = int.from_bytes(stored[len(_FRAME_PREFIX) : start], "big")
    return EncodedResult(
        stored[start:], instant & ~_COORDINATOR_TIME, bool(instant & _COORDINATOR_TIME)
    )
