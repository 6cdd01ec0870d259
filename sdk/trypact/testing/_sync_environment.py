"""Runs an `Environment` on a thread, for tests without an event loop."""

import asyncio
import inspect
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from trypact._client.rpc import RpcClient, RpcSteps, SendRequest, Sleep
from trypact._client.sync_client import StandIn, SyncClient, stand_ins


class SyncEnvironment(SyncClient):
    """The result of `with Environment(...)`, which has the same methods without `await`.

    Inside the block, every `SyncClient` of the process calls this environment instead of its own
    address, and its request timeout is in virtual seconds.

    >>> def test_order_is_atomic():
    ...     with Environment([inventory]) as env:
    ...         sync_client.execute("order", [tcc("inventory.reserve", {"pieces": 1})])
    ...         env.run(assert_atomic)
    """

    def __init__(self, environment: Any, loop: asyncio.AbstractEventLoop, timeout: float) -> None:
        super().__init__(
            environment.endpoint, request_timeout=timeout, participant=environment.participant
        )
        self._environment = environment
        self._loop = loop

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._environment, name)
        return partial(self.run, found.__func__) if inspect.ismethod(found) else found

    def run(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a function such as `assert_atomic` with the `Environment`, and await its result."""

        async def call() -> Any:
            result = function(self._environment, *args, **kwargs)
            return await result if inspect.isawaitable(result) else result

        return asyncio.run_coroutine_threadsafe(call(), self._loop).result()


@contextmanager
def opened_on_thread(
    environment: Any, run_steps: Callable[..., Any], request_timeout: float
) -> Iterator[SyncEnvironment]:
    """Open an environment on a thread, and let `run_steps` perform the I/O of all sync clients."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, name="trypact-environment", daemon=True)
    opened = SyncEnvironment(environment, loop, request_timeout)
    stand_in = StandIn(
        partial(
            RpcClient,
            opened.endpoint,
            clock=lambda: environment.elapsed,
            random=lambda: 0.5,
        ),
        lambda step: opened.run(lambda _: run_steps(_only(step))),
    )
    with ExitStack() as stack:
        thread.start()
        stack.callback(loop.close)
        stack.callback(thread.join)
        stack.callback(loop.call_soon_threadsafe, loop.stop)
        opened.run(type(environment).__aenter__)
        stack.callback(opened.run, type(environment).close)
        stand_ins.append(stand_in)
        stack.callback(stand_ins.remove, stand_in)
        yield opened


def _only(step: SendRequest | Sleep) -> RpcSteps[Any]:
    return (yield step)
