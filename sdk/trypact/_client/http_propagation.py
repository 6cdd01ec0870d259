"""Decides for each request of an HTTP client whether it is a call, a retry, or neither."""

from collections.abc import Iterable, Iterator, MutableMapping
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple, Self
from urllib.parse import unquote, urlsplit

from trypact._client.outgoing_call import OutgoingCall
from trypact._client.propagation import (
    CALL_ID_KEY,
    RUN_ID_KEY,
    CallState,
    current_scope,
    current_transaction,
    remove_headers,
)
from trypact.errors import InvalidRequest

_DEFAULT_PORTS = {"http": 80, "https": 443}
_URL_FORM = 'without a query or a wildcard, such as "http://account:8000"'
# The ids of the request objects that are being sent, each with a token of its first sender.
_in_flight: dict[int, object] = {}


class Request(NamedTuple):
    """A request that is about to be sent. Its headers ignore the case of a name."""

    method: str
    url: str
    headers: MutableMapping[str, Any]
    # The request's body; None for a stream, which cannot be compared.
    body: bytes | str | None

    @property
    def description(self) -> str:
        """The method and the path. The rest of the URL may contain credentials."""
        return f"{self.method} {urlsplit(self.url).path or '/'}"


class _Address(NamedTuple):
    """The parts of a URL that select a service. The path ends with a slash."""

    origin: tuple[str, str | None, int | None]
    path: str

    @classmethod
    def of(cls, url: str) -> Self:
        parts = urlsplit(url)
        origin = parts.scheme, parts.hostname, parts.port or _DEFAULT_PORTS.get(parts.scheme)
        return cls(origin, f"{unquote(parts.path).rstrip('/')}/")

    def contains(self, other: _Address) -> bool:
        return self.origin == other.origin and other.path.startswith(self.path)


class Propagation:
    """Writes the current transaction into the requests for some services, and into no others.

    Raises InvalidRequest unless `services` has one or more base URLs.
    """

    def __init__(self, services: Iterable[object]) -> None:
        urls = [] if isinstance(services, str) else list(map(str, services))
        if not urls:
            raise InvalidRequest(f"`to` must be a non-empty list of base URLs {_URL_FORM}")
        self._services = [_service_at(url, index) for index, url in enumerate(urls)]

    async def prepare(self, request: Request) -> CallState | None:
        """Write the headers of a request, and return the call that needs its status, if any."""
        if not self._is_for_service(request):
            remove_headers(request.headers)
        elif not _is_retry(request):
            call = await OutgoingCall.begin(description=request.description)
            call.write_headers(request.headers)
        return _start(request)

    def prepare_sync(self, request: Request) -> CallState | None:
        """Do the same as `prepare` for a synchronous client."""
        if not self._is_for_service(request):
            remove_headers(request.headers)
        elif not _is_retry(request):
            call = OutgoingCall.begin_sync(description=request.description)
            call.write_headers(request.headers)
        return _start(request)

    def follow(self, redirect: Request, call: CallState | None) -> None:
        """Prepare a request that follows a redirect. `call` is that of the first request, if any.

        No headers are added, so that a third party cannot redirect a request into the transaction.
        But the last response is the call's result even if it comes from a third party, because the
        application sees only that response.
        """
        if not self._is_for_service(redirect) or _call_in(redirect) is None:
            remove_headers(redirect.headers)
        if call is not None:
            call.status = None
            call.targets.append((redirect.method, redirect.url, redirect.body))

    def _is_for_service(self, request: Request) -> bool:
        address = _Address.of(request.url)
        return any(service.contains(address) for service in self._services)


@contextmanager
def sending(request: object) -> Iterator[bool]:
    """Enclose the sending of a request object, and yield whether it is already being sent.

    The object has room for the headers of only one call, so a concurrent sender needs a copy.
    """
    token = object()
    is_shared = _in_flight.setdefault(id(request), token) is not token
    try:
        yield is_shared
    finally:
        if not is_shared:
            del _in_flight[id(request)]


def _service_at(url: str, index: int) -> _Address:
    with suppress(ValueError):
        address = _Address.of(url)
        scheme, host, _ = address.origin
        if scheme in _DEFAULT_PORTS and host and host.isascii() and set(url).isdisjoint("?#* "):
            return address
    # Without the URL, which may contain a password.
    raise InvalidRequest(f"to[{index}] must be a service's base URL {_URL_FORM}")


def _call_in(request: Request) -> CallState | None:
    """Return the call of the current run whose headers a request has.

    Headers from an incoming request cannot choose a call, because they lack the run's random id.
    """
    run = current_transaction()
    if run is None or request.headers.get(RUN_ID_KEY) != run.run_id:
        return None
    return run.calls.get(request.headers.get(CALL_ID_KEY, ""))


def _is_retry(request: Request) -> bool:
    """Return whether a request retries a call that has failed, as after a 401.

    A retry still has the headers of its call. But so does a request object that the application
    sends twice on purpose. It counts as a new call if the first request has succeeded, or if the
    method, the URL or the body differs. After a 401, the body may have new credentials.
    """
    call = _call_in(request)
    if call is None or call.has_succeeded:
        return False
    # A call has no targets if the application has written its headers.
    return not call.targets or any(
        (method, url) == (request.method, request.url)
        and (body == request.body or None in (body, request.body) or call.status == 401)
        for method, url, body in call.targets
    )


def _start(request: Request) -> CallState | None:
    """Return the call of a request, which has no status until this request has a response."""
    scope, call = current_scope(), _call_in(request)
    if scope.transaction is not None and call is not None:
        scope.transaction.start_request(call)
        call.is_optional &= scope.is_optional
        call.targets.append((request.method, request.url, request.body))
    return call
