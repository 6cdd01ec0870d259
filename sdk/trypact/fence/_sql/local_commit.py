"""Writes the row of a pivot in its initiator's local transaction; see docs/decisions/0062."""

import logging
import re
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, cast

from sqlalchemy import Connection, Engine, text
from sqlalchemy.exc import UnboundExecutionError

from trypact._call import IncomingCall, Ok
from trypact._database.adapters.guard import SqlConnection
from trypact._database.errors import ErrorClass, driver_message
from trypact._database.fence_pool import requires_one_connection
from trypact._database.loaded_types import is_orm_session
from trypact._database.time_limits import user_code_limits
from trypact._database.transactions import is_autocommit
from trypact._enums import Decision
from trypact._protocol.limits import XID_BYTES_MAX
from trypact.errors import FieldViolation, InvalidRequest, OutcomeUnknown
from trypact.fence import _rules as rules
from trypact.fence._sql.fence import SqlFence
from trypact.fence._sql.table import MARKER_XID
from trypact.fence._store import HandleT, LocalTransaction

if TYPE_CHECKING:
    from sqlalchemy.orm import Session

    from trypact._database.adapters.sqlalchemy import SqlAlchemyDatabase

logger = logging.getLogger("trypact.fence")

_OTHER_DATABASE = (
    "commit: does not use the database and the driver of the participant's fence; create the "
    "fence and the session with the same engine"
)
_NOTHING_TO_COMMIT = (
    "commit: has no open transaction, so there is nothing to commit. Write your rows first, and "
    "again before a retry, because an error of `execute` rolls them back. To commit without rows, "
    "call its `begin()` first"
)


class Claimed(NamedTuple):
    """Implements the client's `ClaimedTransaction`."""

    stored_decision: Decision
    commit: Callable[[], object]


class CommittingFence(Protocol):
    """A fence that supports `execute(commit=...)`."""

    def claim_for_initiator(
        self, commit: object, call: IncomingCall
    ) -> AbstractContextManager[Claimed]:
        """Do the work of the client's `LocalCommits.claim` for the pivot's Try."""
        ...


def claim_pivot(fence: SqlFence[Any], rows: LocalTransaction[Any], call: IncomingCall) -> Decision:
    """Insert the row of a successful Try, or return the decision that an existing row implies.

    It waits for any other request with this xid. It returns UNKNOWN if the database aborts this
    transaction for a concurrent one, and raises OutcomeUnknown if the wait fails otherwise.
    """
    if not re.fullmatch(f"[!-~]{{1,{XID_BYTES_MAX}}}", call.xid):
        problem = (
            f"is {call.xid!r:.200}; allowed: 1 to {XID_BYTES_MAX} visible ASCII characters "
            "(no spaces, no line breaks)"
        )
        raise InvalidRequest(f"xid: {problem}", (FieldViolation("xid", problem),))
    try:
        (claim,) = rows.claim([call], fence.now())
    except Exception as error:
        error_class = fence.store.classify_error(error)
        if error_class is ErrorClass.NONE:
            raise
        if error_class is ErrorClass.RETRYABLE:
            return Decision.UNKNOWN
        reason = f"its row in the local database could not be locked: {driver_message(error)}"
        raise OutcomeUnknown(call.xid, reason) from error
    if (stored := rules.resolve(claim, fence.now())) is None:
        return Decision.UNDECIDED
    return Decision.CONFIRM if isinstance(stored.result, Ok) else Decision.CANCEL


class EngineFence(SqlFence[HandleT]):
    """The common part of the sync and the async fence of SQLAlchemy."""

    # The fence's id when it was last compared with that of an initiator's connection.
    _compared_id = ""

    @contextmanager
    def claim_for_initiator(self, commit: object, call: IncomingCall) -> Iterator[Claimed]:
        """Write a pivot's row in the session or connection of `execute(commit=...)`."""
        handle = _session_or_connection(commit)
        has_begun = handle.in_transaction()
        connection = self._connection_of(handle)
        self._require_same_address(connection)
        # Before any read, after which SQLite would no longer wait for its write lock.
        self._require_transaction(connection)
        if self.database.backend.has_server and not self._rows.has_schema:
            # Otherwise the session's search_path could select another table.
            self.read(lambda reader: None)
        # At SERIALIZABLE, a read of the table would conflict with the rows of concurrent orders.
        has_own_pool = connection.engine.pool is self._engine.pool
        if not (has_own_pool or self._finds_own_id(connection)):
            raise InvalidRequest(_OTHER_DATABASE)
        rows = self._rows.join(cast("HandleT", connection), user_code_limits(call.timeout_ms))

        def commit_or_disconnect() -> None:
            try:
                handle.commit()
            except BaseException:
                # SQLAlchemy sends no ROLLBACK after a failed COMMIT, so the row could stay locked.
                if not connection.closed:
                    connection.invalidate()
                raise

        try:
            # Before the flush, in which a repeated request could violate a unique key.
            stored = claim_pivot(self, rows, call)
            if stored is Decision.UNDECIDED and not has_begun:
                raise InvalidRequest(_NOTHING_TO_COMMIT)
            if stored is Decision.UNDECIDED and not isinstance(handle, Connection):
                handle.flush()
                _require_sole_owner(handle)
            yield Claimed(stored, commit_or_disconnect)
        finally:
            _roll_back(handle)

    @property
    def _engine(self) -> Engine:
        return cast("SqlAlchemyDatabase", self.database).engine

    def _connection_of(self, handle: "Session | Connection") -> Connection:
        if isinstance(handle, Connection):
            connection = handle
        else:
            try:
                connection = handle.connection()
            except UnboundExecutionError:
                # The session has an engine for each model, and no default.
                connection = handle.connection({"bind": self._engine})
        if handle.in_nested_transaction() or connection.in_nested_transaction():
            raise InvalidRequest("commit: has an open savepoint; leave `begin_nested()` first")
        return connection

    def _require_same_address(self, connection: Connection) -> None:
        """Reject a connection whose row the pivot's Try would not find."""
        engine = self._engine
        if requires_one_connection(engine):
            raise InvalidRequest(
                "commit: the fence's engine has only one connection, but the fence needs its own "
                "while your transaction is open; allowed: an engine with the default pool"
            )
        # The id alone does not suffice, because the copies of a database have the same id.
        if _address(connection.engine) != _address(engine):
            raise InvalidRequest(_OTHER_DATABASE)

    def _finds_own_id(self, connection: Connection) -> bool:
        def read_id(reader: SqlConnection) -> str:
            found = reader.send(self._select_id).rows
            return str(found[0][0]) if found else ""

        seen = connection.scalar(text(self._select_id)) or ""
        if not seen or seen != self._compared_id:
            self._compared_id = self.read(read_id)
        return seen == self._compared_id

    @property
    def _select_id(self) -> str:
        return f"SELECT reason FROM {self._rows.name} WHERE xid = '{MARKER_XID}' AND branch_id = ''"  # noqa: S608

    def _require_transaction(self, connection: Connection) -> None:
        """Reject a connection that would commit the pivot's row at once."""
        backend = self.database.backend
        commits_at_once = is_autocommit(connection) or backend.is_autocommit(connection)
        if not (commits_at_once or backend.has_server):
            # SQLite's driver begins a transaction at the first write, unless that is turned off.
            connection.execute(self._rows.sql.require_primary)
            driver: Any = connection.connection.driver_connection
            commits_at_once = not driver.in_transaction
        if commits_at_once:
            raise InvalidRequest(
                "commit: is in autocommit mode, so its writes cannot be rolled back; allowed: a "
                "session or a connection with a transaction"
            )


def _session_or_connection(commit: object) -> "Session | Connection":
    if isinstance(commit, Connection):
        return commit
    if is_orm_session(commit):
        return commit() if callable(commit) else commit
    raise InvalidRequest(
        f"commit: is a {type(commit).__name__}; allowed with this fence: a session or a connection "
        "of SQLAlchemy, async for a Client and blocking for a SyncClient"
    )


def _address(engine: Engine) -> tuple[object, ...]:
    url = engine.url
    return engine.dialect.driver, engine.dialect.is_async, url.host, url.port, url.database


def _require_sole_owner(session: "Session") -> None:
    """Reject a session whose `commit()` is not exactly one COMMIT."""
    transaction: Any = session.get_transaction()
    (_, _, sends_commit, _), *others = set(transaction._connections.values())  # noqa: SLF001
    if others:
        raise InvalidRequest(
            "commit: the session has used several engines, whose commits are not atomic; allowed: "
            "only the engine of the participant's fence"
        )
    if not sends_commit:
        raise InvalidRequest(
            "commit: the session has joined the transaction of a connection, which it cannot "
            "commit; flush the session, and pass that connection"
        )


def _roll_back(handle: "Session | Connection") -> None:
    """End any open transaction. An error must not replace the outcome of the global transaction."""
    try:
        handle.rollback()
    except Exception:
        logger.warning("the local transaction could not be rolled back", exc_info=True)
        handle.invalidate()
