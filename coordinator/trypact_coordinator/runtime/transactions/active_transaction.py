"""The runtime state of one transaction in memory."""

import asyncio
from collections import deque
from collections.abc import Callable

from trypact_coordinator.core.errors import CoordinatorError
from trypact_coordinator.core.events import Event
from trypact_coordinator.core.transaction import Transaction
from trypact_coordinator.logs import Logger

log = Logger(__name__)

Condition = Callable[[Transaction], bool]
# Called with the transaction when its condition holds, or with the error if it never will.
Watcher = Callable[[Transaction | CoordinatorError], None]
# The result of the request that caused an event; None for answers and timers.
Reply = asyncio.Future[Transaction] | None


class ActiveTransaction:
    """A transaction in memory, with its pending events and watchers."""

    __slots__ = (
        "content_bytes",
        "idle_timer",
        "inbox",
        "last_recorded",
        "tx",
        "wake_at",
        "watchers",
        "writing",
        "xid",
    )

    def __init__(self, xid: str) -> None:
        self.xid = xid
        # None until the first record is durable, and while the transaction is reloaded.
        self.tx: Transaction | None = None
        # Its part of `Load.active_bytes`.
        self.content_bytes = 0
        # Whether a record is being written; events wait in the inbox.
        self.writing = False
        self.inbox: deque[tuple[Event, Reply]] = deque()
        self.watchers: list[tuple[Condition, Watcher]] = []
        # The state in the journal.
        self.last_recorded: Transaction | None = None
        # The time of the next timer.
        self.wake_at: int | None = None
        self.idle_timer: asyncio.TimerHandle | None = None

    def watch(self, condition: Condition, callback: Watcher) -> None:
        """Call `callback` once when a condition holds, possibly before this returns."""
        if self.tx is not None and condition(self.tx):
            callback(self.tx)
        else:
            self.watchers.append((condition, callback))

    def unwatch(self, callback: Watcher) -> None:
        """Remove a callback."""
        self.watchers = [watcher for watcher in self.watchers if watcher[1] != callback]

    def notify(self, tx: Transaction) -> None:
        """Call and remove the watchers whose condition holds."""
        watchers, self.watchers = self.watchers, []
        for watcher in watchers:
            condition, callback = watcher
            if condition(tx):
                self._invoke_watcher(callback, tx)
            else:
                self.watchers.append(watcher)

    def notify_error(self, error: CoordinatorError) -> None:
        """Fail all requests in the inbox and all watchers."""
        inbox, watchers = list(self.inbox), self.watchers
        self.inbox.clear()
        self.watchers = []
        for _, reply in inbox:
            if reply is not None:
                resolve(reply, error)
        for _, callback in watchers:
            self._invoke_watcher(callback, error)

    def _invoke_watcher(self, callback: Watcher, result: Transaction | CoordinatorError) -> None:
        try:
            callback(result)
        except Exception as error:  # a bug in one watcher must not affect the others
            log.critical("watcher failed", xid=self.xid, exc_info=error)


def resolve(future: asyncio.Future[Transaction], result: Transaction | CoordinatorError) -> None:
    """Set the result or the exception of a future, unless it is done or cancelled."""
    if future.done():
        return
    if isinstance(result, CoordinatorError):
        future.set_exception(result)
    else:
        future.set_result(result)
