"""The meaning of database errors, for all drivers and the libraries that wrap them."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum

from trypact._call import ENDED_TRANSACTION, HID_DATABASE_ERROR
from trypact._database.transient_errors import TRANSIENT_NUMBERS, TRANSIENT_STATES
from trypact._diagnostics.masked_errors import secrets_in
from trypact.errors import FenceUnavailable

AUTOCOMMIT = (
    "is in autocommit mode, but these rows must be written in the same transaction as your own rows"
)
BEGIN_FIRST = f"the connection {AUTOCOMMIT}; begin a transaction first"

# PostgreSQL: serialization_failure, deadlock_detected.
# MySQL: deadlock (on Galera also between nodes, detected at COMMIT), and a row that has changed
# since the snapshot. Not a lock wait timeout: by then the coordinator's call has usually timed out.
_RETRYABLE = frozenset({"40001", "40P01", 1213, 1020})
# The transient errors, MySQL's rejected logins, and the client library's errors (2000 to 2999).
_UNAVAILABLE_NUMBERS = frozenset(
    {*TRANSIENT_NUMBERS, 1044, 1045, 1049, 1129, 1130, 1698, *range(2000, 3000)}
)
# A write on a standby, or with a setting that makes a server, database or transaction read-only.
_READ_ONLY = frozenset({"25006", 1290, 1792, 1836, 3989})
# The server has ended a session that was idle for too long.
_IDLE_TOO_LONG = frozenset({"25P03", 4031})
_CANCELLED = frozenset({"57014", 1317})
# PostgreSQL, MariaDB and MySQL.
_STATEMENT_TIMEOUTS = frozenset({"57014", 1969, 3024})
# MongoDB reports a locked document as a conflict, without waiting for it.
_LOCK_TIMEOUTS = frozenset({"55P03", 1205, 3572, "WriteConflict"})
# With deadlocks, and SQLite's lock on the whole database.
_LOCK_WAITS = _LOCK_TIMEOUTS | {"40P01", 1213, "SQLITE_BUSY"}
# A lost connection, or a session that the server has ended. MySQL can report that as an interrupted
# query (1317).
_LOST_STATES = ("08", "25P04", "57P")
_LOST_NUMBERS = frozenset({1053, 1317, 1927, 2006, 2013, 2055})
# Vitess reports a failover, a resharding and an unreachable shard as "unknown error".
_UNKNOWN_ERROR, _SHUTDOWN = 1105, 1053
_SHARD_OUTAGE = re.compile(
    r"no healthy tablet|primary is not serving|no available tablet|is being resharded|tx engine can"
    r"|shard is missing after|buffer (is )?full|enforce denied tables|not allowed in state"
    r"|(wrong|invalid) tablet type|code = Unavailable|VT(09032|1400\d|15001)"
)
_SERVER_GONE = frozenset({_SHUTDOWN, 2002, 2003})
_NOWAIT = re.compile(r"\bNOWAIT\b", re.IGNORECASE)
# Unique, check and exclusion constraints.
_VIOLATIONS = frozenset(
    {"23505", "23514", "23P01", 1062, 1586, 3819, 4025}
    | {f"SQLITE_CONSTRAINT_{name}" for name in ("UNIQUE", "PRIMARYKEY", "ROWID", "CHECK")}
)
# PostgreSQL: any constraint, RAISE in a trigger, a right or a policy, a number out of range.
_REJECTION_STATES = ("23", "P0", "45", "42501", "22003", "SQLITE_CONSTRAINT")
# MySQL: SIGNAL in a trigger, a right for the table or for the column, a number out of range.
_REJECTION_NUMBERS = frozenset({1644, 1142, 1143, 1264, 1690})
# PostgreSQL: a result of another type, a parameter of another type, an internal error for a type
# that was dropped; and a value that asyncpg cannot send as the parameter's former type.
_OUTDATED = ("0A000", "42", "XX000", "22000")
NO_CURSOR = "34000"
# The codes for a savepoint or a cursor that has ended with its transaction. The first is MySQL's,
# and the others are PostgreSQL's.
_ENDED = (1305, "3B001", "25P01", NO_CURSOR)
_IN_FAILED_TRANSACTION = "25P02"
# MySQL, MariaDB and SQLite name the constraint only in their messages.
_CONSTRAINT = re.compile(r"(?i).*(?:for key|constraint) (?:failed: (.+)|\\?['`]([^'`\\]+))")


class UnsupportedDatabase(ValueError):
    """A database would lose or leak trypact's rows. Unlike an outage, this prevents the start."""


class ErrorClass(Enum):
    """The meaning of an error for the local transaction that raised it."""

    # The database works: it has rejected a statement, or the error is not the database's.
    NONE = "none"
    # The database aborted the transaction in favour of a concurrent one. A retry may succeed.
    RETRYABLE = "retryable"
    # The database is unreachable, or the outcome of the transaction is unknown.
    UNAVAILABLE = "unavailable"


def classify(error: Exception, *, operational: bool) -> ErrorClass:
    """Return the meaning of a driver's error.

    Args:
        error: of a driver, or one that wraps it.
        operational: whether the error means unavailability if its code has no meaning.
    """
    code = error_code(error)
    if code in _RETRYABLE:
        return ErrorClass.RETRYABLE
    if isinstance(code, int):
        unavailable = code in _UNAVAILABLE_NUMBERS
    elif code == "SQLITE_ERROR":
        # An invalid statement, which sqlite3 raises as an OperationalError.
        unavailable = False
    else:
        unavailable = operational or code.startswith(TRANSIENT_STATES)
    return ErrorClass.UNAVAILABLE if unavailable else ErrorClass.NONE


def is_transient(error: Exception) -> bool:
    """Whether the code of a driver's error shows that its statement may succeed later."""
    code = error_code(error)
    return code.startswith(TRANSIENT_STATES) if isinstance(code, str) else code in TRANSIENT_NUMBERS


def is_lock_wait(error: Exception) -> bool:
    """Whether an error has ended a wait for a lock: a timeout or a deadlock."""
    return error_code(error) in _LOCK_WAITS


def is_lock_timeout(error: Exception) -> bool:
    """Whether a statement has not got a lock of a database server in time."""
    return _has_code(error, _LOCK_TIMEOUTS)


def is_interruption(error: Exception, statement: str, *, may_lock: bool) -> bool:
    """Whether a conflict, a lock timeout or a lost connection has kept a statement from its result.

    The failure of a lock with NOWAIT does not count, because the application has requested it. The
    timeout of a statement counts only if it `may_lock`, because it may then have waited for a lock.
    """
    code = error_code(error)
    if code in _LOCK_TIMEOUTS:
        return not _NOWAIT.search(statement)
    if code in _STATEMENT_TIMEOUTS:
        # PostgreSQL can report a lock timeout with these words if it fires between two waits.
        # Only the English text distinguishes that from a statement's timeout.
        return may_lock or "due to user request" in driver_message(error)
    if not code:
        # The client library's own errors have no code.
        is_invalidated = getattr(error, "connection_invalidated", False)
        return is_invalidated or "OperationalError" in class_names(error)
    is_lost = code.startswith(_LOST_STATES) if isinstance(code, str) else code in _LOST_NUMBERS
    return is_lost or code in _RETRYABLE | _IDLE_TOO_LONG


def is_violation(error: Exception) -> bool:
    """Whether a statement has violated a unique, check or exclusion constraint."""
    return error_code(error) in _VIOLATIONS


def is_rejection(error: Exception) -> bool:
    """Whether a constraint, a trigger, a policy or a missing right has prevented a change."""
    code = error_code(error)
    if isinstance(code, str):
        return code.startswith(_REJECTION_STATES)
    return code in _REJECTION_NUMBERS or code in _VIOLATIONS


def savepoint_problem(error: Exception) -> str:
    """Return why a savepoint or cursor could not be ended; "" for an error with another cause."""
    code = error_code(error)
    if code == _IN_FAILED_TRANSACTION:
        return HID_DATABASE_ERROR
    # SQLite has no code for this error.
    return ENDED_TRANSACTION if code in _ENDED or "no such savepoint" in str(error) else ""


def constraint_name(violation: Exception) -> str:
    """Return the name of a violated constraint, without the values in the error's message."""
    original = _original(violation)
    details = getattr(original, "diag", original.__cause__)
    found = _CONSTRAINT.match(str(original))
    in_message = found[1] or found[2] if found else "without a name"
    return getattr(details, "constraint_name", None) or in_message


def may_be_outdated(error: BaseException) -> bool:
    """Whether a migration may have changed the types for which a statement was prepared."""
    return isinstance(error, Exception) and str(error_code(error)).startswith(_OUTDATED)


def is_read_only(error: Exception) -> bool:
    """Whether a server has rejected a write, as a former primary does after a failover."""
    return _has_code(error, _READ_ONLY)


def _has_code(error: Exception, codes: frozenset[object]) -> bool:
    code = error_code(error)
    # A handler's own exception can have any number as its argument, as in KeyError(1290).
    is_of_driver = "DatabaseError" in class_names(_original(error))
    return (is_of_driver or isinstance(code, str)) and code in codes


def is_outage(error: Exception) -> bool:
    """Whether a connection of SQLAlchemy could not be opened, is lost, or is read-only."""
    is_lost = getattr(error, "connection_invalidated", False)
    if is_lost or isinstance(error, FenceUnavailable):
        return True
    # Behind Vitess, a shard can be gone although the connection works, so the code is checked too.
    return is_read_only(error) or _has_code(error, _SERVER_GONE)


def causes(error: BaseException) -> Iterator[Exception]:
    """Yield an exception, its causes and the members of its group."""
    pending, seen = [error], set()
    while pending:
        error = pending.pop()
        if id(error) in seen:  # A chain of causes can have a cycle.
            continue
        seen.add(id(error))
        if isinstance(error, BaseExceptionGroup):
            pending += error.exceptions
        elif isinstance(error, Exception):
            yield error
        if cause := error.__cause__ or error.__context__:
            pending.append(cause)


def class_names(error: BaseException) -> set[str]:
    """Return the names of an error's class and of its base classes."""
    return {each.__name__ for each in type(error).__mro__}


@contextmanager
def lock_as_outage() -> Iterator[None]:
    """Raise FenceUnavailable after a lock timeout or a cancellation in trypact's own statements."""
    try:
        yield
    except Exception as error:
        if error_code(error) in _CANCELLED | _LOCK_TIMEOUTS:
            raise FenceUnavailable(driver_message(error)) from error
        raise


def error_code(error: Exception) -> str | int:
    """Return MySQL's error number, a SQLSTATE, or the name in SQLite or MongoDB; else ""."""
    original = _original(error)
    if "PyMongoError" in class_names(original):
        details = getattr(original, "details", None)
        if isinstance(details, dict) and hasattr(original, "code"):
            return str(details.get("codeName", "WriteError"))
        return ""
    if original.args and isinstance(number := original.args[0], int) and number:
        is_outage = number == _UNKNOWN_ERROR and _SHARD_OUTAGE.search(str(original))
        return _SHUTDOWN if is_outage else number
    names = ("sqlstate", "pgcode", "sqlite_errorname")
    return next(filter(None, (getattr(original, name, None) for name in names)), "")


def _original(error: Exception) -> BaseException:
    """Return the driver's error, which SQLAlchemy keeps in `orig` and Django in `__cause__`."""
    wrapped = getattr(error, "orig", None)
    return wrapped if isinstance(wrapped, BaseException) else error.__cause__ or error


def driver_message(error: Exception) -> str:
    """Return the first line of a driver's error, without the statement and the values."""
    if isinstance(error, FenceUnavailable):
        return str(error)
    original = getattr(error, "orig", None) or error
    text = secrets_in((), error).mask(str(original)).strip().splitlines()
    return f"{type(original).__name__}: {text[0] if text else ''}"


def not_a_connection(given: object, allowed: str) -> TypeError:
    """Return the error for a handle of the wrong type."""
    return TypeError(
        f"expected {allowed}, got a {type(given).__name__}, which is not an open connection"
    )
