"""Passes the requests of all clients, from any thread, to the event loop of an environment."""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from concurrent import futures
from contextlib import AbstractContextManager
from typing import Any

from trypact._client.redirection import ENDPOINT, Redirection, no_environment
from trypact._client.rpc import RpcClient, RpcSteps
from trypact._concurrency.loop_calls import LoopCalls
from trypact.errors import CoordinatorUnavailable
from trypact.testing._virtual_time import VirtualTimeBridge

# Real seconds within which the environment's event loop must start a request of another thread.
START_TIMEOUT_S = 30.0


class XidReused(AssertionError):
    """A fence had a row for an xid before the environment first used that xid.

    The fence would return the stored result without running the handler. The environment refuses
    the call instead, and raises this error at the end of its block, where no view can catch it.
    """

    def __init__(self, xid: str) -> None:
        self.xid = xid
        super().__init__(
            f"an earlier test or run has left the xid {xid!r} in a fence, so the transaction would "
            "have no effect; use a new xid, or empty the fence together with your own tables"
        )


class EnvironmentRedirection(Redirection):
    """The redirection to an open environment. Create it on that environment's event loop.

    Args:
        bridge: has the virtual time.
        run: performs requests, on this event loop.
    """

    def __init__(
        self, bridge: VirtualTimeBridge, run: Callable[[RpcSteps[Any]], Awaitable[Any]]
    ) -> None:
        self._bridge = bridge
        self._run = run
        self._calls = LoopCalls()
        # The mistakes of the test. A view may turn an error into a response, and so hide it.
        self.mistakes: list[Exception] = []

    def rpc_client(self, request_timeout: float) -> RpcClient:
        """Return a client on virtual time, without random jitter."""
        return RpcClient(ENDPOINT, request_timeout, self._bridge.loop.time, lambda: 0.5)

    async def perform_requests[ResultT](self, steps: RpcSteps[ResultT]) -> ResultT:
        """Perform the requests of a `Client`."""
        if asyncio.get_running_loop() is self._calls.loop:
            return await self._run_until_closed(steps)
        started = threading.Event()
        result = asyncio.wrap_future(self._submit(steps, started))
        try:
            await asyncio.wait([result], timeout=START_TIMEOUT_S)
            self._require_started(started)
            return await result
        finally:
            result.cancel()

    def perform_blocking[ResultT](self, steps: RpcSteps[ResultT]) -> ResultT:
        """Perform the requests of a `SyncClient`."""
        started = threading.Event()
        result = self._submit(steps, started)
        try:
            started.wait(START_TIMEOUT_S)
            self._require_started(started)
            return result.result()
        finally:
            result.cancel()

    def paused(self) -> AbstractContextManager[None]:
        """Return a context in which virtual time stands still."""
        return self._bridge.paused()

    def on_reused_xid(self, xid: str) -> None:
        """Make the environment's block raise XidReused."""
        self.mistakes.append(XidReused(xid))

    async def close(self) -> None:
        """Wait until all other threads have their errors, after the bridge has closed."""
        await self._calls.close()

    def _submit[ResultT](
        self, steps: RpcSteps[ResultT], started: threading.Event
    ) -> futures.Future[ResultT]:
        async def run() -> ResultT:
            started.set()
            return await self._run_until_closed(steps)

        if (result := self._calls.submit(run)) is None:
            raise no_environment()
        return result

    async def _run_until_closed[ResultT](self, steps: RpcSteps[ResultT]) -> ResultT:
        try:
            result: ResultT = await self._run(steps)
        except asyncio.CancelledError:
            if (task := asyncio.current_task()) and task.cancelling():
                raise
            # The end of the environment must not end a task of the application, such as a relay.
            raise no_environment() from None
        return result

    def _require_started(self, started: threading.Event) -> None:
        if started.is_set():
            return
        error = CoordinatorUnavailable(
            f"the event loop of the environment has not run for {START_TIMEOUT_S:g} s; if the test "
            "uses a blocking client such as TestClient, open the environment with `with` instead "
            "of `async with`"
        )
        self.mistakes.append(error)
        raise error
