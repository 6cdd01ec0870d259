"""Creates and upgrades the SDK's tables in a service's database.

There is no version table: a missing column shows that an earlier version created the table. New
columns need a `server_default`, for existing rows and for running instances of the earlier version.
Alembic finds the same differences. Other changes need a `conversion`.
"""

from collections.abc import Callable, Collection

from sqlalchemy import DDL, Connection, Dialect, Table, event
from sqlalchemy.schema import CreateColumn, CreateIndex, CreateTable

from trypact._shared.security.public_roles import revocation
from trypact.errors import WrongTable

_REVOKE = DDL(revocation(["%(fullname)s"]))  # type: ignore[no-untyped-call]
# The keys of the tables that `keep_private` has seen.
_private: set[str] = set()


def keep_private(table: Table) -> Table:
    """Make each creation of a table revoke the privileges of public roles; return the table."""
    if not _private:
        # Listens to the class, because a migration of Alembic creates its own Table with this name.
        event.listen(Table, "after_create", _revoke_after_create)
    _private.add(table.key)
    return table


def _revoke_after_create(table: Table, connection: Connection, **_: object) -> None:
    if table.key in _private and connection.dialect.name == "postgresql":
        connection.execute(_REVOKE.against(table))


def complete_table(
    table: Table, present: Collection[str], dialect: Dialect, send: Callable[[str], object]
) -> None:
    """Add the columns that are not present, or the whole table if none is. Raises WrongTable.

    It also revokes the privileges of public roles.
    """
    if present:
        _add_columns(table, present, dialect, send)
    else:
        send(str(CreateTable(table).compile(dialect=dialect)))
    if dialect.name == "postgresql":
        send(str(_REVOKE.against(table).compile(dialect=dialect)))


def complete_indexes(
    table: Table, present: Collection[str], dialect: Dialect, send: Callable[[str], object]
) -> None:
    """Create the indexes whose names are not present."""
    for index in table.indexes:
        if index.name not in present:
            send(str(CreateIndex(index).compile(dialect=dialect)))


def _add_columns(
    table: Table, present: Collection[str], dialect: Dialect, send: Callable[[str], object]
) -> None:
    name = dialect.identifier_preparer.format_table(table)
    for column in (each for each in table.columns if each.name not in present):
        if not column.nullable and column.server_default is None:
            # No version adds a column like this, so the table is not trypact's.
            raise WrongTable(table.name, column.name)
        send(f"ALTER TABLE {name} ADD COLUMN {CreateColumn(column).compile(dialect=dialect)}")
