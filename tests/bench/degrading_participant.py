"""A participant that becomes slower: `python -m tests.bench.degrading_participant COORDINATOR`.

Its local transactions take 10 ms, and ten times as long between SIGUSR1 and SIGUSR2.
"""

import asyncio
import signal
import sys
import threading
from collections.abc import Callable
from typing import Any

import trypact
from trypact.call import Ok
from trypact_coordinator.bootstrap import run

NAME = "degrading"
CALL_SECONDS = 0.01
SLOWDOWN = 10
WORKERS = 8


class DelayingFence:
    """Takes a fixed time for each call and keeps nothing, so that it needs no CPU."""

    seconds = CALL_SECONDS

    def run(self, call: Any, handler: Callable[[Any, bytes], Any]) -> Any:
        """Run a handler."""
        threading.Event().wait(self.seconds)
        return Ok(handler(None, b""))


async def main() -> None:
    fence = DelayingFence()
    participant = trypact.Participant(NAME, fence=fence, workers=WORKERS, fence_retention=None)

    @participant.tcc("run")
    class Run:
        def try_(self, call: Any, connection: Any) -> None: ...
        def confirm(self, call: Any, connection: Any) -> None: ...
        def cancel(self, call: Any, connection: Any) -> None: ...

    loop = asyncio.get_running_loop()
    for number, factor in ((signal.SIGUSR1, SLOWDOWN), (signal.SIGUSR2, 1)):
        loop.add_signal_handler(number, setattr, fence, "seconds", factor * CALL_SECONDS)
    async with participant.serve(coordinator=sys.argv[1]) as server:
        await server.wait_registered()
        sys.stderr.write(f"listening on {server.endpoint}\n")
        await server.wait_closed()


if __name__ == "__main__":
    run(main())
