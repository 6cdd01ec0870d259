"""Serves participants on a thread, because a WSGI server has neither a lifespan nor a loop."""

import asyncio
import logging
import os
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import NamedTuple
from weakref import WeakSet

from trypact._concurrency.threads import are_threads_greenlets
from trypact._diagnostics.private_names import private_attribute
from trypact._web.service import Service
from trypact.errors import InvalidRequest

logger = logging.getLogger("trypact.participant")

GUNICORN_REMEDY = (
    "start gunicorn with `-c python:trypact.contrib.gunicorn` (if it has a configuration file, "
    "import the hooks of that module there instead)"
)

# The hooks of gunicorn read this set, because middleware may hide the application from them.
wsgi_threads: WeakSet[ServingThread] = WeakSet()


class _Running(NamedTuple):
    process_id: int
    thread: threading.Thread
    stopping: Future[None]


class ServingThread:
    """Starts and stops the parts of a service from code without an event loop."""

    def __init__(self, service: Service) -> None:
        self._service = service
        self._running: _Running | None = None

    def offer_to_gunicorn(self) -> None:
        """Let the hooks of gunicorn start this thread, and warn if gunicorn runs without them."""
        wsgi_threads.add(self)
        # A program that a worker starts inherits the variable, but not the module.
        is_gunicorn = os.environ.get("SERVER_SOFTWARE", "").startswith("gunicorn/")
        has_hooks = "trypact.contrib.gunicorn" in sys.modules
        if is_gunicorn and "gunicorn" in sys.modules and not has_hooks:
            self._service.warn_unless_served(GUNICORN_REMEDY)

    def start(self) -> None:
        """Serve until `stop` or the end of the interpreter. Raises the errors of the start."""
        if not self._service.runs_in_workers:
            return
        if self._running is not None:
            if self._running.process_id == os.getpid():
                return
            raise InvalidRequest(
                "the participants were started before this process was forked, which gRPC does not "
                "support; start them in each worker, after the fork"
            )
        if are_threads_greenlets():
            raise InvalidRequest(
                "gevent has patched this process, but participants need threads, as do a relay and "
                "an embedded coordinator; use another worker type, such as gunicorn's sync or "
                "gthread, or a separate process; see "
                "docs/how-to/frameworks.md#a-separate-process"
            )
        started: Future[None] = Future()
        stopping: Future[None] = Future()
        thread = threading.Thread(
            target=lambda: asyncio.run(self._serve(started, stopping)),
            name="trypact-participants",
            daemon=True,
        )
        thread.start()
        started.result()
        self._running = _Running(os.getpid(), thread, stopping)
        # The functions of `atexit` run after Python has shut down the thread pools of the handlers.
        consequence = "participants are not deregistered when the interpreter ends"
        if at_exit := private_attribute(threading, "_register_atexit", consequence):
            at_exit(self.stop)

    def stop(self) -> None:
        """Deregister, and wait for the running calls. It has no effect in a forked child."""
        running, self._running = self._running, None
        if running is not None and running.process_id == os.getpid():
            running.stopping.set_result(None)
            running.thread.join()

    async def _serve(self, started: Future[None], stopping: Future[None]) -> None:
        try:
            async with self._service.coordinating(), self._service.working():
                started.set_result(None)
                await asyncio.wrap_future(stopping)
        except BaseException as error:
            if started.done():
                raise
            started.set_exception(error)


def start_or_exit(start: Callable[[], None]) -> None:
    """Start in a development server, whose reloader would outlive an exception of a thread."""
    try:
        start()
    except Exception:
        logger.exception("the participants cannot be served")
        os._exit(1)  # noqa: TID251
