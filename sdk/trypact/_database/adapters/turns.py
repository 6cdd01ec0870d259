"""Runs the handlers of several calls one after another in one local transaction.

Each handler is written for a transaction of its own, so its turn separates it from the others:

* Its writes are behind a savepoint, and its constraints are checked before its turn ends.
* It has its own context variables and its own application context of Flask.
* Its commit hooks run in that context, only if its writes are committed, and even if the hooks of
  another handler fail.

A savepoint does not separate the settings of a transaction. A statement that may change one is
therefore rejected before it runs, and its call runs again alone.
"""

import asyncio
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from contextvars import Context, copy_context
from functools import partial
from typing import Any, NamedTuple, TypeVar

from sqlalchemy.util import await_only, greenlet_spawn

from trypact._database.adapters.guard import Hook, SqlConnection, SqlTransaction, run_hooks
from trypact._database.adapters.sql_text import find_lasting_effect, reads_clock, words_of
from trypact._database.time_limits import TOO_SLOW, TURN_MAX_MS

ResultT = TypeVar("ResultT")

_SAVEPOINT = "SAVEPOINT trypact_turn"


class TransactionScope(NamedTuple):
    """The objects of a database whose effect depends on the start or the end of a transaction."""

    # The constraint triggers that run at the commit, with their schemas, as SQL.
    deferred_triggers: Sequence[str] = ()
    # In lower case: the functions that change a setting or read the transaction's id, and the
    # tables whose triggers call them.
    lasting_names: frozenset[str] = frozenset()

    @classmethod
    def read(cls, connection: SqlConnection) -> "TransactionScope":
        """Read them from the catalog. Raises the library's errors."""
        backend = connection.backend
        if not backend.find_deferred_triggers:
            return cls()
        triggers = connection.send(backend.find_deferred_triggers).rows
        names = connection.send(backend.find_lasting_names).rows
        return cls([name for (name,) in triggers], frozenset(name for (name,) in names))


class ConnectionChanged(Exception):
    """A handler has changed the library's connection, so that no further handler may use it."""


class Turns:
    """The turns of one open transaction. After each `run`, the caller calls `keep` or `undo`.

    Attributes:
        obstacle: why the last handler cannot share a transaction; "" if it can.
    """

    def __init__(self, transaction: SqlTransaction, scope: TransactionScope) -> None:
        self._transaction = transaction
        self._scope = scope
        self._connection_state = transaction.connection_state()
        self._check_constraints = transaction.backend.check_constraints(scope.deferred_triggers)
        self._turn = _Turn(is_async=False)
        self._reads_clock = False
        self.obstacle = ""
        transaction.before_statement = self._check_statement
        transaction.backend.limit_statements(TURN_MAX_MS, transaction.defer)
        transaction.send_script([*self._check_constraints, _SAVEPOINT])

    def run(self, handler: Callable[[Any], ResultT], subject: str) -> ResultT:
        """Run the next handler. Raises the errors of `SqlTransaction.run`."""
        transaction = self._transaction
        self._turn = turn = _Turn(is_async=transaction.dialect.is_async)
        self._reads_clock = False
        self.obstacle = ""
        try:
            with transaction.collecting_hooks(turn.hooks):
                return turn.run(partial(transaction.run, handler, subject, has_savepoint=True))
        finally:
            transaction.after_transaction(turn.finish)

    @property
    def is_slow(self) -> bool:
        """Whether the last turn has lasted longer than a turn may."""
        return time.monotonic() - self._turn.started_at > TURN_MAX_MS / 1_000

    def is_independent(self, *, has_succeeded: bool) -> bool:
        """Whether the last handler would have given the same answer in a transaction of its own.

        The shared transaction may have caused an error that the handler has caught, because it
        checks constraints earlier. Its calls also share `now()`, so a statement may have found a
        row with the same time, and changed nothing.
        """
        transaction = self._transaction
        if transaction.has_violation or transaction.has_failed_statement:
            return False
        return has_succeeded or not self._reads_clock

    def keep(self) -> None:
        """Keep the last handler's writes. Raises the library's error, after which `undo` is due."""
        deferred = self._check_constraints if self._scope.deferred_triggers else []
        self._transaction.send_script([*deferred, f"RELEASE {_SAVEPOINT}", _SAVEPOINT])
        self._turn.is_kept = True

    def undo(self) -> None:
        """Roll back the last handler's writes. Raises the library's error."""
        self._transaction.roll_back_to(_SAVEPOINT)

    def require_same_connection(self) -> None:
        """Raise ConnectionChanged if a handler has left options or listeners on the connection."""
        if self._transaction.connection_state() != self._connection_state:
            self.obstacle = "changes the options or the listeners of its connection"
            raise ConnectionChanged(self.obstacle)

    def _check_statement(self, text: str) -> None:
        self._reads_clock = self._reads_clock or reads_clock(text)
        if word := find_lasting_effect(text):
            self.obstacle = f"uses {word}, whose effect may last until the end of the transaction"
        elif names := self._scope.lasting_names & words_of(text):
            self.obstacle = (
                f"uses {min(names)}, which changes a setting or reads the id of the transaction"
            )
        elif self.is_slow:
            self.obstacle = TOO_SLOW
        if self.obstacle:
            self._transaction.reject(f"{self.obstacle}, so its call runs again alone")


class _Turn:
    """The context of one handler, which lasts until its commit hooks have run."""

    def __init__(self, *, is_async: bool) -> None:
        self.hooks: list[Hook] = []
        self.is_kept = False
        self.started_at = time.monotonic()
        self._is_async = is_async
        self._context = copy_context()
        self._application: ExitStack | None = None

    def run(self, handler: Callable[[], ResultT]) -> ResultT:
        flask = sys.modules.get("flask")
        if flask is not None and flask.has_app_context():
            # The calls would otherwise share `flask.g`.
            self._application = ExitStack()
            self._context.run(self._application.enter_context, flask.current_app.app_context())
        return _run_in(self._context, handler, is_async=self._is_async)

    def finish(self, committed: bool) -> None:
        if self.hooks:
            hooks = partial(run_hooks, self.hooks, committed=committed and self.is_kept)
            _run_in(self._context, hooks, is_async=self._is_async)
        if self._application is not None:
            self._context.run(self._application.close)


def _run_in(context: Context, function: Callable[[], ResultT], *, is_async: bool) -> ResultT:
    """Call a blocking function in a context. A greenlet awaits in the context of its task."""
    if not is_async:
        return context.run(function)
    return await_only(asyncio.create_task(greenlet_spawn(function), context=context))
