"""Sends trypact's own statements through psycopg in one round trip, without cursors.

psycopg's pipeline waits for the answer to BEGIN, and writes each statement separately. That costs
CPU time, and a process that froze between two writes would keep its locks: PostgreSQL does not
count a session as idle before the Sync. This module uses `psycopg.pq` instead. It shares psycopg's
private cache of prepared statements, because psycopg deallocates all of them at each rollback.
"""

from collections.abc import Generator, Iterable
from typing import Any

from psycopg import AsyncConnection, ConnectionInfo, Cursor, OperationalError
from psycopg._preparing import Prepare
from psycopg._queries import PostgresQuery
from psycopg.adapt import Transformer
from psycopg.errors import error_from_result
from psycopg.pq import ExecStatus, TransactionStatus
from psycopg.waiting import Ready, Wait
from sqlalchemy.util import await_only

from trypact._database.compiled import Parameters
from trypact._database.queries import Result

Statements = Iterable[tuple[str, Parameters | None]]


def can_skip_cursors(connection: Any) -> bool:
    """Whether a blocking connection has neither a cursor class of its own nor an open pipeline."""
    return connection.cursor_factory is Cursor and not connection.pgconn.pipeline_status


def run_pipeline(connection: Any, statements: Statements) -> list[Result]:
    """Send all statements, and a BEGIN if one is due, before waiting for a result.

    An async connection needs a greenlet. Raises the error of the first statement that fails.
    """
    exchange = _exchange(connection, statements)
    try:
        if isinstance(connection, AsyncConnection):
            return await_only(_wait_async(connection, exchange))
        with connection.lock:
            return list(connection.wait(exchange))
    finally:
        exchange.close()


async def _wait_async(connection: Any, exchange: object) -> list[Result]:
    async with connection.lock:
        return list(await connection.wait(exchange))


def _exchange(connection: Any, statements: Statements) -> Generator[Wait, Ready, list[Result]]:
    pgconn, cache = connection.pgconn, connection._prepared  # noqa: SLF001
    begins = not connection.autocommit and pgconn.transaction_status == TransactionStatus.IDLE
    begin = [(connection._get_tx_start_command(), None)] if begins else []  # noqa: SLF001
    transformer, queries = Transformer(connection), []
    for text, parameters in (*begin, *statements):
        queries.append(query := PostgresQuery(transformer))
        query.convert(text, parameters)
    pgconn.enter_pipeline_mode()
    try:
        sent = [_send(pgconn, cache, query) for query in queries]
        pgconn.pipeline_sync()
        received = yield from _receive(pgconn)
        pgconn.exit_pipeline_mode()
    except BaseException:
        # The next user of the connection would get the unread results.
        pgconn.finish()
        raise
    results, unread = [], iter(received)
    for key, prepare, name in sent:
        first = next(unread)
        results.append(next(unread) if prepare is Prepare.SHOULD else first)
        if key is not None:
            cache.validate(key, prepare, name, [first])
    # The commit of an implicit transaction can fail after the last statement.
    _raise_first_error(pgconn, received)
    yield from cache.maintain_gen(connection)
    return [_result(transformer, result) for result in results[len(begin) :]]


def _send(pgconn: Any, cache: Any, query: PostgresQuery) -> tuple[object, Prepare, bytes]:
    """Queue a statement. Returns its key if its entry in the cache is new, and that entry."""
    if query.params is None:
        pgconn.send_query_params(query.query, None)
        return None, Prepare.NO, b""
    prepare, name = cache.get(query)
    key = cache.maybe_add_to_cache(query, prepare, name)
    if prepare is Prepare.SHOULD:
        pgconn.send_prepare(name, query.query, query.types)
        key = cache.key(query)
    if prepare is Prepare.NO:
        pgconn.send_query_params(query.query, query.params, query.types, query.formats)
    else:
        pgconn.send_query_prepared(name, query.params, query.formats)
    return key, prepare, name


def _receive(pgconn: Any) -> Generator[Wait, Ready, list[Any]]:
    """Return libpq's results up to the Sync."""
    received: list[Any] = []
    try:
        while pgconn.flush():
            if (yield Wait.RW) & Ready.R:
                pgconn.consume_input()
        while True:
            while pgconn.is_busy():
                if (yield Wait.R):
                    pgconn.consume_input()
            if (result := pgconn.get_result()) is None:
                raise OperationalError("the connection is lost")
            if result.status == ExecStatus.PIPELINE_SYNC:
                return received
            received.append(result)
            # Skips the None that follows each result; this does not wait.
            pgconn.get_result()
    except OperationalError:
        # The server may have given its reason for closing the connection.
        _raise_first_error(pgconn, received)
        raise


def _raise_first_error(pgconn: Any, received: list[Any]) -> None:
    for result in received:
        if result.status == ExecStatus.FATAL_ERROR:
            raise error_from_result(result, ConnectionInfo(pgconn).encoding)


def _result(transformer: Any, result: Any) -> Result:
    if not result.nfields:
        return Result([], result.command_tuples or 0)
    transformer.set_pgresult(result)
    columns = [
        (result.fname(number).decode(transformer.encoding), result.ftype(number))
        for number in range(result.nfields)
    ]
    return Result(transformer.load_rows(0, result.ntuples, tuple), result.ntuples, columns)
