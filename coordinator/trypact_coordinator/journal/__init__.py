"""Durable storage of transactions, the audit log, instances, tokens and alerts.

`ports.Journal` is implemented for SQLite, PostgreSQL, MySQL and, without durability, for memory.
"""

from secrets import token_hex

from trypact_coordinator.journal import url as urls
from trypact_coordinator.ports import Journal
lazy from trypact_coordinator.journal.memory import MemoryJournal, MemoryStore
lazy from trypact_coordinator.journal.mysql.journal import MysqlJournal
lazy from trypact_coordinator.journal.mysql.vitess.journal import VitessJournal
lazy from trypact_coordinator.journal.postgres.journal import PostgresJournal
lazy from trypact_coordinator.journal.sqlite.journal import SqliteJournal

__all__ = ["open_journal"]


def open_journal(url: str, *, moved: bool = False, exclusive: bool = False) -> Journal:
    """Return the journal at a URL, not opened yet. Raises InvalidArgument.

    Each implementation is imported only when it is used: psycopg alone takes 100 ms.

    Args:
        url: the journal.
        moved: accept a journal that was copied from another location; see `journal.location`.
        exclusive: for a command. Fail to open while a coordinator uses the journal, and apply no
            migration that needs a stop, which a coordinator does on SQLite.
    """
    if url == "memory:":
        return MemoryJournal(MemoryStore(incarnation=token_hex(16)))
    database = urls.database_of(url, urls.ALL_URLS)
    if database == "sqlite":
        return SqliteJournal(urls.sqlite_path(url), moved=moved, migrates=not exclusive)
    if database == "postgres":
        return PostgresJournal(url, moved=moved, exclusive=exclusive)
    if urls.is_vitess(url):
        return VitessJournal(url, moved=moved, exclusive=exclusive)
    return MysqlJournal(url, moved=moved, exclusive=exclusive)
