"""Converts the outbox and the inbox of 0.9.0.

An outbox had the kind of a row in the prefix of its id, or in a reserved topic. Both tables told
one cause from the others by the sentence in `last_error`. Ids stay, because replays derive them.

Nearly all rows of a large outbox are delivered, and rewriting them would prolong the stop. They get
no kind, which only the relay that purges them needs.
"""

from collections.abc import Mapping, Sequence

lazy from sqlalchemy import ColumnElement, String, Table, func, literal_column

from trypact._database.conversion import Conversion

# LIKE would ignore the case on SQLite, and `=` ignores a trailing space on MySQL.
_KIND = """CASE
    WHEN SUBSTR(id, 1, 6) = 'event ' AND id <> 'event' THEN 'event'
    WHEN SUBSTR(id, 1, 13) = 'trypact.copy.' THEN 'copy'
    WHEN topic = 'trypact:transaction' THEN 'transaction'
    ELSE 'message' END"""
_UPDATE_OUTBOX = """UPDATE {table} SET
  kind = {kind},
  no_subscriber
    = CASE WHEN state = 'SKIPPED' AND last_error = 'its topic has no subscriber' THEN TRUE END
WHERE seq > {after} AND seq <= {last} AND state <> 'DELIVERED'"""
_UPDATE_INBOX = """UPDATE {table} SET committed_early = TRUE
WHERE group_name > {after} AND group_name <= {last} AND state = 'DEAD'
  AND SUBSTR(last_error, 1, 32) = 'its handler has committed early,'"""


class _OutboxConversion(Conversion):
    default_name = "trypact_outbox"
    argument = "outbox"
    key = "seq"
    mysql_key_type = "BIGINT"
    start = 0
    former_column = "claim"
    interim_column = "unconverted_claim"
    new_column = "claim_id"

    def added_columns(self, dialect: str) -> Mapping[str, str]:
        collation = " COLLATE utf8mb4_bin" if dialect == "mysql" else ""
        return {
            "kind": f"VARCHAR(16){collation}",
            "event_topic": f"VARCHAR(129){collation}",
            "no_subscriber": "BOOLEAN",
        }

    def statements(self, dialect: str, table: str, after: str, last: str) -> Sequence[str]:
        return [_UPDATE_OUTBOX.format(table=table, kind=_KIND, after=after, last=last)]


class _InboxConversion(Conversion):
    default_name = "trypact_inbox"
    argument = "inbox"
    key = "group_name"
    mysql_key_type = "VARCHAR(64) CHARSET utf8mb4 COLLATE utf8mb4_bin"
    start = ""
    former_column = "attempts"
    interim_column = "unconverted_attempts"
    new_column = "attempt_count"

    def added_columns(self, dialect: str) -> Mapping[str, str]:
        return {"committed_early": "BOOLEAN"}

    def statements(self, dialect: str, table: str, after: str, last: str) -> Sequence[str]:
        return [_UPDATE_INBOX.format(table=table, after=after, last=last)]


OUTBOX = _OutboxConversion()
INBOX = _InboxConversion()


def kind_of_any_row(outbox: Table) -> ColumnElement[str]:
    """Return the kind of an outbox's row, even if it was delivered before the conversion."""
    return func.coalesce(outbox.c.kind, literal_column(_KIND, String))
