"""A participant that becomes slower: `python -m tests.bench.degrading_participant COORDINATOR`.

Its local transactions take 10 ms, and ten times as long after SIGUSR1. With the
further argument `http`, it serves a URL.
"""

import asyncio
import signal
import sys
import tempfile
from typing import Any

import trypact
from trypact_coordinator.bootstrap import run

from tests.support.calls import NoFence
from tests.support.waiting import block_for

NAME = "degrading"
CALL_SECONDS = 0.01
SLOWDOWN = 10
WORKERS = 8


class DelayingFence(NoFence):
    """Takes a fixed time for each call."""

    seconds = CALL_SECONDS

    def apply_once(self, calls: Any, work: Any) -> Any:
        block_for(self.seconds)
        return super().apply_once(calls, work)


async def serve_url(participant: trypact.Participant, coordinator: str) -> None:
    from tests.support import cli
    from tests.support.http_participant import SECRET, served

    async with served(participant) as url:
        with tempfile.NamedTemporaryFile("w") as file:
            print(SECRET, file=file, flush=True)
            add = participant.add_command(url).split()[1:]
            await cli.run(*add, "--secret-file", file.name, server=coordinator)
        sys.stderr.write(f"listening on {url}\n")
        await asyncio.Event().wait()


async def main() -> None:
    fence = DelayingFence()
    participant = trypact.Participant(NAME, fence=fence, workers=WORKERS)

    @participant.tcc("run")
    class Run:
        def try_(self, call: Any, connection: Any) -> None: ...
        def confirm(self, call: Any, connection: Any) -> None: ...
        def cancel(self, call: Any, connection: Any) -> None: ...

    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGUSR1, setattr, fence, "seconds", SLOWDOWN * CALL_SECONDS)
    if sys.argv[2:] == ["http"]:
        await serve_url(participant, sys.argv[1])
    async with participant.serve(coordinator=sys.argv[1]) as server:
        await server.wait_registered()
        sys.stderr.write(f"listening on {server.endpoint}\n")
        await asyncio.Future()


if __name__ == "__main__":
    run(main())
