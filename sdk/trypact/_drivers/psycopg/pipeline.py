"""Sends trypact's own statements through psycopg in one round trip, without cursors.

psycopg's own pipeline mode waits for the answer to BEGIN, and writes each statement separately.
That costs CPU time. It is also unsafe: a process that froze between two writes would keep its
locks, because PostgreSQL's idle timeout does not start before the pipeline's Sync message. This
module therefore uses `psycopg.pq` directly. It shares psycopg's private cache of prepared
statements, because psycopg deallocates all statements of a session after an error.

With psycopg's public calls instead, a transaction needs 1.1 to 1.4 times the CPU time of its
client, participant and coordinator together, and a batch needs a round trip for each statement.

Even this pipeline releases the interpreter's lock at each step, and then has to wait while another
worker holds it. So the most frequent commands bypass it: the first statement of a transaction, its
savepoints and its end are each one blocking call of libpq.
"""

import re
from collections.abc import Iterable
from functools import lru_cache
from itertools import chain

from psycopg import AsyncConnection, Connection, ConnectionInfo, Cursor, OperationalError, waiting
from psycopg._preparing import Key, Prepare, PrepareManager
from psycopg._queries import PostgresQuery
from psycopg.abc import PQGen
from psycopg.adapt import Transformer
from psycopg.errors import InFailedSqlTransaction, error_from_result
from psycopg.pq import DiagnosticField, Escaping, ExecStatus, TransactionStatus
from psycopg.pq.abc import PGconn, PGresult
from psycopg.waiting import Ready, Wait

from trypact._call import COMMIT_HOOK, HID_DATABASE_ERROR
from trypact._concurrency.greenlets import await_only
from trypact._database.compiled import Parameters
from trypact._database.queries import Result

Statements = Iterable[tuple[str | bytes, Parameters | None]]
_Driver = Connection[object] | AsyncConnection[object]
# Whether blocking calls of libpq are allowed. Under gevent they would block all greenlets; psycopg
# detects that case, and then does not use its wait function in C.
_MAY_BLOCK = getattr(waiting.wait, "__name__", "") == "wait_c"


def run_directly(
    connection: Connection[object], text: str, parameters: Parameters | None
) -> Result | None:
    """Run a statement on a sync connection without a cursor; return None if it needs one."""
    pgconn = connection.pgconn
    if pgconn.pipeline_status:
        return None
    if parameters is not None:
        is_plain = connection.cursor_factory is Cursor
        return _run_with_parameters(connection, [], text, parameters) if is_plain else None
    # After an error, a ROLLBACK must go through a cursor, so that psycopg deallocates its prepared
    # statements, which may be outdated.
    is_intact = pgconn.transaction_status == TransactionStatus.INTRANS
    if not (_MAY_BLOCK and is_intact and text.isascii()):
        return None
    return _run_script(connection, [text.encode()])


def run_after(
    connection: Connection[object], first: str, text: str, parameters: Parameters | None
) -> Result | None:
    """Run `first`, and then do the same as `run_directly`.

    `first` shares the round trip of the statement, or that of the BEGIN before a cursor.
    """
    if connection.pgconn.pipeline_status:
        Cursor(connection).execute(first.encode())
    elif parameters is not None and connection.cursor_factory is Cursor:
        return _run_with_parameters(connection, [first], text, parameters)
    elif _MAY_BLOCK:
        _run_script(connection, [first.encode()])
    else:
        run_pipeline(connection, [(first, None)])
    return run_directly(connection, text, parameters)


def replace_once(connection: Connection[object], method: str, first: str = "") -> bool:
    """Make the connection's next `commit` or `rollback` bypass psycopg's own method, if possible.

    The library still calls that method, so that its listeners run as usual. psycopg's own
    `rollback` would deallocate all prepared statements of the session at each refusal.

    Args:
        connection: has an open transaction.
        method: "commit" or "rollback".
        first: a statement that precedes the end in the same round trip.

    Returns:
        Whether the method was replaced.
    """
    pgconn = connection.pgconn

    def end() -> None:
        delattr(connection, method)
        if method == "commit" and pgconn.transaction_status == TransactionStatus.INERROR:
            # This must be an error of the driver, because Django rolls back only after those.
            raise InFailedSqlTransaction(f"{COMMIT_HOOK} {HID_DATABASE_ERROR}")
        script = f"{first}; {method.upper()}" if first else method.upper()
        if run_directly(connection, script, None):
            return
        if first:
            Cursor(connection).execute(script.encode(), prepare=False)
        else:
            getattr(connection, method)()

    is_intact = pgconn.transaction_status == TransactionStatus.INTRANS
    is_inherited = getattr(type(connection), method, None) is getattr(Connection, method)
    if can_replace := is_intact and is_inherited and not pgconn.pipeline_status:
        setattr(connection, method, end)
    return can_replace


def _run_with_parameters(
    connection: Connection[object], before: list[str], text: str, parameters: Parameters
) -> Result:
    """Run some statements without parameters and then `text`, in one round trip."""
    may_be_script = _MAY_BLOCK and _is_begin_due(connection)
    if may_be_script and (execute := _execute_prepared(connection, text, parameters)):
        return _run_script(connection, [*map(str.encode, before), execute])
    return run_pipeline(connection, [*((each, None) for each in before), (text, parameters)])[-1]


def _run_script(connection: Connection[object], statements: list[bytes]) -> Result:
    """Run statements, and a BEGIN if one is due, in one blocking call; return the last result."""
    if _is_begin_due(connection):
        statements = [connection._get_tx_start_command(), *statements]  # noqa: SLF001
    with connection.lock:
        result = connection.pgconn.exec_(b"; ".join(statements))
    _raise_first_error(connection.pgconn, [result])
    return _result(connection, result)


def _is_begin_due(connection: _Driver) -> bool:
    is_idle = connection.pgconn.transaction_status == TransactionStatus.IDLE
    return is_idle and not connection.autocommit


def _execute_prepared(
    connection: Connection[object], text: str, values: Parameters
) -> bytes | None:
    """Return the SQL that runs a prepared statement; None if psycopg would not prepare it yet.

    The values are written as literals, so only strings and integers are supported. That
    deliberately excludes the claim on an application's own connection, whose limits are None: such
    a connection may lead to a pooler that renames prepared statements.
    """
    pgconn, cache = connection.pgconn, connection._prepared  # noqa: SLF001
    if not isinstance(values, dict):
        return None
    query, names = _numbered(text)
    if not names or pgconn.parameter_status(b"client_encoding") != b"UTF8":
        return None
    quote, literals = Escaping(pgconn).escape_literal, []
    for value in map(values.__getitem__, names):
        if type(value) is str and "\0" not in value:
            literals.append(quote(value.encode()))
        elif type(value) is int:
            literals.append(b"%d" % value)
        else:
            return None
    prepare, name = cache.get(query)
    if prepare is Prepare.SHOULD:
        _raise_first_error(pgconn, [pgconn.prepare(name, query.query)])
    cache.maybe_add_to_cache(query, prepare, name)
    if prepare is Prepare.NO:
        return None
    return b"EXECUTE %s(%s)" % (name, b",".join(literals))


@lru_cache(maxsize=256)
def _numbered(text: str) -> tuple[PostgresQuery, list[str]]:
    """Return a statement as a key of psycopg's cache, and the names of its parameters in order."""
    names = list(dict.fromkeys(re.findall(r"%\((\w+)\)s", text)))
    query = PostgresQuery(Transformer())
    query.query = (text % {name: f"${at}" for at, name in enumerate(names, 1)}).encode()
    return query, names


def run_pipeline(connection: _Driver, statements: Statements) -> list[Result]:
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


async def _wait_async(
    connection: AsyncConnection[object], exchange: PQGen[list[Result]]
) -> list[Result]:
    async with connection.lock:
        return list(await connection.wait(exchange))


def _exchange(connection: _Driver, statements: Statements) -> PQGen[list[Result]]:
    pgconn, cache = connection.pgconn, connection._prepared  # noqa: SLF001
    begins = _is_begin_due(connection)
    begin = [(connection._get_tx_start_command(), None)] if begins else []  # noqa: SLF001
    transformer, queries = Transformer(connection), []
    for text, parameters in chain(begin, statements):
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
    return [_result(connection, result) for result in results[len(begin) :]]


def _send(
    pgconn: PGconn, cache: PrepareManager, query: PostgresQuery
) -> tuple[Key | None, Prepare, bytes]:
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


def _receive(pgconn: PGconn) -> PQGen[list[PGresult]]:
    """Return libpq's results up to the Sync."""
    received: list[PGresult] = []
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


def _raise_first_error(pgconn: PGconn, received: list[PGresult]) -> None:
    for result in received:
        if result.status == ExecStatus.FATAL_ERROR:
            # libpq's own errors, such as a lost connection, have no SQLSTATE.
            if not result.error_field(DiagnosticField.SQLSTATE):
                raise OperationalError(result.error_message.decode(errors="replace"))
            raise error_from_result(result, ConnectionInfo(pgconn).encoding)


def _result(connection: _Driver, result: PGresult) -> Result:
    if not result.nfields:
        return Result([], result.command_tuples or 0)
    transformer = Transformer(connection)
    transformer.set_pgresult(result)
    numbers, encoding = range(result.nfields), transformer.encoding
    columns = [((result.fname(n) or b"").decode(encoding), result.ftype(n)) for n in numbers]
    return Result(transformer.load_rows(0, result.ntuples, tuple), result.ntuples, columns)
