"""Finds the web request in which the calling code runs.

The functions read the stack and the state of loaded libraries, so that an application needs no
middleware, which it could forget.
"""

import asyncio
import inspect
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from types import FrameType

from trypact._private_names import frame_of, private_attribute

# The last parameters of an application, as the specifications name them.
_WSGI = ("environ", "start_response")
_ASGI = ("scope", "receive", "send")
_UNCHECKED = "a request that waits for its own participant is not rejected at its first call"


def current_task_or_thread() -> object:
    """Return the task or the thread that runs the calling code.

    FastAPI runs each sync dependency and endpoint on any thread of AnyIO. Such a thread stands for
    the task that waits for it, so that all steps of one request have the same result.
    """
    with suppress(RuntimeError):  # this thread has no event loop
        if task := asyncio.current_task():
            return task
    return _task_of_anyio_thread() or threading.current_thread()


def is_wsgi_request(waiting_thread: int | None = None) -> bool:
    """Whether the calling code, or a thread that waits for it, occupies a WSGI worker."""
    others = {waiting_thread, _thread_of_async_view()} - {threading.get_ident()}
    stacks = [inspect.currentframe(), *(frame_of(each) for each in others if each)]
    return any(any(_frames_with(_WSGI, stack)) for stack in stacks)


def is_web_request() -> bool:
    """Whether the calling code serves a request of a WSGI or an ASGI server."""
    if _task_of_anyio_thread() or _is_django_asgi_request() or is_wsgi_request():
        return True
    frame = next(_frames_with(_ASGI, inspect.currentframe()), None)
    scope = frame.f_locals.get("scope") if frame else None
    return isinstance(scope, dict) and scope.get("type") != "lifespan"


def _frames_with(parameters: tuple[str, ...], frame: FrameType | None) -> Iterator[FrameType]:
    """Yield the frames of a stack whose function ends with these parameters."""
    while frame is not None:
        code = frame.f_code
        if code.co_varnames[: code.co_argcount][-len(parameters) :] == parameters:
            yield frame
        frame = frame.f_back


def _task_of_anyio_thread() -> object | None:
    module = sys.modules.get("anyio._core._eventloop")
    if module is None:
        return None
    thread = private_attribute(module, "threadlocals", _UNCHECKED)
    scope = getattr(thread, "current_cancel_scope", None)
    return None if scope is None else private_attribute(scope, "_host_task", _UNCHECKED)


def _thread_of_async_view() -> int | None:
    """Return the thread that waits in `async_to_sync`, as for an async view of Django or Flask."""
    module = sys.modules.get("asgiref.sync")
    executor = getattr(module.AsyncToSync.executors, "current", None) if module else None
    thread = private_attribute(executor, "_work_thread", _UNCHECKED) if executor else None
    return thread.ident if thread else None


def _is_django_asgi_request() -> bool:
    """Django runs a sync view on a thread of its request, whose stack has no application."""
    module = sys.modules.get("asgiref.sync")
    return module is not None and module.SyncToAsync.thread_sensitive_context.get(None) is not None
