"""The loop in which a local transaction runs again after its rollback.

    cause                    runs          pause                  after the last run
    -----------------------  ------------  ---------------------  ------------------
    the database aborts it,  ATTEMPTS_MAX  random, and longer     FenceUnavailable
    as in a deadlock         in a row      after each abort
    its handler has written  RUNS_MAX      none, because the      StaleRows
    a stale row                            next run locks the row

Any other error ends the loop. An outage does so too, because the commit may have succeeded, and the
coordinator's next call finds that out. The MongoDB fence adds its write conflicts as a third cause.
"""

import logging
import random
import time
from collections.abc import Callable

from trypact._database.errors import ErrorClass, driver_message, is_lock_wait
from trypact._database.stale_rows import StaleRows
from trypact.errors import FenceUnavailable
lazy from trypact._concurrency.greenlets import sleep_in_greenlet

logger = logging.getLogger("trypact.fence")

# Consecutive attempts at a local transaction that the database aborts because of a concurrent one.
ATTEMPTS_MAX = 5
RETRY_SPREAD_S = 0.02
# After this many runs with a stale row, the call is postponed.
RUNS_MAX = 5


class Retries:
    """The attempts at one local transaction.

    Args:
        classify_error: recognises the errors of the database. By default, they are all raised as
            they are, and only a stale row causes another attempt.
        is_async: whether the attempts run in a greenlet, so that a pause must not block its thread.
        on_lock_wait: called when a wait for a lock has failed.
        may_retry: returns whether the attempt that has failed may be repeated.
    """

    def __init__(
        self,
        classify_error: Callable[[Exception], ErrorClass] = lambda error: ErrorClass.NONE,
        *,
        is_async: bool = False,
        on_lock_wait: Callable[[], None] = lambda: None,
        may_retry: Callable[[], bool] = lambda: True,
    ) -> None:
        self._classify_error = classify_error
        self._is_async = is_async
        self._on_lock_wait = on_lock_wait
        self._may_retry = may_retry
        self._aborts = 0
        self._stale_runs = 0

    def run[ResultT](self, attempt: Callable[[], ResultT]) -> ResultT:
        """Return the result of the first attempt that succeeds.

        Raises FenceUnavailable, StaleRows, and the other errors of `attempt`.
        """
        while True:
            # The next attempt begins outside of the `except` block. Otherwise this error would be
            # the `__context__` of its refusal, which would then seem to follow a database error.
            try:
                return attempt()
            except Exception as error:
                if (pause_s := self._pause_after(error)) is None:
                    raise
            if pause_s:
                sleep(pause_s, is_async=self._is_async)

    def _pause_after(self, error: Exception) -> float | None:
        """Count an error, and return the seconds until the next attempt; None to raise the error.

        Raises FenceUnavailable in place of an error of the database.
        """
        if isinstance(error, StaleRows):
            self._stale_runs += 1
            self._aborts = 0
            return 0 if self._stale_runs < RUNS_MAX and self._may_retry() else None
        error_class = self._classify_error(error)
        if error_class is ErrorClass.NONE:
            return None
        if is_lock_wait(error):
            self._on_lock_wait()
        self._aborts += 1
        is_last = self._aborts == ATTEMPTS_MAX or not self._may_retry()
        if error_class is ErrorClass.UNAVAILABLE or is_last:
            raise FenceUnavailable(driver_message(error)) from error
        logger.debug("retrying a local transaction: %s", driver_message(error))
        # Random, so that the two transactions do not collide again.
        return random.random() * RETRY_SPREAD_S * self._aborts  # noqa: S311


def sleep(seconds: float, *, is_async: bool) -> None:
    """Pause the calling thread, or with `is_async` only the calling greenlet."""
    if is_async:
        sleep_in_greenlet(seconds)
    else:
        time.sleep(seconds)  # noqa: TID251
