"""Sends signed JSON to a URL.

The headers are those of https://www.standardwebhooks.com, whose libraries verify the signature.
"""

import asyncio
import base64
import json
import re
import ssl
import urllib.error
import urllib.request
from contextlib import suppress
from http.client import HTTPException
from typing import Any
from urllib.parse import unquote_to_bytes, urlsplit

from trypact._shared.protocol.certificate import without_strict_checks
from trypact._shared.protocol.signatures import key_of, signed_headers

_TIMEOUT_S = 5.0
_RESPONSE_BYTES_MAX = 300
# The statuses of a proxy whose server is down.
_GATEWAY_ERRORS = (502, 503, 504)
_WORD = re.compile(r"[\w-]{6,}")


class WebhookFailed(Exception):
    """The receiver cannot be reached, or did not accept the notification.

    Attributes:
        response: as `Webhook.send` returns it; "" if there is none. It can quote the URL.
    """

    def __init__(self, message: str, response: str = "") -> None:
        super().__init__(message)
        self.response = response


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
        self._keys = [key_of(secret)] if secret else []
        self._url_words = _WORD.findall(f"{credentials} {parts.path} {parts.query}")

    def redact(self, response: str) -> str:
        """Return a response without the long words of the URL, where chats put their tokens."""

        def replacement(word: re.Match[str]) -> str:
            # A truncated response can end within a token.
            is_quoted = any(word[0] in own or own in word[0] for own in self._url_words)
            return "***" if is_quoted else word[0]

        return _WORD.sub(replacement, response)

    async def send(self, message_id: str, timestamp_s: int, body: dict[str, Any]) -> str:
        """Send a notification; return the response's status and the start of its body.

        Raises WebhookFailed.

        Args:
            message_id: the same when a notification is retried.
            timestamp_s: seconds since 1970.
            body: the content.
        """
        data = json.dumps(body, ensure_ascii=False).encode()
        headers = self._headers | signed_headers(self._keys, message_id, timestamp_s, data)
        request = urllib.request.Request(self._url, data, headers, method="POST")  # noqa: S310
        return await asyncio.to_thread(_post, request)


class _NoRedirect(urllib.request.HTTPRedirectHandler):
    """Reports redirects as errors. A redirected POST would become a GET, with the password."""

    def redirect_request(self, *_: Any) -> None:
        """Return no further request."""


def _post(request: urllib.request.Request) -> str:
    https = urllib.request.HTTPSHandler(context=without_strict_checks(ssl.create_default_context()))
    opener = urllib.request.build_opener(_NoRedirect, https)
    try:
        return _summarize(opener.open(request, timeout=_TIMEOUT_S))
    except (OSError, HTTPException, ValueError) as error:
        # The path may be a secret. These errors quote it only if it has spaces or control
        # characters, which the setting rejects.
        message = str(error) or type(error).__name__
        if not isinstance(error, urllib.error.HTTPError):
            raise WebhookFailed(message) from None
        failure = WebhookFailed if error.code in _GATEWAY_ERRORS else WebhookRejected
        raise failure(message, _summarize(error)) from None


def _summarize(response: Any) -> str:
    """Close a response, and return its status with the first part of its body."""
    body = ""
    # The status counts, even if the body does not arrive.
    with response, suppress(OSError, HTTPException):
        body = response.read1(_RESPONSE_BYTES_MAX).decode(errors="replace").strip()
    return f"{response.status} {response.reason}" + (f": {body}" if body else "")
