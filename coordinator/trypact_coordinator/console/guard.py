"""Protects the console against requests that other web pages cause.

* A page on a foreign host name can be made to resolve to 127.0.0.1 (DNS rebinding). Requests with a
  foreign `Host` are rejected.
* A foreign page can submit a form to the console. Forms need a token, and must come from the
  console's own pages.
* The response headers forbid scripts and styles of other origins, inline ones, and frames.
"""

import hmac
import secrets
from collections.abc import Mapping
from urllib.parse import urlsplit

from starlette.datastructures import MutableHeaders
from starlette.requests import Request
from starlette.types import ASGIApp, Message, Receive, Scope, Send
from trypact._shared.security.http_host import HostCheck

SESSION_COOKIE = "trypact-console"
HEADERS = {
    "content-security-policy": "default-src 'none'; script-src 'self'; style-src 'self'; "
    "img-src 'self'; connect-src 'self'; form-action 'self'; frame-ancestors 'none'; "
    "base-uri 'none'",
    "x-content-type-options": "nosniff",
    "x-frame-options": "DENY",
    # With "no-referrer", browsers would send forms with `Origin: null`.
    "referrer-policy": "same-origin",
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
}


class Guard:
    """Checks the host name of each request, and adds the security headers to each response.

    Args:
        app: the application.
        public_url: the URL of a reverse proxy in front of the console, if there is one.
    """

    def __init__(self, app: ASGIApp, public_url: str) -> None:
        # The console listens on loopback addresses only.
        self._app = HostCheck(app, "127.0.0.1", [public_url], "`public-url`")

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle an ASGI connection."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message).update(HEADERS)
            await send(message)

        await self._app(scope, receive, send_with_headers)


class FormToken:
    """A secret that only pages of the same session contain. A restart of the console changes it.

    Args:
        public_url: the URL of a reverse proxy in front of the console, if there is one.
    """

    def __init__(self, public_url: str) -> None:
        self._public_url = public_url
        self._key = secrets.token_bytes(32)

    def of(self, request: Request) -> str:
        """Return the token for the forms in the response to a request."""
        session_id = request.cookies.get(SESSION_COOKIE, "")
        return hmac.new(self._key, session_id.encode(), "sha256").hexdigest()

    def accepts(self, request: Request, token: str) -> bool:
        """Return whether a form was sent by a page of this session."""
        is_current = hmac.compare_digest(token.encode(), self.of(request).encode())
        return is_current and self.is_from_own_page(request)

    def is_from_own_page(self, request: Request) -> bool:
        """Return whether a form was sent by a page of the console, of whichever session."""
        return _is_same_origin(request.headers, self._public_url)


def is_from_proxy(headers: Mapping[str, str], public_url: str) -> bool:
    """Return whether a form was sent by a page at the public URL.

    `Host` does not show this, because a reverse proxy may replace it, as nginx does by default.
    """
    url = urlsplit(public_url.lower())
    default_port = ":443" if url.scheme == "https" else ":80"
    return headers.get("origin") == f"{url.scheme}://{url.netloc.removesuffix(default_port)}"


def _is_same_origin(headers: Mapping[str, str], public_url: str) -> bool:
    """Return whether the browser reports the console as the origin of a request."""
    site = headers.get("sec-fetch-site")
    if site is not None:
        return site == "same-origin"
    origin = headers.get("origin")
    # Programs without either header send no requests on behalf of a foreign page.
    if origin is None or is_from_proxy(headers, public_url):
        return True
    return origin.partition("://")[2] == headers.get("host")
