"""PostgreSQL, and connection poolers such as PgBouncer in front of it."""

import re
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

from sqlalchemy import Connection, Dialect, Engine, event, text
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.exc import DisconnectionError
from sqlalchemy.pool import ConnectionPoolEntry

from trypact._database.dialects.backend import SET_READ_COMMITTED, Backend, Send, send
from trypact._database.time_limits import TimeLimits
from trypact._protocol.ids import uuid7

if TYPE_CHECKING:
    import psycopg

IDLE_SETTING = "idle_in_transaction_session_timeout"
# libpq's status of a connection without a transaction, and with an aborted transaction.
_LIBPQ_IDLE = 0
_LIBPQ_IN_ERROR = 3
# With these TCP keepalives, PostgreSQL detects a lost machine after 15 s. They cannot end a slow
# handler, because the kernel answers them.
_KEEPALIVES = " || ".join(
    f"set_config('{name}', CAST(least(CAST(current_setting('{name}') AS int), {n}) AS text), true)"
    for name, n in (
        ("tcp_keepalives_idle", 5),
        ("tcp_keepalives_interval", 2),
        ("tcp_keepalives_count", 5),
    )
)
# The first of two parameters that are multiplied.
_FACTOR = re.compile(r"(%\(\w+\)s|\$\d+)(?=\s*\*\s*(%\(|\$\d))")
_DEFERRED_TRIGGERS = """SELECT DISTINCT quote_ident(nspname) || '.' || quote_ident(conname)
FROM pg_constraint JOIN pg_namespace n ON n.oid = connamespace
WHERE contype = 't' AND condeferred AND has_schema_privilege(n.oid, 'USAGE')"""
# The server cannot list the settings that an application has invented, so this query searches the
# functions of users (from the oid 16384) for statements that change any setting. It then follows
# the names of these functions to their callers, and through triggers and defaults to tables.
_LASTING_NAMES = r"""WITH RECURSIVE code (name, source) AS (
    SELECT proname, CASE WHEN prosrc = '' THEN pg_get_functiondef(oid) ELSE prosrc END
        FROM pg_proc WHERE oid >= 16384 AND prokind IN ('f', 'p')
    UNION ALL
    SELECT relname, proname
        FROM pg_trigger JOIN pg_class c ON c.oid = tgrelid JOIN pg_proc p ON p.oid = tgfoid
        WHERE NOT tgisinternal
    UNION ALL
    SELECT relname, pg_get_expr(adbin, adrelid) FROM pg_attrdef JOIN pg_class c ON c.oid = adrelid),
lasting (name) AS (
    SELECT lower(name) FROM code
        WHERE source ~* '\m(set_config|txid_current|pg_current_xact_id|pg_notify|NOTIFY)\M'
            OR source ~* '\mSET\s+(LOCAL|SESSION)\s'
            OR source ~* '(^|[;'']|\m(BEGIN|THEN|ELSE|LOOP)\M)(\s|--[^\n]*\n)*(RE)?SET\s'
    UNION
    SELECT lower(code.name) FROM lasting JOIN code
        ON strpos(lower(source), lasting.name) > 0
        AND lasting.name = ANY (regexp_split_to_array(lower(source), '\W+')))
SELECT name FROM lasting"""
_TIME_COLUMNS = """SELECT DISTINCT lower(attname),
    pg_get_expr(adbin, adrelid) ~* 'now[(]|CURRENT_TIMESTAMP|LOCALTIMESTAMP|transaction_timestamp'
FROM pg_attribute LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum
WHERE attrelid >= 16384 AND atttypid IN (to_regtype('timestamp'), to_regtype('timestamptz'))"""


class PostgreSql(Backend):
    dialect = "postgresql"
    insert = staticmethod(insert)
    infers_types = aborts_at_error = True
    holds_unicode = (
        "SELECT pg_client_encoding() = 'UTF8' AND getdatabaseencoding() IN ('UTF8', 'SQL_ASCII')"
    )
    functions_skipping_null = ("GREATEST", "LEAST", "CONCAT")
    show_isolation = "SHOW transaction_isolation"
    # The exception rolls the block back, and with it the change of the constraints' mode.
    check_deferred = (
        "DO $$ BEGIN SET CONSTRAINTS ALL IMMEDIATE; RAISE SQLSTATE 'TP000';"
        " EXCEPTION WHEN SQLSTATE 'TP000' THEN END $$"
    )
    find_deferred_triggers = _DEFERRED_TRIGGERS
    find_lasting_names = _LASTING_NAMES
    find_time_columns = _TIME_COLUMNS
    find_schema = text(
        "SELECT nspname FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace"
        " WHERE pg_class.oid = to_regclass(quote_ident(:name))"
    )
    clock = text("SELECT (extract(epoch FROM clock_timestamp()) * 1000000)::bigint")

    def examine(self, send: Send, warn: Callable[[str], None]) -> int:
        return int(send("SELECT pg_backend_pid()").rows[0][0])

    def limit_transaction(self, limits: TimeLimits, send: Callable[[str], object]) -> None:
        send(f"SELECT {limit_silence(limits.idle_ms)}, {at_most('lock_timeout', limits.lock_ms)}")

    def limit_statements(self, milliseconds: int, send: Callable[[str], object]) -> None:
        send(f"SELECT {at_most('statement_timeout', milliseconds)}")

    def check_constraints(self, deferred_triggers: Sequence[str]) -> list[str]:
        defer = f"SET CONSTRAINTS {', '.join(deferred_triggers)} DEFERRED"
        return ["SET CONSTRAINTS ALL IMMEDIATE", *([defer] if deferred_triggers else [])]

    def set_read_committed(self, connection: Connection) -> None:
        # A listener of the pool may have begun a transaction. It keeps its level, because ending it
        # would undo settings such as SET LOCAL ROLE.
        if not is_in_transaction(connection.connection.driver_connection):
            send(connection, SET_READ_COMMITTED)

    def is_autocommit(self, connection: Connection) -> bool:
        pooled = connection.connection
        autocommit = getattr(pooled.dbapi_connection, "autocommit", False)
        return autocommit and not is_in_transaction(pooled.driver_connection)

    def adapt_text(self, text: str) -> str:
        # psycopg sends small numbers as smallint, in which `:n * :cents` overflows at 32,768, and
        # asyncpg sends no types. The factor makes it a product of integers, as of literals.
        return _FACTOR.sub(r"\1 * 1", text)


def at_most(setting: str, milliseconds: int | str) -> str:
    """Return an expression that lowers a timeout of PostgreSQL for the open transaction.

    As a part of another statement, it has the effect of SET LOCAL without the round trip.
    `milliseconds` may be a parameter, whose value NULL changes nothing.
    """
    current = f"date_part('epoch', CAST(current_setting('{setting}') AS interval)) * 1000"
    lower = f"least(nullif(CAST({current} AS bigint), 0), CAST({milliseconds} AS bigint))"
    return f"set_config('{setting}', CAST(coalesce({lower}, 0) AS text), true)"


def limit_silence(idle_ms: int | str) -> str:
    """Return an expression with which PostgreSQL ends the open transaction of a silent client.

    `idle_ms` may be a parameter, whose value NULL changes nothing.
    """
    limits = f"{at_most(IDLE_SETTING, idle_ms)} || {_KEEPALIVES}"
    return f"CASE WHEN CAST({idle_ms} AS bigint) IS NULL THEN '' ELSE {limits} END"


def is_in_transaction(driver: object) -> bool:
    """Whether a connection of asyncpg or psycopg has an open transaction."""
    if hasattr(driver, "is_in_transaction"):
        return bool(driver.is_in_transaction())
    return _libpq_status(driver) != _LIBPQ_IDLE


def is_aborted(driver: object) -> bool:
    """Whether a connection of psycopg would turn a COMMIT into a rollback; False for any other."""
    return _libpq_status(driver) == _LIBPQ_IN_ERROR


def _libpq_status(driver: object) -> int:
    return getattr(getattr(driver, "info", None), "transaction_status", _LIBPQ_IDLE)


# ---------------------------------------------------------------- poolers

# In transaction mode a pooler may use another session for each transaction. A statement that the
# driver prepared in one session is missing in the next one, or its name belongs to another client's
# statement, which PostgreSQL then runs without an error. A pooler reports a process id of its own
# when a client connects, so that id differs from the result of `pg_backend_pid()`.

# In the `info` of SQLAlchemy's record of a connection that has the following options.
_IS_ADAPTED = "trypact.is_adapted_to_pooler"
# asyncpg parses an unnamed statement again at each use, if its own cache is off.
_ASYNCPG_OPTIONS = {
    "statement_cache_size": 0,
    "prepared_statement_cache_size": 0,
    "prepared_statement_name_func": lambda: "",
}

# The dialects of the engines with asyncpg and a pooler.
_pooled: "WeakSet[Dialect]" = WeakSet()


def adapt_psycopg(connection: "psycopg.Connection[object]", backend_pid: int) -> None:
    """Turn off prepared statements if a connection of psycopg leads to a pooler."""
    if connection.info.backend_pid != backend_pid:
        connection.prepare_threshold = None


def prepare_engine(engine: Engine) -> None:
    """Give an engine's new connections the options that `adapt_checkout` has found necessary."""
    if engine.dialect.driver == "asyncpg":
        event.listen(engine, "do_connect", _set_asyncpg_options)


def adapt_checkout(dialect: Dialect, record: ConnectionPoolEntry, backend_pid: int) -> None:
    """Turn off prepared statements if a connection of SQLAlchemy's pool leads to a pooler.

    asyncpg has this setting only for new connections. So its first connection to a pooler raises
    DisconnectionError, after which the pool replaces it.
    """
    driver: Any = record.driver_connection
    if dialect.driver in ("psycopg", "psycopg_async"):
        adapt_psycopg(driver, backend_pid)
    elif (
        dialect.driver == "asyncpg"
        and _IS_ADAPTED not in record.info
        and driver.get_server_pid() != backend_pid
    ):
        _pooled.add(dialect)
        raise DisconnectionError("a connection to a pooler needs other settings of asyncpg")


def _set_asyncpg_options(
    dialect: Dialect, record: ConnectionPoolEntry, arguments: object, options: dict[str, object]
) -> None:
    if dialect in _pooled:
        options.update(_ASYNCPG_OPTIONS)
        record.info[_IS_ADAPTED] = True
    else:
        # The driver's names are unique in one process only.
        options.setdefault("prepared_statement_name_func", uuid7)
