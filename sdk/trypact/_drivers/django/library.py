"""The connections that a Django application passes: `django.db.connection`, or one of an alias."""

from collections.abc import Callable, Mapping
from functools import partial

from django.db import connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.utils.connection import ConnectionProxy
from sqlalchemy import Dialect, Table

from trypact._database.compiled import bind_query
from trypact._database.conversion import columns_after_startup
from trypact._database.dialects.vitess import CHECK_SHARDS, require_single_mode
from trypact._database.errors import BEGIN_FIRST
from trypact._database.library import Handle, Library
from trypact._database.queries import Query, Result, result_of
from trypact._database.schema import complete_indexes, complete_table
from trypact._drivers.django.transaction import (
    DjangoTransaction,
    Notification,
    dialect_of,
    leads_to_vitess,
)
from trypact.errors import InvalidRequest


class _Django(Library):
    def handle_types(self) -> Mapping[type, Handle]:
        return {BaseDatabaseWrapper: Handle.CONNECTION, ConnectionProxy: Handle.CONNECTION}

    def dialect_of(self, connection: BaseDatabaseWrapper) -> Dialect:
        return dialect_of(connection)

    def require_transaction(self, connection: BaseDatabaseWrapper) -> None:
        if not connection.in_atomic_block:
            raise InvalidRequest(BEGIN_FIRST)

    def keep_on_one_shard(self, connection: BaseDatabaseWrapper) -> bool:
        if not leads_to_vitess(connection):
            return False
        send = self.join(connection).send
        require_single_mode(send)
        _call_before_commit(connections[connection.alias], partial(send, CHECK_SHARDS))
        return True

    def join(self, connection: BaseDatabaseWrapper) -> DjangoTransaction:
        return DjangoTransaction(connection)

    def execute(self, connection: BaseDatabaseWrapper, query: Query) -> Result:
        with connection.cursor() as cursor:
            cursor.execute(*bind_query(query, dialect_of(connection)))
            return result_of(cursor)

    def join_for_schema_change(self, connection: BaseDatabaseWrapper) -> DjangoTransaction:
        connection.ensure_connection()
        return self.join(connection)

    def create_table(self, connection: BaseDatabaseWrapper, table: Table) -> None:
        dialect, introspection = dialect_of(connection), connection.introspection
        with transaction.atomic(using=connection.alias), connection.cursor() as cursor:
            exists = table.name in introspection.table_names(cursor)
            columns = introspection.get_table_description(cursor, table.name) if exists else ()
            indexes = introspection.get_constraints(cursor, table.name) if exists else ()
            names = columns_after_startup(self.join(connection), table, {c.name for c in columns})
            complete_table(table, names, dialect, cursor.execute)
            complete_indexes(table, indexes, dialect, cursor.execute)

    def call_after_commit(
        self, connection: BaseDatabaseWrapper, callback: Callable[[], object]
    ) -> None:
        transaction.on_commit(Notification(callback), using=connection.alias)


DJANGO = _Django()


def _call_before_commit(connection: BaseDatabaseWrapper, callback: Callable[[], object]) -> None:
    """Call a function before the open transaction commits, for which Django has no hook."""

    def end(method: str) -> None:
        del connection.commit, connection.rollback
        if method == "commit":
            callback()
        getattr(connection, method)()

    connection.commit, connection.rollback = partial(end, "commit"), partial(end, "rollback")
