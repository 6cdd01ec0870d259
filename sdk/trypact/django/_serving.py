"""Starts and stops the participants of a Django project with its web server."""

import traceback
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractContextManager, AsyncExitStack, nullcontext
from functools import cache, wraps
from typing import Any

from django.core import asgi, mail
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.core.management.commands import runserver
from django.core.signals import request_started
from django.db import connections

from trypact._diagnostics.private_names import private_attribute
from trypact._web.service import Service
from trypact._web.serving_thread import GUNICORN_REMEDY, ServingThread, start_or_exit, wsgi_threads
from trypact.django._service import service

Receive = Callable[[], Awaitable[Mapping[str, Any]]]
Send = Callable[[dict[str, Any]], Awaitable[None]]

_ASGI_REMEDY = (
    "import `get_asgi_application` from `trypact.django` in asgi.py, and let the server run its "
    "lifespan; if the server has none, such as Daphne, call `trypact.django.start_serving()` there"
)
_WSGI_REMEDY = (
    f"{GUNICORN_REMEDY}, or call `trypact.django.start_serving()` in each worker of another server"
)

# The pools of the participants' threads, by alias.
_handler_pools: dict[str, object] = {}
_has_lifespan = False


def start_serving() -> None:
    """Serve the participants on a thread, until `stop_serving` or interpreter shutdown.

    Use it with servers other than gunicorn that have no ASGI lifespan. Call it in each worker,
    after the fork and after Django's setup. Further calls have no effect.

    Raises:
        InvalidRequest: gevent has patched the process, or the participants were started before the
            fork.
        EndpointTaken: a participant cannot listen on its address.
        Exception: any other startup error of `Participant.serve`.
    """
    _thread().start()


def stop_serving() -> None:
    """Deregister the participants of `start_serving`, and wait for their running calls."""
    _thread().stop()


def get_asgi_application() -> Callable[..., Awaitable[None]]:
    """Return Django's ASGI application, with a lifespan that serves the participants.

    Returns:
        The value for `application` in asgi.py.
    """
    global _has_lifespan  # noqa: PLW0603
    _has_lifespan = True
    handler = asgi.get_asgi_application()
    # An earlier `django.setup()` has added it.
    wsgi_threads.discard(_thread())

    async def application(scope: Mapping[str, Any], receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            await _run_lifespan(receive, send)
        else:
            await handler(scope, receive, send)

    return application


def add_server_hooks() -> None:
    """Let `runserver` and gunicorn start the participants, and warn if a server does not."""
    if service().runs_in_workers:
        _extend_runserver()
        request_started.connect(_on_request)
        if not _has_lifespan:
            _thread().offer_to_gunicorn()


def warn_without_lifespan() -> None:
    """Warn while an ASGI application is built, because it may never receive a request."""
    if not _has_lifespan:
        _warn_outside_tests(_ASGI_REMEDY)


async def _run_lifespan(receive: Receive, send: Send) -> None:
    phase = "startup"
    await receive()
    try:
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(service().coordinating())
            stack.push_async_callback(service().async_client.disconnect)
            if service().runs_in_workers:
                _separate_pools(service())
                await stack.enter_async_context(service().working())
            await send({"type": "lifespan.startup.complete"})
            phase = "shutdown"
            await receive()
    except Exception:
        # After an exception, the server would continue without the lifespan.
        await send({"type": f"lifespan.{phase}.failed", "message": traceback.format_exc()})
    else:
        await send({"type": "lifespan.shutdown.complete"})


class _DjangoThread(ServingThread):
    def start(self) -> None:
        _separate_pools(self._service)
        super().start()


@cache
def _thread() -> ServingThread:
    return _DjangoThread(service())


@cache
def _extend_runserver() -> None:
    """Wrap `on_bind`, because `django.contrib.staticfiles` would hide a command of our own."""
    on_bind = runserver.Command.on_bind

    @wraps(on_bind)
    def start_on_bind(command: runserver.Command, server_port: int) -> None:
        start_or_exit(start_serving)
        on_bind(command, server_port)

    runserver.Command.on_bind = start_on_bind


def _on_request(sender: object, **_: object) -> None:
    # The test clients have other handlers.
    if sender is WSGIHandler:
        _warn_outside_tests(_WSGI_REMEDY)
    elif sender is ASGIHandler:
        _warn_outside_tests(_ASGI_REMEDY)


def _warn_outside_tests(remedy: str) -> None:
    # Django's test runner and pytest-django create this attribute.
    if not hasattr(mail, "outbox"):
        service().warn_unless_served(remedy)


def _separate_pools(served: Service) -> None:
    """Give handlers a second pool for each alias with `OPTIONS["pool"]`.

    Otherwise the requests that wait for their own participant could hold all connections.
    """
    aliases = [alias for alias, each in connections.settings.items() if each["OPTIONS"].get("pool")]

    def use_handler_pools() -> AbstractContextManager[None]:
        for alias in aliases:
            # Each thread has an object of its own, whose attribute hides that of the class.
            connection = connections[alias]
            consequence = "handlers share the connection pool of the views"
            if private_attribute(connection, "_connection_pools", consequence) is not None:
                connection._connection_pools = _handler_pools  # noqa: SLF001
        return nullcontext()

    for participant in served.participants:
        if aliases and not participant.fence.is_async:
            participant.handler_context = use_handler_pools
