"""The audit log: its rows, and the hashes that make changes detectable.

Each epoch has a chain of rows of its own, so coordinators that share a journal need no common lock.
A row contains the hash of the previous row of its chain, and those of the newest rows of other
chains. So a hash from the coordinator's log, a *head*, protects the earlier rows of all chains.

An administrator of the database can write any row. Therefore a hash begins with the position and
the time of its row: whether a missing row has expired follows from the hash that refers to it.

A table of deleted rows could be forged instead. A coordinator continues its chain from the hash in
its memory, so that it never confirms a changed chain.

The entry of a command shares the commit of its record, so a crash keeps both or neither. A log in
another system could fail while the journal works, and commands would then fail or go unrecorded.
"""

import hashlib
import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import NamedTuple

import msgspec
from msgspec.structs import asdict, astuple, replace

from trypact_coordinator.text import one_line

# Results of an entry.
DONE = "done"
NO_EFFECT = "no effect"
REFUSED = "refused"
DENIED = "denied"
# The command of the entry that the deletion of expired rows writes.
PRUNE = "prune"
# The command whose entry shows that a participant is retired.
REMOVE_PARTICIPANT = "remove participant"
# The client of a caller of the Unix socket.
SOCKET = "socket"
# A new row refers to the other chains among this number of the newest rows.
RECENT_ROWS = 32

_HASH = re.compile(r"([0-9]{1,18})\.([0-9]{1,18})\.([0-9]{1,17})\.[0-9a-f]{64}")
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)


class AuditEntry(msgspec.Struct, frozen=True, gc=False):
    """One event for the audit log, such as an operator's command."""

    # The journal's time.
    at: int
    # The name of the caller's token, or the name that a caller without a token gave.
    actor: str
    # What was done, such as "pause" or "create token".
    command: str
    # An xid, or the name of a token or a participant.
    target: str = ""
    branch_id: str = ""
    reason: str = ""
    result: str = DONE
    # Further facts, such as the scopes of a token or the error of a refused command.
    detail: str = ""
    # "" without a token.
    token_id: str = ""
    # "socket" for a caller of the Unix socket, "coordinator" if another one forwarded the call, and
    # "api" otherwise.
    client: str = ""
    # The network address of the caller.
    peer: str = ""


class AuditRow(msgspec.Struct, frozen=True, gc=False):
    """An entry with its position in the log."""

    # The epoch of the coordinator that wrote it.
    chain: int
    # Counts from 1 in each chain.
    number: int
    entry: AuditEntry
    # Separated by spaces; "" for the first row of the log.
    previous_hashes: str
    # See `hash_of`.
    hash: str

    @property
    def name(self) -> str:
        """The row's position, as users see it."""
        return f"{self.chain}.{self.number}"


class AuditHash(NamedTuple):
    """The hash of a row, with its parts."""

    chain: int
    number: int
    # The latest time of the row and of all rows that it refers to, directly or not.
    time: int
    text: str


class AuditQuery(msgspec.Struct, frozen=True, gc=False):
    """A search in the audit log. All given conditions must hold."""

    actor: str = ""
    command: str = ""
    target: str = ""
    # Microseconds since 1970. `until` is exclusive.
    since: int = 0
    until: int = (1 << 63) - 1
    # These filters match any part of a row's actor and of its target, in any letter case.
    actor_part: str = ""
    target_part: str = ""


# Writing and verifying parse the same few hashes several times.
@lru_cache(maxsize=4 * RECENT_ROWS)
def parse_hashes(texts: str) -> tuple[AuditHash, ...]:
    """Return the valid hashes among those that are separated by spaces."""
    matches = filter(None, map(_HASH.fullmatch, texts.split(" ")))
    return tuple(AuditHash(int(each[1]), int(each[2]), int(each[3]), each[0]) for each in matches)


def hash_of(chain: int, number: int, entry: AuditEntry, previous_hashes: str) -> str:
    """Return `CHAIN.NUMBER.TIME.DIGEST`.

    The digest is the SHA-256 hash of the previous hashes and the row as a JSON array.
    """
    time = max([entry.at, *(each.time for each in parse_hashes(previous_hashes))])
    content = previous_hashes.encode() + msgspec.json.encode([chain, number, *astuple(entry)])
    return f"{chain}.{number}.{time}.{hashlib.sha256(content).hexdigest()}"


# ---------------------------------------------------------------- writing


class AuditChain:
    """Creates the rows of one coordinator, for one commit at a time.

    It keeps its last hash in memory. If it continued the last row in the database, the next head
    would confirm a chain whose end an administrator of the database has deleted or replaced.

    Args:
        on_written: called with the rows of each commit.
    """

    def __init__(self, on_written: Callable[[Sequence[AuditRow]], None] = lambda _: None) -> None:
        self._on_written = on_written
        self._last_hash = ""
        # The rows of the last commit while its result is unknown.
        self._unconfirmed: Sequence[AuditRow] = ()

    def next_rows(
        self, entries: Iterable[AuditEntry], chain: int, stored: Sequence[tuple[str, str]]
    ) -> list[AuditRow]:
        """Return the rows for a commit. Call `confirm` after the commit.

        Args:
            entries: the events, oldest first.
            chain: the epoch of the coordinator.
            stored: the previous hashes and the hash of the last row of this chain, and of the
                `RECENT_ROWS` newest rows of the log.
        """
        hashes = {each for _, hash_ in stored for each in parse_hashes(hash_)}
        if self._unconfirmed and any(each.text == self._unconfirmed[-1].hash for each in hashes):
            self.confirm(self._unconfirmed)
        last = parse_hashes(self._last_hash)
        number = max((each.number for each in (*last, *hashes) if each.chain == chain), default=0)
        covered = {each for previous, _ in stored for each in parse_hashes(previous)}
        others = sorted(each for each in hashes - covered - {*last} if each.chain != chain)
        previous_hashes = " ".join(each.text for each in (*last, *others))
        rows = []
        for entry in map(_printable, entries):
            number += 1
            hash_ = hash_of(chain, number, entry, previous_hashes)
            rows.append(AuditRow(chain, number, entry, previous_hashes, hash_))
            previous_hashes = hash_
        self._unconfirmed = rows
        return rows

    def confirm(self, rows: Sequence[AuditRow]) -> None:
        """Continue after the rows of a commit that has succeeded."""
        if rows and rows is self._unconfirmed:
            self._last_hash, self._unconfirmed = rows[-1].hash, ()
            self._on_written(rows)


def _printable(entry: AuditEntry) -> AuditEntry:
    """Replace the characters that a database rejects, or that a terminal interprets."""
    texts = {name: one_line(value) for name, value in asdict(entry).items() if name != "at"}
    return replace(entry, **texts)


# ---------------------------------------------------------------- pruning


def plan_pruning(
    page: Sequence[AuditRow], before: int, limit: int, now: int
) -> tuple[list[AuditRow], AuditEntry | None]:
    """Return the rows to delete, and the entry for their deletion; None without such rows.

    The target of the entry is the latest time in the hashes of these rows.

    Args:
        page: the oldest rows.
        before: the rows from before this time have expired.
        limit: the size of a full page.
        now: the time of the entry.
    """
    expired = [row for row in page if _time_of(row) < before]
    # Otherwise each entry of a pruning would cause another one, for ever.
    if not expired or (len(page) < limit and all(row.entry.command == PRUNE for row in expired)):
        return [], None
    until = _EPOCH + max(0, *map(_time_of, expired)) * _MICROSECOND
    last = {row.chain: row.name for row in sorted(expired, key=lambda row: (row.chain, row.number))}
    detail = f"deleted up to row {', '.join(last.values())}"
    return expired, AuditEntry(now, "coordinator", PRUNE, until.isoformat(), detail=detail)


def pruned_until(row: AuditRow) -> int:
    """Return the time up to which a row records the deletion of rows; -1 for any other row."""
    if row.entry.command == PRUNE:
        with suppress(ValueError, TypeError):
            return (datetime.fromisoformat(row.entry.target) - _EPOCH) // _MICROSECOND
    return -1


def _time_of(row: AuditRow) -> int:
    return max([row.entry.at, *(each.time for each in parse_hashes(row.hash))])


# ---------------------------------------------------------------- verification


class AuditProblem(msgspec.Struct, frozen=True, order=True, gc=False):
    """A row that was changed, moved, inserted or deleted."""

    chain: int
    number: int
    why: str


def is_intact(row: AuditRow) -> bool:
    """Return whether the hash of a row matches its content."""
    return row.hash == hash_of(row.chain, row.number, row.entry, row.previous_hashes)


def previous_in_chain(row: AuditRow) -> str:
    """Return the hash of the row that its coordinator wrote before this one; "" without one."""
    position = (row.chain, row.number - 1)
    return next((e.text for e in parse_hashes(row.previous_hashes) if e[:2] == position), "")


class AuditVerifier:
    """Checks rows, and collects the hashes that still need a row.

    Call `add` with all rows. It needs little memory if they come newest first, because a row then
    follows soon after the rows that refer to it.

    Args:
        heads: the hashes of rows that must exist, from the coordinators' logs.
    """

    def __init__(self, heads: Iterable[AuditHash] = ()) -> None:
        self.rows = 0
        # The newest row.
        self.last: AuditRow | None = None
        # The hashes whose row has not been added since a head or a row referred to them.
        self.unresolved = set(heads)
        # The heads whose rows were deleted after their retention.
        self.pruned_heads: list[str] = []
        self._problems: dict[tuple[int, int], str] = {}

    @property
    def problems(self) -> list[AuditProblem]:
        """The problems, by chain and number."""
        return sorted(AuditProblem(*position, why) for position, why in self._problems.items())

    def add(self, row: AuditRow) -> None:
        """Check a row of the log."""
        self.rows += 1
        self.last = self.last or row
        if self.resolve(row):
            self.unresolved.update(parse_hashes(row.previous_hashes))
            if row.number > 1 and not previous_in_chain(row):
                self.report(row.chain, row.number - 1, "was inserted: the next row skips it")

    def resolve(self, row: AuditRow) -> bool:
        """Accept a row for its hash; return whether its content matches, and report it if not."""
        self.unresolved.difference_update(parse_hashes(row.hash))
        if is_intact(row):
            return True
        self.report(row.chain, row.number, "was changed: its hash does not match")
        return False

    def report(self, chain: int, number: int, why: str) -> None:
        """Add a problem, unless the row has one already."""
        self._problems.setdefault((chain, number), why)
