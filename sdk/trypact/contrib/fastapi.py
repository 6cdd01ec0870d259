"""The FastAPI and Starlette integration.

    pact = Trypact(app, participants=[orders])

It owns the clients, serves the participants during the application's lifespan, and turns
transaction errors into HTTP responses.
"""

from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from contextvars import ContextVar
from typing import Any, cast

from starlette.applications import Starlette
from starlette.requests import HTTPConnection
from starlette.responses import JSONResponse, Response
from starlette.types import ASGIApp, Receive, Scope, Send

from trypact._client.async_client import Client
from trypact._client.propagation import Metadata
from trypact._client.rpc import REQUEST_TIMEOUT_S
from trypact._client.sync_client import SyncClient
from trypact._participant.participant import Participant
from trypact._web.joining import Joins
from trypact._web.service import Service
from trypact.contrib.http import status_of
from trypact.errors import InvalidRequest, ParticipantUnavailable, TrypactError, UnknownParticipant
from trypact.instrumentation import TransactionObserver
lazy from trypact.outbox._outbox import Outbox

__all__ = ["Trypact"]
__dir__ = __all__.copy  # Otherwise `help` would resolve a lazy import that needs SQLAlchemy.

_request_scope: ContextVar[Scope] = ContextVar("trypact.request_scope")


class Trypact:
    """Connects a FastAPI or Starlette application to a coordinator.

    Args:
        app: the application. Without it, call `init_app` later.
        participants: each web worker serves them over gRPC, each on its own port. If exactly one
            has a SQLAlchemy or Django fence, `execute(store=...)` uses that fence. Among several,
            choose one by calling its `local_commits()`.
        coordinator: the coordinator's HOST:PORT, or several addresses separated by commas. Default:
            TRYPACT_SERVER, or 127.0.0.1:7000.
        journal: the URL of a journal, such as "sqlite:///trypact.db". Each web worker then runs an
            embedded coordinator, which needs the extra `server`. `coordinator` is then the loopback
            address that the workers share.
        outbox: each web worker relays its events, from the databases of the participants' fences.
        listen: the address on which the participants listen, with a port or a port range, for
            example "0.0.0.0:7100-7115". Default: TRYPACT_PARTICIPANT_LISTEN, or a free port on
            127.0.0.1.
        advertise: the address at which the coordinator calls the participants, as for
            `Participant.serve`. Default: TRYPACT_PARTICIPANT_ADVERTISE.
        serve: False if another process serves the participants.
        request_timeout: the seconds that each client method may take, including its retries.
        observer: wraps each transaction, for example `trypact.contrib.otel.ClientSpans()`.

    Attributes:
        client: the client for `async def` views.
        sync_client: the client for `def` views.
        joins: a decorator that runs a view in its caller's transaction: `@pact.joins`, or
            `@pact.joins(requires=[...])`. A parameter named `tx` receives the joined transaction.
            The call fails if the view raises an exception or returns a status of 400 or more.

    Raises:
        InvalidRequest: an argument is invalid.
    """

    def __init__(
        self,
        app: Starlette | None = None,
        *,
        participants: Iterable[Participant[Any]] = (),
        coordinator: str | None = None,
        journal: str | None = None,
        outbox: Outbox | None = None,
        listen: str | None = None,
        advertise: str | None = None,
        serve: bool = True,
        request_timeout: float = REQUEST_TIMEOUT_S,
        observer: TransactionObserver | None = None,
    ) -> None:
        self._service = Service(
            coordinator=coordinator,
            journal=journal,
            listen=listen,
            advertise=advertise,
            serve=serve,
            request_timeout=request_timeout,
            observer=observer,
        )
        self._service.declare(participants, outbox)
        self.client: Client = self._service.async_client
        self.sync_client: SyncClient = self._service.sync_client
        self.joins = Joins(lambda: self._service, _request_headers, _response_status)
        if app is not None:
            self.init_app(app)

    def init_app(self, app: Starlette) -> None:
        """Extend the application's lifespan, and handle TrypactError unless the application does.

        The participants start after the application's own startup, and stop before its shutdown.
        An embedded coordinator runs from before that startup until after that shutdown.
        Call this for each mounted application too, because it has its own exception handlers.

        Args:
            app: the FastAPI or Starlette application, before it has started.
        """
        own_lifespan = app.router.lifespan_context

        @asynccontextmanager
        async def lifespan(running: Starlette) -> AsyncIterator[Any]:
            async with AsyncExitStack() as stack:
                await stack.enter_async_context(self._service.coordinating())
                stack.push_async_callback(self._service.async_client.disconnect)
                state: object = await stack.enter_async_context(own_lifespan(running))
                await stack.enter_async_context(self._service.working())
                yield state

        app.router.lifespan_context = lifespan
        app.add_middleware(_bind_request)
        if TrypactError not in app.exception_handlers:
            app.add_exception_handler(TrypactError, self._respond)

    async def _respond(self, request: HTTPConnection, error: Exception) -> JSONResponse:
        if request.scope["type"] != "http":
            raise error
        if isinstance(error, UnknownParticipant | ParticipantUnavailable):
            self._service.warn_unless_served(
                "pass the outermost application to `Trypact`, and let the server run its lifespan"
            )
        status, detail, headers = status_of(cast("TrypactError", error))
        return JSONResponse({"detail": detail}, status, headers)


def _bind_request(app: ASGIApp) -> ASGIApp:
    """Provide the request to `joins`, because a view of FastAPI need not have it as an argument."""

    async def middleware(scope: Scope, receive: Receive, send: Send) -> None:
        token = _request_scope.set(scope)
        try:
            await app(scope, receive, send)
        finally:
            _request_scope.reset(token)

    return middleware


def _request_headers(_arguments: Sequence[Any]) -> Metadata:
    scope = _request_scope.get(None)
    if scope is None:
        raise InvalidRequest(
            "a view with `joins` ran outside of a request to a connected application; pass its "
            "application to `Trypact` or to `init_app`"
        )
    return HTTPConnection(scope).headers.items()


def _response_status(result: Any, arguments: Sequence[Any]) -> int | None:
    # A view of FastAPI that returns no Response can set the status through a parameter.
    responses = (each for each in (result, *arguments) if isinstance(each, Response))
    return next((response.status_code for response in responses), None)
