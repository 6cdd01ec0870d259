"""Fences make a participant's calls idempotent, even if they arrive out of order.

A fence keeps one row for each branch in the participant's own database. It writes the row in the
same local transaction as the handler's rows. A duplicate call returns the first result, a Cancel
without a Try succeeds, and a Try after its Cancel is refused.

Fences that need an extra are imported at first use:

    sqlalchemy   SqlAlchemyFence, AsyncSqlAlchemyFence, fence_table, sqlite_engine,
                 async_sqlite_engine, postgresql_engine, IdleLimit, convert_tables
    mysql        PyMySQL, for SqlAlchemyFence on MySQL and MariaDB
    mysql-async  asyncmy, for AsyncSqlAlchemyFence on MySQL and MariaDB
    psycopg      PsycopgFence
    django       DjangoFence
    redis        RedisFence
    mongodb      MongoFence, AsyncMongoFence

    >>> inventory_fence = fence.SqlAlchemyFence(fence.sqlite_engine("inventory.db"))
    >>> inventory_fence.create_tables()
"""

from typing import TYPE_CHECKING

from trypact._database.after_transaction import after_transaction
from trypact._database.running_handler import allow_other_connections
from trypact._shared.optional_imports import lazy_exports
from trypact.fence._external import Effect, EffectState, ExternalFence
from trypact.fence._fence import Fence

if TYPE_CHECKING:
    from trypact._drivers.conversion import convert_tables
    from trypact._drivers.django.fence import DjangoFence
    from trypact._drivers.mongodb.fence import AsyncMongoFence, MongoFence
    from trypact._drivers.psycopg.fence import PsycopgFence
    from trypact._drivers.redis.fence import RedisFence
    from trypact._drivers.sqlalchemy.async_fence import AsyncSqlAlchemyFence
    from trypact._drivers.sqlalchemy.engine_factories import (
        async_sqlite_engine,
        postgresql_engine,
        sqlite_engine,
    )
    from trypact._drivers.sqlalchemy.fence import SqlAlchemyFence
    from trypact._drivers.sqlalchemy.idle_limit import IdleLimit
    from trypact.fence._sql.table import fence_table

__all__ = [
    "AsyncMongoFence",
    "AsyncSqlAlchemyFence",
    "DjangoFence",
    "Effect",
    "EffectState",
    "ExternalFence",
    "Fence",
    "IdleLimit",
    "MongoFence",
    "PsycopgFence",
    "RedisFence",
    "SqlAlchemyFence",
    "after_transaction",
    "allow_other_connections",
    "async_sqlite_engine",
    "convert_tables",
    "fence_table",
    "postgresql_engine",
    "sqlite_engine",
]

__getattr__ = lazy_exports(
    __name__,
    {
        ".._drivers.conversion": ["convert_tables"],
        ".._drivers.django.fence": ["DjangoFence"],
        ".._drivers.mongodb.fence": ["AsyncMongoFence", "MongoFence"],
        ".._drivers.psycopg.fence": ["PsycopgFence"],
        ".._drivers.redis.fence": ["RedisFence"],
        ".._drivers.sqlalchemy.async_fence": ["AsyncSqlAlchemyFence"],
        ".._drivers.sqlalchemy.engine_factories": [
            "async_sqlite_engine",
            "postgresql_engine",
            "sqlite_engine",
        ],
        ".._drivers.sqlalchemy.fence": ["SqlAlchemyFence"],
        ".._drivers.sqlalchemy.idle_limit": ["IdleLimit"],
        "_sql.table": ["fence_table"],
    },
)
