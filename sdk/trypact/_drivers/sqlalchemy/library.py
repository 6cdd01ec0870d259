"""The connections and sessions that an application opens with SQLAlchemy."""

import sys
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from sqlalchemy import Connection, Dialect, MetaData, Table, event, inspect
from sqlalchemy.pool import ConnectionPoolEntry

from trypact._database.conversion import columns_after_startup
from trypact._database.dialects.vitess import CHECK_SHARDS, require_single_mode
from trypact._database.errors import BEGIN_FIRST
from trypact._database.library import Handle, Library
from trypact._database.queries import Query, QueryPlan, Result
from trypact._database.schema import complete_table
from trypact._drivers.sqlalchemy.connections import is_autocommit, leads_to_vitess, send
from trypact._drivers.sqlalchemy.transaction import SqlAlchemyTransaction
from trypact.errors import InvalidRequest

# Key in `Connection.info`: the functions to call when the connection returns to its pool.
_CALLBACKS = "trypact.callbacks"


class _SqlAlchemy(Library):
    def handle_types(self) -> Mapping[type, Handle]:
        types: dict[type, Handle] = {Connection: Handle.CONNECTION}
        # The ORM is not imported here, because no session can exist before the application imports
        # it.
        if orm := sys.modules.get("sqlalchemy.orm"):
            types |= {orm.Session: Handle.SESSION, orm.scoped_session: Handle.SCOPED_SESSION}
        if extension := sys.modules.get("sqlalchemy.ext.asyncio"):
            types[extension.AsyncConnection] = Handle.ASYNC_CONNECTION
            types[extension.AsyncSession] = Handle.ASYNC_SESSION
        return types

    def dialect_of(self, connection: Any) -> Dialect:
        return _connection_of(connection).dialect

    def require_transaction(self, connection: Any) -> None:
        if is_autocommit(_connection_of(connection)):
            raise InvalidRequest(BEGIN_FIRST)

    def keep_on_one_shard(self, connection: Any) -> bool:
        opened = _connection_of(connection)
        if not leads_to_vitess(opened):
            return False
        require_single_mode(partial(send, opened))
        if _check_shards not in tuple(opened.dispatch.commit):
            event.listen(opened, "commit", _check_shards)
        return True

    def join(self, connection: Any) -> SqlAlchemyTransaction:
        if not isinstance(connection, Connection):
            connection.flush()
        return SqlAlchemyTransaction(_connection_of(connection))

    def execute(self, connection: Any, query: Query) -> Result:
        result = _connection_of(connection).execute(query.statement, query.values)
        return Result(list(result) if result.returns_rows else [], result.rowcount)

    def join_for_schema_change(self, connection: Any) -> SqlAlchemyTransaction:
        opened = _connection_of(connection)
        if not opened.in_transaction():
            # As `execute` would. Otherwise the caller's `commit()` would do nothing.
            opened.begin()
        return self.join(opened)

    def create_table(self, connection: Any, table: Table) -> None:
        opened = _connection_of(connection)
        inspector, schema = inspect(opened), opened.schema_for_object(table)
        if not inspector.has_table(table.name, schema):
            # Also runs the table's listeners, which the user may have added.
            table.create(opened)
            return
        found = {each["name"] for each in inspector.get_columns(table.name, schema)}
        columns = columns_after_startup(self.join_for_schema_change(opened), table, found)
        translated = table.to_metadata(MetaData(), schema)  # type: ignore[arg-type]
        complete_table(translated, columns, opened.dialect, opened.exec_driver_sql)
        for index in table.indexes:
            index.create(opened, checkfirst=True)

    def run_queries[ResultT](self, connection: Any, plan: QueryPlan[ResultT]) -> ResultT:
        # The connection is resolved once, because a session may choose another database each time.
        return super().run_queries(_connection_of(connection), plan)

    async def run_queries_async[ResultT](
        self, connection: Any, plan: QueryPlan[ResultT]
    ) -> ResultT:
        result: ResultT = await connection.run_sync(self.run_queries, plan)
        return result

    def call_after_commit(self, connection: Any, callback: Callable[[], object]) -> None:
        """Call back when the connection returns to its pool, as no event follows a COMMIT."""
        handle = getattr(connection, "sync_session", connection)
        opened = _connection_of(getattr(handle, "sync_connection", handle))
        pool = opened.engine.pool
        # Not `event.contains`, which mistakes a new pool for a disposed one at the same address.
        if _on_checkin not in tuple(pool.dispatch.checkin):
            event.listen(pool, "checkin", _on_checkin)
        opened.info.setdefault(_CALLBACKS, set()).add(callback)


SQLALCHEMY = _SqlAlchemy()


def _connection_of(handle: Any) -> Connection:
    connection: Connection = handle if isinstance(handle, Connection) else handle.connection()
    return connection


def _check_shards(connection: Connection) -> None:
    send(connection, CHECK_SHARDS)


def _on_checkin(connection: object, record: ConnectionPoolEntry | None) -> None:
    if record is not None:
        for callback in record.info.pop(_CALLBACKS, ()):
            callback()
