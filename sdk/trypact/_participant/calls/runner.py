"""Finds the database and the handler of calls, and passes the calls to the handler's form."""

import math
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, cast

from trypact._call import IncomingCall
from trypact._enums import Operation
from trypact._participant.calls.databases import (
    ID_AGE_MAX_S,
    DatabaseChosen,
    Databases,
    without_database,
)
from trypact._participant.calls.forms import BatchKey, Forms
from trypact._participant.handlers.actions import Actions, HandlerNotFound
from trypact._participant.handlers.bound import BoundHandler
from trypact._participant.handlers.running import RunningHandlers
from trypact.errors import Refuse
from trypact.fence._rules import CallResult
from trypact.instrumentation import HandlerObserver

if TYPE_CHECKING:
    from trypact.fence._sql.fence import SqlFence


class Runner:
    """Answers the calls of one participant. For the arguments, see `Participant`."""

    def __init__(
        self,
        actions: Actions,
        databases: Databases,
        workers: int,
        batch_size: int,
        batch_delay: float,
        observer: HandlerObserver | None,
    ) -> None:
        self.actions = actions
        self.databases = databases
        self.workers = workers
        self.batch_size = batch_size
        self.batch_delay = batch_delay
        self.is_async = databases.first.is_async
        self.running = RunningHandlers(observer)
        self.forms = Forms(actions, self.running)
        # For each busy worker: its database, and when its call times out.
        self._busy: dict[object, tuple[str, float]] = {}

    def batch_key(self, call: IncomingCall) -> BatchKey | None:
        """Return a value that is equal for calls that may share a local transaction; else None."""
        try:
            handler = self.actions.handler_of(call)
        except HandlerNotFound:
            return None
        fence = self.databases.fences.get(call.database)
        if fence is None or type(fence) is not type(self.databases.first):
            return None
        key = self.forms.of(handler).batch_key(call, fence, self.batch_size)
        # These calls fail or have further checks, which concern no other call.
        if key is None or call.rehearsal or call.slow_commit or call.is_replay:
            return None
        return key if self.databases.is_identified(call.database, call.fence_id) else None

    def run(self, calls: Sequence[IncomingCall], *, is_batch: bool = False) -> list[CallResult]:
        """Answer one call, or a batch of calls with one database and one `batch_key`.

        It blocks, and needs a greenlet if the fence is async. Raises HandlerNotFound,
        DatabaseChosen, OtherFence, and the errors of `Fence.run`.
        """
        worker = object()
        timeout_s = calls[0].timeout_ms / 1000 or math.inf
        self._busy[worker] = calls[0].database, time.monotonic() + timeout_s
        try:
            return self._run(calls, is_batch)
        finally:
            del self._busy[worker]

    def is_blocked(self, database: str) -> bool:
        """Whether calls to a database occupy all workers, although their timeouts have passed."""
        # Copied in one step, since other threads change the dictionary.
        busy = self._busy.copy().values()
        now = time.monotonic()
        return sum(name == database and at < now for name, at in busy) >= self.workers

    def _run(self, calls: Sequence[IncomingCall], is_batch: bool) -> list[CallResult]:
        first = calls[0]
        handlers = list(map(self.actions.handler_of, calls))
        if self.databases.are_named and not first.database:
            return [self._choose_database(first)]
        age_max_s = 0 if first.is_replay else ID_AGE_MAX_S
        fence = self.databases.identified(first.database, first.fence_id, age_max_s)
        calls = list(map(BoundHandler.with_no_cancel, handlers, calls))
        form = self.forms.of(handlers[0])
        return form.run_batch(calls, fence) if is_batch else form.run_alone(calls[0], fence)

    def check_database(self) -> None:
        """Compare the handlers with the only database; tenants are compared at their first call.

        It blocks as `run` does. Raises UnfitTable and FenceUnavailable.
        """
        if self.databases.are_named:
            return
        for action in self.actions.sql.values():
            action.check_database("", cast("SqlFence[object]", self.databases.first).read)

    def _choose_database(self, call: IncomingCall) -> CallResult:
        """Raise DatabaseChosen, or return the answer to a call that belongs in no database."""
        # The Cancel of a step without a compensation has no request type.
        handlers = self.actions.handlers_of(call)
        handler = handlers.get(Operation.TRY) or handlers[Operation.DELIVER]
        try:
            argument = handler.argument(call)
            if call.action == self.actions.local_commit:
                # The journal lacks this name only for an open order that release 0.5 has left.
                raise DatabaseChosen(str(argument.request))
            raise self.databases.choose(argument)
        except Refuse as refusal:
            return without_database(call, refusal)
