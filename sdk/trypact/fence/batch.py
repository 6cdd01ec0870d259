"""Runs the calls of a batch handler in one local transaction, with one statement for each step.

One statement inserts the rows of the whole batch, a second one reads the existing rows, then the
handler runs once, and a third statement writes its results. The rules are those of one call, in
`trypact.fence.rules`. After any error the batch is rolled back, and its calls run individually.
"""

import logging
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from typing import Protocol

from trypact._database.errors import driver_message, error_code, is_lock_wait
from trypact.call import FenceRequest
from trypact.errors import FenceUnavailable, Refuse
from trypact.fence import rules
from trypact.fence.local import LocalFence, LocalTransaction, RowStore, subject_of
from trypact.fence.protocols import RUN_INDIVIDUALLY, BatchCall, BatchHandler, CallResult
from trypact.fence.rules import CallOutcome, FenceRow, Key, Row, key_of

logger = logging.getLogger("trypact.fence")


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


class BatchRowStore(RowStore, Protocol):
    """A database whose local transactions many calls can share."""

    def begin_batch(self, timeout_ms: int) -> AbstractContextManager[BatchTransaction]:
        """Begin a local transaction with short waits. Leaving it without a commit rolls back."""
        ...


def run_batch(
    fence: LocalFence, store: BatchRowStore, calls: Sequence[BatchCall], handler: BatchHandler
) -> list[CallResult]:
    """Answer calls as `BatchFence.run_many` describes."""
    if len({key_of(one.call) for one in calls}) < len(calls):
        # Both calls of a branch would regard its inserted row as their own.
        return [RUN_INDIVIDUALLY] * len(calls)
    if len(calls) == 1:
        # One call alone needs fewer statements than a batch of one.
        try:
            return [fence.run(calls[0].call, calls[0].handler)]
        except Exception as error:
            return [error]
    timeout_ms, stack = max(one.call.timeout_ms for one in calls), ExitStack()
    try:
        transaction = fence.run_with_retries(
            lambda: stack.enter_context(store.begin_batch(timeout_ms))
        )
    except FenceUnavailable as error:
        return [FenceUnavailable(str(error)) for _ in calls]
    try:
        with stack:
            results = _Batch(transaction, fence.now).run(calls, handler)
            transaction.commit()
    except Exception as error:
        _report_failure(calls, error)
        return [RUN_INDIVIDUALLY] * len(calls)
    return results


def _report_failure(calls: Sequence[BatchCall], error: Exception) -> None:
    first = calls[0].call
    if is_lock_wait(error):
        first.report_lock_wait(of_batch=True)
    else:
        message = "the batch handler of %s %s failed for %d calls; they run individually: %s"
        logger.warning(message, first.action, first.operation, len(calls), type(error).__name__)
    logger.info("a batch of %d calls failed: %s", len(calls), driver_message(error))


def _follows_database_error(result: object) -> bool:
    """Whether a handler has refused a call for an error that the batch may have caused."""
    cause = result.__context__ if isinstance(result, Refuse) else None
    return isinstance(cause, Exception) and bool(error_code(cause))


class _Batch:
    """One local transaction for calls of different branches.

    Args:
        transaction: the open local transaction.
        now: returns microseconds since 1970-01-01T00:00Z.
    """

    def __init__(self, transaction: BatchTransaction, now: Callable[[], int]) -> None:
        self._transaction = transaction
        self._now = now
        self._inserted: set[Key] = set()
        self._found: dict[Key, Row] = {}
        self._results: dict[Key, CallResult] = {}

    def run(self, calls: Sequence[BatchCall], handler: BatchHandler) -> list[CallResult]:
        """Run the calls; return a result for each, valid once the caller has committed.

        Raises the error of the handler or of the database.
        """
        if new := self._claim(calls):
            results = self._transaction.run(partial(handler, new), subject_of(new[0].call))
            outcomes = []
            for one, result in zip(new, results, strict=True):
                is_done = key_of(one.call) in self._inserted
                if not _follows_database_error(result):
                    outcome = rules.outcome_of_handler(one.call, result, is_done=is_done)
                    outcomes.append((one.call, outcome))
                elif is_done:
                    self._transaction.remove(key_of(one.call))
            self._apply(outcomes)
        return [self._results.get(key_of(one.call), RUN_INDIVIDUALLY) for one in calls]

    def _claim(self, calls: Sequence[BatchCall]) -> list[BatchCall]:
        """Lock the rows, answer duplicates and late calls, and return the calls for the handler.

        The rows of the answered calls are final before the handler runs, so that they are correct
        even if the handler commits through its driver.
        """
        self._insert_or_read([one.call for one in calls])
        # The clock is read after the statements, because they may have waited for locks.
        now = self._now()
        new, answered = [], []
        for one in calls:
            key = key_of(one.call)
            row = self._found.get(key)
            outcome = rules.resolve(one.call, row, inserted=key in self._inserted, now_us=now)
            if outcome is None:
                new.append(one._replace(try_result=row.result) if row else one)
            else:
                answered.append((one.call, outcome))
        self._apply(answered)
        return new

    def _insert_or_read(self, calls: Sequence[FenceRequest]) -> None:
        now = self._now()
        new = [rules.new_row(call, now) for call in calls if not rules.needs_row(call)]
        if new:
            self._inserted = self._transaction.insert_many(sorted(new))
        others = [key for call in calls if (key := key_of(call)) not in self._inserted]
        if others:
            self._found = self._transaction.read_many(sorted(others))

    def _apply(self, outcomes: Sequence[tuple[FenceRequest, CallOutcome]]) -> None:
        """Set the results of calls, and write their rows. A rolled back call leaves no new row."""
        updated = []
        for call, outcome in outcomes:
            key = key_of(call)
            self._results[key] = outcome.answer
            if outcome.rolled_back:
                if key in self._inserted:
                    self._transaction.remove(key)
            elif outcome.update is not None:
                status, result, reason = outcome.update
                if before := self._found.get(key):
                    result, reason = result or before.result, reason or before.reason
                updated.append(rules.updated_row(call, (status, result, reason), self._now()))
        if updated:
            self._transaction.write_many(sorted(updated))
