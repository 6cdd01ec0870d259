"""Signatures of HTTP requests, as https://www.standardwebhooks.com specifies them.

The coordinator signs its calls to HTTP participants and its notifications.
"""

import base64
import binascii
import hmac
from collections.abc import Iterable, Mapping

ID, TIMESTAMP, SIGNATURE = "webhook-id", "webhook-timestamp", "webhook-signature"
SECRET_PREFIX = "whsec_"  # noqa: S105 - the prefix of all secrets
# The variable with a participant's secret.
SECRET_VARIABLE = "TRYPACT_SIGNING_SECRET"  # noqa: S105 - a name
# The largest difference between the timestamp of a request and the receiver's clock.
TOLERANCE_S = 5 * 60


class InvalidSignature(Exception):
    """A request is not signed with a known key, or not recently."""


def key_of(secret: str) -> bytes:
    """Return the key in a secret. Raises ValueError, whose message does not quote the secret."""
    # A variable that is filled from a file keeps the file's byte order mark.
    secret = secret.removeprefix("\ufeff")
    if not secret.startswith(SECRET_PREFIX):
        return secret.encode()
    try:
        return base64.b64decode(secret.removeprefix(SECRET_PREFIX), validate=True)
    except (binascii.Error, ValueError) as error:
        raise ValueError(f"has no base64 text after {SECRET_PREFIX}") from error


def signed_headers(
    keys: Iterable[bytes], message_id: str, timestamp_s: int, body: bytes
) -> dict[str, str]:
    """Return the headers of a request, with one signature for each key."""
    headers = {ID: message_id, TIMESTAMP: str(timestamp_s)}
    if signatures := [_signature(key, headers, body) for key in keys]:
        headers[SIGNATURE] = " ".join(signatures)
    return headers


def verify(keys: Iterable[bytes], headers: Mapping[str, str], body: bytes, now_s: float) -> None:
    """Raise InvalidSignature unless a request is signed with one of the keys, and recent.

    The names of the headers are in lower case.
    """
    for name in (ID, TIMESTAMP, SIGNATURE):
        if not headers.get(name) or not headers[name].isascii():
            raise InvalidSignature(f"the header {name} is missing or invalid")
    expected = [_signature(key, headers, body) for key in keys]
    if not expected:
        raise InvalidSignature(f"the receiver has no signing secret; set {SECRET_VARIABLE}")
    received = headers[SIGNATURE].split()
    if not any(hmac.compare_digest(one, other) for one in expected for other in received):
        raise InvalidSignature("no signature matches the signing secret")
    timestamp = headers[TIMESTAMP]
    if not timestamp.isdecimal() or abs(now_s - int(timestamp)) > TOLERANCE_S:
        raise InvalidSignature(
            f"the timestamp differs from this machine's clock by more than {TOLERANCE_S} s"
        )


def _signature(key: bytes, headers: Mapping[str, str], body: bytes) -> str:
    signed = f"{headers[ID]}.{headers[TIMESTAMP]}.".encode() + body
    return f"v1,{base64.b64encode(hmac.digest(key, signed, 'sha256')).decode()}"
