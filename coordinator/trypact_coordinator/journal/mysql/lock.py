"""The journal's lock, with which a command such as `trypact journal copy` excludes coordinators.

MySQL's named locks apply to one node only, so the lock is a column of the table `term`. A process
that has failed leaves its lock or its lease behind. It is recognised because it no longer writes.
It may only have paused, so it cannot write afterwards, and a command ends with an error.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from secrets import token_hex

from trypact_coordinator.core.errors import JournalLocked, JournalUnavailable
from trypact_coordinator.journal.clustered.database import Connection, Database, Row

# Coordinators send their heartbeats at least as often.
_RENEW_S = 0.5
_POLL_S = 0.1
_POLLS_MAX = 50


async def remove_stale_lock(connection: Connection) -> None:
    """Remove the lock of a failed command. Raises JournalLocked if a command is running."""
    await _take(connection, "")


async def require_unlocked(connection: Connection) -> None:
    """Raise JournalLocked if the lock is set."""
    await _require_unchanged(connection, set(), exclusive=False)


@asynccontextmanager
async def locked(database: Database, name: str) -> AsyncIterator[None]:
    """Hold the lock during the block.

    Raises JournalLocked while another process runs, and after the block if the lock was lost.
    """
    holder = f"{name}, run {token_hex(4)}"
    connection = await database.connect(f"trypact {name}")
    async with connection.closed_on_error():
        await _take(connection, holder)
    done = asyncio.Event()
    renewing = asyncio.create_task(_renew_until(done, connection, holder), name="journal-lock")
    try:
        yield
    finally:
        done.set()
        is_lost = await renewing
    if is_lost:
        raise JournalLocked(
            f"another process has used the journal {database.location} while this command could "
            "not renew its lock. Stop that process, and rerun the command. The target of a copy "
            "is invalid, and must be emptied first."
        )


async def _take(connection: Connection, name: str) -> None:
    """Wait until the users that conflict have proved idle, and set the lock's holder or ""."""
    exclusive = bool(name)
    seen = set(await connection.run_named("lock_users", exclusive=exclusive))
    if not seen and not exclusive:
        return
    for _ in range(_POLLS_MAX):
        if not await _require_unchanged(connection, seen, exclusive=exclusive):
            break
        await asyncio.sleep(_POLL_S)

    async def take() -> None:
        await connection.run_named("lock_term")
        if await _require_unchanged(connection, seen, exclusive=exclusive):
            await connection.run_named("forbid_writes")
        await connection.run_named("set_lock", name=name)

    await connection.atomically(take)


async def _require_unchanged(connection: Connection, seen: set[Row], *, exclusive: bool) -> bool:
    """Return whether the journal still has users. Raises JournalLocked if one has written."""
    users = set(await connection.run_named("lock_users", exclusive=exclusive))
    if running := users - seen:
        raise JournalLocked(
            f"the journal {connection.database.location} is used by another process "
            f"(trypact {min(running)[0]}). Stop it first, or use another journal."
        )
    return bool(users)


async def _renew_until(done: asyncio.Event, connection: Connection, holder: str) -> bool:
    """Renew the lock, and release it at the end; return whether another process has removed it."""
    next_name, is_lost = holder, False
    try:
        while next_name and not is_lost:
            with suppress(TimeoutError):
                async with asyncio.timeout(_RENEW_S):
                    await done.wait()
                next_name = ""
            with suppress(JournalUnavailable):
                if not connection.is_usable:
                    await connection.close()
                    connection = await connection.database.connect("trypact lock")
                is_lost = not await connection.run_named("renew_lock", name=holder, next=next_name)
    finally:
        await connection.close()
    return is_lost
