"""Runs an `Environment` on a thread, for tests without an event loop."""

import asyncio
import inspect
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from trypact._client.redirection import Redirection
from trypact._client.sync_client import SyncClient


class SyncEnvironment(SyncClient):
    """The result of `with Environment(...)`, which has the same methods without `await`.

    The environment runs on a thread of its own, so the test can use a blocking test client.

    >>> def test_order_is_atomic():
    ...     with Environment([inventory]) as env:
    ...         sync_client.execute("order", [tcc("inventory.reserve", {"pieces": 1})])
    ...         env.run(assert_atomic)
    """

    def __init__(self, environment: Any, loop: asyncio.AbstractEventLoop, timeout: float) -> None:
        super().__init__(
            environment.coordinator, request_timeout=timeout, participant=environment.participant
        )
        self._environment = environment
        self._loop = loop

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._environment, name)
        return partial(self.run, found.__func__) if inspect.ismethod(found) else found

    def _redirection(self) -> Redirection:
        redirection: Redirection = self._environment._clients  # noqa: SLF001 (own class)
        return redirection

    def run(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a function such as `assert_atomic` with the `Environment`, and await its result."""

        async def call() -> Any:
            result = function(self._environment, *args, **kwargs)
            return await result if inspect.isawaitable(result) else result

        return asyncio.run_coroutine_threadsafe(call(), self._loop).result()


@contextmanager
def opened_on_thread(environment: Any, request_timeout: float) -> Iterator[SyncEnvironment]:
    """Open an environment on a new thread."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, name="trypact-environment", daemon=True)
    opened = SyncEnvironment(environment, loop, request_timeout)
    with ExitStack() as stack:
        thread.start()
        stack.callback(loop.close)
        stack.callback(thread.join)
        stack.callback(loop.call_soon_threadsafe, loop.stop)
        opened.run(type(environment).__aenter__)
        stack.callback(opened.run, type(environment).close)
        yield opened
