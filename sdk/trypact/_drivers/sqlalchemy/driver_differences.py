"""The differences between the drivers of SQLAlchemy's engines."""

import asyncio
import os
import ssl
from collections.abc import Callable
from functools import cache, partial
from typing import Any
from weakref import WeakSet

from sqlalchemy import Dialect, Engine, event
from sqlalchemy.engine.interfaces import DBAPIConnection
from sqlalchemy.exc import DisconnectionError
from sqlalchemy.pool import ConnectionPoolEntry

from trypact._concurrency.greenlets import await_only, greenlet_spawn
from trypact._diagnostics.private_names import private_attribute
from trypact._drivers.psycopg.poolers import adapt_to_pooler
from trypact._shared.protocol.certificate import without_strict_checks
from trypact._shared.protocol.ids import uuid7

# Opens a connection with the arguments of the driver's `connect`.
_Connect = Callable[..., DBAPIConnection]
_Options = dict[str, Any]
# The parameters `ssl_*` of a URL for MySQL, which SQLAlchemy collects in the option `ssl`.
_TLS_IN_URL = {"ca", "capath", "cert", "key", "cipher", "check_hostname"}


class EngineDriver:
    """The driver of an engine, with the most common behaviour."""

    # Whether its connections accept the options of libpq.
    uses_libpq = False
    # Whether the driver's attribute `autocommit` may replace SQLAlchemy's isolation level.
    has_autocommit_flag = False
    # Whether SQLAlchemy keeps prepared statements for it, which a migration can outdate.
    has_statement_cache = False

    def prepare_engine(self, engine: Engine) -> None:
        """Set up any engine from which trypact takes connections."""

    def prepare_own_engine(self, engine: Engine) -> None:
        """Set up an engine that trypact has created, for the application's own queries."""

    def connect(self, connect: _Connect, options: _Options, default_s: int) -> DBAPIConnection:
        """Open a connection, with the timeout `default_s` unless the user has set one."""
        return connect(**options)

    def adapt_checkout(
        self, dialect: Dialect, record: ConnectionPoolEntry, backend_pid: int
    ) -> None:
        """Turn off prepared statements if a connection leads to a pooler."""

    def before_close(self, connection: DBAPIConnection) -> None:
        """Keep the pool from waiting for a connection that it discards during a checkout."""


class _Libpq(EngineDriver):
    uses_libpq = True

    def connect(self, connect: _Connect, options: _Options, default_s: int) -> DBAPIConnection:
        # The timeout applies to each of several hosts.
        default = os.environ.get("PGCONNECT_TIMEOUT", default_s)
        return connect(**{"connect_timeout": default, **options})


class _Psycopg(_Libpq):
    def adapt_checkout(
        self, dialect: Dialect, record: ConnectionPoolEntry, backend_pid: int
    ) -> None:
        adapt_to_pooler(record.driver_connection, backend_pid)


class _SyncPsycopg(_Psycopg):
    has_autocommit_flag = True

    def prepare_own_engine(self, engine: Engine) -> None:
        event.listen(engine, "connect", _adapt_new_psycopg)


def _adapt_new_psycopg(connection: Any, record: object) -> None:
    ((backend_pid,),) = connection.execute("SELECT pg_backend_pid()", prepare=False)
    connection.rollback()
    adapt_to_pooler(connection, backend_pid)


class _PyMySql(EngineDriver):
    def connect(self, connect: _Connect, options: _Options, default_s: int) -> DBAPIConnection:
        seconds = _timeout_s(options, default_s)
        # PyMySQL's `connect_timeout` does not cover the server's greeting.
        connection = connect(**{**options, "connect_timeout": seconds, "read_timeout": seconds})
        private_attribute(connection, "_read_timeout", f"statements time out after {seconds:g} s")
        connection._read_timeout = options.get("read_timeout")  # noqa: SLF001
        return connection


class _AsyncDriver(EngineDriver):
    def connect(self, connect: _Connect, options: _Options, default_s: int) -> DBAPIConnection:
        return await_only(_within(_timeout_s(options, default_s), partial(connect, **options)))


async def _within(seconds: float, connect: Callable[[], DBAPIConnection]) -> DBAPIConnection:
    try:
        async with asyncio.timeout(seconds):
            return await greenlet_spawn(connect)
    except TimeoutError:
        raise TimeoutError(f"no connection to the database within {seconds:g} s") from None


def _timeout_s(options: _Options, default_s: int) -> float:
    return float(options.get("connect_timeout", options.get("timeout")) or default_s)


# In the `info` of SQLAlchemy's record of a connection that has the following options.
_IS_ADAPTED = "trypact.is_adapted_to_pooler"
# asyncpg parses an unnamed statement again at each use, if its own cache is off.
_ASYNCPG_OPTIONS = {
    "statement_cache_size": 0,
    "prepared_statement_cache_size": 0,
    "prepared_statement_name_func": lambda: "",
}

# The dialects of the engines with asyncpg and a pooler.
_pooled: WeakSet[Dialect] = WeakSet()


class _Asyncpg(_AsyncDriver):
    has_statement_cache = True

    def prepare_engine(self, engine: Engine) -> None:
        event.listen(engine, "do_connect", _set_asyncpg_options)

    def adapt_checkout(
        self, dialect: Dialect, record: ConnectionPoolEntry, backend_pid: int
    ) -> None:
        """Make the pool replace the first connection that leads to a pooler.

        asyncpg accepts the options for a pooler only when it opens a new connection.
        """
        driver: Any = record.driver_connection
        if _IS_ADAPTED not in record.info and driver.get_server_pid() != backend_pid:
            _pooled.add(dialect)
            raise DisconnectionError("a connection to a pooler needs different asyncpg settings")

    def before_close(self, connection: DBAPIConnection) -> None:
        # It would wait 2 s for the server to close each silent connection.
        connection.driver_connection.terminate()


def _set_asyncpg_options(
    dialect: Dialect, record: ConnectionPoolEntry, arguments: object, options: dict[str, object]
) -> None:
    if dialect in _pooled:
        options.update(_ASYNCPG_OPTIONS)
        record.info[_IS_ADAPTED] = True
    else:
        # The driver's names are unique in one process only.
        options.setdefault("prepared_statement_name_func", uuid7)
    if options.get("ssl") is True:
        # This is the context that asyncpg would create, apart from the strict checks.
        context = options["ssl"] = without_strict_checks(ssl.create_default_context())
        context.set_alpn_protocols(["postgresql"])


class _Asyncmy(_AsyncDriver):
    def prepare_engine(self, engine: Engine) -> None:
        event.listen(engine, "do_connect", _set_asyncmy_context)


def _set_asyncmy_context(
    dialect: Dialect, record: object, arguments: object, options: _Options
) -> None:
    """Accept ordinary private authorities, as PyMySQL does for the same URL."""
    tls = options.get("ssl")
    if not (isinstance(tls, dict) and tls and tls.keys() <= _TLS_IN_URL):
        return
    context = ssl.create_default_context(cafile=tls.get("ca"), capath=tls.get("capath"))
    context.check_hostname = tls.get("check_hostname") is not False
    if "cert" in tls:
        context.load_cert_chain(tls["cert"], tls.get("key"))
    if "cipher" in tls:
        context.set_ciphers(tls["cipher"])
    options["ssl"] = without_strict_checks(context)


# By the driver's name, and whether it is async.
_DRIVERS = {
    ("psycopg", False): _SyncPsycopg(),
    ("psycopg", True): _Psycopg(),
    ("psycopg2", False): _Libpq(),
    ("pymysql", False): _PyMySql(),
    ("asyncmy", True): _Asyncmy(),
    ("asyncpg", True): _Asyncpg(),
}


@cache
def engine_driver(name: str, is_async: bool) -> EngineDriver:
    """Return the driver for these attributes of a dialect: `driver` and `is_async`."""
    return _DRIVERS.get((name, is_async), _AsyncDriver() if is_async else EngineDriver())
