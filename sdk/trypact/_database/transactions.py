"""Runs statements in the caller's open transaction, on any supported type of connection.

An operation is a generator that yields statements and receives their results. So it is written once
for sync and async connections of SQLAlchemy and psycopg. The caller's transaction is never begun,
committed or rolled back here.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar, cast

from sqlalchemy import Connection, Dialect, Engine

from trypact._database import django
from trypact._database.compiled import Parameters, Schemas, compiled, dialect_named
from trypact._database.errors import BEGIN_FIRST, not_a_connection
from trypact._database.loaded_types import is_loaded_type, is_orm_session, is_psycopg_connection
from trypact._database.queries import Queries, Query, Result, result_of
from trypact.errors import InvalidRequest

if TYPE_CHECKING:
    import psycopg
    from django.db.backends.base.base import BaseDatabaseWrapper

ResultT = TypeVar("ResultT")

_IDLE = 0
_ALLOWED = "a SQLAlchemy Connection or Session, or a Django or psycopg connection"

# Returns the queries for the given dialect.
QueryPlan = Callable[[str], Queries[ResultT]]


def run_queries(connection: Any, plan: QueryPlan[ResultT]) -> ResultT:
    """Run queries in the open transaction of a SQLAlchemy, Django or psycopg connection.

    Raises TypeError for another type, and InvalidRequest for a connection in autocommit mode.
    """
    if is_orm_session(connection):
        connection = connection.connection()
    if isinstance(connection, Connection):
        alchemy = connection
        if is_autocommit(alchemy):
            raise InvalidRequest(BEGIN_FIRST)
        return _execute_all(plan(alchemy.dialect.name), lambda query: _execute(alchemy, query))
    if django.is_django_connection(connection):
        if not connection.in_atomic_block:
            raise InvalidRequest(BEGIN_FIRST)
        return _run_on_cursor(connection, django.dialect_of(connection), plan)
    if is_psycopg_connection(connection):
        _require_transaction(connection)
        return _run_on_cursor(connection, dialect_named("postgresql", "psycopg"), plan)
    if _is_async_sqlalchemy(connection) or _is_async_psycopg(connection):
        raise TypeError("the connection is async: call the method whose name ends in _async")
    raise not_a_connection(connection, _ALLOWED)


async def run_queries_async(connection: Any, plan: QueryPlan[ResultT]) -> ResultT:
    """Like `run_queries`, for an AsyncConnection, an AsyncSession or async psycopg."""
    if _is_async_sqlalchemy(connection):
        result = await connection.run_sync(lambda sync: run_queries(sync, plan))
        return cast("ResultT", result)
    if not _is_async_psycopg(connection):
        raise not_a_connection(connection, _ALLOWED)
    _require_transaction(connection)
    queries = plan("postgresql")
    try:
        query = next(queries)
        while True:
            text, values = _bind(query, dialect_named("postgresql", "psycopg"))
            cursor = await connection.execute(text, values)
            rows = await cursor.fetchall() if cursor.description else []
            query = queries.send(Result(rows, cursor.rowcount))
    except StopIteration as done:
        return cast("ResultT", done.value)


def _execute_all(queries: Queries[ResultT], execute: Callable[[Query], Result]) -> ResultT:
    try:
        query = next(queries)
        while True:
            query = queries.send(execute(query))
    except StopIteration as done:
        return cast("ResultT", done.value)


def schemas_of(connection: Connection | Engine) -> Schemas:
    """Return the schemas that a connection renames."""
    renamed = connection.get_execution_options().get("schema_translate_map")
    return tuple(renamed.items()) if renamed else ()


def is_autocommit(connection: Connection | Engine) -> bool:
    """Whether a connection commits each statement on its own."""
    # The level of `create_engine` is known only to the dialect.
    default = connection.dialect._on_connect_isolation_level  # noqa: SLF001
    level = connection.get_execution_options().get("isolation_level", default)
    return bool(level == "AUTOCOMMIT")


def _execute(connection: Connection, query: Query) -> Result:
    result = connection.execute(query.statement, query.values)
    return Result(list(result) if result.returns_rows else [], result.rowcount)


def _run_on_cursor(
    connection: "BaseDatabaseWrapper | psycopg.Connection[object]",
    dialect: Dialect,
    plan: QueryPlan[ResultT],
) -> ResultT:
    def execute(query: Query) -> Result:
        with connection.cursor() as cursor:
            cursor.execute(*_bind(query, dialect))
            return result_of(cursor)

    return _execute_all(plan(dialect.name), execute)


def _bind(query: Query, dialect: Dialect) -> tuple[str, Parameters]:
    return compiled(query.statement, dialect, (), tuple(query.values)).bind(query.values)


def _is_async_sqlalchemy(connection: object) -> bool:
    return is_loaded_type(connection, "sqlalchemy.ext.asyncio", "AsyncConnection", "AsyncSession")


def _is_async_psycopg(connection: object) -> bool:
    return is_loaded_type(connection, "psycopg", "AsyncConnection")


def _require_transaction(
    connection: "psycopg.Connection[object] | psycopg.AsyncConnection[object]",
) -> None:
    if connection.autocommit and connection.info.transaction_status == _IDLE:
        raise InvalidRequest(BEGIN_FIRST)
