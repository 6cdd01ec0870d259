"""A server for the orders database alone, with the outages that it can have."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from tests.support.language_services import connect
from tests.support.servers.mysql import MySqlServer
from tests.support.servers.postgres import PostgresServer
from tests.support.waiting import wait_until


class OrdersServer(ExitStack):
    """Starts a server of the kind "postgres" or "mysql", with the empty database `url`."""

    def __init__(self, kind: str) -> None:
        super().__init__()
        self._server = PostgresServer() if kind == "postgres" else MySqlServer()
        self.callback(self._server.remove)
        self.url = self._server.create_database()

    @contextmanager
    def down(self) -> Iterator[None]:
        self._server.kill()
        yield
        self._server.start()
        # Without TLS, mysql2 can log in only while the server has cached the password.
        self._server.execute("SELECT 1")

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Block all writes, as a migration or a backup does."""
        with connect(self.url) as run:
            if isinstance(self._server, PostgresServer):
                run("BEGIN; LOCK orders, trypact_fence IN EXCLUSIVE MODE")
            else:
                run("FLUSH TABLES WITH READ LOCK")
            yield

    @contextmanager
    def read_only(self) -> Iterator[None]:
        self._set_read_only("on")
        yield
        self._set_read_only("off")

    def _set_read_only(self, value: str) -> None:
        execute = self._server.execute
        if isinstance(self._server, PostgresServer):
            execute(f"ALTER SYSTEM SET default_transaction_read_only = {value}")
            execute("SELECT pg_reload_conf()")
            wait_until(lambda: execute("SHOW transaction_read_only") == [(value,)])
        else:
            execute(f"SET GLOBAL super_read_only = {value}, GLOBAL read_only = {value}")
