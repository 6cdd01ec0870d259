"""Locks the keys of new messages until the commit, so that `seq` follows the order of commits.

Without the lock, two writers of a key could commit in another order than they insert, and the
receiver would end in the wrong state. The routine `trypact_publish` takes the same locks.

PostgreSQL locks a unique id, by inserting a row and deleting it again. Its advisory locks would
exhaust the server's shared memory in a transaction with many keys. On MySQL, the transactions that
wait for a deleted row deadlock, so each key has a row in a second table until it is purged. SQLite
has one writer at a time, and needs no lock.
"""

import hashlib
import json
from collections.abc import Collection

from sqlalchemy import (
    BigInteger,
    ColumnElement,
    Connection,
    Executable,
    Insert,
    MetaData,
    Table,
    Text,
    bindparam,
    case,
    cast,
    delete,
    false,
    func,
    insert,
    literal,
    literal_column,
    select,
    text,
)
from sqlalchemy.dialects import mysql, postgresql

from trypact._database.dialects.mysql import NAMES, by_primary_key
from trypact._database.queries import Queries, Query
from trypact._database.table_literal import TableLiteral
from trypact.outbox._sequence import PostgresqlSequence
from trypact.outbox._tables import keys_table

# A frequent key changes `updated_at`, and with it an index, only this often.
_TOUCH_INTERVAL_US = 60_000_000
# The setting with the latest locks of the open transaction, and its length: about 80 locks.
_HELD = "trypact.locked_keys"
_HELD_LENGTH_MAX = 4096
_SEQSCAN = "enable_seqscan"
_TEXTS = ("topic", "tag", "message_key", "group_name", "payload", "last_error", "claim")
_NUMBERS = ("attempts", "failures", "created_at", "updated_at")


class KeyLocks:
    """The locks on the keys of one outbox. Each method works in the caller's transaction."""

    def __init__(self, outbox: Table, sequence: PostgresqlSequence) -> None:
        self._sequence = sequence
        self.table = table = keys_table(MetaData(schema=outbox.schema), outbox.name)
        self._insert_ids = _insert_ids(outbox)
        self._delete_ids = _delete_ids(outbox, sequence.is_behind)
        self._upsert_keys = _upsert_keys(table)
        key, is_idle = table.c.message_key, table.c.updated_at <= bindparam("before")
        at_keys = key.in_(bindparam("keys", expanding=True))
        self._idle = select(key).where(is_idle).limit(bindparam("limit"))
        self._lock_idle = (
            select(key)
            .where(at_keys, is_idle)
            .with_hint(table, "FORCE INDEX (PRIMARY)")
            .with_for_update(skip_locked=True)
        )
        self._delete_keys = by_primary_key(delete(table).where(at_keys))

    def lock(self, dialect: str, keys: Collection[str], now: int) -> Queries[None]:
        """Lock keys in their sorted order, so that two calls cannot deadlock."""
        if keys and dialect == "postgresql":
            ids = ",".join(map(_lock_id, sorted(keys)))
            if rows := (yield Query(self._insert_ids, {"ids": ids})).rows:
                places = "{" + ",".join(f'"{row[0]}"' for row in rows) + "}"
                deleted = yield Query(self._delete_ids, {"places": places, "seqscan": rows[0][1]})
                if any(is_behind for is_behind, _ in deleted.rows):
                    yield self._sequence.advance
        elif keys and dialect in NAMES:
            listed = json.dumps(sorted(keys), ensure_ascii=False)
            yield Query(self._upsert_keys, {"keys": listed, "now": now})

    def purge(self, connection: Connection, before: int, limit: int) -> None:
        """Delete the rows of keys that were last used before an instant.

        It never waits for a writer, and a writer whose row is gone inserts it again. The first read
        takes no locks, because those of a range would block the inserts of new keys.
        """
        if connection.dialect.name not in NAMES:
            return
        keys = connection.scalars(self._idle, {"before": before, "limit": limit}).all()
        if keys:
            keys = connection.scalars(self._lock_idle, {"before": before, "keys": keys}).all()
        if keys:
            connection.execute(self._delete_keys, {"keys": keys})


def _lock_id(key: str) -> str:
    return f"lock {hashlib.sha256(key.encode()).hexdigest()[:32]}"


def _insert_ids(outbox: Table) -> Insert:
    """Return the statement of PostgreSQL that inserts a row for each lock.

    It returns the place of each row, and the former value of `enable_seqscan`; see `_delete_ids`.

    It skips the transaction's latest locks, because each insert reads all deleted rows with its id,
    so that the time for the messages of one key would grow with their square. A rollback to a
    savepoint restores the setting when it releases the locks.
    """
    ids = func.string_to_array(cast(bindparam("ids"), Text), ",")
    lock_id = func.unnest(ids).column_valued("lock_id")
    held = func.coalesce(func.current_setting(_HELD, True), "")
    row_type = cast(func.regtype(TableLiteral(outbox)), postgresql.OID)
    mark = func.concat(lock_id, row_type, ",")
    remember = func.set_config(_HELD, func.left(func.concat(mark, held), _HELD_LENGTH_MAX), True)
    values = {
        # The row gets a negative number, because one from the sequence could collide with another
        # row.
        "seq": literal_column("-1 - floor(random() * 1e15)"),
        "id": lock_id,
        "state": literal("NEW"),
        **dict.fromkeys(_TEXTS, literal_column("''")),
        **dict.fromkeys(_NUMBERS, literal_column("0")),
    }
    rows = select(*(value.label(name) for name, value in values.items())).where(
        case((func.strpos(held, mark) > 0, false()), else_=remember.is_not(None))
    )
    returned = (
        cast(literal_column("ctid"), Text),
        func.current_setting(_SEQSCAN),
        func.set_config(_SEQSCAN, "off", True),
    )
    return insert(outbox).from_select(list(values), rows).returning(*returned)


def _delete_ids(outbox: Table, is_behind: ColumnElement[bool]) -> Executable:
    """Return the statement that deletes those rows by their places, and restores `enable_seqscan`.

    At SERIALIZABLE, a search in an index or a scan of a small table would conflict with the writers
    of other keys. A prepared scan would also read all earlier messages of a large transaction.
    It returns `is_behind`, whose plan must not be a scan either.
    """
    # The planner does not see the length of this array, so it keeps one plan for all executions.
    at_places = text("ctid = ANY (CAST(CAST(:places AS text) AS tid[]))")
    restore = func.set_config(_SEQSCAN, cast(bindparam("seqscan"), Text), True)
    return delete(outbox).where(at_places).returning(is_behind, restore)


def _upsert_keys(table: Table) -> Insert:
    """Return the statement of MySQL that locks the row of each key.

    It always changes the row, because Galera detects a conflict between nodes only then.
    """
    listed = "JSON_TABLE(:keys, '$[*]' COLUMNS (name VARCHAR(128) CHARSET utf8mb4 PATH '$')) AS k"
    now, updated_at = bindparam("now", type_=BigInteger), table.c.updated_at
    name, uses = literal_column("k.name", Text), literal_column("1", BigInteger)
    rows = select(name, uses, now).select_from(text(listed))
    touched = case((updated_at < now - _TOUCH_INTERVAL_US, now), else_=updated_at)
    return (
        mysql.insert(table)
        .from_select(["message_key", "uses", "updated_at"], rows)
        .on_duplicate_key_update(uses=table.c.uses + 1, updated_at=touched)
    )
