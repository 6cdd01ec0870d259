"""Searches for words and labels, before and after their transactions were indexed."""

import random
from collections.abc import Sequence

import pytest

from trypact_coordinator.core.step_result import Record
from trypact_coordinator.journal import search_index, sql_journal, transaction_query
from trypact_coordinator.journal_conformance.sample_transactions import (
    SECOND,
    T0,
    closed,
    created,
    decided,
    write,
)
from trypact_coordinator.ports import Journal, Query

LATER = T0 + 3_600 * SECOND
# The xid and the labels of each transaction.
STORED = {
    "order-17": (),
    "order-170": (),
    "order-17~2": (),
    "order-ann~-marie-2": (),
    "tracking:77": (),
    "---": (),
    "a": (("order", "17,18"), ("Customer", "Jürgen MÜLLER")),
    "b": (("size", '27"'), ("path", "c:\\tea\\new\n100%_[x]"), ("name", "张三")),
    "c": (("note", "x" * 256),),
    "d": (("note", "李四的订单41号"), ("street", "οδος")),
    "e": (("orders", "41\uff0c42\u201343\xa044"),),
    "sale-SO-9": (),
    "refund-SO~-9-r": (),
    "ship-refund~-SO~~~-9~-r~~3-p": (),
    "f": (("of", "refund-SO~-9-r"),),
}
# Each text, and the xids that it finds.
FOUND = {
    "17": "order-17 order-17~2 a",
    "#17.": "order-17 order-17~2 a",
    "ORDER 17": "order-17 order-17~2 a",
    "order-17~2": "order-17~2",
    "18": "a",
    "7": "",
    "2": "order-ann~-marie-2",
    "ann~-Marie": "order-ann~-marie-2",
    "Ann Marie": "order-ann~-marie-2",
    "marie ann": "",
    "SO-9": "sale-SO-9 refund-SO~-9-r ship-refund~-SO~~~-9~-r~~3-p f",
    "refund-SO~-9-r": "refund-SO~-9-r ship-refund~-SO~~~-9~-r~~3-p f",
    "refund-SO~-9-r~3": "ship-refund~-SO~~~-9~-r~~3-p",
    "Tracking:77": "tracking:77",
    "---": "---",
    "--": "",
    "JÜRGEN müller": "a",
    "ller": "",
    'size 27"': "b",
    "c:\\tea\\new": "b",
    "100%_[x]": "b",
    "1__": "",
    "张三": "b",
    "X" * 256: "c",
    "41": "d e",
    "李四": "d",
    "订单41": "d",
    "订单4": "",
    "四李": "",
    "ΟΔΟΣ": "d",
    "42-43 44": "e",
}


@pytest.fixture
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lower the limits, so that a few transactions fill several blocks and use each query plan."""
    monkeypatch.setattr(search_index, "BLOCK_TRANSACTIONS", 4)
    monkeypatch.setattr(search_index, "FREQUENT", 3)
    monkeypatch.setattr(search_index, "_RARE_MAX", 1)
    monkeypatch.setattr(search_index, "_BLOCKS_IN_QUERY", 3)
    monkeypatch.setattr(search_index, "_XIDS_IN_QUERY", 2)
    monkeypatch.setattr(sql_journal, "FEW_ROWS", 5)


async def store(journal: Journal, records: Sequence[Record]) -> None:
    await journal.append([write(record) for record in records])


async def all_pages(journal: Journal, query: Query, size: int = 100) -> list[str]:
    page = await journal.find(query, "", size)
    found = list(page.transactions)
    while page.next_cursor:
        page = await journal.find(query, page.next_cursor, size)
        found += page.transactions
    assert await journal.count(query, "", 1_000) == len(found)
    return [tx.xid for tx in found]


@pytest.mark.usefixtures("small_blocks")
async def test_find_matches_whole_words_in_any_letter_case(journal: Journal) -> None:
    stored = enumerate(STORED.items())
    await store(journal, [created(xid, at=T0 + n, labels=labels) for n, (xid, labels) in stored])

    for _ in ("scanned", "indexed"):
        for text, xids in FOUND.items():
            assert await all_pages(journal, Query(texts=(text,))) == xids.split()[::-1], text
        await journal.update_search_index(LATER)


@pytest.mark.usefixtures("small_blocks")
async def test_search_index_changes_no_result(journal: Journal) -> None:
    rng = random.Random(17)  # noqa: S311
    records = [
        created(
            f"order-{number}",
            at=T0 + rng.randrange(25),
            labels=(("shop", rng.choice("1112")), ("buyer", f"c-{rng.randrange(9)}")),
        )
        for number in range(40)
    ]
    # More transactions than a block holds have begun at the same instant.
    records += [created(f"refund-{number}", at=T0 + 9) for number in range(6)]
    await store(journal, records)
    await store(journal, [decided(record) for record in records[3:]])
    await store(journal, [closed(decided(record)) for record in records[3:]])
    stored = [*(await journal.find(Query(), "", 100)).transactions]
    await journal.update_search_index(LATER)

    for query in (
        *(Query(texts=(text,)) for text in ("order", "1", "order 1", "shop 1", "c 3", "refund")),
        Query(texts=("order", "2"), open=False),
        Query(texts=("order",), open=True),
        Query(texts=("order",), created_after=T0 + 5, created_before=T0 + 15),
        Query(labels=(("shop", "1"),)),
        Query(labels=(("shop", "1"), ("buyer", "c-3"))),
        Query(labels=(("shop", "2"),), texts=("c",)),
    ):
        expected = [tx.xid for tx in stored if transaction_query.matches(tx, query)]
        assert expected, query
        assert await all_pages(journal, query, 7) == expected, query


@pytest.mark.usefixtures("small_blocks")
@pytest.mark.parametrize("now", [LATER, T0], ids=["late record", "clock set back"])
async def test_search_index_finds_a_transaction_that_began_within_a_block(
    journal: Journal, now: int
) -> None:
    await store(journal, [created(f"order-{n}", at=T0 + 2 * n) for n in range(13)])
    await journal.update_search_index(LATER)

    await store(journal, [created("order-late", at=T0 + 9)])
    for _ in range(2):
        await journal.update_search_index(now)

    assert await all_pages(journal, Query(texts=("late",))) == ["order-late"]
