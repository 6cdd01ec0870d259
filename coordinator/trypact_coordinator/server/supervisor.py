"""Runs the web console and the workers as child processes, and replaces those that end or hang.

The console has a process of its own because rendering a page takes up to 30 ms of CPU, which would
delay all transactions in the coordinator's event loop.

Workers are coordinators of one journal on this machine, so that all its cores are used. They accept
connections at one address, which the kernel distributes among them (SO_REUSEPORT). Each worker also
has a port of its own, for the requests of the other workers.

The event loop of each child writes an empty line to its stdout every second. A child that is
frozen, or whose event loop is blocked, writes none and is killed.
"""

import asyncio
import contextlib
import os
import signal
import socket
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from trypact_coordinator.core.errors import CannotListen
from trypact_coordinator.logs import Logger
from trypact_coordinator.server.listen_address import (
    bind_socket,
    bracketed,
    require_loopback,
    split_address,
)

_BACKOFF_FIRST_S = 0.5
_BACKOFF_MAX_S = 30.0
# A process that ran for this long resets the back-off.
_HEALTHY_AFTER_S = 60.0
_CONSOLE_STOP_TIMEOUT_S = 3.0
# Added to the time in which a coordinator stops by itself.
_WORKER_STOP_MARGIN_S = 10.0
_SIGN_OF_LIFE_INTERVAL_S = 1.0
# A child is killed after this many intervals without a line, and without its first line, which
# follows its imports. Intervals are counted, so that a pause of the whole machine kills no child.
_SILENT_INTERVALS_MAX = 20
_STARTING_INTERVALS_MAX = 120


log = Logger(__name__)

# ---------------------------------------------------------------- child processes


async def _start_child(arguments: Sequence[str], pass_fds: Sequence[int] = ()) -> Process:
    """Start `trypact` with these arguments, for a command that stops at the end of its stdin.

    So it stops when `_stop_child` closes its stdin, and also when this process is killed.
    """
    return await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "trypact_coordinator.cli", *arguments),
        pass_fds=pass_fds,
        stdin=PIPE,
        stdout=PIPE,
        # Ctrl-C in a terminal is for the parent.
        start_new_session=True,
    )


async def _watch_child(process: Process, on_output: Callable[[], None] = lambda: None) -> int:
    """Return the exit code of a process, and kill the process if it hangs.

    Args:
        process: runs `with_watchdog`.
        on_output: called for each line of its stdout that is not empty.
    """
    intervals_left = _STARTING_INTERVALS_MAX
    while process.stdout is not None and not process.stdout.at_eof() and intervals_left:
        try:
            async with asyncio.timeout(_SIGN_OF_LIFE_INTERVAL_S):
                line = await process.stdout.readline()
        except TimeoutError:
            intervals_left -= 1
            continue
        intervals_left = _SILENT_INTERVALS_MAX
        if line.strip():
            on_output()
    if not intervals_left and process.returncode is None:
        log.error("a child process hangs and is killed", pid=process.pid)
        process.kill()
    return await process.wait()


async def with_watchdog[ResultT](main: Awaitable[ResultT], *, is_child: bool) -> ResultT:
    """Await `main`, and show the supervisor of this process that its event loop runs.

    The supervisor is the parent if `is_child`, and otherwise systemd if it has `WatchdogSec=`.
    """
    address = os.environ.get("NOTIFY_SOCKET", "") if "WATCHDOG_USEC" in os.environ else ""

    async def send_signs_of_life() -> None:
        while is_child or address:
            # The supervisor may have ended.
            with contextlib.suppress(OSError):
                if is_child:
                    os.write(sys.stdout.fileno(), b"\n")
                else:
                    _notify_systemd(address)
            await asyncio.sleep(_SIGN_OF_LIFE_INTERVAL_S)

    sending = asyncio.create_task(send_signs_of_life(), name="watchdog")
    try:
        return await main
    finally:
        sending.cancel()


def _notify_systemd(address: str) -> None:
    """Send the message of sd_notify(3). "@" stands for the NUL of an abstract address."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notify:
        notify.setblocking(False)
        notify.sendto(b"WATCHDOG=1", f"\0{address[1:]}" if address[0] == "@" else address)


async def _stop_child(process: Process, timeout_s: float) -> None:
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


async def _keep_running(run_until_failure: Callable[[], Awaitable[None]]) -> None:
    """Call a function again whenever it returns, with exponential back-off."""
    loop = asyncio.get_running_loop()
    backoff_s = _BACKOFF_FIRST_S
    while True:
        started_at = loop.time()
        await run_until_failure()
        if loop.time() - started_at > _HEALTHY_AFTER_S:
            backoff_s = _BACKOFF_FIRST_S
        await asyncio.sleep(backoff_s)
        backoff_s = min(2 * backoff_s, _BACKOFF_MAX_S)


# ---------------------------------------------------------------- console


def check_console_address(listen: str) -> tuple[str, int]:
    """Return the host and port. Raises CannotListen unless it is a loopback address.

    The console has no TLS, so tokens could be read on the network.
    """
    host, port = split_address(listen)
    require_loopback(
        listen,
        host,
        "tokens could be read on the network",
        "The console listens on loopback addresses only. Use 127.0.0.1, and an SSH tunnel "
        "from other machines.",
    )
    return host, port


class ConsoleProcess:
    """Starts the console, and restarts it with back-off when it ends or hangs.

    The coordinator binds the port, so requests wait while the console restarts. A port in use does
    not stop the coordinator. It tries again, because after a crash the last console may still run.

    Args:
        listen: `HOST:PORT`; port 0 takes a free one.
        public_url: the URL of a reverse proxy in front of the console, if there is one.

    Raises CannotListen if the address is invalid or not a loopback address.
    """

    def __init__(self, listen: str, public_url: str = "") -> None:
        self._address = check_console_address(listen)
        self._public_url = public_url
        self._socket = self._bind()
        self._running: asyncio.Task[None] | None = None

    @property
    def url(self) -> str:
        """The URL of the console; "" while its port is in use by another process."""
        if self._socket is None:
            return ""
        return f"http://{bracketed(self._address[0])}:{self._socket.getsockname()[1]}"

    def start(self, server: str) -> None:
        """Run the console until `stop`. `server` is the address of the coordinator."""
        run_once = partial(self._run_once, server)
        self._running = asyncio.create_task(_keep_running(run_once), name="console")

    async def stop(self) -> None:
        """Stop the process and close the port. Idempotent."""
        if self._running is not None:
            self._running.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._running
        if self._socket is not None:
            self._socket.close()

    def _bind(self) -> socket.socket | None:
        try:
            return bind_socket(*self._address)
        except CannotListen as error:
            log.warning("the console is not available", error=str(error))
            return None

    async def _run_once(self, server: str) -> None:
        self._socket = self._socket or self._bind()
        if self._socket is None:
            return
        descriptor = self._socket.fileno()
        arguments = (
            *("console", "--server", server, "--listen-fd", str(descriptor)),
            *("--public-url", self._public_url),
        )
        process = await _start_child(arguments, pass_fds=(descriptor,))
        try:
            log.warning("the console has ended", exit_code=await _watch_child(process))
        finally:
            await _stop_child(process, _CONSOLE_STOP_TIMEOUT_S)


# ---------------------------------------------------------------- workers


def reserve_address(listen: str, *, is_shared: bool = False) -> tuple[socket.socket, str]:
    """Return a socket that keeps the address for the workers, and the address with its port.

    The socket does not listen, so it receives no connections. Raises CannotListen if another
    process uses the address, unless it `is_shared` with other coordinators.
    """
    host, port = split_address(listen)
    if not is_shared:
        bind_socket(host, port).close()
    family, _, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    reserved = socket.socket(family, socket.SOCK_STREAM)
    reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    reserved.bind(address)
    return reserved, f"{bracketed(host)}:{reserved.getsockname()[1]}"


class WorkerFailed(Exception):
    """A worker has ended before it served requests, after it has printed the reason."""

    def __init__(self, exit_code: int) -> None:
        super().__init__()
        self.exit_code = exit_code


class Worker:
    """One coordinator process, which is restarted when it ends or hangs.

    Args:
        arguments: of the command `trypact`.
        grace_s: the time that the coordinator waits for active transactions when it stops.
    """

    def __init__(self, arguments: Sequence[str], grace_s: float) -> None:
        self._arguments = arguments
        self._stop_timeout_s = grace_s + _WORKER_STOP_MARGIN_S
        self._process: Process | None = None
        # Set while the process serves requests.
        self.is_ready = asyncio.Event()
        self._has_served = False

    async def run(self, after: asyncio.Event | None = None) -> None:
        """Keep the process running until cancelled, and start it after an event.

        Raises WorkerFailed if the first process ends before it serves requests.
        """
        if after is not None:
            await after.wait()
        try:
            await _keep_running(self._run_until_failure)
        finally:
            await self.stop()

    async def restart(self) -> None:
        """Stop the process gracefully; return when the next one serves requests."""
        await self.stop()
        self.is_ready.clear()
        await self.is_ready.wait()

    async def stop(self) -> None:
        """Stop the process gracefully."""
        if self._process is not None:
            await _stop_child(self._process, self._stop_timeout_s)

    def terminate(self) -> None:
        """End the process at once, if it is already stopping."""
        if self._process is not None and self._process.returncode is None:
            self._process.terminate()

    def _on_ready(self) -> None:
        self.is_ready.set()
        self._has_served = True

    async def _run_until_failure(self) -> None:
        # A process that has stopped gracefully is replaced without a delay.
        exit_code = 0
        while exit_code == 0:
            self._process = process = await _start_child(self._arguments)
            # The worker prints its address when it serves requests.
            exit_code = await _watch_child(process, self._on_ready)
            self.is_ready.clear()
            if not self._has_served:
                raise WorkerFailed(exit_code)
        log.warning("a worker has ended and is restarted", exit_code=exit_code)


async def run_workers(
    arguments: Sequence[Sequence[str]], grace_s: float, on_ready: Callable[[], None]
) -> None:
    """Run workers until SIGTERM or SIGINT. SIGHUP restarts them one after another.

    A second SIGTERM or SIGINT ends them at once.

    Args:
        arguments: of the command `trypact`, for each worker.
        grace_s: see `Worker`.
        on_ready: called when all of them serve requests.

    Raises WorkerFailed if one of them cannot start.
    """
    workers = [Worker(each, grace_s) for each in arguments]
    stopping, restarting = asyncio.Event(), asyncio.Event()

    def stop() -> None:
        if stopping.is_set():
            for worker in workers:
                worker.terminate()
        stopping.set()

    async def restart_on_request() -> None:
        for worker in workers:
            await worker.is_ready.wait()
        on_ready()
        while True:
            await restarting.wait()
            restarting.clear()
            for worker in workers:
                await worker.restart()
            log.info("workers restarted", workers=len(workers))

    handlers = {signal.SIGTERM: stop, signal.SIGINT: stop, signal.SIGHUP: restarting.set}
    for number, handler in handlers.items():
        asyncio.get_running_loop().add_signal_handler(number, handler)
    # The first worker starts alone, so that it reports an error of the settings once.
    first, *rest = workers
    running = [
        asyncio.create_task(first.run()),
        *(asyncio.create_task(worker.run(after=first.is_ready)) for worker in rest),
    ]
    others = [asyncio.create_task(stopping.wait()), asyncio.create_task(restart_on_request())]
    tasks = [*running, *others]
    ended, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    for task in ended:
        task.result()
