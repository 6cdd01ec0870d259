"""The Flask extension.

    pact = Trypact(app, participants=[orders])

It owns the client, serves the participants, and turns transaction errors into HTTP responses.
"""

from collections.abc import Iterable, Sequence
from functools import cache, wraps
from typing import Any

from flask import Flask, request
from werkzeug.debug import DebuggedApplication
from werkzeug.exceptions import HTTPException
from werkzeug.serving import BaseWSGIServer
from werkzeug.wrappers import Response

from trypact._client.propagation import Metadata
from trypact._client.rpc import REQUEST_TIMEOUT_S
from trypact._client.sync_client import SyncClient
from trypact._participant.participant import Participant
from trypact._web.joining import Joins
from trypact._web.service import Service
from trypact._web.serving_thread import GUNICORN_REMEDY, ServingThread, start_or_exit
from trypact.contrib.http import status_of
from trypact.errors import TrypactError
from trypact.instrumentation import TransactionObserver
lazy from trypact.outbox._outbox import Outbox

__all__ = ["Trypact"]
__dir__ = __all__.copy  # Otherwise `help` would resolve a lazy import that needs SQLAlchemy.


class Trypact:
    """Connects a Flask application to a coordinator.

    `flask run`, `app.run()` and the hooks in `trypact.contrib.gunicorn` start the participants.
    Under other servers, call `start_serving`. Handlers run in the application context, but without
    request hooks.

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
        client: the client, which all threads of the application can share.
        joins: a decorator that runs a view in its caller's transaction: `@pact.joins`, or
            `@pact.joins(requires=[...])`. A parameter named `tx` receives the joined transaction.
            The call fails if the view raises an exception or returns a status of 400 or more.

    Raises:
        InvalidRequest: an argument is invalid.
    """

    def __init__(
        self,
        app: Flask | None = None,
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
        self._thread = ServingThread(self._service)
        self.client: SyncClient = self._service.sync_client
        self.joins = Joins(lambda: self._service, _request_headers, _response_status)
        if app is not None:
            self.init_app(app)

    def init_app(self, app: Flask) -> None:
        """Add the extension, which handles TrypactError unless the application does.

        Args:
            app: the Flask application. If a factory creates several applications, handlers run in
                the context of the latest.
        """
        app.extensions["trypact"] = self
        if TrypactError not in app.error_handler_spec[None][None]:
            app.register_error_handler(TrypactError, _respond)
        for participant in self._service.participants:
            participant.handler_context = app.app_context
        if self._service.runs_in_workers:
            _extend_development_server()
            self._thread.offer_to_gunicorn()
            app.before_request(self._warn_unless_served)

    def start_serving(self) -> None:
        """Serve the participants on a thread, until `stop_serving` or interpreter shutdown.

        Call it in each worker, after the fork. Further calls have no effect.

        Raises:
            InvalidRequest: gevent has patched the process, or the participants were started before
                the fork.
            EndpointTaken: a participant cannot listen on its address.
            Exception: any other startup error of `Participant.serve`.
        """
        self._thread.start()

    def stop_serving(self) -> None:
        """Deregister the participants, and wait for their running calls."""
        self._thread.stop()

    def _warn_unless_served(self) -> None:
        # Flask's test client sets neither variable.
        if "SERVER_SOFTWARE" in request.environ or "REMOTE_PORT" in request.environ:
            self._service.warn_unless_served(
                f"{GUNICORN_REMEDY}, or call `start_serving()` in each worker of another server"
            )


@cache
def _extend_development_server() -> None:
    """Wrap `serve_forever`, which neither other commands nor the reloader's parent call."""
    serve_forever = BaseWSGIServer.serve_forever

    @wraps(serve_forever)
    def serve_with_participants(server: BaseWSGIServer, *args: Any, **kwargs: Any) -> None:
        app = server.app.app if isinstance(server.app, DebuggedApplication) else server.app
        if isinstance(app, Flask) and not app.testing and "trypact" in app.extensions:
            start_or_exit(app.extensions["trypact"].start_serving)
        serve_forever(server, *args, **kwargs)

    BaseWSGIServer.serve_forever = serve_with_participants  # type: ignore[method-assign, assignment]


def _respond(error: TrypactError) -> tuple[dict[str, str], int, dict[str, str]]:
    status, detail, headers = status_of(error)
    return {"error": detail}, status, headers


def _request_headers(_arguments: Sequence[Any]) -> Metadata:
    return request.headers.items()


def _response_status(result: Any, _arguments: Sequence[Any]) -> int | None:
    """Read the status without `make_response`, because an outer decorator may convert the body."""
    match result:
        case tuple((_, int() | str() as status, *_)):
            return Response(status=status).status_code
        case Response():
            return result.status_code
        case HTTPException():
            return result.code
        case tuple((body, *_)):
            return _response_status(body, ())
    return None
