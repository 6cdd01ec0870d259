"""Transaction propagation for httpx clients."""

import sys
import weakref
from collections.abc import AsyncIterator, Iterable, Iterator
from dataclasses import dataclass
from functools import cache, partial
from types import ModuleType
from typing import Any

from trypact._client.http_propagation import Propagation, Request, sending
from trypact._client.propagation import CallState, remove_headers
from trypact.errors import InvalidRequest

__all__ = ["propagate"]


# Starlette's TestClient is built on httpx2 if that is installed, which has classes of its own.
_PACKAGES = ("httpx", "httpx2")
_EXTENSION = "trypact"

_propagating: weakref.WeakSet[Any] = weakref.WeakSet()


def propagate[ClientT](client: ClientT, *, to: Iterable[str]) -> ClientT:
    """Make a client propagate the current transaction to the given services, and return it.

    Each request to such a service is a call, which must succeed unless it is made inside
    `trypact.optional()`. A redirect belongs to the same call, and so does a request that an
    authentication flow sends again after a 401.

    Args:
        client: an `httpx.Client` or `httpx.AsyncClient`. It gets two further event hooks, so do
            not replace its `event_hooks` afterwards.
        to: the base URLs of the services that join, such as "http://account:8000" or
            "https://gateway/account". No other request carries the transaction.

    Returns:
        The same client. Its requests can now raise the errors of `trypact.OutgoingCall.begin`.

    Raises:
        InvalidRequest: `to` is empty or has an invalid URL, or the client already propagates.

    >>> import httpx
    >>> http = propagate(httpx.Client(timeout=10), to=["http://account:8000"])
    >>> http.close()
    """
    package = _package_of(client)
    hooks = _Hooks(Propagation(to), package)
    if client in _propagating:
        raise InvalidRequest("client already propagates; list all its services in one call")
    _propagating.add(client)
    hooks.install(client, is_async=isinstance(client, package.AsyncClient))
    return client


def _package_of(client: object) -> ModuleType:
    for package in map(sys.modules.get, _PACKAGES):
        if package is not None and isinstance(client, (package.Client, package.AsyncClient)):
            return package
    raise InvalidRequest(
        f"client must be an httpx Client or AsyncClient, got {type(client).__name__}"
    )


@dataclass
class _Sent:
    """The extension of a request that was sent. The request for its redirect inherits it."""

    request: weakref.ref[Any]
    call: CallState | None
    is_redirected: bool = False


class _Hooks:
    """The event hooks, which httpx also calls for each redirect and each step of a login."""

    def __init__(self, propagation: Propagation, package: ModuleType) -> None:
        self._propagation = propagation
        self._package = package
        self._body_class = _body_class_of(package)

    def install(self, client: Any, *, is_async: bool) -> None:
        """Add the hooks next to the transport, because others may copy headers or raise errors."""
        client.event_hooks["request"].append(self._prepare if is_async else self._prepare_sync)
        client.event_hooks["response"].insert(0, self._record if is_async else self._record_sync)
        # `send` is wrapped, because no hook can replace a request or runs after an error.
        send = self._send if is_async else self._send_sync
        client.send = partial(send, vars(client).get("send") or partial(_send_of_class, client))

    async def _send(self, send: Any, request: Any, **options: Any) -> Any:
        with sending(request) as is_shared:
            return await send(self._copy(request) if is_shared else request, **options)

    def _send_sync(self, send: Any, request: Any, **options: Any) -> Any:
        with sending(request) as is_shared:
            return send(self._copy(request) if is_shared else request, **options)

    def _copy(self, request: Any) -> Any:
        """Return a copy of a request, without the call that the original belongs to."""
        extensions = {key: each for key, each in request.extensions.items() if key != _EXTENSION}
        copy = self._package.Request(
            request.method,
            request.url,
            headers=request.headers,
            stream=request.stream,
            extensions=extensions,
        )
        remove_headers(copy.headers)
        if isinstance(copy.stream, self._package.ByteStream):
            copy.read()
        return copy

    def _parts_of(self, request: Any) -> Request:
        is_comparable = isinstance(request.stream, self._package.ByteStream)
        body = b"".join(request.stream) if is_comparable else None
        return Request(request.method, str(request.url), request.headers, body)

    async def _prepare(self, request: Any) -> None:
        if not self._follow_redirect(request):
            _mark_sent(request, await self._propagation.prepare(self._parts_of(request)))

    def _prepare_sync(self, request: Any) -> None:
        if not self._follow_redirect(request):
            _mark_sent(request, self._propagation.prepare_sync(self._parts_of(request)))

    def _follow_redirect(self, request: Any) -> bool:
        """Prepare a request if it follows a redirect, and return whether it does."""
        earlier = request.extensions.get(_EXTENSION)
        if earlier is None or not earlier.is_redirected or earlier.request() is request:
            return False
        self._propagation.follow(self._parts_of(request), earlier.call)
        _mark_sent(request, earlier.call)
        return True

    async def _record(self, response: Any) -> None:
        self._record_sync(response)

    def _record_sync(self, response: Any) -> None:
        sent = response.request.extensions[_EXTENSION]
        sent.is_redirected = response.has_redirect_location
        if sent.call is not None:
            sent.call.status = response.status_code
            response.stream = self._body_class(response.stream, sent.call)


def _send_of_class(client: Any, request: Any, **options: Any) -> Any:
    # Looked up now, because tracing libraries replace the method of the class.
    return type(client).send(client, request, **options)


def _mark_sent(request: Any, call: CallState | None) -> None:
    # A new dict, because requests can share theirs.
    request.extensions = {**request.extensions, _EXTENSION: _Sent(weakref.ref(request), call)}


@cache
def _body_class_of(package: ModuleType) -> type:
    """Return `_WatchedBody` with the base classes that the package's responses check for."""
    return type("WatchedBody", (_WatchedBody, package.SyncByteStream, package.AsyncByteStream), {})


class _WatchedBody:
    """The body of a response, whose failure is also that of its call."""

    def __init__(self, body: Any, call: CallState) -> None:
        self._body = body
        self._call = call

    def __iter__(self) -> Iterator[bytes]:
        with self._call.reading_body():
            yield from self._body

    async def __aiter__(self) -> AsyncIterator[bytes]:
        with self._call.reading_body():
            async for chunk in self._body:
                yield chunk

    def close(self) -> None:
        self._body.close()

    async def aclose(self) -> None:
        await self._body.aclose()
