"""Joins the application's ORM session to a handler's local transaction.

The session uses the transaction's connection behind a savepoint, which its `commit()` releases.
Only one session joins, because the rollback of one savepoint would also undo what another session
has committed in the meantime.

The scoped session rejects the tasks of a handler that has refused or failed, because their
statements would follow the rollback. A background task cannot be distinguished from them, so it
needs an empty context or its own session. A handler that returns releases its tasks even if its
commit fails, because a later rejection would depend on timing.
"""

import sys
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from copy import copy
from functools import partial
from typing import Any
from weakref import WeakSet

from sqlalchemy import Connection, Engine, event
from sqlalchemy.exc import UnboundExecutionError
from sqlalchemy.ext.asyncio import (
    AsyncConnection,
    AsyncSession,
    async_scoped_session,
    async_sessionmaker,
)
from sqlalchemy.orm import (
    InstanceState,
    Session,
    SessionTransaction,
    object_mapper,
    scoped_session,
    sessionmaker,
)
from sqlalchemy.orm.attributes import instance_state
from sqlalchemy.sql import expression
from sqlalchemy.util import ScopedRegistry

from trypact._concurrency.greenlets import await_only
from trypact._database.errors import savepoint_problem
from trypact._database.guard import SqlTransaction
from trypact._database.running_handler import (
    abandoned_sessions,
    is_users_thread,
    others_allowed,
    release_tasks,
    running_sessions,
)
from trypact._drivers.loaded_types import is_loaded_type
from trypact._drivers.sqlalchemy.asynchronous import as_async, with_checked_awaits
from trypact._drivers.sqlalchemy.covered_engines import CoveredEngines
from trypact._drivers.sqlalchemy.session_events import defer_commit_events
from trypact.errors import ParticipantError

type EitherSession = Session | AsyncSession

_SAVEPOINTS: dict[type, str] = {
    expression.SavepointClause: "SAVEPOINT",
    expression.ReleaseSavepointClause: "RELEASE SAVEPOINT",
    expression.RollbackToSavepointClause: "ROLLBACK TO SAVEPOINT",
}
_NO_ENGINE = (
    "the sessions passed as engine have no default engine yet; use a factory with `bind=engine`, "
    "or Flask's `db.session` inside `with app.app_context()`, for example in the application "
    "factory"
)
_DISCARDED = (
    "discarded writes of its session by a rollback, close(), remove() or the end of an application "
    "context; call commit() first, raise Refuse, or put `with session.begin_nested()` around "
    "writes that may fail or be undone"
)
_ABANDONED = (
    "a task used the session after its handler had refused or failed; start a task that must "
    "outlive the handler with `asyncio.create_task(..., context=contextvars.Context())`, or give "
    "it a session of its own"
)

# The entities that a handler's session has written in a local transaction that did not commit.
# SQLAlchemy still regards them as stored, because the session has only released its savepoint.
_rolled_back: WeakSet[InstanceState[Any]] = WeakSet()


class SessionFactory:
    """The application's sessionmaker or scoped session. Raises ValueError if it has no engine."""

    def __init__(self, source: Any) -> None:
        is_scoped = isinstance(source, scoped_session | async_scoped_session)
        self.create = source.session_factory if is_scoped else source
        if isinstance(self.create, async_sessionmaker):
            self.create = copy(self.create)
            self.create.class_ = with_checked_awaits(self.create.class_)
        elif not is_scoped and not isinstance(source, sessionmaker):
            raise ValueError(
                "engine must be a SQLAlchemy engine, sessionmaker or scoped session, got a "
                f"{type(source).__name__}"
            )
        session = self.create()
        try:
            self.engine = session.get_bind()
        except (UnboundExecutionError, RuntimeError) as error:
            raise ValueError(_NO_ENGINE) from error
        if not isinstance(self.engine, Engine):
            raise ValueError(_NO_ENGINE)
        # Surrounds each local transaction, including its commit hooks.
        self.context: Callable[[], AbstractContextManager[object]] = nullcontext
        if is_loaded_type(session, "flask_sqlalchemy.session", "Session"):
            self.context = partial(_flask_context, sys.modules["flask"].current_app.app_context)
        if is_scoped and not isinstance(source.registry, _Registry):
            source.registry = _Registry(source.registry)
            if isinstance(source, async_scoped_session):
                # Its methods reach the session only when they are awaited.
                unchecked: type = type(source)
                source.__class__ = with_checked_awaits(unchecked)
        self.registry = source.registry if is_scoped else None


def _flask_context(
    new_context: Callable[[], AbstractContextManager[object]],
) -> AbstractContextManager[object]:
    """Return a new application context, unless that would hide the `g` of the caller's request."""
    has_own = is_users_thread.get() and sys.modules["flask"].has_app_context()
    return nullcontext() if has_own else new_context()


class _Registry:
    """The registry of a scoped session, which returns the handler's session inside a handler.

    The application's scope cannot hold that session: it may belong to a request with a session of
    its own, and outside of requests it may be the same for concurrent handlers.

    The tasks of a handler that has refused or failed get no session. They would otherwise finish
    its work in the application's scope, and either commit it or keep its locks forever.
    """

    def __init__(self, original: ScopedRegistry[EitherSession]) -> None:
        self._original = original

    def _joined(self) -> EitherSession | None:
        sessions = _running_sessions()
        if sessions and sessions.factory and sessions.factory.registry is self:
            return sessions.open()
        return None

    def _is_denied(self) -> bool:
        sessions = abandoned_sessions()
        factory = sessions.factory if isinstance(sessions, HandlerSessions) else None
        return factory is not None and factory.registry is self

    def __call__(self) -> EitherSession:
        if self._is_denied():
            raise ParticipantError(_ABANDONED)
        return self._joined() or self._original()

    def has(self) -> bool:
        # Without a session, the `remove()` of a task's cleanup does nothing.
        return not self._is_denied() and bool(self._joined() or self._original.has())

    def clear(self) -> None:
        if not self._is_denied() and not self._joined():
            self._original.clear()

    def scope(self) -> object:
        """Return the application's current scope; None if that fails outside of its requests."""
        with suppress(Exception):
            return getattr(self._original, "scopefunc", threading.get_ident)()
        return None

    def __getattr__(self, name: str) -> object:
        return getattr(self._original, name)


class HandlerSessions:
    """The session of one running handler, and the other sessions that the handler uses.

    Args:
        transaction: the handler's transaction, on a connection of SQLAlchemy.
        engines: those that lead to its database.
        factory: creates the session; None if the fence has only an engine.
    """

    def __init__(
        self, transaction: SqlTransaction, engines: CoveredEngines, factory: SessionFactory | None
    ) -> None:
        self.factory = factory
        self._transaction = transaction
        self._engines = engines
        # The handler's session, and the sync session inside it if it is async.
        self._session: EitherSession | None = None
        self._sync: Session | None = None
        # The reference keeps this object alive. As long as it exists, `AsyncSession.connection`
        # returns it instead of a new connection whose awaits would not be checked.
        self._async_connection: AsyncConnection | None = None
        self._is_committed = False
        # The application's scopes that share the session, such as tasks or application contexts.
        self._scopes: set[object] = set()
        self._others: set[Session] = set()
        self._cleanup = ExitStack()
        # Whether a statement may have written since the session's last commit.
        self.has_written = False
        # Whether the handler has returned, so that the session commits for the last time.
        self._is_ending = False
        self._is_abandoned = False

    def finish(self, error: BaseException | None) -> None:
        """Commit the handler's session unless the handler has failed, and release all sessions."""
        if self._session is None and not self._others:
            return
        try:
            with self._cleanup:
                if error is not None:
                    raise error
                self.commit()
        except Exception as last:
            # MySQL removes all savepoints after a deadlock. The session then fails to roll back,
            # and this error would hide the deadlock, after which the fence must retry.
            first = last
            while savepoint_problem(first) and isinstance(first.__context__, Exception):
                first = first.__context__
            if first is last:
                raise
            raise first from None
        finally:
            if self._is_abandoned and (session := self._sync):
                # A closed session would take a new connection for a task that still holds it.
                vars(session)["get_bind"] = partial(self._unless_abandoned, session.get_bind)

    def abandon(self) -> None:
        """Deny the session to the tasks of a handler that has refused or failed."""
        self._is_abandoned = True
        release_tasks(abandoned=self)

    def open(self, session_type: type = Session) -> EitherSession:
        """Return the handler's session. Without a factory, it has this type."""
        self._is_committed = False
        if self.factory and self.factory.registry:
            self._scopes.add(self.factory.registry.scope())
        if self._session is not None:
            return self._session
        if self._transaction.dialect.is_async:
            self._async_connection = as_async(self._transaction.handle)
        if self.factory:
            self._session = self.factory.create()
        elif bind := self._async_connection:
            self._session = with_checked_awaits(session_type)(bind=bind, expire_on_commit=False)
        else:
            self._session = session_type(bind=self._transaction.handle, expire_on_commit=False)
        opened: EitherSession = self._session
        session = self._sync = opened.sync_session if isinstance(opened, AsyncSession) else opened
        session.join_transaction_mode = "create_savepoint"
        defer_commit_events(session, self._transaction)
        connection = self._transaction.handle
        self._replace(connection, "execute", partial(self._execute, connection.execute))
        self._cleanup.callback(session.close)
        # A class such as Flask-SQLAlchemy's chooses its engine without regard to `bind`.
        self._replace(session, "get_bind", partial(self._get_bind, session.get_bind))
        for name in ("close", "reset"):
            self._replace(session, name, partial(self._close, session))
        return opened

    def commit(self) -> None:
        """Write the changes of the handler's session. An async session needs a greenlet."""
        # The handler has returned, but an async commit lets its background tasks run. They are
        # released first, so that they do not count as part of the handler.
        release_tasks()
        self._is_ending = True
        if (session := self._sync) is None or self._is_committed or self._transaction.has_violation:
            return
        # After the commit, expired entities can no longer load their attributes, but the result's
        # encoder and the deferred listeners may read them. So they are reloaded below. The session
        # holds weak references, so this loads only entities that are still in use.
        expired = [state for state in map(instance_state, session) if state.expired]
        session.expire_on_commit = False
        if session.in_transaction():
            opened = self._session
            await_only(opened.commit()) if isinstance(opened, AsyncSession) else session.commit()
        for state in expired if session.autobegin else ():
            session.get(state.mapper, state.identity)
        self._is_committed = True

    def _close(self, session: Session) -> None:
        """End the session's savepoint and detach its entities, but keep it usable."""
        self.check_discarded(session)
        # Several scopes, such as tasks, may share this session while each believes that it has its
        # own. Closing it in one scope must not detach the entities of the others.
        if len(self._scopes) > 1 or self._transaction.has_violation:
            return
        expired = [entity for entity in session if instance_state(entity).expired]
        Session.reset(session)
        if expired:
            # The deferred listeners may read them, as in `commit`.
            session.begin()
            session.add_all(expired)
            for state in map(instance_state, expired):
                session.get(state.mapper, state.identity)
            Session.reset(session)

    def _replace(
        self, owner: Session | Connection, name: str, method: Callable[..., object]
    ) -> None:
        setattr(owner, name, method)
        self._cleanup.callback(vars(owner).pop, name, None)

    def _execute(
        self, execute: Callable[..., object], statement: Any, *arguments: object, **options: object
    ) -> object:
        """Send the session's savepoints as text, because SQLAlchemy would compile each one anew."""
        if (words := _SAVEPOINTS.get(type(statement))) is None:
            return execute(statement, *arguments, **options)
        name = statement.ident
        # The last RELEASE is left out to save a round trip. The guard checks the transaction after
        # the handler anyway, and the end of the transaction releases all savepoints.
        if not (self._is_ending and isinstance(statement, expression.ReleaseSavepointClause)):
            text = f"{words} {name}"
            if checks := self._transaction.row_checks:
                checks.before_statement(text)
            self._transaction.send(text)
        return None

    def _get_bind(
        self, get_bind: Callable[..., Engine | Connection], *arguments: object, **options: object
    ) -> Engine | Connection:
        bind = self._unless_abandoned(get_bind, *arguments, **options)
        connection = self._transaction.handle
        self._engines.add(bind.engine)
        return connection if bind is connection.engine else bind

    def _unless_abandoned(
        self, get_bind: Callable[..., Engine | Connection], *arguments: object, **options: object
    ) -> Engine | Connection:
        if abandoned_sessions() is self:
            raise ParticipantError(_ABANDONED)
        return get_bind(*arguments, **options)

    def check_discarded(self, session: Session) -> None:
        """Forbid a successful answer if the handler's session is about to lose writes."""
        is_open = session is self._sync and session.in_transaction()
        if is_open and (self.has_written or _changed(session)):
            self._transaction.note_violation(_DISCARDED)

    def note_flush(self, session: Session) -> None:
        """Remember the entities that a session has written in this transaction, for a rollback."""
        if not self._is_joined(session):
            return
        modified = filter(partial(session.is_modified, include_collections=False), session.dirty)
        written = list(map(instance_state, (*session.new, *modified, *session.deleted)))

        def on_end(committed: bool) -> None:
            if not committed:
                _rolled_back.update(written)

        self._transaction.after_transaction(on_end)

    def check_added(self, session: Session, state: InstanceState[Any]) -> None:
        """Reject an entity whose write was rolled back, because the session would write nothing.

        A caller that retries only `execute`, instead of its whole view, passes such an entity.
        """
        if state not in _rolled_back or not self._is_joined(session):
            return
        if state.has_identity:
            self._transaction.reject(
                f"added an entity of {state.class_.__name__} whose earlier write was rolled back; "
                "create or load the entity again for each retry"
            )
        _rolled_back.discard(state)

    def _is_joined(self, session: Session) -> bool:
        """Whether a session is the handler's, or one that it has bound to its connection."""
        return session is self._sync or session.bind is self._transaction.handle

    def watch(self, session: Session, *, begins: bool) -> None:
        """Record that the handler uses a session.

        If it is not the handler's own session, it is checked for changes when it closes and when
        the handler ends, because the fence would neither commit them nor roll them back.
        """
        if session is self._sync:
            self.has_written &= not begins
        elif session not in self._others and not others_allowed.get():
            self._others.add(session)
            before, expunge_all = {} if begins else _changed(session), session.expunge_all

            def check_and_expunge() -> None:
                self._check_other(session, before, roll_back=False)
                expunge_all()

            # `close()` forgets the session's changes without firing an event first. It starts by
            # calling `expunge_all`, so the check is attached to that method.
            self._replace(session, "expunge_all", check_and_expunge)
            self._cleanup.callback(self._check_other, session, before, roll_back=begins)

    def _check_other(self, session: Session, before: dict[int, object], *, roll_back: bool) -> None:
        for key, entity in _changed(session).items():
            with suppress(UnboundExecutionError):
                engine = session.get_bind(object_mapper(entity)).engine
                if key not in before and engine in self._engines:
                    what = f"changed a {type(entity).__name__} in another session"
                    self._transaction.note_other_write(what)
                    # A retry on this thread would otherwise find the change, and its locks.
                    if roll_back:
                        session.rollback()
                    elif entity in session:
                        session.expunge(entity)


def _changed(session: Session) -> dict[int, object]:
    """Return the entities that a flush would write, by their `id`."""
    modified = filter(session.is_modified, session.dirty)
    return {id(each): each for each in (*session.new, *modified, *session.deleted)}


def _running_sessions() -> HandlerSessions | None:
    sessions = running_sessions()
    return sessions if isinstance(sessions, HandlerSessions) else None


def listen_to_sessions() -> None:
    """Report each session that a handler uses to its HandlerSessions. Call it only once."""
    event.listen(Session, "after_transaction_create", _on_transaction)
    event.listen(Session, "before_attach", _on_attach, raw=True)
    event.listen(Session, "after_flush", _on_flush)
    event.listen(Session, "loaded_as_persistent", _on_entity, raw=True)
    event.listen(Session, "after_rollback", _on_rollback)


def _on_transaction(session: Session, transaction: SessionTransaction) -> None:
    if sessions := _running_sessions():
        sessions.watch(session, begins=transaction.parent is None)


def _on_entity(session: Session, state: object) -> None:
    # For a session whose transaction has begun before the handler.
    if sessions := _running_sessions():
        sessions.watch(session, begins=False)


def _on_attach(session: Session, state: InstanceState[Any]) -> None:
    if sessions := _running_sessions():
        sessions.watch(session, begins=False)
        sessions.check_added(session, state)


def _on_flush(session: Session, context: object) -> None:
    if sessions := _running_sessions():
        sessions.note_flush(session)


def _on_rollback(session: Session) -> None:
    if (sessions := _running_sessions()) and not session.in_nested_transaction():
        sessions.check_discarded(session)
