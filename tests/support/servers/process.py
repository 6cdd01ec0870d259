"""Starts processes under test, waits for lines of their output, and stops or kills them.

On Linux a process ends with the test run that started it. Tests wait for output or for the
process's end, never for a fixed time.
"""

import os
import pwd
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from itertools import cycle, islice
from pathlib import Path

from tests.support import process_output
from tests.support.waiting import NEVER_STUCK_ATTEMPTS, SECONDS_MAX

BIN = Path(sys.executable).parent
# PYTHONPATH passes the `sitecustomize` of `make test-all` or `make test-jitter` on.
MINIMAL_ENVIRONMENT = {
    "PATH": f"{BIN}:/usr/bin:/bin",
    "PYTHONPATH": os.environ.get("PYTHONPATH", ""),
}
# Restores the product's default in the environment of `start_coordinator`.
MAY_BECOME_STUCK = {"TRYPACT_ATTEMPTS_UNTIL_STUCK": "8"}
_STARTS_MAX = 5
_AMPLE_BYTES = 8 * 1024**3
# Below the ports of the shop's demo and those that the kernel assigns.
_PORT_BLOCKS = range(10_000, 20_000, 200)


def command_prefix(signal_name: str = "KILL", user: pwd.struct_passwd | None = None) -> list[str]:
    """Return the start of a command that runs as `user` and gets a signal when its parent ends.

    `setpriv` replaces preexec_fn and the user argument of subprocess, because Python code between
    fork and exec sometimes crashes when gRPC has threads. Only Linux has it; elsewhere the
    processes of a killed test run stay.
    """
    if user is None and shutil.which("setpriv") is None:
        return []
    ids = [f"--reuid={user.pw_uid}", f"--regid={user.pw_gid}", "--clear-groups"] if user else []
    return ["setpriv", *ids, "--pdeathsig", signal_name, "--"]


def data_folder(server: str) -> Path:
    """Create the folder of a database server.

    In a run of pytest it is in memory if there is ample room, because the tests create thousands
    of tables, and a disk is synchronised for each. The benchmarks keep their data on the disk.
    """
    parent = os.environ.get("PYTEST_DEBUG_TEMPROOT")
    if parent and shutil.disk_usage(parent).free < _AMPLE_BYTES:
        parent = None
    return Path(tempfile.mkdtemp(prefix=f"trypact-{server}-", dir=parent))


def give_to_server(folder: Path, user_name: str) -> pwd.struct_passwd | None:
    """As root, give a folder to an unprivileged user and return that user; otherwise None."""
    folder.chmod(0o755)
    if os.geteuid() != 0:
        return None
    try:
        user = pwd.getpwnam(user_name)
    except KeyError:
        user = pwd.getpwnam("nobody")
    os.chown(folder, user.pw_uid, user.pw_gid)
    return user


class OutputNotFound(Exception):
    """The process ended, or the time limit passed, before the expected output."""


class ServerProcess:
    """One process. Its stdout and stderr are read as one stream.

    Args:
        command: program and arguments.
        environment: variables added to a minimal environment.
        folder: the working directory.
    """

    def __init__(
        self,
        command: Sequence[str | Path],
        environment: Mapping[str, str] | None = None,
        folder: Path | None = None,
    ) -> None:
        self._program = Path(command[0]).name
        self._lines: list[str] = []
        self._output_changed = threading.Condition()
        self._ended = False
        self._process = subprocess.Popen(
            [*command_prefix(), *command],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            cwd=folder,
            env={**MINIMAL_ENVIRONMENT, "PYTHONUNBUFFERED": "1", **(environment or {})},
            start_new_session=True,
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    @property
    def pid(self) -> int:
        """The process id."""
        return self._process.pid

    @property
    def has_ended(self) -> bool:
        """Whether the process has ended."""
        return self._process.poll() is not None

    @property
    def output(self) -> str:
        """The output so far."""
        with self._output_changed:
            return "".join(self._lines)

    def wait_for(self, pattern: str) -> re.Match[str]:
        """Wait until a line matches; return the match. Raises OutputNotFound."""
        seen = 0
        with self._output_changed:
            while True:
                for line in self._lines[seen:]:
                    if found := re.search(pattern, line):
                        return found
                seen = len(self._lines)
                if self._ended or not self._output_changed.wait(SECONDS_MAX):
                    state = f"ended with {self._process.wait()}" if self._ended else "is running"
                    output = "".join(self._lines)
                    raise OutputNotFound(f"no output matches {pattern!r}; it {state}:\n{output}")

    def wait(self) -> int:
        """Wait for the end of the process; return its exit code, negative for a signal."""
        code = self._process.wait(SECONDS_MAX)
        self._reader.join(SECONDS_MAX)
        return code

    def signal(self, sent: signal.Signals) -> None:
        """Send a signal to the process."""
        self._process.send_signal(sent)

    def kill(self) -> None:
        """Kill the process with SIGKILL and wait for its end."""
        self._process.kill()
        self.wait()

    def stop(self) -> int:
        """Send SIGTERM, wait, and return the exit code."""
        self._process.terminate()
        return self.wait()

    def _read(self) -> None:
        stream = self._process.stdout
        if stream is not None:
            with stream:
                for line in stream:
                    process_output.record(self._program, self.pid, line)
                    with self._output_changed:
                        self._lines.append(line)
                        self._output_changed.notify_all()
        with self._output_changed:
            self._ended = True
            self._output_changed.notify_all()


def start_coordinator(
    journal: str,
    listen: str = "",
    environment: Mapping[str, str] | None = None,
    arguments: Sequence[str] = (),
) -> tuple[ServerProcess, str]:
    """Start `trypact serve`; return it with its address when it is ready. Raises OutputNotFound."""
    listen = listen or free_address()
    command = [BIN / "trypact", "serve", "--listen", listen, "--journal", journal, *arguments]
    # Participants that are killed listen on Unix sockets, which no other process can take.
    endpoints = {"TRYPACT_PARTICIPANT_ENDPOINTS": "0.0.0.0/0,::/0,unix:*"}
    never_stuck = {"TRYPACT_ATTEMPTS_UNTIL_STUCK": str(NEVER_STUCK_ATTEMPTS)}
    process = ServerProcess(command, {**endpoints, **never_stuck, **(environment or {})})
    try:
        return process, process.wait_for(r"listening on (\S+)")[1]
    except OutputNotFound:
        process.kill()
        raise


@cache
def _claim_ports() -> tuple[socket.socket, Iterator[int]]:
    """Claim a block of ports for this process, with a UDP socket on the first one."""
    claim = socket.socket(type=socket.SOCK_DGRAM)
    for first in _PORT_BLOCKS:
        with suppress(OSError):
            claim.bind(("127.0.0.1", first))
            return claim, cycle(range(first + 1, first + _PORT_BLOCKS.step))
    raise RuntimeError("other test processes have claimed all ports")


def free_port() -> int:
    """Return an unused port of 127.0.0.1, which stays free while its server restarts.

    After a bind to port 0, the kernel could assign the port to another socket in that time.
    """
    for port in islice(_claim_ports()[1], _PORT_BLOCKS.step):
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port
    raise RuntimeError("all ports of this test process are in use")


def free_address() -> str:
    """Return HOST:PORT with a port of `free_port`."""
    return f"127.0.0.1:{free_port()}"


def start_on_port(
    command: Callable[[int], Sequence[str | Path]], ready: str, port: int = 0
) -> tuple[ServerProcess, int]:
    """Start a server; return it with its port.

    A free port is tried several times, because another process may take it first.

    Args:
        command: returns the server's command for a port.
        ready: a pattern in the server's output when it is ready.
        port: the port, or 0 for any free one.
    """
    for _ in range(_STARTS_MAX):
        chosen = port or free_port()
        process = ServerProcess(command(chosen))
        try:
            process.wait_for(ready)
        except OutputNotFound as error:
            process.kill()
            failure = str(error)
        else:
            return process, chosen
    raise RuntimeError(f"the server did not start: {failure}")
