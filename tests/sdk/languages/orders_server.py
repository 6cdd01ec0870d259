"""A server for the orders database alone, with the outages that it can have."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from tests.support.language_services import connect, install_fence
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

    def fail_over(self) -> None:
        """Move the database to a new server. The old one stays as a reader, with its sessions."""
        self._set_read_only("on")
        old, old_url = self._server, self.url
        if isinstance(old, PostgresServer):
            self._server = standby = PostgresServer(primary=old)
            self.callback(standby.remove)
            self.url = old_url.replace(f":{old.port}/", f":{standby.port}/")
            standby.promote()
            self._set_read_only("off")
        else:
            self._server = MySqlServer()
            self.callback(self._server.remove)
            self.url = self._server.create_database()
            _copy_mysql(old_url, self.url)

    def _set_read_only(self, value: str) -> None:
        execute = self._server.execute
        if isinstance(self._server, PostgresServer):
            execute(f"ALTER SYSTEM SET default_transaction_read_only = {value}")
            execute("SELECT pg_reload_conf()")
            wait_until(lambda: execute("SHOW transaction_read_only") == [(value,)])
        else:
            execute(f"SET GLOBAL super_read_only = {value}, GLOBAL read_only = {value}")


def _copy_mysql(source_url: str, target_url: str) -> None:
    """Copy all tables with their rows, and install the fence's routines."""
    install_fence(target_url)
    with connect(source_url) as source, connect(target_url) as target:
        for (table,) in source("SHOW TABLES"):
            [(_, definition)] = source(f"SHOW CREATE TABLE {table}")
            target(f"DROP TABLE IF EXISTS {table}")
            target(definition)
            for row in source(f"SELECT * FROM {table}"):
                target(f"INSERT INTO {table} VALUES ({', '.join(map(_literal, row))})")


def _literal(value: object) -> str:
    if value is None:
        return "NULL"
    if isinstance(value, bytes):
        return f"x'{value.hex()}'"
    return f"_utf8mb4 x'{str(value).encode().hex()}'"
