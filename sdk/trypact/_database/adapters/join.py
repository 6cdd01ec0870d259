"""Finds the library of a connection that a handler has received."""

from typing import TYPE_CHECKING, TypeAlias

from sqlalchemy import Connection

from trypact._database.adapters.guard import SqlTransaction
from trypact._database.adapters.sqlalchemy import SqlAlchemyTransaction
from trypact._database.django import is_django_connection
from trypact._database.errors import not_a_connection
from trypact._database.loaded_types import is_orm_session, is_psycopg_connection

if TYPE_CHECKING:
    import psycopg
    from django.db.backends.base.base import BaseDatabaseWrapper
    from sqlalchemy.orm import Session

# What a handler of a fence in a SQL database receives.
SqlHandle: TypeAlias = (
    "Connection | Session | psycopg.Connection[object] | BaseDatabaseWrapper | SqlTransaction"
)


def transaction_of(handle: SqlHandle) -> SqlTransaction:
    """Return the open transaction of a connection or an ORM session. Raises TypeError."""
    if isinstance(handle, SqlTransaction):
        return handle
    if is_orm_session(handle):
        handle.flush()
        handle = handle.connection()
    if isinstance(handle, Connection):
        return SqlAlchemyTransaction(handle)
    if is_django_connection(handle):
        from trypact._database.adapters.django import DjangoTransaction

        return DjangoTransaction(handle)
    if is_psycopg_connection(handle):
        from trypact._database.adapters.psycopg import PsycopgTransaction

        return PsycopgTransaction(handle)
    raise not_a_connection(handle, "a SQLAlchemy, Django or psycopg connection")
