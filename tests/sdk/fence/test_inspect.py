"""`inspect`: the rows and the cutoff of cleanup that every fence reports."""

from collections.abc import Iterator
from typing import Any

import pytest
from trypact._call import Ok
from trypact._drivers.mongodb import fence as mongodb_module
from trypact._drivers.redis import fence as redis_module
from trypact._enums import Kind
from trypact.fence._inspection import InspectedPage, InspectedRow, InspectQuery
from trypact.fence._sql import rows as rows_module

from tests.sdk.fence.old_rows import HOUR_US, done, on, pending, refuse
from tests.sdk.fence.stock import ALL_FENCES, Gate, Shop, in_all_modes, refused_by
from tests.support.cleanup import CLOSED, OPEN, clean_up
from tests.support.databases import RedisStock
from tests.support.waiting import SECONDS_MAX


def named(shop: Shop, *xids: str) -> InspectedPage:
    page: InspectedPage = shop.fence.inspect(InspectQuery("inventory", [(x, "b") for x in xids]))
    return page


def pages(shop: Shop, since_us: int) -> Iterator[InspectedPage]:
    query = InspectQuery("inventory", changed_since_us=since_us)
    while (page := shop.fence.inspect(query)).next_cursor:
        yield page
        query = query._replace(cursor=page.next_cursor)
    yield page


@on(*ALL_FENCES)
def test_fence_reports_its_rows_and_the_cutoff_of_cleanup(
    shop: Shop, gate: Gate, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    # One test, because the stores take longer to create than to check.
    identity = shop.fence.identity()
    check_named_rows(shop)
    check_changed_rows(shop, monkeypatch)
    check_cutoff(shop)
    assert (shop.fence.identity(), len(identity)) == (identity, 32)
    # This pool has a single connection.
    if "psycopg pool" not in request.node.name:
        check_running_handler(shop, gate)


@pytest.mark.parametrize("shop", in_all_modes(ALL_FENCES), indirect=True)
def test_cancel_of_a_successful_try_is_refused_without_its_row(shop: Shop) -> None:
    assert refused_by(shop.run("cancel", tried=True)) == "NOT_TRIED"
    assert shop.status is None

    shop.run("try")
    assert (shop.run("cancel", tried=True), shop.status) == (Ok(), "CANCELLED")


@on("redis", "mongodb")
def test_fence_reports_an_integer_for_a_time_that_was_edited_as_a_float(shop: Shop) -> None:
    store: Any = shop.store
    shop.run("try")
    edited_us = 1_798_710_767_943_500
    if isinstance(store, RedisStock):
        script = """
            local row = cjson.decode(redis.call("GET", KEYS[1]))
            row.updated_at = tonumber(ARGV[1])
            redis.call("SET", KEYS[1], cjson.encode(row))
        """
        store.client.eval(script, 1, "trypact:fence:x b", edited_us)
    else:
        change = {"$set": {"updated_at": float(edited_us)}}
        store.database.trypact_fence.update_one({"_id": "x b"}, change)

    (row,) = named(shop, "x").rows

    # The wire format rejects a float.
    assert isinstance(row.changed_at_us, int)
    assert row.changed_at_us == edited_us


def check_named_rows(shop: Shop) -> None:
    start_us = shop.clock_us
    assert named(shop, "tried") == InspectedPage([], start_us, 0, "")
    shop.run("try", done, xid="tried")
    shop.run("try", refuse, xid="refused")
    shop.run("try", pending, xid="pending", kind=Kind.SAGA)
    shop.run("try", done, xid="confirmed")
    shop.run("cancel", done, xid="tried", branch_id="not-requested")
    shop.run("cancel", done, xid="of-another", action="inventory_2.reserve")
    shop.clock_us += 5
    shop.run("confirm", done, xid="confirmed")

    page = named(shop, "tried", "refused", "pending", "confirmed", "of-another", "Tried", "trie")

    # An external step claims its row a second time, which adds a microsecond.
    pending_us = pytest.approx(start_us, abs=1)
    assert sorted(page.rows) == [
        InspectedRow("confirmed", "b", "inventory.reserve", "tcc", "CONFIRMED", start_us + 5),
        InspectedRow("pending", "b", "inventory.reserve", "saga", "TRY_PENDING", pending_us),
        InspectedRow("refused", "b", "inventory.reserve", "tcc", "REFUSED", start_us),
        InspectedRow("tried", "b", "inventory.reserve", "tcc", "TRIED", start_us),
    ]
    assert page[1:4] == (start_us + 5, 0, "")


def check_changed_rows(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    since_us = shop.clock_us
    # Pages end within a transaction, and between two.
    keys = [("a", "1"), ("a", "2"), ("a", "3"), ("a!", "1"), ("z", "1"), ("z", "2"), ("z", "3")]
    for xid, branch_id in keys:
        shop.run("cancel", done, xid=xid, branch_id=branch_id)
    shop.run("cancel", done, xid="m", action="other.reserve")
    monkeypatch.setattr(rows_module, "SCANNED_ROWS_MAX", 3)
    monkeypatch.setattr(rows_module, "LISTED_ROWS_MAX", 2)
    monkeypatch.setattr(mongodb_module, "_PAGE_ROWS", 2)
    monkeypatch.setattr(redis_module, "_PAGE_ROWS", 2)
    monkeypatch.setattr(redis_module, "_LISTED_ROWS", 2)

    found = list(pages(shop, since_us))

    assert sorted(row[:2] for page in found for row in page.rows) == sorted(
        [*keys, ("confirmed", "b")]
    )
    assert len(found) > 1
    monkeypatch.undo()


def check_cutoff(shop: Shop) -> None:
    changed_us = shop.clock_us
    shop.clock_us += 3 * HOUR_US
    assert clean_up(shop.fence, {"confirmed": OPEN}, 3600).selected == 0
    assert named(shop, "confirmed").cleaned_until_us == 0

    assert clean_up(shop.fence, {"confirmed": CLOSED}, 3600).selected == 1
    expected = InspectedPage([], shop.clock_us, changed_us + 2 * HOUR_US, "")
    assert named(shop, "confirmed") == expected
    # A cleaner with a longer retention does not move the cutoff back.
    assert clean_up(shop.fence, {"refused": CLOSED}, 7200).selected == 1
    assert list(pages(shop, shop.clock_us)) == [expected]
    shop.clock_us += 1
    assert clean_up(shop.fence, {"a": CLOSED}, 3600).selected == 3
    assert named(shop, "never").cleaned_until_us == expected.cleaned_until_us + 1


def check_running_handler(shop: Shop, gate: Gate) -> None:
    running: Any = shop.start("confirm", gate.hold(done), xid="tried")
    assert gate.inside.wait(SECONDS_MAX)
    # An external fence has committed its intent.
    is_external = "External" in type(shop.store).__name__
    try:
        (row,) = named(shop, "tried").rows
    finally:
        gate.open()
    assert row.status == ("CONFIRM_PENDING" if is_external else "TRIED")
    assert running.result(SECONDS_MAX) == Ok()
    assert named(shop, "tried").rows[0].status == "CONFIRMED"
