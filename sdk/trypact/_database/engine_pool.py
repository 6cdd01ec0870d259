"""Observes the pool of a SQLAlchemy engine, and records the holder of each connection."""

import weakref

from sqlalchemy import Dialect, Engine, QueuePool, event
from sqlalchemy.pool import ConnectionPoolEntry

from trypact._database.pools import ObservedPool
from trypact._private_names import private_attribute
from trypact._web_request import current_task_or_thread


class _Checkouts:
    """The connections that are in use. Its listeners also apply after `engine.dispose()`."""

    def __init__(self, engine: Engine) -> None:
        self.total = 0
        # Weak, because a task can refer to a session that only the garbage collector closes.
        self.holders: dict[int, weakref.ref[object]] = {}
        event.listen(engine, "checkout", self._on_checkout)
        event.listen(engine, "checkin", self._on_return)
        event.listen(engine, "detach", self._on_return)

    def _on_checkout(self, connection: object, record: ConnectionPoolEntry, proxy: object) -> None:
        self.total += 1
        self.holders[id(record)] = weakref.ref(current_task_or_thread())

    def _on_return(self, connection: object, record: ConnectionPoolEntry) -> None:
        self.holders.pop(id(record), None)


# Engines with other execution options share the dialect and the pool.
_checkouts: weakref.WeakKeyDictionary[Dialect, _Checkouts] = weakref.WeakKeyDictionary()


class EnginePool(ObservedPool):
    """The current pool of an engine."""

    release = "end the transaction of the session with commit() or close()"

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        if engine.dialect not in _checkouts:
            _checkouts[engine.dialect] = _Checkouts(engine)
        self._checkouts = _checkouts[engine.dialect]

    def is_held_by_caller(self) -> bool:
        """Whether the calling task or thread holds one of a limited number of connections."""
        caller = current_task_or_thread()
        # Copied in one step, since other threads change the dictionary.
        holders = self._checkouts.holders.copy().values()
        return any(holder() is caller for holder in holders) and self._remaining() is not None

    def is_exhausted(self) -> bool:
        """Whether a request for a connection would wait until another one is returned."""
        remaining = self._remaining()
        return remaining is not None and remaining <= 0

    def progress(self) -> int:
        """Return the number of all checkouts."""
        return self._checkouts.total

    def _remaining(self) -> int | None:
        """Return the number of connections that the pool can still provide; None if unlimited."""
        pool = self._engine.pool
        if not isinstance(pool, QueuePool):
            return None
        overflow: int | None = private_attribute(
            pool, "_max_overflow", "requests can take the connections that their own handlers need"
        )
        if overflow is None or overflow < 0:
            return None
        return pool.size() + overflow - pool.checkedout()
