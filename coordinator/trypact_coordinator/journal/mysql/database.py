"""Connects to a MySQL primary, or to any node of a Galera cluster that has a quorum."""

import asyncio
import ssl
import time
from collections.abc import Iterator, Mapping
from typing import ClassVar

import asyncmy
from asyncmy.constants.CLIENT import FOUND_ROWS
from asyncmy.errors import MySQLError

from trypact_coordinator.core.errors import JournalUnavailable, StatementRejected
from trypact_coordinator.journal.clustered.database import (
    CONNECT_TIMEOUT_S,
    Connection,
    Database,
    joined,
    reads_from_replica,
)
from trypact_coordinator.journal.location import Location
from trypact_coordinator.journal.mysql.connection import (
    IDLE_S_MAX,
    MysqlConnection,
    error_code,
    message_of,
)
from trypact_coordinator.journal.mysql.oceanbase import OceanBaseConnection, is_oceanbase
from trypact_coordinator.journal.mysql.url import parse_url
from trypact_coordinator.journal.schema import load_queries


def encoded(queries: Mapping[str, str]) -> dict[str, bytes]:
    """Return named queries as bytes, with the combinations that take one request."""
    sql = {name: query.encode() for name, query in queries.items()}
    sql["renew"] = sql["save_heartbeat"] + b";" + sql["read_members"]
    sql["read_stored"] = sql["stored_writes"] + b";" + sql["pruned_xids"]
    return sql


SQL = encoded(load_queries("mysql"))

# A host that has failed is tried last for this time.
_AVOID_S = 30
_NO_DATABASE, _NO_TABLE = 1049, 1146
_NO_FREE_CONNECTION = (1040, 1203, 1226)
# MySQL and Vitess reject the first query of each other's sessions.
_SCHEMES = "The URL must begin with vitess:// for Vitess, and with mysql:// for other servers"

# The server's defaults must not change the meaning of a query. Each is set if the server has it.
SESSION = {
    "sql_mode": "'ANSI_QUOTES,STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION'",
    # The driver does not see a change by `init_connect`.
    "autocommit": 1,
    "sql_safe_updates": 0,
    "sql_big_selects": 1,
    "completion_type": "'NO_CHAIN'",
    "wait_timeout": IDLE_S_MAX,
    # In MariaDB these replace the short `wait_timeout` of a commit.
    "idle_transaction_timeout": 0,
    "idle_write_transaction_timeout": 0,
    "idle_readonly_transaction_timeout": 0,
    "lock_wait_timeout": 60,
    "max_statement_time": 60,
    "max_execution_time": 60_000,
    # MariaDB would convert a long list of xids to a join, which may lock other rows.
    "in_predicate_conversion_threshold": 0,
    # A read waits until the node has applied all earlier commits of the cluster. Otherwise the
    # search after a takeover could miss transactions.
    "wsrep_sync_wait": 1,
    "wsrep_dirty_reads": 0,
}
_VARIABLES = [
    *SESSION,
    *("version", "hostname", "port", "server_id", "server_uuid", "read_only", "wsrep_on"),
    *("max_allowed_packet", "innodb_flush_log_at_trx_commit", "log_bin", "sync_binlog"),
    "wsrep_provider_options",
]


class MysqlDatabase(Database):
    """Tries the hosts of the URL in their order, so that a coordinator prefers its own node.

    Several hosts must be Galera nodes. Other servers do not show which of two writable ones is the
    primary, so they need one address that follows it.
    """

    kind, product, sql = "mysql", "MySQL", SQL
    read_only = b"SET SESSION TRANSACTION READ ONLY"
    _session: ClassVar[Mapping[str, object]] = SESSION

    def __init__(self, url: str, *, writable: bool = True) -> None:
        super().__init__(url, writable=writable)
        self._url = parse_url(url)
        self._avoided_until: dict[str, float] = {}

    def location_of(self, connection: Connection) -> Location:
        """Return the journal's location. Only on Galera does its identity survive a failover."""
        name = self._url.database
        return Location(f"{connection.host}/{name}", f"{connection.server.id}/{name}")

    def on_silence(self, connection: Connection) -> None:
        self._avoid(connection.host)
        super().on_silence(connection)

    def _avoid(self, host: str) -> None:
        self._avoided_until[host] = time.monotonic() + _AVOID_S

    async def _connect(self, application_name: str) -> Connection:
        errors, now = [], time.monotonic()
        for host in sorted(self._url.hosts, key=lambda h: max(self._avoided_until.get(h, 0), now)):
            try:
                connection = await self._open(host, application_name)
                async with connection.closed_on_error():
                    await self._prepare(connection)
                return connection
            except JournalUnavailable as error:
                self._avoid(host)
                errors.append(error)
        raise joined(errors)

    async def _check_activity(self) -> None:
        hosts = {each.host for each in self._connections if not each.is_idle}
        await asyncio.gather(*map(self._check, hosts), return_exceptions=True)

    async def _check(self, host: str) -> None:
        async with await self._open(host, "trypact check") as connection:
            if connection.server != self._server:
                await self._prepare(connection)

    async def _prepare(self, connection: MysqlConnection) -> None:
        """Apply the settings, and follow the journal to the connection's server."""
        host, variables = connection.host, connection.variables
        if self._writable and variables["read_only"] != "OFF":
            raise JournalUnavailable(f"{host} is read-only, not the primary")
        if len(self._url.hosts) > 1 and not connection.is_galera:
            raise JournalUnavailable(
                f"{host} is not a Galera node, so the URL must have a single host. Use an address "
                "that follows the primary, such as that of a proxy"
            )
        settings = ", ".join(f"{n} = {v}" for n, v in self._session.items() if n in variables)
        await connection.run(
            f"SET NAMES utf8mb4 COLLATE {connection.collation}; SET {settings}; "
            "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED".encode()
        )
        if connection.further_settings:
            await connection.run(connection.further_settings)
        # A proxy routes a single SELECT as it routes reads. All nodes of Galera are current.
        if self._writable and not connection.is_galera:
            ((server_id,),) = await connection.run(b"SELECT @@server_id")
            if str(server_id) != variables["server_id"]:
                raise reads_from_replica(host)
        if self.journal_id:
            try:
                found = await connection.run_named("read_journal_id")
            except JournalUnavailable as error:
                if error_code(error.__cause__) != _NO_TABLE:
                    raise
                found = ()
            self._require_journal(host, found)
            if connection.server != self._server:
                # A promoted standby has settings of its own.
                await connection.require_safe_settings()
        self._move_to(connection)

    async def _open(self, host: str, application_name: str) -> MysqlConnection:
        """Connect to one host, and note which statements its server is executing."""
        connection = await self._wrap(await self._log_in(host, application_name), host)
        async with connection.closed_on_error():
            try:
                _, variables, status, active = await connection.results(
                    self.sql["describe_server"], {"variables": _VARIABLES}
                )
            except StatementRejected as error:
                raise StatementRejected(f"{error}. {_SCHEMES}") from error
            connection.variables = found = dict((*variables, *status))
            if connection.is_galera and not _has_quorum(found):
                why = f"{host} is not part of the primary component of its Galera cluster"
                for other in self._connections:
                    if other.host == host:
                        other.lost = why
                raise JournalUnavailable(why)
            connection.server = await connection.identify_server()
        connection.session = next((row[1:] for row in active if row[0]), None)
        self._on_activity(connection.server, [row[1:] for row in active])
        self._connections.add(connection)
        return connection

    async def _wrap(self, driver: asyncmy.Connection, host: str) -> MysqlConnection:
        """Return the connection for the driver's kind of server."""
        connection = MysqlConnection(driver, self, host)
        async with connection.closed_on_error():
            if await is_oceanbase(connection):
                return OceanBaseConnection(driver, self, host)
        return connection

    async def _log_in(self, host: str, application_name: str) -> asyncmy.Connection:
        name, port = self._url.hosts[host]
        driver = asyncmy.Connection(  # type: ignore[no-untyped-call]
            host=name,
            port=port,
            database=self._url.database,
            autocommit=True,
            # An UPDATE counts the rows that it has found, even if their values stay the same.
            client_flag=FOUND_ROWS,
            program_name=application_name,
            # Without TLS, a user's first login after each start of MySQL needs the server's key.
            allow_public_key_retrieval=True,
            # For PAM, LDAP and IAM. The driver sends such a password only over TLS or a socket.
            enable_cleartext_plugin=True,
            **self._url.arguments,
        )
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await driver.connect()
        except TimeoutError:
            raise JournalUnavailable(f"{host} does not respond") from None
        except MySQLError as error:
            if error_code(error) in _NO_FREE_CONNECTION:
                self._on_rejected(host)
            raise JournalUnavailable(self._connection_error(host, error)) from error
        except Exception as error:
            # Such as RuntimeError, if a proxy without a server resets the connection at once.
            raise JournalUnavailable(f"{host}: the handshake has failed: {error}") from error
        return driver

    def _connection_error(self, host: str, error: MySQLError) -> str:
        """Return why a connection failed, with the remedy for common causes."""
        if error_code(error) == _NO_DATABASE:
            name = self._url.database
            return f'database "{name}" does not exist. Create it: an empty one is enough.'
        if isinstance(error.__cause__, ConnectionRefusedError):
            return f"nothing listens on {host}. Is MySQL running there?"
        if isinstance(error.__cause__, ssl.SSLCertVerificationError):
            return (
                f"{host}: {error.__cause__}. Name the server's authority with ssl_ca=FILE, and add "
                "ssl_mode=VERIFY_CA if its certificate does not have the host's name."
            )
        return f"{host}: {message_of(error)}"


def unsafe_settings(variables: Mapping[str, str]) -> Iterator[tuple[str, str, str]]:
    """Yield (name, value, safe value) of each setting with which the server can lose commits."""
    options = variables.get("wsrep_provider_options", "").replace(" ", "").split(";")
    found = {**variables, **dict(option.partition("=")[::2] for option in options)}
    safe = {
        "innodb_flush_log_at_trx_commit": ("1", "3"),
        # A replica would lack commits of its primary.
        **({"sync_binlog": ("1",)} if variables.get("log_bin") == "ON" else {}),
        # Both halves of a partitioned cluster would accept commits.
        "pc.ignore_sb": ("false", "0", "no", "off"),
        "pc.ignore_quorum": ("false", "0", "no", "off"),
    }
    for name, values in safe.items():
        if found.get(name, values[0]).lower() not in values:
            yield name, found[name], values[0]


def _has_quorum(status: Mapping[str, str]) -> bool:
    return status["wsrep_ready"] == "ON" and status["wsrep_cluster_status"] == "Primary"
