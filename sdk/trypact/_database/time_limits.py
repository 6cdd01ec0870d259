"""The time limits of trypact's own local transactions.

The client enforces a deadline, so that a silent connection does not keep its worker. The server
limits the time between two statements, so that a lost or frozen client does not keep its locks. A
stricter setting of the user stays in force, and no setting outlasts the transaction.
"""

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

DEADLINE_MIN_MS = 60_000
_CALL_TIMEOUTS = 4
# The time between two statements of a transaction in which no code of the user runs.
IDLE_MS = 5_000
# A process that has missed IDLE_MS and is still alive gets its whole deadline for this long.
# Otherwise a service whose event loop is often blocked could never commit.
_LENIENCE_S = 300.0
# The longest wait of a call for a lock; the default of MySQL is 50 s.
LONG_LOCK_WAIT_MS = 4_000
# The wait for a lock if it delays other calls, as in a batch. MySQL waits for at least 1 s.
SHORT_LOCK_WAIT_MS = 100
# PostgreSQL's largest timeout.
_UNLIMITED_MS = 2**31 - 1

IDLE_SETTING = "idle_in_transaction_session_timeout"
# With these TCP keepalives, PostgreSQL detects a lost machine after 15 s. They cannot end a slow
# handler, because the kernel answers them.
_KEEPALIVES = " || ".join(
    f"set_config('{name}', CAST(least(CAST(current_setting('{name}') AS int), {n}) AS text), true)"
    for name, n in (
        ("tcp_keepalives_idle", 5),
        ("tcp_keepalives_interval", 2),
        ("tcp_keepalives_count", 5),
    )
)
_MYSQL_LIMIT = """SET @trypact_idle = @@wait_timeout, @trypact_lock = @@innodb_lock_wait_timeout,
    wait_timeout = CAST(LEAST(@@wait_timeout, {idle_s}) AS UNSIGNED),
    innodb_lock_wait_timeout = CAST(LEAST(@@innodb_lock_wait_timeout, {lock_s}) AS UNSIGNED)"""
_MYSQL_RESTORE = """SET wait_timeout = @trypact_idle, innodb_lock_wait_timeout = @trypact_lock,
    @trypact_idle = NULL, @trypact_lock = NULL"""

_lenient_until = -math.inf


class TimeLimits(NamedTuple):
    """The limits of one local transaction; by default it has none."""

    deadline_ms: int = _UNLIMITED_MS
    # Between two statements.
    idle_ms: int = _UNLIMITED_MS
    # For each lock on PostgreSQL. Without it, the waiting sessions of a frozen process would take
    # over a lock in turn, and each keep it for `idle_ms`.
    lock_ms: int = _UNLIMITED_MS
    mysql_lock_wait_s: int = _UNLIMITED_MS // 1_000

    def with_lock_wait(self, milliseconds: int) -> "TimeLimits":
        """Return these limits with another wait for each lock, in all databases."""
        return self._replace(lock_ms=milliseconds, mysql_lock_wait_s=milliseconds // 1_000 or 1)

    @property
    def for_postgresql(self) -> str:
        """The statement that applies the server's limits to the open transaction."""
        return f"SELECT {limit_silence(self.idle_ms)}, {at_most('lock_timeout', self.lock_ms)}"


def time_limits(call_timeout_ms: int = 0, *, runs_user_code: bool = False) -> TimeLimits:
    """Return the limits of a local transaction that begins now."""
    deadline_ms = min(max(_CALL_TIMEOUTS * call_timeout_ms, DEADLINE_MIN_MS), _UNLIMITED_MS)
    may_pause = runs_user_code or time.monotonic() < _lenient_until
    lock_ms = min(call_timeout_ms or deadline_ms // _CALL_TIMEOUTS, _UNLIMITED_MS)
    return TimeLimits(deadline_ms, deadline_ms if may_pause else IDLE_MS, lock_ms)


def note_failure(limits: TimeLimits, elapsed_ms: float) -> None:
    """Relax IDLE_MS if it may have ended a local transaction of this process."""
    global _lenient_until  # noqa: PLW0603
    if limits.idle_ms == IDLE_MS <= elapsed_ms:
        _lenient_until = time.monotonic() + _LENIENCE_S


def at_most(setting: str, milliseconds: int | str) -> str:
    """Return an expression that lowers a timeout of PostgreSQL for the open transaction.

    As a part of another statement, it has the effect of SET LOCAL without the round trip.
    `milliseconds` may be a parameter, whose value NULL changes nothing.
    """
    current = f"date_part('epoch', CAST(current_setting('{setting}') AS interval)) * 1000"
    lower = f"least(nullif(CAST({current} AS bigint), 0), CAST({milliseconds} AS bigint))"
    return f"set_config('{setting}', CAST(coalesce({lower}, 0) AS text), true)"


def limit_silence(idle_ms: int | str) -> str:
    """Return an expression with which PostgreSQL ends the open transaction of a silent client.

    `idle_ms` may be a parameter, whose value NULL changes nothing.
    """
    limits = f"{at_most(IDLE_SETTING, idle_ms)} || {_KEEPALIVES}"
    return f"CASE WHEN CAST({idle_ms} AS bigint) IS NULL THEN '' ELSE {limits} END"


@contextmanager
def limited_mysql_session(
    limits: TimeLimits, send: Callable[[str], object], discard: Callable[[], object]
) -> Iterator[None]:
    """Limit a session of MySQL or MariaDB during the block; their transactions have no settings.

    Args:
        limits: the limits.
        send: runs a statement.
        discard: closes the connection, if its settings cannot be restored.
    """
    idle_s = math.ceil(limits.idle_ms / 1_000)
    send(_MYSQL_LIMIT.format(idle_s=idle_s, lock_s=limits.mysql_lock_wait_s))
    try:
        yield
    finally:
        try:
            send(_MYSQL_RESTORE)
        except Exception:
            # The outcome of the transaction stands.
            discard()
