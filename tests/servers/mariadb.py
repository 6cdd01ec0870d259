"""A temporary MariaDB server for tests. It starts within 1 s.

It needs only the binaries (Debian's `mariadb-server`). The server listens on 127.0.0.1, needs no
password and ends with the process that started it. MariaDB does not run as root, so root starts it
as another user.
"""

import itertools
import shutil
import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path

import pymysql

from tests.servers.process import (
    OutputNotFound,
    ServerProcess,
    command_prefix,
    free_port,
    give_to_server,
)
from tests.servers.programs import require

_SETTINGS = {
    "bind-address": "127.0.0.1",
    "max-connections": "100",
    "innodb-buffer-pool-size": "32M",
    "innodb-log-file-size": "8M",
    # Tests crash the server process, but not the machine.
    "innodb-flush-log-at-trx-commit": "0",
    "innodb-doublewrite": "0",
    "innodb-use-native-aio": "0",
    # In seconds: longer than any test holds a lock, and short enough to report a deadlock.
    "innodb-lock-wait-timeout": "15",
}
_FLAGS = ("--skip-grant-tables", "--skip-name-resolve", "--skip-log-bin")
_STARTS_MAX = 5


class MariaDbServer:
    """A server with its own data folder.

    Args:
        settings: changes to the settings for tests.
        ready: a pattern in the server's output when it is ready.
        files: text files to create in the data folder before the start.
    """

    def __init__(
        self,
        settings: Mapping[str, str] | None = None,
        ready: str = "ready for connections",
        files: Mapping[str, str] | None = None,
    ) -> None:
        self._settings = {**_SETTINGS, **(settings or {})}
        self._ready = ready
        server, install = require("mariadb")
        self._folder = Path(tempfile.mkdtemp(prefix="trypact-mariadb-"))
        # Changing the user resets the parent-death signal, so this prefix sets it again.
        self._as_user = command_prefix(user=give_to_server(self._folder, "mysql"))
        self._command = (str(server), "--no-defaults", f"--datadir={self._folder / 'data'}")
        self._numbers = itertools.count(1)
        self._process: ServerProcess | None = None
        self.port = 0
        self._install(install)
        for name, content in (files or {}).items():
            file = self._folder / "data" / name
            file.write_text(content)
            shutil.chown(file, (self._folder / "data").owner())
        self._start()

    @property
    def pid(self) -> int:
        """The process id of the server."""
        if self._process is None:
            raise RuntimeError("the server is stopped")
        return self._process.pid

    def create_database(self) -> str:
        """Create an empty database and return its URL, without the name of a driver."""
        name = f"test_{next(self._numbers)}"
        self.execute(f"CREATE DATABASE {name}")
        return f"mysql://root@127.0.0.1:{self.port}/{name}"

    def drop_database(self, url: str) -> None:
        """Drop a database."""
        self.execute(f"DROP DATABASE IF EXISTS {url.rpartition('/')[2]}")

    def execute(self, statement: str) -> list[tuple[object, ...]]:
        """Run a statement outside of any database; return its rows, if any."""
        with (
            pymysql.connect(host="127.0.0.1", port=self.port, user="root") as connection,
            connection.cursor() as cursor,
        ):
            cursor.execute(statement)
            return list(cursor.fetchall())

    def remove(self) -> None:
        """Stop the server and delete its data."""
        if self._process is not None:
            self._process.kill()
        shutil.rmtree(self._folder, ignore_errors=True)

    def _install(self, install: Path) -> None:
        command = [str(install), *self._command[1:], "--skip-test-db", "--innodb-log-file-size=8M"]
        result = subprocess.run([*self._as_user, *command], capture_output=True, text=True)
        if result.returncode:
            raise RuntimeError(f"mariadb-install-db failed:\n{result.stdout}{result.stderr}")

    def _start(self) -> None:
        for _ in range(_STARTS_MAX):
            self.port = free_port()
            settings = {
                **self._settings,
                "port": str(self.port),
                "socket": str(self._folder / "socket"),
                "pid-file": str(self._folder / "pid"),
                "tmpdir": str(self._folder),
            }
            options = [f"--{name}={value}" for name, value in settings.items()]
            self._process = ServerProcess([*self._as_user, *self._command, *_FLAGS, *options])
            try:
                self._process.wait_for(self._ready)
                return
            except OutputNotFound as error:
                self._process.kill()
                failure = str(error)
        raise RuntimeError(f"MariaDB did not start: {failure}")
