"""Propagation of transactions through the sessions of requests."""

from collections.abc import Iterable, Iterator
from contextvars import ContextVar
from typing import Any, TypeVar
from weakref import WeakSet

import requests

from trypact.client._http_propagation import Propagation, Request
from trypact.client._propagation import CallState
from trypact.errors import InvalidRequest

__all__ = ["propagate"]

SessionT = TypeVar("SessionT", bound=requests.Session)

_propagating: WeakSet[requests.Session] = WeakSet()
# `Session.send` calls itself for a redirect, before the first request has a status.
_sending: ContextVar[CallState | None] = ContextVar("trypact.requests", default=None)


def propagate(session: SessionT, *, to: Iterable[str]) -> SessionT:
    """Make a session propagate the current transaction to the given services, and return it.

    Each request to such a service is a call, which must succeed unless it is made inside
    `trypact.optional()`. Redirects and the retries of an adapter belong to the same call, and so
    does a request that a hook sends again after a 401.

    Args:
        session: a `requests.Session`, or an instance of a subclass. It keeps its adapters.
        to: the base URLs of the services that join, such as "http://account:8000" or
            "https://gateway/account". No other request carries the transaction.

    Raises InvalidRequest if `to` has no URL or an invalid one, or if the session already
    propagates. A request can then raise the errors of `trypact.OutgoingCall.begin`.

    >>> import requests
    >>> http = propagate(requests.Session(), to=["http://account:8000"])
    >>> http.close()
    """
    propagation = Propagation(to)
    if session in _propagating:
        raise InvalidRequest("session: already propagates; allowed: one list of all its services")
    _propagating.add(session)
    send = session.send

    def send_in_transaction(request: requests.PreparedRequest, **options: Any) -> requests.Response:
        call = propagation.prepare_sync(
            Request(str(request.method), str(request.url), request.headers, _sending.get())
        )
        if call is None:
            return send(request, **options)
        token = _sending.set(call)
        try:
            with call.reading_body():
                response = send(request, **options)
        finally:
            _sending.reset(token)
        call.status = response.status_code
        if options.get("stream", session.stream):
            _watch_body(response, call)
        return response

    # A session has no hook for requests. An adapter would be replaced by a later `mount`, and would
    # miss the second request of digest authentication.
    session.send = send_in_transaction  # type: ignore[method-assign]
    return session


def _watch_body(response: requests.Response, call: CallState) -> None:
    """Let a failure of a streamed body fail its call. All readers except `raw` use this method."""
    iter_content = response.iter_content

    def watched(*arguments: Any, **options: Any) -> Iterator[Any]:
        with call.reading_body():
            yield from iter_content(*arguments, **options)

    response.iter_content = watched  # type: ignore[method-assign]
