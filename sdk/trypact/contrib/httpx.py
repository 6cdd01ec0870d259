"""Propagation of transactions through the clients of httpx."""

from collections.abc import AsyncIterator, Iterable, Iterator
from typing import Any, TypeVar
from weakref import WeakKeyDictionary, WeakSet

import httpx

from trypact.client._http_propagation import Propagation, Request
from trypact.client._propagation import CallState
from trypact.errors import InvalidRequest

__all__ = ["propagate"]

ClientT = TypeVar("ClientT", bound=httpx.Client | httpx.AsyncClient)

_propagating: WeakSet[httpx.Client | httpx.AsyncClient] = WeakSet()


def propagate(client: ClientT, *, to: Iterable[str | httpx.URL]) -> ClientT:
    """Make a client propagate the current transaction to the given services, and return it.

    Each request to such a service is a call, which must succeed unless it is made inside
    `trypact.optional()`. A redirect belongs to the same call, and so does a request that an
    authentication flow sends again after a 401.

    Args:
        client: an `httpx.Client` or `httpx.AsyncClient`. It gets two further event hooks, so do
            not replace its `event_hooks` afterwards.
        to: the base URLs of the services that join, such as "http://account:8000" or
            "https://gateway/account". No other request carries the transaction.

    Raises InvalidRequest if `to` has no URL or an invalid one, or if the client already
    propagates. A request can then raise the errors of `trypact.OutgoingCall.begin`.

    >>> import httpx
    >>> http = propagate(httpx.Client(timeout=10), to=["http://account:8000"])
    >>> http.close()
    """
    hooks = _Hooks(Propagation(to))
    if client in _propagating:
        raise InvalidRequest("client: already propagates; allowed: one list of all its services")
    _propagating.add(client)
    is_async = isinstance(client, httpx.AsyncClient)
    # Next to the transport, because the application's hooks may copy headers or raise for a status.
    client.event_hooks["request"].append(hooks.prepare if is_async else hooks.prepare_sync)
    client.event_hooks["response"].insert(0, hooks.record if is_async else hooks.record_sync)
    return client


class _Hooks:
    """The event hooks, which httpx also calls for each redirect and each step of a login."""

    def __init__(self, propagation: Propagation) -> None:
        self._propagation = propagation
        self._calls: WeakKeyDictionary[httpx.Request, CallState | None] = WeakKeyDictionary()

    async def prepare(self, request: httpx.Request) -> None:
        outgoing = Request(request.method, str(request.url), request.headers)
        self._calls[request] = await self._propagation.prepare(outgoing)

    def prepare_sync(self, request: httpx.Request) -> None:
        outgoing = Request(request.method, str(request.url), request.headers)
        self._calls[request] = self._propagation.prepare_sync(outgoing)

    async def record(self, response: httpx.Response) -> None:
        self.record_sync(response)

    def record_sync(self, response: httpx.Response) -> None:
        if call := self._calls.pop(response.request, None):
            call.status = response.status_code
            response.stream = _WatchedBody(response.stream, call)


class _WatchedBody(httpx.SyncByteStream, httpx.AsyncByteStream):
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
