"""An inverted index of the words in xids and labels, which is built in the background.

An index of the database would add an entry for each word to each order's first commit, and a
migration would have to lock the table to build it. This index instead describes *blocks* of about
2,000 transactions that began in one period. A block is written in one statement, and never changed.

The index only narrows a search, whose conditions are then checked on the transactions themselves.
A search scans each period that has no block. So it also finds the newest transactions, those from
before an upgrade, and those of a release without the index, and any block can be deleted.

A block has one row for each *bucket*, which holds the terms with one hash. A *term* is a word, or
two neighbouring words of which neither is rare in the block. Each term has a line with its xids, or
with a mark if it is frequent, because a scan then finds it soon.
"""

import asyncio
import zlib
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from itertools import pairwise
from time import monotonic
from typing import Any, NamedTuple, Protocol

from trypact_coordinator.journal.named_queries import NamedQueries
from trypact_coordinator.journal.transaction_query import Dialect
from trypact_coordinator.journal.words import words_of

BLOCK_TRANSACTIONS = 2_000
# A block with long labels ends earlier, which limits the size of its statement.
_BLOCK_WORDS_MAX = 60_000
# A term is frequent if at least this many transactions of a block have it.
FREQUENT = 500
# The stored blocks depend on these three values, on `_bucket_of`, and on what a word is.
_RARE_MAX = 4
_BUCKETS = 32
# Stands for the xids of a frequent term. It cannot be taken for an xid, which has no spaces.
_FREQUENT_MARK = " "

# A transaction's first record is stored within this time, unless the journal is unavailable.
_ARRIVAL_US = 10_000_000
# Other tasks run after this number of words, which takes about 1 ms.
_WORDS_IN_TURN = 1_000
_BLOCKS_IN_QUERY = 64
_XIDS_IN_QUERY = 500
# A search looks up at most this many terms, because further ones would hardly narrow it.
_TERMS_MAX = 12


class Candidates(NamedTuple):
    """The transactions of a period that may match a search."""

    since: int
    # The first instant after the period.
    until: int
    # None if any transaction of the period may match.
    xids: tuple[str, ...] | None


class _Block(NamedTuple):
    since: int
    until: int
    transactions: int


class _Database(NamedQueries, Protocol):
    async def search(self, sql: str, parameters: dict[str, Any]) -> Sequence[Any]: ...


class SearchIndex:
    """Builds and reads the index of one journal.

    Args:
        database: runs the queries.
        sql: the database's named queries.
        dialect: converts parameters and labels.
    """

    def __init__(self, database: _Database, sql: Mapping[str, str], dialect: Dialect) -> None:
        self._database = database
        self._sql = sql
        self._dialect = dialect
        # The start of the block that was last compared with its transactions.
        self._checked_since = -1

    # ------------------------------------------------------------ reading

    async def candidates(
        self, texts: Sequence[str], since: int, until: int
    ) -> AsyncIterator[Candidates]:
        """Yield the transactions of a period that may have all texts, the newest periods first."""
        phrases = [words_of(text) for text in texts]
        words = dict.fromkeys(word for phrase in phrases for word in phrase)
        pairs = dict.fromkeys(pair for phrase in phrases for pair in pairwise(phrase))
        terms = [*words, *map(" ".join, pairs)][:_TERMS_MAX]
        while until > since:
            rows = await self._look_up(terms, until)
            found = []
            for block_since, block_until, *lines in rows:
                found.append(Candidates(max(block_until, since), until, None))
                xids = _xids_with_all(dict(zip(terms, lines, strict=True)))
                found.append(Candidates(max(block_since, since), min(block_until, until), xids))
                until = block_since
            if len(rows) < _BLOCKS_IN_QUERY:
                found.append(Candidates(since, until, None))
                until = since
            for each in _merged(found):
                yield each

    async def _look_up(self, terms: Sequence[str], until: int) -> Sequence[Any]:
        """Return the newest blocks that begin before an instant, with the line of each term."""
        parameters: dict[str, Any] = {"until": until, "limit": _BLOCKS_IN_QUERY}
        lines = ""
        for number, term in enumerate(terms):
            parameters[f"start_{number}"] = _start_of_line(term)
            start = self._dialect.parameter.format(f"start_{number}")
            line = self._sql["line_of_term"].format(start=start, bucket=_bucket_of(term))
            lines += f", ({line})"
        return await self._database.search(self._sql["find_blocks"].format(lines=lines), parameters)

    # ------------------------------------------------------------ writing

    async def update(self, now: int) -> None:
        """Delete outdated blocks, and index each period that has the transactions for a block.

        Raises JournalError.
        """
        blocks = [_Block(*row) for row in await self._database.fetch("list_blocks", {})]
        outdated = await self._find_outdated(blocks, now)
        for block in outdated:
            rows = {"buckets": self._dialect.numbers(range(_BUCKETS)), "since": block.since}
            await self._database.commit([("delete_block", rows)])
        since = 0
        for block in blocks:
            if block not in outdated:
                await self._fill(since, block.since)
                since = block.until
        await self._fill(since, now - _ARRIVAL_US)

    async def _find_outdated(self, blocks: Sequence[_Block], now: int) -> set[_Block]:
        """Return the outdated blocks, by checking the newest block and one older block in turn.

        If a block is outdated, its neighbour is checked too.
        """
        # The journal's clock was set back, so new transactions would begin within these blocks.
        outdated = {block for block in blocks if block.until > now}
        for block in reversed(blocks):
            if block not in outdated and not await self._is_outdated(block):
                break
            outdated.add(block)
        unchecked = [block for block in blocks[:-1] if block.since > self._checked_since]
        for block in unchecked or blocks[:-1]:
            self._checked_since = block.since
            if not await self._is_outdated(block):
                break
            outdated.add(block)
        return outdated

    async def _is_outdated(self, block: _Block) -> bool:
        """Return whether a transaction has arrived late, or most transactions were pruned."""
        count = await self._count(block.since, block.until, block.transactions + 1)
        return not block.transactions / 2 < count <= block.transactions

    async def _count(self, since: int, until: int, limit: int) -> int:
        period = {"since": since, "until": until, "limit": limit}
        return await self._database.count_rows("created_between", period)

    async def _fill(self, since: int, until: int) -> None:
        """Add blocks to a period, and leave at least half of the time to other work."""
        limit = BLOCK_TRANSACTIONS + 1
        while since < until and await self._count(since, until, limit) == limit:
            began_at = monotonic()
            period = {"since": since, "until": until, "limit": limit}
            rows = await self._database.fetch("labels_between", period)
            if len(rows) < limit:
                return
            since = await self._add_block(rows)
            await asyncio.sleep(monotonic() - began_at)

    async def _add_block(self, rows: Sequence[Any]) -> int:
        """Index some of the oldest rows of a period. Returns the start of the remaining period."""
        phrases = await _phrases_of(rows[:-1], self._dialect.read_labels)
        until: int = rows[len(phrases)][0]
        # Transactions that began at the same instant must be in the same block.
        indexed = {xid: phrases[xid] for created_at, xid, _ in rows if created_at < until}
        if not indexed:
            return until + 1
        block = {"since": rows[0][0], "until": until, "transactions": len(indexed)}
        contents = await _contents_of(indexed)
        await self._database.commit([("add_block", self._dialect.block_rows(block, contents))])
        return until


def _bucket_of(term: str) -> int:
    return zlib.crc32(term.encode()) % _BUCKETS


def _start_of_line(term: str) -> str:
    return f"\n{term}\t"


async def _phrases_of(
    rows: Sequence[Any], read_labels: Callable[[Any], Sequence[str]]
) -> dict[str, list[list[str]]]:
    """Return the words of the xid and of each label by xid, for as many rows as a block holds."""
    phrases = {}
    words = turns = 0
    for _, xid, labels in rows:
        phrases[xid] = [words_of(name) for name in (xid, *read_labels(labels))]
        words += sum(map(len, phrases[xid]))
        if words > _BLOCK_WORDS_MAX:
            break
        if words // _WORDS_IN_TURN > turns:
            turns += 1
            await asyncio.sleep(0)
    return phrases


async def _contents_of(phrases: Mapping[str, Sequence[Sequence[str]]]) -> list[str]:
    """Return the content of each bucket of a block."""
    xids: dict[str, list[str]] = defaultdict(list)
    for xid, own in phrases.items():
        for word in {word for phrase in own for word in phrase}:
            xids[word].append(xid)
    await asyncio.sleep(0)
    usual = {word for word, found in xids.items() if len(found) > _RARE_MAX}
    for xid, own in phrases.items():
        pairs = {pair for phrase in own for pair in pairwise(phrase) if usual.issuperset(pair)}
        for pair in pairs:
            xids[" ".join(pair)].append(xid)
    await asyncio.sleep(0)
    buckets: list[list[str]] = [[] for _ in range(_BUCKETS)]
    for term, found in xids.items():
        line = _FREQUENT_MARK if len(found) >= FREQUENT else " ".join(found)
        buckets[_bucket_of(term)].append(_start_of_line(term) + line)
    return ["".join(lines) + "\n" for lines in buckets]


def _xids_with_all(lines: Mapping[str, str | None]) -> tuple[str, ...] | None:
    """Return the xids that are in the lines of all terms; None if all terms are frequent."""
    listed = {
        term: set((line or "").split()) for term, line in lines.items() if line != _FREQUENT_MARK
    }
    rare = {term for term, xids in listed.items() if len(xids) <= _RARE_MAX}
    found: set[str] | None = None
    for term, xids in listed.items():
        if " " not in term or rare.isdisjoint(term.split(" ")):
            found = xids if found is None else found & xids
    return None if found is None else tuple(found)


def _merged(periods: Sequence[Candidates]) -> Iterator[Candidates]:
    """Join neighbouring periods, so that fewer queries read them, and leave out the empty ones."""
    merged: list[Candidates] = []
    for each in periods:
        if each.since >= each.until:
            continue
        last = merged[-1] if merged else None
        if last and last.xids is None and each.xids is None:
            merged[-1] = Candidates(each.since, last.until, None)
        elif last and last.xids and each.xids is not None and len(last.xids) < _XIDS_IN_QUERY:
            merged[-1] = Candidates(each.since, last.until, last.xids + each.xids)
        else:
            merged.append(each)
    return (each for each in merged if each.xids != ())
