"""Runs the handlers of several calls one after another in one local transaction.

Each handler is written for a transaction of its own, so its turn separates it from the others. Its
writes are behind a savepoint, its constraints are checked before its turn ends, and it has its own
context variables and its own application context of Flask.

Some things cannot be separated, such as the settings of the transaction and its commit. A handler
that uses one of them has an *obstacle*: its writes are undone, and its call runs again alone.
"""

import asyncio
import math
import sys
import time
from collections.abc import Callable, Sequence
from contextvars import copy_context
from functools import partial
from typing import Any, NamedTuple, NoReturn, TypeVar

from sqlalchemy.util import await_only, greenlet_spawn

from trypact._database.adapters.guard import SqlConnection, SqlTransaction
from trypact._database.adapters.sql_text import may_write, reads_clock
from trypact._database.time_limits import TOO_SLOW, TURN_MAX_MS
from trypact.errors import ParticipantError
from trypact.fence._sql.shared_commit.patterns import find_lasting_effect, sorted_by, words_of

ResultT = TypeVar("ResultT")

# The catalog is read again after this time, because a migration may have added a trigger.
SCOPE_AGE_MAX_S = 10.0

_SAVEPOINT = "trypact_turn"
_SET = f"SAVEPOINT {_SAVEPOINT}"


class TransactionScope(NamedTuple):
    """The objects of a database whose effect depends on the start or the end of a transaction."""

    # The constraint triggers that run at the commit, with their schemas, as SQL.
    deferred_triggers: Sequence[str] = ()
    # The functions whose effect lasts until the end of the transaction, such as a setting, and the
    # tables whose triggers or defaults call them. These and the following names are in lower case.
    lasting_names: frozenset[str] = frozenset()
    # The columns that hold a time, and those of them whose default is the transaction's time.
    time_columns: frozenset[str] = frozenset()
    clock_columns: frozenset[str] = frozenset()

    @classmethod
    def read(cls, connection: SqlConnection) -> "TransactionScope":
        """Read them from the catalog. Raises the library's errors."""
        backend = connection.backend
        if not backend.find_deferred_triggers:
            return cls()
        triggers = connection.send(backend.find_deferred_triggers).rows
        names = connection.send(backend.find_lasting_names).rows
        columns = connection.send(backend.find_time_columns).rows
        return cls(
            [name for (name,) in triggers],
            frozenset(name for (name,) in names),
            frozenset(name for name, _ in columns),
            frozenset(name for name, has_clock in columns if has_clock),
        )


class ScopeCache:
    """The `TransactionScope` of one database."""

    def __init__(self) -> None:
        self._scope = TransactionScope()
        self._read_at = -math.inf

    def get(self, connection: SqlConnection) -> TransactionScope:
        """Return the scope, and read it first if it is too old. Raises the library's errors."""
        if time.monotonic() - self._read_at >= SCOPE_AGE_MAX_S:
            self._scope = TransactionScope.read(connection)
            self._read_at = time.monotonic()
        return self._scope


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
        self._turn = _Turn()
        # The columns in which several calls may have stored the same time.
        self._tied_columns = scope.clock_columns
        self.obstacle = ""
        transaction.before_statement = self._check_statement
        transaction.before_other_statement = self._reject_other_statement
        transaction.backend.limit_statements(TURN_MAX_MS, transaction.defer)
        transaction.send_script([*self._check_constraints, _SET])

    def run(self, handler: Callable[[Any], ResultT], subject: str) -> ResultT:
        """Run the next handler. Raises the errors of `SqlTransaction.run`."""
        transaction = self._transaction
        self._turn = turn = _Turn()
        self.obstacle = ""
        run = partial(transaction.run, handler, subject, _SAVEPOINT)
        try:
            return turn.run(run, is_async=transaction.dialect.is_async)
        finally:
            transaction.after_transaction(turn.finish)
            # A hook may be slow, or read state that the next handler would replace, such as a
            # tenant in a thread-local variable. Libraries also clear their state in such hooks.
            if transaction.has_user_hooks:
                self.obstacle = "has a commit hook, such as on_commit or an after_commit listener"

    @property
    def is_slow(self) -> bool:
        """Whether the last turn has lasted longer than a turn may."""
        return time.monotonic() - self._turn.started_at > TURN_MAX_MS / 1_000

    def is_independent(self, *, has_succeeded: bool) -> bool:
        """Whether the last handler would have given the same answer in a transaction of its own.

        The shared transaction may have caused an error that the handler has caught, because it
        checks constraints earlier and limits the time of statements. Its calls also share `now()`,
        so a statement may have found a row with the same time, and changed nothing.
        """
        transaction = self._transaction
        if self.obstacle or transaction.has_violation or transaction.has_failed_statement:
            return False
        return has_succeeded or not self._turn.reads_clock

    def keep(self) -> None:
        """Keep the last handler's writes. Raises the library's error, after which `undo` is due."""
        deferred = self._check_constraints if self._scope.deferred_triggers else []
        self._transaction.send_script([*deferred, f"RELEASE {_SET}", _SET])

    def undo(self) -> None:
        """Roll back the last handler's writes. Raises the library's error."""
        self._transaction.undo_handler(_SAVEPOINT)

    def require_same_connection(self) -> None:
        """Raise ConnectionChanged if a handler has left options or listeners on the connection."""
        if self._transaction.connection_state() != self._connection_state:
            self.obstacle = "changes the options or the listeners of its connection"
            raise ConnectionChanged(self.obstacle)

    def _check_statement(self, text: str) -> None:
        if reads_clock(text):
            self._turn.reads_clock = True
            if may_write(text, is_mysql=self._transaction.is_mysql):
                self._tied_columns = self._scope.time_columns
        if names := find_lasting_effect(text) or self._scope.lasting_names & words_of(text):
            self._reject(
                f"uses {min(names)}, whose effect may last until the end of the transaction"
            )
        if columns := self._tied_columns & sorted_by(text):
            self._reject(f"sorts by {min(columns)}, and the calls of a batch have the same now()")
        if self.is_slow:
            self._reject(TOO_SLOW)

    def _reject_other_statement(self) -> NoReturn:
        self._reject("uses another connection, which does not see the writes of the earlier calls")

    def _reject(self, obstacle: str) -> NoReturn:
        self.obstacle = obstacle
        self._transaction.reject(f"{obstacle}, so its call runs again alone")


class _Turn:
    """The context of one handler."""

    def __init__(self) -> None:
        self.started_at = time.monotonic()
        self.reads_clock = False
        self._context = copy_context()
        self._application: Any = None

    def run(self, handler: Callable[[], ResultT], *, is_async: bool) -> ResultT:
        flask = sys.modules.get("flask")
        if flask is not None and flask.has_app_context():
            # The calls would otherwise share `flask.g`.
            self._application = flask.current_app.app_context()
            vars(self._application.g).update(vars(flask.g))
            self._context.run(self._application.push)
        if not is_async:
            return self._context.run(handler)
        # A greenlet awaits in the context of its task.
        return await_only(asyncio.create_task(greenlet_spawn(handler), context=self._context))

    def finish(self, committed: bool) -> None:
        """Run Flask's teardown functions, with an error unless the writes are committed."""
        if self._application is not None:
            error = None if committed else ParticipantError("the handler's writes were rolled back")
            self._context.run(self._application.pop, error)
