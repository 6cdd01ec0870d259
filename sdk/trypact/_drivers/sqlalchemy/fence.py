"""The fence in the database of a SQLAlchemy engine."""

from collections.abc import Callable
from contextlib import AbstractContextManager

from sqlalchemy import Connection, MetaData, Table

from trypact._concurrency.clock import now_us
from trypact._database.guard import SqlTransaction
from trypact._database.time_limits import TimeLimits
from trypact._drivers.sqlalchemy.database import AsyncSource, SqlAlchemyDatabase, SyncSource
from trypact._drivers.sqlalchemy.engine_factories import is_in_memory, require_file
from trypact._drivers.sqlalchemy.fence_pool import close_idle_connections, requires_one_connection
from trypact._drivers.sqlalchemy.pool_checkout import PoolCheckout
from trypact.fence._sql.fence import SqlFence
from trypact.fence._sql.table import define_table


class SqlAlchemyFence(SqlFence[Connection]):
    """A fence for a SQLAlchemy `Engine`, which makes a participant's handlers idempotent.

    The fences of an engine share a second pool with the engine's settings and listeners, so the
    number of connections can double. `engine.dispose()` closes both pools.

    Args:
        engine: a sync engine for SQLite (a file; see `sqlite_engine`), PostgreSQL, MySQL or
            MariaDB. With an in-memory SQLite database, every call fails. You can also pass the
            application's `sessionmaker` or scoped session; handlers then receive one of its
            sessions, unless they are annotated with `Connection`.
        table: the result of `fence_table`, if the service's migrations create it.
        now: the clock; returns microseconds since 1970-01-01T00:00Z.

    Raises:
        ValueError: the engine is async, is in AUTOCOMMIT mode or uses an unsupported database, or
            the session factory has no engine.

    >>> fence = SqlAlchemyFence(sqlite_engine("inventory.db"))
    >>> fence.create_tables()
    >>> inventory = Participant("inventory", fence=fence)
    """

    runs_local_commits = True

    def __init__(
        self,
        engine: SyncSource,
        *,
        table: Table | None = None,
        now: Callable[[], int] = now_us,
    ) -> None:
        database, table = database_and_table(engine, table)
        if database.dialect.is_async:
            raise ValueError(
                "engine must be a sync Engine; use AsyncSqlAlchemyFence for an AsyncEngine"
            )
        super().__init__(database, table, now=now)


class _FenceDatabase(SqlAlchemyDatabase):
    """The database of a fence, with connections of its own.

    It rejects SQLite in memory only at a call, because an application's other tests may use it.
    """

    def __init__(self, source: SyncSource | AsyncSource) -> None:
        super().__init__(source)
        # In memory, a second pool would create the fence's table in a second database.
        if not is_in_memory(self.engine.url) and not requires_one_connection(self.engine):
            self._connect = PoolCheckout(self.engine, uses_fence_pool=True).connect

    def begin(  # type: ignore[override]
        self, limits: TimeLimits, **options: bool
    ) -> AbstractContextManager[SqlTransaction]:
        require_file(self.engine.url)
        return super().begin(limits, **options)

    def close_idle_connections(self) -> None:
        close_idle_connections(self.engine)


def database_and_table(
    engine: SyncSource | AsyncSource, table: Table | None
) -> tuple[SqlAlchemyDatabase, Table]:
    """Prepare an engine for a fence. Raises ValueError for one that a fence cannot use."""
    database = _FenceDatabase(engine)
    return database, define_table(MetaData()) if table is None else table
