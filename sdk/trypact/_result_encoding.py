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


def encode_value(result: Any, source: str, *, is_try: bool, is_saga: bool = False) -> EncodedResult:
    """Encode the result of a handler or a report.

    Args:
        result: any value that `trypact.payload` can encode, or a `Reserved`.
        source: the handler or report, for the error.
        is_try: whether the operation is a Try.
        is_saga: whether the branch is known to be a saga step, which reserves nothing.

    Raises ParticipantError for a result that the operation does not allow, and PayloadError.
    """
    if isinstance(result, EncodedResult):
        return result
    if not isinstance(result, Reserved):
        encoded = EncodedResult(encode(result))
    elif is_try and not is_saga:
        expires_at_us = now_us() + round(result.expires_in * 1_000_000)
        encoded = EncodedResult(encode(result.result), expires_at_us)
    else:
        raise ParticipantError(
            f"{source} returned Reserved; allowed: only for the Try of a tcc branch"
        )
    if is_try and _reads_as_refusal(encoded.result):
        raise ParticipantError(
            f"the result of {source} is false, which does not refuse a Try; to refuse, raise "
            "trypact.Refuse(reason), or use `refuse` or `refused=` for a pending Try"
        )
    return encoded


def _reads_as_refusal(result: bytes) -> bool:
    """Whether a result is `false` or has `"ok": false`, with which other systems refuse."""
    try:
        value = JSON_SYNTAX.decode(result.decode()) if b"false" in result else None
    except (ValueError, RecursionError):
        return False
    return (value.get("ok") if isinstance(value, dict) else value) is False


def encode_checked(
    result: Any,
    source: str,
    *,
    is_try: bool,
    is_saga: bool = False,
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
    data, expires_at_us, _ = encode_value(result, source, is_try=is_try, is_saga=is_saga)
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
