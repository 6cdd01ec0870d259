"""A TCP proxy on a thread of its own, for tests with blocking drivers."""

import asyncio
import threading

from tests.support.servers.proxy import Cut, Proxy
from tests.support.waiting import SECONDS_MAX


class ProxyThread:
    """A proxy on its own event loop and thread, for blocking calls."""

    def __init__(self, port: int) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self.proxy = Proxy(port)
        self._run(self.proxy.__aenter__())

    def cut(self, marker: bytes, cut: Cut) -> None:
        self.proxy.marker, self.proxy.next_cut = marker, cut

    def close_connections(self) -> None:
        self._loop.call_soon_threadsafe(self.proxy.close_connections)

    def close(self) -> None:
        self._run(self._close_proxy())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    async def _close_proxy(self) -> None:
        await self.proxy.__aexit__()
        # A client's background thread may just have connected, and its task must end with the loop.
        while others := asyncio.all_tasks() - {asyncio.current_task()}:
            await asyncio.wait(others, timeout=0.05)
            await self.proxy.__aexit__()

    def _run(self, waiting: object) -> None:
        asyncio.run_coroutine_threadsafe(waiting, self._loop).result(SECONDS_MAX)  # type: ignore[arg-type]
