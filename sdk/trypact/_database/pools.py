"""Observes the pool of a fence, from which the application may take connections too."""

from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from psycopg_pool import ConnectionPool


class ObservedPool:
    """A pool of connections. This base class stands for one without a limit."""

    # How the application returns a connection, for error messages.
    release = "return the connection to its pool"

    def is_held_by_caller(self) -> bool:
        """Whether the calling code is known to hold one of a limited number of connections."""
        return False

    def is_exhausted(self) -> bool:
        """Whether a request for a connection would wait until another one is returned."""
        return False

    def progress(self) -> int:
        """Return a number that changes when the exhausted pool passes a connection on."""
        return 0


class PsycopgPool(ObservedPool):
    """A pool of `psycopg_pool`, which does not reveal the holders of its connections.

    Args:
        find: returns the pool; None if there is none, or if it is not known yet.
    """

    def __init__(self, find: Callable[[], "ConnectionPool | None"]) -> None:
        self._find = find

    def is_exhausted(self) -> bool:
        """Whether a request for a connection would wait until another one is returned."""
        pool = self._find()
        if pool is None or pool.closed:
            return False
        statistics = pool.get_stats()
        return not statistics["pool_available"] and statistics["pool_size"] >= pool.max_size

    def progress(self) -> int:
        """Return the time of all finished waits for a connection."""
        pool = self._find()
        return 0 if pool is None else pool.get_stats().get("requests_wait_ms", 0)
