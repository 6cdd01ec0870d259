"""`FenceCleaner`: removable and kept rows, on every database."""

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import create_engine, text
from trypact.call import FenceRequest, Ok
from trypact.client.outcome import DecisionStatus
from trypact.enums import Decision, Kind, Operation
from trypact.errors import FenceUnavailable
from trypact.fence import (
    AsyncFenceCleaner,
    AsyncSqlAlchemyFence,
    CleanupResult,
    ExternalFence,
    FenceCleaner,
    SqlAlchemyFence,
    async_sqlite_engine,
    sqlite_engine,
)
from trypact.fence import cleanup as cleanup_module

from tests.conformance.fence.old_rows import CLOSED, HOUR_US, OPEN, done, on, pending, refuse
from tests.conformance.fence.stock import DATABASES, MYSQL_FAMILY, Gate, Shop
from tests.support.databases import AsyncDecisions, Clock, Decisions, execute
from tests.support.waiting import SECONDS_MAX

every_database = on(*DATABASES)

SETTLED = DecisionStatus(Decision.CONFIRM, settled=True, closed=False)
MESSAGE: dict[str, Any] = {"kind": Kind.MESSAGE, "branch_id": "m"}


def clean_up(shop: Shop, **statuses: DecisionStatus) -> CleanupResult:
    return shop.store.clean_up(statuses, 3600)


@every_database
def test_cleanup_removes_expired_rows_of_closed_transactions(shop: Shop) -> None:
    shop.run("try", xid="confirmed")
    shop.run("confirm", xid="confirmed")
    shop.run("try", xid="cancelled")
    shop.run("cancel", xid="cancelled")
    shop.run("cancel", xid="empty")
    shop.run("try", refuse, xid="refused")
    statuses = dict.fromkeys(("confirmed", "cancelled", "empty", "refused"), CLOSED)

    assert shop.store.clean_up(statuses, 3600) == CleanupResult(0, 0, 0)
    shop.clock_us += HOUR_US - 1
    assert shop.store.clean_up(statuses, 3600) == CleanupResult(0, 0, 0)
    shop.clock_us += 1
    assert shop.store.clean_up(statuses, 3600) == CleanupResult(4, 0, 0)
    assert shop.store.keys() == set()


@on(*MYSQL_FAMILY)
def test_cleanup_does_not_wait_for_a_running_handler(shop: Shop, gate: Gate) -> None:
    statuses = {f"old-{number}": CLOSED for number in range(30)}
    for xid in statuses:
        shop.run("cancel", xid=xid)
    shop.clock_us += HOUR_US
    running = shop.start("try", gate.hold(done), xid="old-15a")
    assert gate.inside.wait(SECONDS_MAX)

    assert shop.store.clean_up(statuses, 3600).removed == 30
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

    assert clean_up(shop, x=CLOSED).removed == 1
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

    assert clean_up(shop, open=OPEN, closed=CLOSED) == CleanupResult(removed=1, kept=1, unknown=1)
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
    assert clean_up(shop, x=CLOSED) == CleanupResult(0, 0, 0, orphaned=("x",))
    assert shop.store.keys() == {("x", "b")}


@every_database
def test_cleanup_reports_reservations_of_unknown_transactions(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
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
    assert clean_up(shop, known=OPEN) == CleanupResult(0, 1, 5, orphaned)
    monkeypatch.setattr(cleanup_module, "ORPHANED_XIDS_MAX", 2)
    assert clean_up(shop, known=OPEN) == CleanupResult(0, 1, 5, orphaned[:2], more_orphaned=1)


@every_database
def test_cleanup_keeps_delivery_rows_until_transaction_is_closed(shop: Shop) -> None:
    shop.run("try")
    shop.run("confirm")
    shop.run("deliver", **MESSAGE)
    shop.clock_us += HOUR_US

    assert clean_up(shop, x=SETTLED) == CleanupResult(1, 0, 0)
    assert shop.store.keys() == {("x", "m")}
    assert clean_up(shop, x=CLOSED) == CleanupResult(1, 0, 0)
    assert shop.store.keys() == set()


@every_database
def test_cleanup_keeps_rows_until_delayed_try_is_too_late(shop: Shop) -> None:
    not_after_us = shop.clock_us + 2 * HOUR_US
    shop.run("try", not_after_us=not_after_us)
    shop.run("cancel")
    shop.clock_us = not_after_us + HOUR_US - 1

    assert clean_up(shop, x=CLOSED) == CleanupResult(0, 0, 0)
    shop.clock_us += 1
    assert clean_up(shop, x=CLOSED) == CleanupResult(1, 0, 0)


@every_database
def test_cleanup_removes_saga_steps_of_confirmed_transactions(shop: Shop) -> None:
    for xid in ("settled", "closed", "open", "undone"):
        shop.run("try", done, xid=xid, branch_id="step", kind=Kind.SAGA)
        shop.run("try", pending, xid=xid, branch_id="pending", kind=Kind.SAGA)
        # A reservation whose Confirm has not arrived yet.
        shop.run("try", done, xid=xid, branch_id="reserved")
    shop.clock_us += HOUR_US
    undone = DecisionStatus(Decision.CANCEL, settled=True, closed=True)

    result = clean_up(shop, settled=SETTLED, closed=CLOSED, open=OPEN, undone=undone)
    assert result == CleanupResult(2, 1, 0, orphaned=("closed", "settled", "undone"))
    gone = {("settled", "step"), ("closed", "step")}
    branches = ("step", "pending", "reserved")
    xids = ("settled", "closed", "open", "undone")
    assert shop.store.keys() == {(xid, each) for xid in xids for each in branches} - gone


@every_database
def test_cleanup_keeps_the_rows_of_withheld_transactions_and_reports_reservations(
    shop: Shop,
) -> None:
    shop.run("try", done, xid="reserved")
    shop.run("cancel", xid="cancelled")
    shop.clock_us += HOUR_US
    withheld = DecisionStatus(Decision.WITHHELD, settled=False, closed=False)

    result = clean_up(shop, reserved=withheld, cancelled=withheld)

    assert result == CleanupResult(0, 2, 0, orphaned=("reserved",))


@pytest.mark.parametrize("shop", [("sqlite", "individually")], indirect=True)
def test_cleanup_reports_no_reservations_of_another_participant_of_its_fence(shop: Shop) -> None:
    assert isinstance(shop.fence, SqlAlchemyFence)
    shop.run("try", done)
    shop.clock_us += HOUR_US
    source = Decisions({"x": DecisionStatus(Decision.WITHHELD, settled=False, closed=False)})

    for participant, orphaned in (("inventory", ("x",)), ("other", ())):
        cleaner = FenceCleaner(source, shop.fence, older_than=60, participant=participant)
        assert cleaner.run().orphaned == orphaned


@every_database
def test_cleanup_reads_transactions_in_pages(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cleanup_module, "READ_ROWS_MAX", 3)
    monkeypatch.setattr(cleanup_module, "DELETED_ROWS_MAX", 3)
    xids = ["a", "a!", "aa", "b", "~", "A", "7"]
    for xid in xids:
        for branch_id in ("1", "2"):
            shop.run("cancel", xid=xid, branch_id=branch_id)
    shop.clock_us += HOUR_US
    # The last transaction of a page; overlapping pages would count it twice.
    statuses = dict.fromkeys(xids, CLOSED) | {"A": OPEN}

    assert shop.store.clean_up(statuses, 3600) == CleanupResult(removed=12, kept=1, unknown=0)
    assert shop.store.keys() == {("A", "1"), ("A", "2")}


@every_database
def test_cleanup_continues_after_pages_of_young_rows_and_open_transactions(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cleanup_module, "READ_ROWS_MAX", 2)
    for xid in ("a1", "a2", "c"):
        shop.run("cancel", xid=xid)
    shop.clock_us += HOUR_US
    for xid in ("b1", "b2"):
        shop.run("cancel", xid=xid)

    assert clean_up(shop, a1=OPEN, a2=OPEN, b1=CLOSED, c=CLOSED) == CleanupResult(1, 2, 0)


@pytest.mark.parametrize("shop", [("sqlite", "individually")], indirect=True)
def test_cleanup_reports_no_reservation_that_is_confirmed_during_the_run(shop: Shop) -> None:
    shop.run("try")
    shop.clock_us += HOUR_US

    class ConfirmedMeanwhile:
        def decisions(
            self, xids: Sequence[str], *, began_until_us: int = 0
        ) -> list[DecisionStatus]:
            shop.run("confirm")
            return [CLOSED]

    assert isinstance(shop.fence, SqlAlchemyFence)
    assert FenceCleaner(ConfirmedMeanwhile(), shop.fence, older_than=3600).run().orphaned == ()


@every_database
def test_concurrent_cleanups_remove_each_row_once(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cleanup_module, "READ_ROWS_MAX", 6)
    xids = [f"x{number}" for number in range(12)]
    for xid in xids:
        for branch_id in ("1", "2"):
            shop.run("cancel", xid=xid, branch_id=branch_id)
    shop.clock_us += HOUR_US
    together = threading.Barrier(3)

    def clean_up() -> int:
        together.wait(SECONDS_MAX)
        return shop.store.clean_up(dict.fromkeys(xids, CLOSED), 3600).removed

    with ThreadPoolExecutor(3) as threads:
        removed = [
            each.result(SECONDS_MAX) for each in [threads.submit(clean_up) for _ in range(3)]
        ]
    assert sum(removed) == 24
    assert shop.store.keys() == set()


@pytest.mark.parametrize("shop", [("sqlite", "individually")], indirect=True)
def test_cleanup_rejects_minimum_age_below_60_seconds(shop: Shop) -> None:
    assert isinstance(shop.fence, SqlAlchemyFence)
    with pytest.raises(ValueError, match=r"older_than: 59\.9 s; allowed: at least 60 s"):
        FenceCleaner(Decisions({}), shop.fence, older_than=59.9)


def test_cleanup_rejects_mix_of_sync_and_async(tmp_path: Path) -> None:
    fence = SqlAlchemyFence(sqlite_engine(tmp_path / "shop.db"))
    async_fence = AsyncSqlAlchemyFence(async_sqlite_engine(tmp_path / "shop.db"))
    client: Any = AsyncDecisions(Decisions({}))

    with pytest.raises(
        TypeError, match="FenceCleaner: AsyncDecisions is async; allowed: a SyncClient"
    ):
        FenceCleaner(client, fence)
    with pytest.raises(TypeError, match="FenceCleaner: AsyncSqlAlchemyFence is async; allowed"):
        FenceCleaner(Decisions({}), async_fence)
    with pytest.raises(TypeError, match="AsyncFenceCleaner: SqlAlchemyFence is not async; allowed"):
        AsyncFenceCleaner(client, fence)


def test_cleanup_reads_while_another_connection_writes(tmp_path: Path) -> None:
    engine = sqlite_engine(tmp_path / "shop.db", connect_args={"timeout": 0})
    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    with engine.connect() as writer:
        writer.execute(text("UPDATE trypact_fence SET status = 'TRIED'"))
        assert FenceCleaner(Decisions({}), fence).run() == CleanupResult(0, 0, 0)
    engine.dispose()


def test_cleanup_raises_unavailable_when_database_is_unreachable() -> None:
    fence = SqlAlchemyFence(create_engine("postgresql+psycopg://nobody@127.0.0.1:1/nothing"))
    with pytest.raises(FenceUnavailable):
        FenceCleaner(Decisions({}), fence).run()


def test_cleanup_removes_rows_of_external_fence(tmp_path: Path) -> None:
    engine = sqlite_engine(tmp_path / "bank.db")
    clock = Clock()
    fence = ExternalFence(SqlAlchemyFence(engine, now=clock))
    fence.local.create_tables()
    for operation in (Operation.TRY, Operation.CONFIRM):
        fence.run(FenceRequest("x", "b", "bank.pay", Kind.TCC, operation), lambda *_: b"")
    clock.us += HOUR_US

    cleaner = FenceCleaner(Decisions({"x": CLOSED}), fence, older_than=3600)
    assert cleaner.run() == CleanupResult(1, 0, 0)
    engine.dispose()
