"""Runs many calls in one local transaction, with one SQL statement for each step.

One statement inserts the rows of the whole batch, a second one reads the existing rows, then the
handlers run, and a third statement writes their results. Each handler runs behind a savepoint. A
batch handler runs once for all its calls. The rules are those of one call, in
`trypact.fence.rules`.

The batches of two instances lock business rows in any order. To prevent deadlocks, only the first
handler of a batch waits for locks. When a later one finds a locked row, the batch commits what is
done, and the remaining calls form the next batch.
"""

import logging
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, ExitStack
from typing import Any, NamedTuple, Protocol

from trypact._database.errors import ErrorClass, driver_message, is_lock_wait
from trypact.call import FenceRequest, PendingType
from trypact.enums import Operation
from trypact.errors import FenceUnavailable
from trypact.fence import rules
from trypact.fence.local import LocalFence, LocalTransaction, RowStore, subject_of
from trypact.fence.protocols import RUN_INDIVIDUALLY, BatchCall, BatchHandler, CallResult, Rerun
from trypact.fence.rules import CallOutcome, FenceRow, Key, Row, key_of

logger = logging.getLogger("trypact.fence")

# No handler of a batch starts after this duration of the handlers before it.
HANDLERS_MAX_S = 0.2


class BatchTransaction(LocalTransaction, Protocol):
    """An open local transaction that many calls share. Rows and keys are sorted and unique."""

    def insert_many(self, rows: Sequence[FenceRow]) -> set[Key]:
        """Insert the rows whose keys do not exist; return those keys."""
        ...

    def read_many(self, keys: Sequence[Key]) -> dict[Key, Row]:
        """Return the existing rows, and lock them."""
        ...

    def write_many(self, rows: Sequence[FenceRow]) -> None:
        """Update rows that this transaction has inserted or locked."""
        ...

    def remove_many(self, keys: Sequence[Key]) -> None:
        """Delete rows."""
        ...

    def yield_to_locks(self) -> None:
        """Make later statements fail instead of waiting for a lock."""
        ...


class BatchRowStore(RowStore, Protocol):
    """A database whose local transactions many calls can share."""

    def begin_batch(self) -> AbstractContextManager[BatchTransaction]:
        """Begin a local transaction with short waits. Leaving it without a commit rolls back."""
        ...

    def revert_rows(
        self, inserted_at: int, deleted: Sequence[Key], updated: Sequence[FenceRow]
    ) -> None:
        """Delete and update rows whose `created_at` is `inserted_at`, in a new transaction."""
        ...


def run_in_batches(
    fence: LocalFence, store: BatchRowStore, calls: Sequence[BatchCall]
) -> list[CallResult]:
    """Answer calls as `BatchFence.run_many` describes, with a batch for each call of a branch."""
    results: list[CallResult] = [RUN_INDIVIDUALLY] * len(calls)
    for positions in _split_by_branch(calls):
        batch_results = _run_batch(fence, store, [calls[position] for position in positions])
        for position, result in zip(positions, batch_results, strict=True):
            results[position] = result
    return results


def _run_batch(fence: LocalFence, store: BatchRowStore, calls: list[BatchCall]) -> list[CallResult]:
    """Run calls of different branches in one local transaction."""
    if len(calls) == 1:
        # One call alone needs fewer statements than a batch of one.
        try:
            return [fence.run(calls[0].call, calls[0].handler)]
        except Exception as error:
            return [error]
    with ExitStack() as stack:
        try:
            transaction = fence.run_with_retries(lambda: stack.enter_context(store.begin_batch()))
        except FenceUnavailable as error:
            return [FenceUnavailable(str(error)) for _ in calls]
        batch = Batch(transaction, store.classify_error, fence.now)
        try:
            results = batch.run(calls)
            transaction.commit()
        except Exception as error:
            if is_lock_wait(error):
                calls[0].call.report_lock_wait(of_batch=True)
            message = "a batch of %d calls failed; they run individually: %s"
            logger.info(message, len(calls), driver_message(error))
        else:
            return results
    _revert_rows(store, batch)
    return [RUN_INDIVIDUALLY] * len(calls)


def _revert_rows(store: BatchRowStore, batch: "Batch") -> None:
    """Correct the rows of a failed batch, in case a handler has committed them."""
    deleted, updated = batch.rows_to_revert()
    if not (deleted or updated):
        return
    try:
        store.revert_rows(batch.inserted_at, deleted, updated)
    except Exception as error:
        # There is usually nothing to correct: a handler has to commit for that.
        logger.warning("the rows of a failed batch were not checked: %s", driver_message(error))


class _HandlerRun(NamedTuple):
    """One handler invocation: one call, or all calls of a batch handler."""

    batch_handler: BatchHandler | None
    calls: list[BatchCall]


class Batch:
    """One local transaction for calls of different branches.

    Args:
        transaction: the open local transaction.
        classify_error: returns the meaning of an error for the transaction.
        now: returns microseconds since 1970-01-01T00:00Z.
    """

    def __init__(
        self,
        transaction: BatchTransaction,
        classify_error: Callable[[Exception], ErrorClass],
        now: Callable[[], int],
    ) -> None:
        self._transaction = transaction
        self._classify_error = classify_error
        self._now = now
        self._inserted: set[Key] = set()
        self._found: dict[Key, Row] = {}
        self._results: dict[Key, CallResult] = {}
        self._updated: list[FenceRow] = []
        # Keys of inserted rows that have to be deleted before the commit.
        self._removed: list[Key] = []
        # Keys of the calls whose handler has been started.
        self._started: set[Key] = set()
        # The `created_at` of the inserted rows.
        self.inserted_at = 0
        # Whether `_updated` has been written.
        self._written = False

    def run(self, calls: Sequence[BatchCall]) -> list[CallResult]:
        """Run the calls; return a result for each, valid once the caller has committed.

        After HANDLERS_MAX_S, the result of the calls that have not started is RUN_INDIVIDUALLY.

        Raises the error of a handler or of the database if the transaction cannot be committed.
        """
        self._insert_or_read([one.call for one in calls])
        runs = _handler_runs(one for one in calls if key_of(one.call) not in self._results)
        started = time.perf_counter()
        # The result of the remaining calls, once the batch starts no further handler.
        rest: Rerun | None = None
        for number, run in enumerate(runs):
            if number and time.perf_counter() - started > HANDLERS_MAX_S:
                rest = rest or RUN_INDIVIDUALLY
            if rest is not None:
                self._return(run, rest)
                continue
            if number == 1:
                self._transaction.yield_to_locks()
            if not self._run_handler(run, undoable=len(runs) > 1 or run.batch_handler is None):
                run.calls[0].call.report_lock_wait(of_batch=len(run.calls) > 1)
                # The first handler has waited as long as a batch may.
                rest = Rerun.IN_NEXT_BATCH if number else None
                self._return(run, rest or RUN_INDIVIDUALLY)
        if self._updated:
            self._transaction.write_many(sorted(self._updated))
        if self._removed:
            self._transaction.remove_many(sorted(self._removed))
        self._written = True
        return [self._results[key_of(one.call)] for one in calls]

    def rows_to_revert(self) -> tuple[list[Key], list[FenceRow]]:
        """Return the inserted rows that are wrong if a handler has committed them.

        The first list has the rows to delete, because their calls had no effect. The second one has
        the rows to update.
        """
        if self._written:
            return [], []
        waiting = self._inserted - self._started - self._results.keys()
        updated = [row for row in self._updated if (row.xid, row.branch_id) in self._inserted]
        return sorted(waiting.union(self._removed)), sorted(updated)

    def _insert_or_read(self, calls: list[FenceRequest]) -> None:
        """Insert or read the row of each call, and set the results that need no handler."""
        now = self._now()
        new = [
            rules.new_row(call, now) for call in calls if call.operation is not Operation.CONFIRM
        ]
        if new:
            self.inserted_at = now
            self._inserted = self._transaction.insert_many(sorted(new))
        others = [key for call in calls if (key := key_of(call)) not in self._inserted]
        if others:
            self._found = self._transaction.read_many(sorted(others))
        # Read the clock again: the statements may have waited for locks.
        now = self._now()
        for call in calls:
            key = key_of(call)
            inserted = key in self._inserted
            outcome = rules.resolve(call, self._found.get(key), inserted=inserted, now_us=now)
            if outcome is not None:
                self._apply(call, outcome)

    # ------------------------------------------------------------ handlers

    def _run_handler(self, run: _HandlerRun, *, undoable: bool) -> bool:
        """Run a handler, and set the results of its calls; return False for a locked row."""
        first = run.calls[0].call
        self._started.update(key_of(one.call) for one in run.calls)
        results: Sequence[bytes | PendingType | Exception]
        try:
            results = self._transaction.run(
                lambda c: self._call(run, c), subject_of(first), undoable=undoable
            )
        except Exception as error:
            error_class = self._classify_error(error)
            lock_failed = error_class is not ErrorClass.NONE and is_lock_wait(error)
            if run.batch_handler is not None and not lock_failed:
                message = (
                    "the batch handler of %s %s failed for %d calls; they run individually: %s"
                )
                name = type(error).__name__
                logger.warning(message, first.action, first.operation, len(run.calls), name)
            if error_class is ErrorClass.RETRYABLE or not self._transaction.undo():
                raise
            if lock_failed:
                return False
            if run.batch_handler is not None or error_class is ErrorClass.UNAVAILABLE:
                self._return(run, RUN_INDIVIDUALLY)
                return True
            results = [error]
        for one, result in zip(run.calls, results, strict=True):
            inserted = key_of(one.call) in self._inserted
            self._apply(one.call, rules.outcome_of_handler(one.call, result, is_done=inserted))
        return True

    def _call(self, run: _HandlerRun, handle: Any) -> Sequence[bytes | PendingType | Exception]:
        calls = [
            one._replace(try_result=row.result)
            if (row := self._found.get(key_of(one.call))) and row.result
            else one
            for one in run.calls
        ]
        if run.batch_handler is not None:
            return run.batch_handler(calls, handle)
        return [calls[0].handler(handle, calls[0].try_result)]

    # ------------------------------------------------------------ results

    def _return(self, run: _HandlerRun, rerun: Rerun) -> None:
        """Leave the calls of a handler unanswered."""
        for one in run.calls:
            self._roll_back(one.call, rerun)

    def _apply(self, call: FenceRequest, outcome: CallOutcome) -> None:
        """Set a call's result, and collect the change of its row."""
        if outcome.rolled_back:
            self._roll_back(call, outcome.answer)
            return
        key = key_of(call)
        self._results[key] = outcome.answer
        if outcome.update is None:
            return
        status, result, reason = outcome.update
        before = self._found.get(key)
        if before is not None:
            result, reason = result or before.result, reason or before.reason
        row = rules.new_row(call, self._now())
        self._updated.append(row._replace(status=str(status), result=result, reason=reason))

    def _roll_back(self, call: FenceRequest, result: CallResult) -> None:
        """Set a call's result, and restore the row to its state before the call."""
        key = key_of(call)
        if key in self._inserted:
            self._removed.append(key)
        self._results[key] = result


def _handler_runs(calls: Iterable[BatchCall]) -> list[_HandlerRun]:
    """Group the calls of each batch handler at the position of its first call."""
    runs: list[_HandlerRun] = []
    batches: dict[BatchHandler, _HandlerRun] = {}
    for one in calls:
        handler = one.run_batch
        if handler is not None and handler in batches:
            batches[handler].calls.append(one)
            continue
        runs.append(_HandlerRun(handler, [one]))
        if handler is not None:
            batches[handler] = runs[-1]
    return runs


def _split_by_branch(calls: Sequence[BatchCall]) -> list[list[int]]:
    """Split the positions of calls into batches in which each branch occurs once.

    The calls of one branch keep their order.
    """
    batches: list[list[int]] = []
    calls_seen: dict[Key, int] = {}
    for position, one in enumerate(calls):
        key = key_of(one.call)
        number = calls_seen.get(key, 0)
        calls_seen[key] = number + 1
        if number == len(batches):
            batches.append([])
        batches[number].append(position)
    return batches
