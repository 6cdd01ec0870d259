"""Child processes that run a subcommand of `trypact` and end with their parent."""

import asyncio
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import Sequence


async def start_child(
    arguments: Sequence[str], pass_fds: Sequence[int] = (), stdout: int | None = None
) -> Process:
    """Start `trypact` with these arguments, for a command that stops at the end of its stdin.

    So it stops when `stop_child` closes its stdin, and also when this process is killed.
    """
    return await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "trypact_coordinator.cli", *arguments),
        pass_fds=pass_fds,
        stdin=PIPE,
        stdout=stdout,
        # Ctrl-C in a terminal is for the parent.
        start_new_session=True,
    )


async def stop_child(process: Process, timeout_s: float) -> None:
    """Close the stdin of a process, wait until it has ended, and kill it after the timeout."""
    if process.returncode is not None:
        return
    if process.stdin is not None:
        process.stdin.close()
    try:
        async with asyncio.timeout(timeout_s):
            await process.wait()
    except TimeoutError:
        process.kill()
        await process.wait()


async def wait_for_end_of_stdin() -> None:
    """Return when the parent process has closed this process's stdin, or has ended."""
    ended = asyncio.Event()

    class Watcher(asyncio.Protocol):
        def connection_lost(self, error: Exception | None) -> None:
            ended.set()

    await asyncio.get_running_loop().connect_read_pipe(Watcher, sys.stdin)
    await ended.wait()
