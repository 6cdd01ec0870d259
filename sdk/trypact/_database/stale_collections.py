"""Decides whether a collection has changed between its load and the lock of its owner's row.

An ORM writes a collection without an update of its owner. The owner's row stands for the
collection nevertheless: `stale_rows` locks it before the write, and this module compares the
members. Members that were read under that lock need no comparison.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Any

from trypact._database.row_reader import Row, RowReader

# Reads rows on a connection, and locks them if its second argument is true.
LinkQuery = Callable[[Any, bool], set[Hashable]]


class Members(ABC):
    """The keys of the entities in one collection.

    Args:
        name: identifies the collection among those of its owner.
    """

    def __init__(self, name: Hashable) -> None:
        self.name = name

    @abstractmethod
    def loaded(self) -> set[Hashable] | None:
        """Return the keys that the handler has loaded; None if it has read, say, only a count."""

    @abstractmethod
    def stored(self, connection: Any) -> set[Hashable]:
        """Read the keys from the database."""

    @abstractmethod
    def link_query(self) -> LinkQuery:
        """Return a query for the rows that link the members to their owner.

        It locks no row that other collections share, and can still run when the owner is deleted.
        """


@dataclass(slots=True)
class CollectionRead:
    """The first read of a collection."""

    # None if the run has not kept them.
    members: Members | None
    # The members are current if the owner has been locked since the statement with this number.
    current_at: int
    # Whether MySQL's snapshot of the collection is known to be current.
    has_current_snapshot: bool = False


class CollectionChecks:
    """Compares the collections of one run."""

    def __init__(self, reader: RowReader, *, is_mysql: bool) -> None:
        self._reader = reader
        self._is_mysql = is_mysql
        # The comparisons that follow the handler's writes, by the owner and the name of each
        # collection.
        self.postponed: dict[tuple[Row, Hashable], LinkQuery] = {}

    def compare_members(self, read: CollectionRead, locked_at: int) -> bool:
        """Return whether a collection had the loaded members when its owner was locked."""
        if locked_at <= read.current_at:
            return True
        if read.members is None or (loaded := read.members.loaded()) is None:
            return False
        with self._reader.reading() as connection:
            if loaded != read.members.stored(connection):
                return False
        read.current_at = locked_at
        return True

    def compare_snapshot(
        self, owner: Row, read: CollectionRead, members: Members, *, overwrites_unseen: bool
    ) -> bool:
        """Return False if plain reads of a collection miss a commit, even under its owner's lock.

        MySQL answers them from a snapshot, which may be older than the lock.
        """
        if not self._is_mysql or read.has_current_snapshot:
            return True
        key = (owner, members.name)
        if not overwrites_unseen:
            # The comparison is postponed, because its locking read would lock a gap that the next
            # collection shares, and their inserts would deadlock. This write hides no missed
            # commit, so the read can follow it.
            if key not in self.postponed:
                self.postponed[key] = members.link_query()
            return True
        self.postponed.pop(key, None)
        read.has_current_snapshot = self._has_current_snapshot(members.link_query())
        return read.has_current_snapshot

    def compare_postponed(self) -> set[Row]:
        """Return the owners of those postponed collections whose snapshots are old."""
        postponed, self.postponed = self.postponed, {}
        return {
            owner
            for (owner, _), query in postponed.items()
            if not self._has_current_snapshot(query)
        }

    def _has_current_snapshot(self, query: LinkQuery) -> bool:
        with self._reader.reading() as connection:
            return query(connection, False) == query(connection, True)
