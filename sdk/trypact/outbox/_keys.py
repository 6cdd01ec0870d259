"""Keeps the messages of each key in order: only the head, the first open message, is due.

A writer only inserts, so its message is due at first. A relay that finds it behind a head blocks
it by clearing `due_at`, and no poll reads it again. The transaction that closes a head makes the
next message due. So the cost of a poll does not grow with the backlog of a key.
"""

from collections.abc import Collection, Mapping
from typing import Any

from sqlalchemy import Connection, Table, bindparam, func, select

from trypact._database.dialects.mysql import update_by_primary_key
from trypact.outbox._message import OPEN_STATES, State

_PAGE_MAX = 1_000


class Keys:
    """The keys of one outbox. Each method works in the caller's transaction."""

    def __init__(self, table: Table) -> None:
        columns = table.c
        at_seqs = columns.seq.in_(bindparam("seqs", expanding=True))
        is_blocked = (columns.state == State.NEW.value) & columns.due_at.is_(None)
        self._firsts = {
            server: select(
                columns.message_key,
                *(_first_of_key(table, state, server) for state in OPEN_STATES),
            ).where(at_seqs, columns.message_key != "")
            for server in ("postgresql", "mysql", "mariadb", "sqlite")
        }
        self._lock = (
            select(columns.seq, columns.state).where(at_seqs).with_for_update(skip_locked=True)
        )
        # These servers would scan the index of states, and lock entries that other relays update.
        for server in ("mysql", "mariadb"):
            self._lock = self._lock.with_hint(table, "FORCE INDEX (PRIMARY)", server)
        # Without row locks (SQLite), another relay may have claimed the message meanwhile.
        self._block = (
            update_by_primary_key(table)
            .where(at_seqs, columns.due_at <= bindparam("now"))
            .values(due_at=None, state=State.NEW.value, claim="")
        )
        self._unblock = (
            update_by_primary_key(table).where(at_seqs, is_blocked).values(due_at=bindparam("at"))
        )
        # The expression keeps the database from reading the whole index of the keys.
        self._blocked = (
            select(func.min(columns.seq)).where(is_blocked).group_by(columns.message_key + "")
        )

    def heads(self, connection: Connection, seqs: Collection[int]) -> dict[str, int]:
        """Return the head of the key of each message, for the keys that have an open message."""
        if not seqs:
            return {}
        dialect = connection.dialect
        server = "mariadb" if getattr(dialect, "is_mariadb", False) else dialect.name
        firsts = self._firsts.get(server, self._firsts["sqlite"])
        rows = connection.execute(firsts, {"seqs": list(seqs)})
        return {key: min(filter(None, found)) for key, *found in rows if any(found)}

    def block(self, connection: Connection, heads: Mapping[int, int], now: int) -> int:
        """Block messages, which map to their heads; return how many are blocked.

        A transaction that is closing a head cannot see this change, and would not undo it. So a
        message stays due unless this transaction can lock its head, and finds it open.
        """
        if not heads:
            return 0
        # This write comes first, because it is the only lock that SQLite has.
        connection.execute(self._block, {"seqs": list(heads), "now": now})
        rows = connection.execute(self._lock, {"seqs": list(set(heads.values()))})
        locked = {seq for seq, state in rows if state in OPEN_STATES}
        if others := [seq for seq, head in heads.items() if head not in locked]:
            connection.execute(self._unblock, {"seqs": others, "at": now})
        return len(heads) - len(others)

    def unblock(self, connection: Connection, seqs: Collection[int], now: int) -> None:
        """Make the heads of the keys of these messages due, if they are blocked."""
        if heads := self.heads(connection, seqs):
            connection.execute(self._unblock, {"seqs": sorted(heads.values()), "at": now})

    def unblock_all(self, connection: Connection, now: int) -> None:
        """Make every blocked head due, such as the message after one that was deleted by hand."""
        seqs = connection.scalars(self._blocked).all()
        for start in range(0, len(seqs), _PAGE_MAX):
            self.unblock(connection, seqs[start : start + _PAGE_MAX], now)


def _first_of_key(table: Table, state: State, server: str) -> Any:
    """Return a subquery that reads one index entry: the first message of a key in a state.

    When one key is frequent, planners expect an early match for every key, and scan the primary
    key instead. On MySQL, that took 11 s for 100 new keys behind 40,000 messages. A range of states
    prevents it on PostgreSQL, and a hint on the others.
    """
    alias = table.alias()
    other, index = alias.c, next(one.name for one in table.indexes if "message_key" in one.columns)
    first = select(other.seq).where(other.message_key == table.c.message_key).limit(1)
    if server == "postgresql":
        first = first.where(other.state.between(state.value, state.value))
    else:
        first = first.where(other.state == state.value)
    if server in ("mysql", "mariadb"):
        first = first.with_hint(alias, f"FORCE INDEX (`{index}`)")
    # MySQL sorts the key's messages unless the order names the whole index; MariaDB if it does.
    order = () if server == "mariadb" else (other.message_key, other.state)
    return first.order_by(*order, other.seq).scalar_subquery()
