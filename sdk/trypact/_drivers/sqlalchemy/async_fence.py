"""The fence for `async def` handlers, over SQLAlchemy's asyncio extension.

The participant runs the fence in a greenlet, as that extension runs its own sync code. Waiting in
the greenlet awaits on the event loop, so it needs neither threads nor a second implementation.
"""

from collections.abc import Callable
from functools import partial

from sqlalchemy import Table
from sqlalchemy.ext.asyncio import AsyncConnection

from trypact._concurrency.clock import now_us
from trypact._concurrency.greenlets import greenlet_spawn
from trypact._drivers.sqlalchemy.database import AsyncSource
from trypact._drivers.sqlalchemy.fence import database_and_table
from trypact._enums import Operation
from trypact.fence._sql.fence import SqlFence


class AsyncSqlAlchemyFence(SqlFence[AsyncConnection]):
    """A fence for a SQLAlchemy `AsyncEngine`, which makes `async def` handlers idempotent.

    It uses a second pool and the application's sessions as `SqlAlchemyFence` does.

    Args:
        engine: an async engine for SQLite (a file; see `async_sqlite_engine`), PostgreSQL, MySQL or
            MariaDB, or the application's `async_sessionmaker` or `async_scoped_session`. With an
            in-memory SQLite database, every call fails.
        table: the result of `fence_table`, if the service's migrations create it.
        now: the clock; returns microseconds since 1970-01-01T00:00Z.

    Raises:
        ValueError: the engine is sync, is in AUTOCOMMIT mode or uses an unsupported database, or
            the session factory has no engine.

    >>> engine = async_sqlite_engine("purse.db")
    >>> fence = AsyncSqlAlchemyFence(engine)
    >>> await fence.create_tables()
    >>> purse = Participant("purse", fence=fence)
    >>> await engine.dispose()
    """

    runs_local_commits = True

    def __init__(
        self,
        engine: AsyncSource,
        *,
        table: Table | None = None,
        now: Callable[[], int] = now_us,
    ) -> None:
        database, table = database_and_table(engine, table)
        if not database.dialect.is_async:
            raise ValueError(
                "engine must be an AsyncEngine from `create_async_engine`; use SqlAlchemyFence for "
                "a sync Engine"
            )
        super().__init__(database, table, now=now)

    async def create_tables(self) -> None:  # type: ignore[override]
        """Create the fence's table, or add the columns that an earlier version lacks.

        It is idempotent, so every instance can call it at startup. Database errors propagate.

        Raises:
            WrongTable: an unrelated table has the name of the fence's table, or the table has rows
                that `convert_tables` must convert first. On SQLite, this method converts them.
        """
        await greenlet_spawn(super().create_tables)

    async def complete(  # type: ignore[override]
        self,
        handle: AsyncConnection,
        xid: str,
        branch_id: str,
        operation: Operation | str,
        *,
        ok: object = None,
        refused: str | None = None,
        run_number: int | None = None,
    ) -> bool:
        """Complete a PENDING operation in the caller's transaction, as `Fence.complete` does."""
        # In the greenlet, the fence uses the sync form of a connection.
        complete: Callable[..., bool] = partial(
            super().complete, ok=ok, refused=refused, run_number=run_number
        )
        return await handle.run_sync(complete, xid, branch_id, operation)
