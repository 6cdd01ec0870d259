"""Fence cleanup: removable and kept rows, on every database."""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import create_engine, text
from trypact._call import IncomingCall, Ok
from trypact._enums import Kind, Operation
from trypact.errors import FenceUnavailable
from trypact.fence import (
    ExternalFence,
    SqlAlchemyFence,
    sqlite_engine,
)
from trypact.fence import _cleanup as cleanup_module
from trypact.fence._inspection import ExpiredRow, InspectQuery
from trypact_coordinator.ports import DecisionStatus

from tests.sdk.fence.old_rows import HOUR_US, done, on, pending, refuse
from tests.sdk.fence.stock import DATABASES, MYSQL_FAMILY, Gate, Shop
from tests.support import cleanup
from tests.support.calls import run_call
from tests.support.cleanup import CLOSED, OPEN, SETTLED, UNDONE, Cleaned
from tests.support.databases import Clock, execute
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.one_case

every_database = on(*DATABASES)

MESSAGE: dict[str, Any] = {"kind": Kind.MESSAGE, "branch_id": "m"}


def clean_up(shop: Shop, **statuses: DecisionStatus) -> Cleaned:
    before = len(shop.store.keys())
    result = cleanup.clean_up(shop.fence, statuses)
    assert result.selected == before - len(shop.store.keys())
    return result


@every_database
def test_cleanup_removes_expired_rows_of_closed_transactions(shop: Shop) -> None:
    shop.run("try", xid="confirmed")
    shop.run("confirm", xid="confirmed")
    shop.run("try", xid="cancelled")
    shop.run("cancel", xid="cancelled")
    shop.run("cancel", xid="empty")
    shop.run("try", refuse, xid="refused")
    statuses = dict.fromkeys(("confirmed", "cancelled", "empty", "refused"), CLOSED)

    assert clean_up(shop, **statuses) == Cleaned(0)
    shop.clock_us += HOUR_US - 1
    assert clean_up(shop, **statuses) == Cleaned(0)
    shop.clock_us += 1
    assert clean_up(shop, **statuses) == Cleaned(4)
    assert shop.store.keys() == set()


@on(*MYSQL_FAMILY)
def test_cleanup_does_not_wait_for_a_running_handler(shop: Shop, gate: Gate) -> None:
    statuses = {f"old-{number}": CLOSED for number in range(30)}
    for xid in statuses:
        shop.run("cancel", xid=xid)
    shop.clock_us += HOUR_US
    running = shop.start("try", gate.hold(done), xid="old-15a")
    assert gate.inside.wait(SECONDS_MAX)

    assert clean_up(shop, **statuses).selected == 30
    gate.open()
    assert running.result(SECONDS_MAX) == Ok(b"done")


@on("postgresql", "psycopg pool", "django postgresql")
def test_cleanup_deletes_at_read_committed_and_keeps_level_of_handlers(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    # For Django, which opens a connection for each call.
    monkeypatch.setenv("PGOPTIONS", "-c default_transaction_isolation=serializable")

    def set_up(handle: Any) -> bytes:
        execute(handle, "SET default_transaction_isolation = serializable")
        execute(handle, "CREATE TABLE levels (n serial, level text)")
        execute(handle, f"CREATE RULE noted AS ON DELETE TO trypact_fence DO ALSO {note}")
        return b""

    note = "INSERT INTO levels (level) VALUES (current_setting('transaction_isolation'))"
    shop.run("deliver", set_up, **MESSAGE)
    shop.clock_us += HOUR_US

    assert clean_up(shop, x=CLOSED).selected == 1
    shop.run("try", lambda handle: execute(handle, note) or b"")
    with shop.store.observer.connect() as connection:
        levels = connection.scalars(text("SELECT level FROM levels ORDER BY n")).all()
    assert levels == ["read committed", "serializable"]


@every_database
def test_cleanup_keeps_rows_of_open_transactions(shop: Shop) -> None:
    for xid in ("open", "unknown", "closed"):
        shop.run("try", xid=xid)
        shop.run("confirm", xid=xid)
    shop.clock_us += 1000 * HOUR_US

    assert clean_up(shop, open=OPEN, closed=CLOSED) == Cleaned(1)
    assert shop.store.keys() == {("open", "b"), ("unknown", "b")}
    # The kept rows still answer duplicates.
    assert shop.run("try", xid="open") == Ok(b"result of run 1")


@every_database
@pytest.mark.parametrize("handler", [None, pending], ids=["tried", "pending"])
def test_cleanup_keeps_rows_with_reservation_or_pending_operation(
    shop: Shop, handler: Callable[[Any], Any] | None
) -> None:
    shop.run("try", handler)
    shop.clock_us += 1000 * HOUR_US

    # The participant's database was restored, or an operator has skipped the branch.
    assert clean_up(shop, x=CLOSED) == Cleaned(0, orphaned=("x",))
    assert shop.store.keys() == {("x", "b")}


@every_database
def test_cleanup_reports_reservations_of_unknown_transactions(shop: Shop) -> None:
    """An older backup of the coordinator's journal does not contain these transactions."""
    shop.run("try", xid="reserved")
    shop.run("try", pending, xid="pending")
    shop.run("try", done, xid="step", kind=Kind.SAGA)
    shop.run("try", xid="known")
    shop.run("try", xid="confirmed")
    shop.run("confirm", xid="confirmed")
    shop.run("deliver", xid="delivered", **MESSAGE)
    shop.clock_us += HOUR_US
    shop.run("try", xid="young")

    orphaned = ("pending", "reserved", "step")
    assert clean_up(shop, known=OPEN) == Cleaned(0, orphaned)


@every_database
def test_cleanup_keeps_delivery_rows_until_transaction_is_closed(shop: Shop) -> None:
    shop.run("try")
    shop.run("confirm")
    shop.run("deliver", **MESSAGE)
    shop.clock_us += HOUR_US

    assert clean_up(shop, x=SETTLED) == Cleaned(1)
    assert shop.store.keys() == {("x", "m")}
    # The retention counts from the end of the transaction.
    assert cleanup.clean_up(shop.fence, {"x": CLOSED}, last_event_at=shop.clock_us) == Cleaned(0)
    assert clean_up(shop, x=CLOSED) == Cleaned(1)
    assert shop.store.keys() == set()


@every_database
def test_cleanup_keeps_rows_until_delayed_try_is_too_late(shop: Shop) -> None:
    not_after_us = shop.clock_us + 2 * HOUR_US
    shop.run("try", not_after_us=not_after_us)
    shop.run("cancel")
    shop.clock_us = not_after_us + HOUR_US - 1

    assert clean_up(shop, x=CLOSED) == Cleaned(0)
    shop.clock_us += 1
    assert clean_up(shop, x=CLOSED) == Cleaned(1)


@every_database
def test_cleanup_removes_saga_steps_of_confirmed_transactions(shop: Shop) -> None:
    for xid in ("settled", "closed", "open", "undone"):
        shop.run("try", done, xid=xid, branch_id="step", kind=Kind.SAGA)
        shop.run("try", pending, xid=xid, branch_id="pending", kind=Kind.SAGA)
        # A reservation whose Confirm has not arrived yet.
        shop.run("try", done, xid=xid, branch_id="reserved")
    shop.clock_us += HOUR_US

    result = clean_up(shop, settled=SETTLED, closed=CLOSED, open=OPEN, undone=UNDONE)
    assert result == Cleaned(2, orphaned=("closed", "settled", "undone"))
    gone = {("settled", "step"), ("closed", "step")}
    branches = ("step", "pending", "reserved")
    xids = ("settled", "closed", "open", "undone")
    assert shop.store.keys() == {(xid, each) for xid in xids for each in branches} - gone


@every_database
def test_cleanup_leaves_the_rows_of_another_participant_in_its_table(shop: Shop) -> None:
    shop.run("try", done, xid="reserved")
    shop.run("cancel", xid="cancelled")
    shop.clock_us += HOUR_US
    row = ExpiredRow("cancelled", "b", "tcc", "CANCELLED", "inventory.reserve")

    assert cleanup.clean_up(shop.fence, {}, participant="inv") == Cleaned(0)
    shop.fence.delete_expired("inv", 0, [row], shop.clock_us)
    assert len(shop.store.keys()) == 2
    shop.fence.delete_expired("inventory", 0, [row], shop.clock_us)
    assert shop.store.keys() == {("reserved", "b")}


@every_database
def test_cleanup_reads_transactions_in_pages(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cleanup_module, "READ_ROWS_MAX", 3)
    monkeypatch.setattr(cleanup_module, "PAGE_ROWS", 5)
    xids = ["a", "a!", "aa", "b", "~", "A", "7"]
    for xid in xids:
        for branch_id in ("1", "2"):
            shop.run("cancel", xid=xid, branch_id=branch_id)
    shop.clock_us += HOUR_US
    # The last transaction of a read.
    statuses = dict.fromkeys(xids, CLOSED) | {"A": OPEN}

    assert clean_up(shop, **statuses) == Cleaned(12)
    assert shop.store.keys() == {("A", "1"), ("A", "2")}


@every_database
def test_cleanup_continues_after_pages_of_young_rows_and_open_transactions(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cleanup_module, "READ_ROWS_MAX", 2)
    monkeypatch.setattr(cleanup_module, "PAGE_READS_MAX", 1)
    for xid in ("a1", "a2", "c"):
        shop.run("cancel", xid=xid)
    shop.clock_us += HOUR_US
    for xid in ("b1", "b2"):
        shop.run("cancel", xid=xid)

    assert clean_up(shop, a1=OPEN, a2=OPEN, b1=CLOSED, c=CLOSED) == Cleaned(1)


@pytest.mark.parametrize("shop", [("sqlite", "individually")], indirect=True)
def test_cleanup_reports_no_reservation_that_is_confirmed_during_the_run(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop.run("try")
    shop.clock_us += HOUR_US
    list_expired = shop.fence.list_expired

    def confirm_after(*arguments: Any) -> object:
        page = list_expired(*arguments)
        shop.run("confirm")
        return page

    monkeypatch.setattr(shop.fence, "list_expired", confirm_after)
    assert cleanup.clean_up(shop.fence, {"x": CLOSED}).orphaned == ()


@every_database
def test_concurrent_cleanups_remove_all_rows(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cleanup_module, "READ_ROWS_MAX", 6)
    monkeypatch.setattr(cleanup_module, "PAGE_ROWS", 6)
    xids = [f"x{number}" for number in range(12)]
    for xid in xids:
        for branch_id in ("1", "2"):
            shop.run("cancel", xid=xid, branch_id=branch_id)
    shop.clock_us += HOUR_US
    together = threading.Barrier(3)

    def clean_up() -> None:
        together.wait(SECONDS_MAX)
        cleanup.clean_up(shop.fence, dict.fromkeys(xids, CLOSED))

    with ThreadPoolExecutor(3) as threads:
        for each in [threads.submit(clean_up) for _ in range(3)]:
            each.result(SECONDS_MAX)
    assert shop.store.keys() == set()


@pytest.mark.parametrize("shop", [("sqlite", "individually")], indirect=True)
@pytest.mark.parametrize(
    ("retention_s", "fence_ahead_s", "age_s"), [(1, 0, 300), (3600, 90, 3690), (3600, -90, 3600)]
)
def test_cleanup_keeps_rows_for_five_minutes_and_by_the_slower_clock(
    shop: Shop, retention_s: int, fence_ahead_s: int, age_s: int
) -> None:
    shop.run("cancel")
    shop.clock_us += age_s * 1_000_000 - 1
    for left in ({("x", "b")}, set()):
        ahead_us = fence_ahead_s * 1_000_000
        cleanup.clean_up(shop.fence, {"x": CLOSED}, retention_s, fence_ahead_us=ahead_us)
        assert shop.store.keys() == left
        shop.clock_us += 1


def test_cleanup_reads_while_another_connection_writes(tmp_path: Path) -> None:
    engine = sqlite_engine(tmp_path / "shop.db", connect_args={"timeout": 0})
    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    with engine.connect() as writer:
        writer.execute(text("UPDATE trypact_fence SET status = 'TRIED'"))
        assert cleanup.clean_up(fence, {}) == Cleaned(0)
    engine.dispose()


def test_cleanup_raises_unavailable_when_database_is_unreachable() -> None:
    fence = SqlAlchemyFence(create_engine("postgresql+psycopg://nobody@127.0.0.1:1/nothing"))
    with pytest.raises(FenceUnavailable):
        cleanup.clean_up(fence, {})


def test_cleanup_removes_rows_of_external_fence(tmp_path: Path) -> None:
    engine = sqlite_engine(tmp_path / "bank.db")
    clock = Clock()
    fence = ExternalFence(rows := SqlAlchemyFence(engine, now=clock))
    rows.create_tables()
    for operation in (Operation.TRY, Operation.CONFIRM):
        run_call(
            fence, IncomingCall("x", "b", "inventory.pay", Kind.TCC, operation), lambda *_: b""
        )
    clock.us += HOUR_US

    assert cleanup.clean_up(fence, {"x": CLOSED}) == Cleaned(1)
    assert not fence.inspect(InspectQuery("inventory")).rows
    engine.dispose()
