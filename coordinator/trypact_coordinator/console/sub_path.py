"""Serves the console under the path of `--public-url`, such as `/trypact`.

Routes, redirects, cookies and addresses in Python never contain this path. Templates write
`{{ root }}` before each address.
"""

from starlette.types import ASGIApp, Message, Receive, Scope, Send


class SubPath:
    """Removes a path from requests, and adds it to the redirects and cookies of responses.

    A request without the path is served too, because a reverse proxy may have removed it.

    Args:
        app: the application.
        root: the path, without a final slash; "" if the console has its own host name.
    """

    def __init__(self, app: ASGIApp, root: str) -> None:
        self._app = app
        self._root = root

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle an ASGI connection."""
        if scope["type"] != "http" or not self._root:
            await self._app(scope, receive, send)
            return

        async def send_with_root(message: Message) -> None:
            if message["type"] == "http.response.start":
                message["headers"] = [self._with_root(*each) for each in message["headers"]]
            await send(message)

        if scope["path"].startswith(f"{self._root}/"):
            scope = {**scope, "path": scope["path"].removeprefix(self._root)}
        await self._app(scope, receive, send_with_root)

    def _with_root(self, name: bytes, value: bytes) -> tuple[bytes, bytes]:
        if name == b"location":
            return name, self._root.encode() + value
        if name == b"set-cookie":
            return name, value.replace(b"; Path=/", b"; Path=" + self._root.encode())
        return name, value
