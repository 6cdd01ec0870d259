"""The check with which a component of the SDK keeps its tables private after a restore."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from sqlalchemy import ClauseElement, Executable, Table
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql.compiler import SQLCompiler

from trypact._database.errors import UnsupportedDatabase
from trypact._database.queries import Queries, Query
from trypact._shared.security.public_roles import exposure, revocation_after_restore


class PrivateTables:
    """Revokes what a restore has granted to public roles, until a check finds no such grant."""

    def __init__(self, *tables: Table) -> None:
        self._exposure = Query(AboutTables(exposure, tables), {})
        self._revocation = Query(AboutTables(revocation_after_restore, tables), {})
        self._has_passed = not tables

    def is_due(self, dialect: str) -> bool:
        """Return whether `check` would send a query."""
        return not self._has_passed and dialect == "postgresql"

    def check(self, dialect: str) -> Queries[None]:
        """Revoke as the owner, in the open transaction. Raises UnsupportedDatabase otherwise."""
        if not self.is_due(dialect):
            return
        ((is_exposed, refusal),) = (yield self._exposure).rows
        if refusal:
            raise UnsupportedDatabase(refusal)
        if is_exposed:
            # The check stays due, because this transaction may still roll the revocation back.
            yield self._revocation
        else:
            self._has_passed = True


class AboutTables(Executable, ClauseElement):
    """A statement that is built from the names of tables, after `schema_translate_map`."""

    inherit_cache = False

    def __init__(self, build: Callable[[Iterable[str]], str], tables: Sequence[Table]) -> None:
        self.build = build
        self.tables = tables


@compiles(AboutTables)
def _compile(statement: AboutTables, compiler: SQLCompiler, **_: Any) -> str:
    return statement.build(map(compiler.preparer.format_table, statement.tables))
