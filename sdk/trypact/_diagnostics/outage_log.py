"""Warnings about an unavailable server, which every retry would otherwise repeat."""

import logging
import math
import threading
import time
from collections.abc import Callable

INTERVAL_S = 60.0
# For causes with varying parts, such as an xid.
CAUSES_MAX = 5


class OutageLog:
    """Logs each cause once a minute. Any thread may use it.

    Args:
        logger: receives the warnings.
        clock: returns seconds.
    """

    def __init__(self, logger: logging.Logger, clock: Callable[[], float] = time.monotonic) -> None:
        self._logger = logger
        self._clock = clock
        self._lock = threading.Lock()
        self._causes: set[str] = set()
        self._started_at = -math.inf

    def warn(self, subject: str, cause: str) -> None:
        """Log "subject: cause", unless the cause has been logged in the current minute."""
        with self._lock:
            if (now := self._clock()) - self._started_at >= INTERVAL_S:
                self._started_at, self._causes = now, set()
            if cause in self._causes or len(self._causes) == CAUSES_MAX:
                return
            self._causes.add(cause)
        self._logger.warning("%s: %s (logged once a minute)", subject, cause)
