"""Response headers that protect users from scripts and frames of other sites."""

from starlette.datastructures import MutableHeaders
from starlette.types import ASGIApp, Message, Receive, Scope, Send

_POLICY = {
    "default-src": "'none'",
    "connect-src": "'self'",
    "img-src": "'self'",
    "script-src": "'self'",
    "style-src": "'self'",
    "form-action": "'self'",
    "frame-ancestors": "'none'",
    "base-uri": "'none'",
}


class SecurityHeaders:
    """Adds the headers to every response. Browsers store only static files.

    Args:
        app: serves the requests.
        policy: replaces directives of the Content Security Policy.
    """

    def __init__(self, app: ASGIApp, policy: dict[str, str] | None = None) -> None:
        self._app = app
        directives = _POLICY | (policy or {})
        self._headers = {
            "Content-Security-Policy": "; ".join(map(" ".join, directives.items())),
            "X-Content-Type-Options": "nosniff",
            "Referrer-Policy": "same-origin",
        }

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve a request."""
        is_static = scope.get("path", "").startswith("/static/")

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                headers.update(self._headers)
                headers["Cache-Control"] = "no-cache" if is_static else "no-store"
            await send(message)

        await self._app(scope, receive, send_with_headers)
