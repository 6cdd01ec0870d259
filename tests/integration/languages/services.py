"""Builds the libraries and examples of other languages, and runs the examples as processes."""

import base64
import fcntl
import json
import os
import subprocess
import threading
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

import psycopg
import pymysql
from pymysql.constants import CLIENT
from trypact.fence import routines

from tests.repo_rules.repository import ROOT
from tests.servers.process import BIN, SECONDS_MAX, ServerProcess, free_port
from tests.servers.programs import require

SECRET = "whsec_" + base64.b64encode(b"the signing secret of these tests").decode()
# The time limit of a build, which may have to fetch its dependencies.
TOOL_SECONDS_MAX = 900.0
# The pause at the end of each handler. The conformance suite times its kills by the calls before
# them, and the longer pause keeps a kill on a busy machine from coming after the answer.
PAUSE_S, PAUSE_IN_CRASH_CASES_S = 0.03, 0.4


def run_tool(
    command: Sequence[str | Path], folder: Path, environment: Mapping[str, str] | None = None
) -> str:
    """Run a build tool or another command to its end; return its output, or fail with it."""
    # The file of tests/conftest.py lacks the authorities of the package registries.
    inherited = {
        name: value
        for name, value in os.environ.items()
        if name != "SSL_CERT_FILE" and not name.startswith("TRYPACT_")
    }
    ran = subprocess.run(
        command,
        cwd=folder,
        env={**inherited, **(environment or {})},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=TOOL_SECONDS_MAX,
        check=False,
    )
    assert ran.returncode == 0, f"{command} ended with {ran.returncode}:\n{ran.stdout}{ran.stderr}"
    return ran.stdout


def build_once(name: str, build: Callable[[], object]) -> None:
    """Call `build` unless a worker of this test run has done so; the other workers wait for it."""
    run = os.environ.get("PYTEST_XDIST_TESTRUNUID") or f"process {os.getpid()}"
    (ROOT / "build").mkdir(exist_ok=True)
    with (ROOT / "build" / f"{name}.lock").open("a+") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        lock.seek(0)
        if lock.read() != run:
            build()
            lock.truncate(0)
            lock.write(run)


def execute(database_url: str, *statements: str) -> None:
    """Run statements in a database of PostgreSQL, MySQL or MariaDB."""
    if database_url.startswith("postgresql"):
        with psycopg.connect(database_url, autocommit=True) as connection:
            for statement in statements:
                connection.execute(statement.encode())
        return
    url = urlsplit(database_url)
    with pymysql.connect(
        host=url.hostname,
        port=url.port or 3306,
        user=url.username,
        password=unquote(url.password or ""),
        database=url.path[1:],
        autocommit=True,
        client_flag=CLIENT.MULTI_STATEMENTS,
    ) as mysql:
        for statement in statements:
            mysql.cursor().execute(statement)


def install_fence(database_url: str) -> None:
    """Create the fence's table and routines, as `trypact fence sql` prints them."""
    execute(database_url, routines.script(urlsplit(database_url).scheme, "plain"))


def pause_after_updates(database_url: str, table: str, seconds: float) -> None:
    """Make each UPDATE of a table pause before it returns, with a trigger."""
    trigger = f"TRIGGER pause AFTER UPDATE ON {table} FOR EACH ROW"
    if database_url.startswith("postgresql"):
        execute(
            database_url,
            "CREATE OR REPLACE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql AS "
            f"'BEGIN PERFORM pg_sleep({seconds}); RETURN NULL; END'",
            f"CREATE OR REPLACE {trigger} EXECUTE FUNCTION pause()",
        )
    else:
        drop = "DROP TRIGGER IF EXISTS pause"
        execute(database_url, drop, f"CREATE {trigger} SET @paused = SLEEP({seconds})")


class Service:
    """An example as a process, which keeps its port when it is started again.

    Args:
        command: runs the example.
        database_url: its database, in which `install_fence` has run.
        secret: its signing secret.
        ready: a pattern in its output when it accepts requests.
        port: its port, or 0 for a free one.
    """

    def __init__(
        self,
        command: Sequence[str | Path],
        database_url: str,
        *,
        secret: str = SECRET,
        ready: str = "listening on",
        port: int = 0,
    ) -> None:
        self.database_url = database_url
        self.secret = secret
        self.port = port or free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self._command = command
        self._ready = ready
        self.start()

    def __enter__(self) -> "Service":
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def start(self) -> None:
        """Start the process, and wait until it accepts requests."""
        variables = {
            "DATABASE_URL": self.database_url,
            "PORT": str(self.port),
            "TRYPACT_SIGNING_SECRET": self.secret,
        }
        self.process = ServerProcess(self._command, variables)
        self.process.wait_for(self._ready)

    def kill(self) -> None:
        """Kill the process with SIGKILL."""
        self.process.kill()

    def get(self, path: str) -> Any:
        """Return the JSON of a GET request."""
        with urllib.request.urlopen(self.url + path, timeout=SECONDS_MAX) as response:
            return json.load(response)


def check_conformance(
    service: Service, action: str, *, payload: object, refused: object, probe: str, table: str
) -> None:
    """Run all conformance cases, and fail unless each passes. Needs the marker `curl`.

    Args:
        service: the example.
        action: its tcc action.
        payload: a payload that the action accepts.
        refused: a payload that the action refuses.
        probe: the path whose GET shows the business state.
        table: the table that each handler updates.
    """

    def restart() -> None:
        service.kill()
        pause_after_updates(service.database_url, table, PAUSE_IN_CRASH_CASES_S)
        service.start()

    curl = f"{require('curl')[0]} --silent --show-error --fail --noproxy '*'"
    pause_after_updates(service.database_url, table, PAUSE_S)
    with _serving(restart) as restart_url:
        command: list[str | Path] = [
            *(BIN / "trypact", "conformance", f"{service.url}/trypact", action, "-o", "json"),
            *("--payload", json.dumps(payload), "--refused-payload", json.dumps(refused)),
            *("--probe", f"{curl} {service.url}{probe}", "--restart", f"{curl} {restart_url}"),
        ]
        rows = json.loads(run_tool(command, ROOT, {"TRYPACT_SIGNING_SECRET": service.secret}))
    assert [row for row in rows if row["status"] != "passed"] == []
    assert "crash-during-confirm" in {row["case"] for row in rows}


@contextmanager
def _serving(function: Callable[[], None]) -> Iterator[str]:
    """Yield a URL whose GET calls a function, so that a shell command can call it."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            function()
            self.send_response_only(204)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()
