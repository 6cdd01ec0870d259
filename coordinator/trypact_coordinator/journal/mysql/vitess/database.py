"""Sessions of vtgate, the server of Vitess that routes each statement to its shards."""

import re
from collections.abc import Sequence

import asyncmy
from asyncmy.errors import MySQLError

from trypact_coordinator.core.errors import JournalUnavailable
from trypact_coordinator.journal.clustered.database import Row
from trypact_coordinator.journal.mysql.connection import MysqlConnection
from trypact_coordinator.journal.mysql.database import SESSION, MysqlDatabase, encoded
from trypact_coordinator.journal.schema import Upgrade, load_queries
from trypact_coordinator.logs import Logger

_QUOTED_NAME = re.compile(r'"(\w+)"')
_SELECT = re.compile(rb"[\s(]*SELECT")
# By default, a read shares the result of an identical running read, which may precede a commit.
_OWN_RESULT = b" /*vt+ CONSOLIDATOR=disabled */"
# A tablet appends the statement and its values, which contain payloads, to each error.
_STATEMENT_IN_ERROR = re.compile(r" \(CallerID: |: Sql: | during query: ")
# The error for a commit past gRPC's size limit. No retry can succeed, so the record must not block
# the other records.
_TOO_LARGE = "message larger than max"
# A tablet that cannot prepare a commit gives this reason for both of the causes below, of which
# only the first ends by itself. So the record is treated like one whose row is locked: it is
# retried, and the others pass it.
_NOT_PREPARED = "semi-sync is not"
_NOT_PREPARED_CAUSES = (
    "a shard of the journal cannot prepare a commit. If a resharding is switching its traffic, "
    "retry afterwards; otherwise give each shard semisynchronous replication"
)
_DATA_TOO_LONG, _LOCK_WAIT_TIMEOUT = 1406, 1205

log = Logger(__name__)


def _with_backticks(sql: str) -> str:
    """Quote the names in a query with backticks, because Vitess has no ANSI_QUOTES."""
    return _QUOTED_NAME.sub(r"`\1`", sql)


QUERIES = {name: _with_backticks(sql) for name, sql in load_queries("mysql", "vitess").items()}
# Vitess ignores or rejects the other settings.
_SESSION = {
    "sql_mode": "'STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION'",
    **{name: SESSION[name] for name in ("autocommit", "sql_safe_updates", "sql_big_selects")},
}


class VitessConnection(MysqlConnection):
    """Adapts the statements and the errors of the MySQL journal to Vitess."""

    # Vitess also reports a shard without a primary, and a transaction that its tablet has ended.
    server_gone_codes = MysqlConnection.server_gone_codes | {1105, 1317}
    # A result may have more than 10,000 rows or 16 MB only if it is streamed.
    further_settings = b"SET workload = 'olap', query_timeout = 60000"
    # Unlike on MySQL, a commit sets no time limits, because each such SET would cost a request to a
    # shard. The writer sets them once for its session.
    _begin, _end = b"BEGIN", b"SET transaction_mode = 'multi'"

    async def apply(self, upgrade: Upgrade) -> None:
        await super().apply(upgrade)
        await self.create_marks()

    async def create_marks(self) -> None:
        """Create the tables of the marks, which a journal from a MySQL server lacks."""
        if not await self.run_named("has_marks"):
            await self.run(self._with_table_options(QUERIES["create_marks"]).encode(), {})

    def _with_table_options(self, sql: str) -> str:
        return _with_backticks(super()._with_table_options(sql))

    async def _send(self, statements: list[bytes]) -> list[Sequence[Row]]:
        return await super()._send(list(map(_with_own_result, statements)))

    def _meaning_of(self, error: MySQLError) -> tuple[int, str]:
        code, message = super()._meaning_of(error)
        message = _STATEMENT_IN_ERROR.split(message, maxsplit=1)[0]
        if _NOT_PREPARED in message:
            log.warning(_NOT_PREPARED_CAUSES, error=message)
            return _LOCK_WAIT_TIMEOUT, f"{_NOT_PREPARED_CAUSES} ({message})"
        return _DATA_TOO_LONG if _TOO_LARGE in message else code, message


class VitessDatabase(MysqlDatabase):
    """Connects to one address of vtgate. Its server is the primary of the URL's keyspace."""

    sql = encoded(QUERIES)
    _session = _SESSION

    @classmethod
    def queries(cls) -> dict[str, str]:
        return QUERIES

    async def _wrap(self, driver: asyncmy.Connection, host: str) -> MysqlConnection:
        return VitessConnection(driver, self, host)

    async def _prepare(self, connection: MysqlConnection) -> None:
        is_sharded = {row[0]: row[1] for row in await connection.run_named("keyspaces")}
        if is_sharded.get(self._url.database) != "false":
            raise JournalUnavailable(
                f"{self._url.database!r} is not an unsharded keyspace. The URL must name the "
                "keyspace that keeps the leases"
            )
        await super()._prepare(connection)


def _with_own_result(statement: bytes) -> bytes:
    select = _SELECT.match(statement)
    return select[0] + _OWN_RESULT + statement[select.end() :] if select else statement
