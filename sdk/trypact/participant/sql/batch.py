"""The batch handler that runs the statements of one or many calls.

The statements run unchanged, in the order of their rows, so that instances cannot deadlock. If the
changes of a call have to be undone, all are rolled back, and the other calls run again without it.
A savepoint for each call would not do, because the lines of all orders are sorted together.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from trypact._database.adapters.guard import SqlTransaction
from trypact._database.compiled import compiled
from trypact._database.errors import ErrorClass, is_outage
from trypact._database.queries import Result
from trypact.call import Call
from trypact.errors import Refuse
from trypact.fence.rules import RUN_INDIVIDUALLY, Rerun
from trypact.participant.sql.statement import (
    Returned,
    Statement,
    StatementRun,
    UnprovenRefusal,
)

# Orders that compete for a last piece would leave a batch one at a time, each with a rollback.
ATTEMPTS_MAX = 3
# A call with a longer list in `each` gains little from a batch, and would delay the other calls.
_RUNS_MAX = 16
_SAVEPOINT = "SAVEPOINT trypact_batch"

_Result = Returned | Refuse | Rerun


class _Job(NamedTuple):
    statement: Statement
    call: Call[object]
    runs: Sequence[StatementRun]


def run_statements(
    statements: Sequence[Statement], calls: Sequence[Call[object]], transaction: SqlTransaction
) -> list[_Result]:
    """Return the result or the Refuse of each call, or else RUN_INDIVIDUALLY.

    Raises the errors of the database that affect all calls.
    """
    jobs = {}
    for n, (statement, call) in enumerate(zip(statements, calls, strict=True)):
        with suppress(Refuse):
            runs = statement.runs(call, transaction, is_shared=len(calls) > 1)
            if len(runs) <= _RUNS_MAX:
                jobs[n] = _Job(statement, call, runs)
    if not jobs:
        return [RUN_INDIVIDUALLY] * len(calls)
    # PostgreSQL aborts a transaction at its first error. Only after an error does each statement
    # get a savepoint and a round trip of its own, which shows the failing calls.
    together = transaction.backend.aborts_at_error
    # A lone call saves the savepoint, and fails its whole transaction instead.
    savepoint = [(_SAVEPOINT, None)] if len(calls) > 1 else []
    for _ in range(ATTEMPTS_MAX):
        try:
            executed = _execute(transaction, savepoint, jobs, together=together)
        except Exception as error:
            if not (together and savepoint) or _affects_all(transaction, error):
                raise
            together = False
        else:
            results = {n: _result(jobs[n], executed[n], transaction) for n in jobs}
            undone = {n for n in jobs if _must_undo(results[n], executed[n])}
            if not undone:
                return [results.get(n, RUN_INDIVIDUALLY) for n in range(len(calls))]
            if not savepoint:
                raise Refuse("the changes of the call must be undone")
            jobs = {n: job for n, job in jobs.items() if n not in undone}
        transaction.send(f"ROLLBACK TO {_SAVEPOINT}")
    return [RUN_INDIVIDUALLY] * len(calls)


def _execute(
    transaction: SqlTransaction,
    savepoint: Sequence[tuple[str, None]],
    jobs: Mapping[int, _Job],
    *,
    together: bool,
) -> dict[int, list[Result | None]]:
    """Run all statements behind the savepoint; return their results, with None for an error."""
    dialect = transaction.dialect
    schemas = transaction.schemas
    runs = [(n, run) for n, job in jobs.items() for run in job.runs]
    # The sort is stable, so each row sees the calls in the same order.
    runs.sort(key=lambda each: each[1].lock_order)
    executed: dict[int, list[Result | None]] = {n: [] for n in jobs}
    if not runs:
        # The operations of counters may have nothing to change.
        return executed
    if together:
        texts = [compiled(jobs[n].statement.sql, dialect, schemas) for n, _ in runs]
        bound = [text.bind(run.values) for text, (_, run) in zip(texts, runs, strict=True)]
        sent = transaction.send_together([*savepoint, *bound])[len(savepoint) :]
        for (n, _), text, result in zip(runs, texts, sent, strict=True):
            executed[n].append(text.converted(result))
    else:
        for statement in savepoint:
            transaction.send(*statement)
        for n, run in runs:
            executed[n].append(_execute_isolated(transaction, jobs[n].statement, run))
    return executed


def _execute_isolated(
    transaction: SqlTransaction, statement: Statement, run: StatementRun
) -> Result | None:
    # The other databases roll back only the statement that has failed.
    defer = transaction.defer if transaction.backend.aborts_at_error else lambda text: None
    defer("SAVEPOINT trypact")
    try:
        return transaction.execute(statement.sql, run.values)
    except Exception as error:
        if _affects_all(transaction, error):
            raise
        defer("ROLLBACK TO trypact")
        return None
    finally:
        defer("RELEASE trypact")


def _result(job: _Job, executed: Sequence[Result | None], transaction: SqlTransaction) -> _Result:
    # Even a violated constraint may be caused by the batch, whose calls share `now()`.
    if None in executed:
        return RUN_INDIVIDUALLY
    try:
        return job.statement.finish(job.call, job.runs, filter(None, executed), transaction)
    except UnprovenRefusal:
        return RUN_INDIVIDUALLY
    except Refuse as refusal:
        reads_clock = job.statement.parsed(transaction.backend).reads_clock
        return RUN_INDIVIDUALLY if reads_clock else refusal


def _must_undo(result: _Result, executed: Sequence[Result | None]) -> bool:
    has_failed = result is RUN_INDIVIDUALLY or isinstance(result, Refuse)
    return has_failed and any(one and one.changed for one in executed)


def _affects_all(transaction: SqlTransaction, error: Exception) -> bool:
    return is_outage(error) or transaction.classify_error(error) is not ErrorClass.NONE
