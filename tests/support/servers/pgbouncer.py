"""A throw-away PgBouncer in front of a PostgreSQL server, in transaction or session mode.

Needs only the binary (Debian's `pgbouncer`). It listens on 127.0.0.1 and ends with the process that
started it.
"""

import os
import shutil
import tempfile
from pathlib import Path
from urllib.parse import urlsplit

from tests.support.servers.process import ServerProcess, start_on_port
from tests.support.servers.programs import require

_CONFIGURATION = """\
[databases]
* = host=127.0.0.1 port={server_port}

[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
auth_type = trust
auth_file = {folder}/users.txt
pool_mode = {mode}
default_pool_size = {pool_size}
max_client_conn = 200
ignore_startup_parameters = extra_float_digits
log_connections = 0
log_disconnections = 0
"""
_READY = "process up"


class PgBouncer:
    """One PgBouncer.

    Args:
        server_port: the port of the PostgreSQL server on 127.0.0.1.
        mode: "transaction" or "session".
        pool_size: server connections per database and user.
    """

    def __init__(self, server_port: int, mode: str, pool_size: int = 5) -> None:
        (self._binary,) = require("pgbouncer")
        self._folder = Path(tempfile.mkdtemp(prefix="trypact-pgbouncer-"))
        self._folder.chmod(0o755)
        (self._folder / "users.txt").write_text('"postgres" ""\n"shop" ""\n')
        self._server_port, self._mode, self._pool_size = server_port, mode, pool_size
        self._process: ServerProcess
        self._process, self.port = start_on_port(self._command, _READY)

    def url(self, database_url: str) -> str:
        """Return the URL of a database of the server, through this PgBouncer."""
        parts = urlsplit(database_url)
        address = parts.netloc.rpartition("@")[0]
        return parts._replace(netloc=f"{address}@127.0.0.1:{self.port}").geturl()

    def _command(self, port: int) -> list[str | Path]:
        path = self._folder / "pgbouncer.ini"
        path.write_text(
            _CONFIGURATION.format(
                server_port=self._server_port,
                port=port,
                folder=self._folder,
                mode=self._mode,
                pool_size=self._pool_size,
            )
        )
        # PgBouncer refuses to run as root.
        user = ["--user", "nobody"] if os.geteuid() == 0 else []
        return [self._binary, *user, path]

    def remove(self) -> None:
        """Stop it and delete its files."""
        self._process.kill()
        shutil.rmtree(self._folder, ignore_errors=True)
