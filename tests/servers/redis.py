"""A temporary Redis server for tests that flushes each write before it replies.

It needs only the binary (Debian's `redis-server`). The server listens on 127.0.0.1 and ends with
the process that started it.
"""

import shutil
import tempfile
from pathlib import Path

from tests.servers.process import ServerProcess, start_on_port
from tests.servers.programs import require

_SETTINGS = {
    "bind": "127.0.0.1",
    "save": "",
    "appendonly": "yes",
    "appendfsync": "always",
    "daemonize": "no",
    "repl-diskless-sync-delay": "0",
}


class RedisServer:
    """A server with its own data folder. `settings` change the settings for tests."""

    def __init__(self, **settings: str) -> None:
        (self._program,) = require("redis")
        self._settings = {**_SETTINGS, **settings}
        self._folder = Path(tempfile.mkdtemp(prefix="trypact-redis-"))
        self._process: ServerProcess | None = None
        self.port = 0
        self.start()

    @property
    def url(self) -> str:
        """The URL of database 0."""
        return f"redis://127.0.0.1:{self.port}/0"

    @property
    def fence_url(self) -> str:
        """The URL of another database, for tests that flush it."""
        return f"redis://127.0.0.1:{self.port}/1"

    def start(self) -> None:
        """Start the server, on its previous port if it had one."""
        ready = "Ready to accept connections"
        self._process, self.port = start_on_port(self._command, ready, self.port)

    def _command(self, port: int) -> list[str | Path]:
        settings = {**self._settings, "port": str(port), "dir": str(self._folder)}
        options = [word for name, value in settings.items() for word in (f"--{name}", value)]
        return [self._program, *options]

    def wait_for_log(self, pattern: str) -> None:
        """Wait until a line of the running server's log matches. Raises OutputNotFound."""
        assert self._process is not None
        self._process.wait_for(pattern)

    def kill(self) -> None:
        """Kill the server, as in a crash."""
        if self._process is not None:
            self._process.kill()
            self._process = None

    def remove(self) -> None:
        """Stop the server and delete its data."""
        self.kill()
        shutil.rmtree(self._folder, ignore_errors=True)
