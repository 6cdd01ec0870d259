"""Sends signed JSON to a URL.

The headers are those of https://www.standardwebhooks.com, whose libraries verify the signature.
"""

import asyncio
import base64
import binascii
import hashlib
import hmac
import json
import urllib.error
import urllib.request
from http.client import HTTPException
from typing import Any
from urllib.parse import unquote_to_bytes, urlsplit

_TIMEOUT_S = 5.0
# The statuses of a proxy whose server is down.
_GATEWAY_ERRORS = (502, 503, 504)
_SECRET_PREFIX = "whsec_"  # noqa: S105 - the prefix of all secrets


class WebhookFailed(Exception):
    """The receiver cannot be reached, or did not accept the notification."""


class WebhookRejected(WebhookFailed):
    """The receiver has responded with an error."""


class Webhook:
    """The receiver of notifications.

    Args:
        url: of the receiver. Its user and password are sent as Basic authentication.
        secret: signs the notifications; "" to send them without a signature.

    Raises ValueError for an invalid secret.
    """

    def __init__(self, url: str, secret: str = "") -> None:
        parts = urlsplit(url)
        credentials, _, host = parts.netloc.rpartition("@")
        self._url = parts._replace(netloc=host).geturl()
        self._headers = {"content-type": "application/json", "user-agent": "trypact"}
        if credentials:
            pair = unquote_to_bytes(f"{parts.username}:{parts.password or ''}")
            self._headers["authorization"] = f"Basic {base64.b64encode(pair).decode()}"
        self._key = _decode(secret)

    async def send(self, message_id: str, timestamp_s: int, body: dict[str, Any]) -> None:
        """Send a notification. Raises WebhookFailed.

        Args:
            message_id: the same when a notification is repeated.
            timestamp_s: seconds since 1970.
            body: the content.
        """
        data = json.dumps(body, ensure_ascii=False).encode()
        headers = {
            **self._headers,
            "webhook-id": message_id,
            "webhook-timestamp": str(timestamp_s),
        }
        if self._key:
            signed = f"{message_id}.{timestamp_s}.".encode() + data
            digest = hmac.digest(self._key, signed, hashlib.sha256)
            headers["webhook-signature"] = f"v1,{base64.b64encode(digest).decode()}"
        request = urllib.request.Request(self._url, data, headers, method="POST")  # noqa: S310
        await asyncio.to_thread(_post, request)


class _NoRedirect(urllib.request.HTTPRedirectHandler):
    """Reports redirects as errors. A redirected POST would become a GET, with the password."""

    def redirect_request(self, *_: Any) -> None:
        """Return no further request."""


def _post(request: urllib.request.Request) -> None:
    opener = urllib.request.build_opener(_NoRedirect)
    try:
        opener.open(request, timeout=_TIMEOUT_S).close()
    except (OSError, HTTPException, ValueError) as error:
        # The path may be a secret. These errors quote it only if it has spaces or control
        # characters, which the setting rejects.
        message = str(error) or type(error).__name__
        if isinstance(error, urllib.error.HTTPError) and error.code not in _GATEWAY_ERRORS:
            raise WebhookRejected(message) from None
        raise WebhookFailed(message) from None


def _decode(secret: str) -> bytes:
    if not secret.startswith(_SECRET_PREFIX):
        return secret.encode()
    try:
        return base64.b64decode(secret.removeprefix(_SECRET_PREFIX), validate=True)
    except binascii.Error as error:
        raise ValueError(f"has no base64 text after {_SECRET_PREFIX}") from error
