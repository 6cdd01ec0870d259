"""Rejects HTTP requests for foreign host names, against DNS rebinding.

The owner of a domain can make its name resolve to 127.0.0.1 or to a private address. Scripts of
that domain can then call a server there and read its responses, but `Host` names their domain.
"""

import ipaddress
import re
from collections.abc import Awaitable, Callable, Iterable, MutableMapping
from typing import Any

_Message = MutableMapping[str, Any]
_Receive = Callable[[], Awaitable[_Message]]
_Send = Callable[[_Message], Awaitable[None]]
_Application = Callable[[_Message, _Receive, _Send], Awaitable[None]]

_HOST = re.compile(r"(\[[0-9a-f]*:[0-9a-f:.]+\]|[a-z0-9_.-]+)(:[0-9]{1,5})?")
# Names that the public DNS does not delegate: those of Compose, of Kubernetes and of clouds.
_INTERNAL = re.compile(r"[^.:]+|.+\.(svc|svc\.cluster\.local|internal)")
_MISDIRECTED_REQUEST = 421


class HostCheck:
    """ASGI middleware that accepts IP addresses, `localhost` and the given names as `Host`.

    A server on a non-loopback address also accepts internal names, such as `coordinator` and
    `trypact.shop.svc`. On a loopback address, such a name can only come from a forged response in
    the local network. A request without the header is accepted, because browsers always send it.

    Args:
        app: serves the accepted requests.
        listen_host: the IP address of the listening socket.
        names: further hosts, each as a name, as NAME:PORT or as a URL. Ports are ignored.
        setting: the setting that adds names, for the text of a rejection.
    """

    def __init__(
        self, app: _Application, listen_host: str, names: Iterable[str], setting: str
    ) -> None:
        self._app = app
        self._accepts_internal = not ipaddress.ip_address(listen_host).is_loopback
        hosts = (name.strip().split("://")[-1].partition("/")[0] for name in names)
        self._names = {"localhost", *filter(None, map(_name_of, hosts))}
        self._rejection = (
            "This server does not answer to this host name. Use localhost or an IP address, or "
            f"set the name in {setting}.\n"
        ).encode()

    async def __call__(self, scope: _Message, receive: _Receive, send: _Send) -> None:
        """Serve or reject a request."""
        hosts = (value for name, value in scope.get("headers", ()) if name == b"host")
        if all(map(self.accepts, hosts)):
            await self._app(scope, receive, send)
            return
        start = {"status": _MISDIRECTED_REQUEST, "headers": [(b"content-type", b"text/plain")]}
        await send({"type": "http.response.start", **start})
        await send({"type": "http.response.body", "body": self._rejection})

    def accepts(self, host: bytes) -> bool:
        """Return whether a value of the header `Host` names this server."""
        name = _name_of(host.decode("latin-1"))
        try:
            ipaddress.ip_address(name)
        except ValueError:
            is_internal = self._accepts_internal and _INTERNAL.fullmatch(name)
            return name in self._names or bool(is_internal)
        return True


def _name_of(host: str) -> str:
    """Return HOST or HOST:PORT without brackets, port and final dot; "" if it is malformed."""
    found = _HOST.fullmatch(host.lower())
    return found[1].strip("[]").removesuffix(".") if found else ""
