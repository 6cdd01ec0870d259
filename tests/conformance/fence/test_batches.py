"""`run_many`: many calls in one local transaction, on every database."""

from collections.abc import Sequence
from typing import Any

import pytest
from sqlalchemy import Connection, text
from trypact._local_transactions.guard import SqlConnection
from trypact.call import PENDING, FenceRequest, Ok, Pending, Refused
from trypact.enums import Kind, Operation
from trypact.errors import ParticipantError, Refuse, RetryLater, TryTooLate
from trypact.fence.protocols import RUN_INDIVIDUALLY, BatchCall, HandlerResult, Rerun

from tests.conformance.fence.conftest import (
    BATCHING,
    ENGINES,
    PSYCOPG,
    SQLITE,
    Gate,
    Shop,
    neighbour,
    refuse,
    run_each,
)
from tests.conformance.fence.databases import execute

TRY, CONFIRM, CANCEL, DELIVER = Operation


def with_stores(names: Sequence[str]) -> pytest.MarkDecorator:
    stores = [pytest.param((name, "individually"), id=name) for name in names]
    return pytest.mark.parametrize("shop", stores, indirect=True)


every_fence = with_stores(BATCHING)
# For tests that use SQLAlchemy's events or its connections.
every_engine = with_stores(ENGINES)


def batch_call(
    shop: Shop, operation: str, xid: str = "x", handler: Any = None, **fields: Any
) -> BatchCall:
    one = neighbour(xid, handler or getattr(shop, f"move_{operation}"))
    return one._replace(call=one.call._replace(operation=Operation(operation), **fields))


@pytest.fixture
def seen(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The first words of the statements with which fences read and write their rows."""
    words: list[str] = []
    send = SqlConnection.send

    def recorded(connection: SqlConnection, text: str, *parameters: Any) -> Any:
        if "trypact_fence" in text:
            words.append(text.split()[0])
        return send(connection, text, *parameters)

    monkeypatch.setattr(SqlConnection, "send", recorded)
    return words


def statuses(shop: Shop) -> dict[str, str]:
    with shop.store.observer.connect() as connection:
        found = connection.execute(text("SELECT xid, status FROM trypact_fence"))
        return {row.xid: row.status for row in found}


@every_fence
def test_batch_uses_one_statement_for_each_step(shop: Shop, seen: list[str]) -> None:
    def nothing(connection: Connection) -> bytes:
        return b"r"

    xids = [str(number) for number in range(64)]
    seen.clear()

    first = shop.fence.run_many([batch_call(shop, "try", xid, nothing) for xid in xids])
    # MySQL's INSERT does not return the inserted keys, which takes a SELECT.
    assert seen in (["INSERT", "INSERT"], ["INSERT", "SELECT", "INSERT"])
    seen.clear()
    again = shop.fence.run_many([batch_call(shop, "confirm", xid, nothing) for xid in xids])

    assert (first, again) == ([Ok(b"r")] * 64, [Ok()] * 64)
    assert len(seen) == 2
    assert set(statuses(shop).values()) == {"CONFIRMED"}
    # The result of the Try is still stored.
    assert shop.fence.run_many([batch_call(shop, "try", xid, nothing) for xid in xids]) == first


@every_fence
def test_single_call_uses_minimal_number_of_statements(shop: Shop, seen: list[str]) -> None:
    def no_result(connection: Connection) -> bytes:
        return b""

    def statements_of(operation: str, xid: str = "x") -> list[str]:
        seen.clear()
        shop.fence.run_many([batch_call(shop, operation, xid, no_result)])
        return seen

    # MySQL's UPDATE cannot return the result of the Try.
    finish = [] if shop.fence.dialect == "mysql" else ["UPDATE"]
    assert statements_of("try") == ["INSERT"]
    assert statements_of("try") == ["INSERT", "SELECT"]
    assert statements_of("confirm") == (finish or ["SELECT", "UPDATE"])
    assert statements_of("confirm") == [*finish, "SELECT"]
    assert statements_of("cancel", "y") == [*finish, "INSERT"]


@every_fence
def test_batch_returns_each_kind_of_answer_side_by_side(shop: Shop) -> None:
    def raises(error: Exception) -> Any:
        def handler(connection: Connection) -> bytes:
            execute(connection, "UPDATE stock SET sellable = 0")
            raise error

        return handler

    shop.run_many([batch_call(shop, "try", xid, lambda c: b"") for xid in ("c", "d", "e", "f")])
    late = shop.clock_us - 1
    calls = [
        batch_call(shop, "try", "a"),
        batch_call(shop, "try", "b", raises(Refuse("no"))),
        batch_call(shop, "cancel", "c", raises(Refuse("not today"))),
        batch_call(shop, "confirm", "d", raises(RetryLater(1.0))),
        batch_call(shop, "confirm", "e", lambda connection: PENDING),
        batch_call(shop, "cancel", "f", lambda connection: b"ignored"),
        batch_call(shop, "try", "g", raises(ZeroDivisionError())),
        batch_call(shop, "try", "h", not_after_us=late),
        batch_call(shop, "cancel", "i"),
        batch_call(shop, "confirm", "j"),
        batch_call(shop, "try", "k", lambda connection: PENDING),
        batch_call(shop, "deliver", "l", kind=Kind.MESSAGE),
        batch_call(shop, "deliver", "m", raises(Refuse("closed")), kind=Kind.MESSAGE),
        batch_call(shop, "try", "c", kind=Kind.SAGA),
    ]

    results = shop.fence.run_many(calls)

    assert results[:3] == [Ok(b"result of run 1"), Refused("no"), Refused("not today")]
    assert isinstance(results[3], RetryLater)
    assert results[4:6] == [Pending(), Ok()]
    assert isinstance(results[6], ZeroDivisionError)
    assert isinstance(results[7], TryTooLate)
    assert results[8] == Ok()
    assert isinstance(results[9], Refused)
    assert results[10:13] == [Pending(), Ok(b"result of run 2"), Refused("closed")]
    assert isinstance(results[13], Refused)
    assert results[13].reason.startswith("KEY_IN_USE")
    assert shop.stock == (8, 2, 2)
    assert statuses(shop) == {
        "a": "TRIED", "b": "REFUSED", "c": "TRIED", "d": "TRIED", "e": "CONFIRM_PENDING",
        "f": "CANCELLED", "i": "CANCELLED", "k": "TRY_PENDING", "l": "DELIVERED",
    }  # fmt: skip


@every_fence
def test_batch_runs_calls_of_one_branch_in_order(shop: Shop) -> None:
    operations = ("try", "try", "confirm", "cancel", "try", "confirm")

    results = shop.fence.run_many([batch_call(shop, operation) for operation in operations])

    first = Ok(b"result of run 1")
    refused = results[3]
    assert results == [first, first, Ok(), refused, first, Ok()]
    assert isinstance(refused, Refused)
    assert refused.reason.startswith("ALREADY_CONFIRMED")
    assert shop.ran == [TRY, CONFIRM]
    assert shop.stock == (8, 0, 2)


@every_fence
def test_batch_with_cancel_before_its_try_has_no_effect(shop: Shop) -> None:
    cancelled, late = shop.fence.run_many([batch_call(shop, "cancel"), batch_call(shop, "try")])

    assert cancelled == Ok()
    assert isinstance(late, Refused)
    assert late.reason.startswith("ALREADY_CANCELLED")
    assert (shop.ran, shop.stock) == ([], (10, 0, 0))


@every_fence
@pytest.mark.parametrize("ending", ["commit", "rollback"])
def test_batch_fails_only_the_call_whose_handler_ends_transaction(shop: Shop, ending: str) -> None:
    def end(connection: Connection) -> bytes:
        shop.move_try(connection)
        getattr(connection, ending)()
        return b""

    calls = [batch_call(shop, "try", xid, end if xid == "b" else None) for xid in ("a", "b", "c")]

    assert [type(each) for each in shop.run_many(calls)] == [Ok, ParticipantError, Ok]
    assert (statuses(shop), shop.stock) == ({"a": "TRIED", "c": "TRIED"}, (6, 4, 0))


ENDINGS = ["COMMIT", " commit", "END", "-- done\nCommit", "/* done */ COMMIT", "ROLLBACK", "BEGIN"]


@every_fence
@pytest.mark.parametrize("ending", ENDINGS)
def test_batch_rejects_statements_that_end_the_transaction(shop: Shop, ending: str) -> None:
    def end(connection: Any) -> bytes:
        execute(connection, "UPDATE stock SET sold = 99")
        execute(connection, ending)
        return b""

    def end_by_driver(connection: Any) -> bytes:
        if isinstance(connection, Connection):
            connection.exec_driver_sql(ending)
        else:
            connection.cursor().execute(ending.encode())
        return b""

    handlers = {"b": end, "c": end_by_driver}
    calls = [batch_call(shop, "try", xid, handlers.get(xid)) for xid in ("a", "b", "c", "d")]
    results = shop.fence.run_many(calls)

    assert [type(each) for each in results] == [Ok, ParticipantError, ParticipantError, Ok]
    assert (statuses(shop), shop.stock) == ({"a": "TRIED", "d": "TRIED"}, (6, 4, 0))
    # The neighbours ran once, even after a retry.
    assert shop.run_many([calls[0], calls[3]]) == [results[0], results[3]]
    assert shop.ran == [TRY, TRY]


@every_fence
@pytest.mark.parametrize("goes_on", [False, True])
def test_batch_reverts_rows_when_handler_commits_through_driver(shop: Shop, goes_on: bool) -> None:
    def commit(connection: Any) -> bytes:
        driver = getattr(getattr(connection, "connection", None), "driver_connection", connection)
        driver.pgconn.exec_(b"COMMIT") if hasattr(driver, "pgconn") else driver.commit()
        if goes_on:
            execute(connection, "UPDATE stock SET sold = sold")
        return b""

    handlers = {"b": commit, "r": refuse}
    calls = [batch_call(shop, "try", xid, handlers.get(xid)) for xid in ("r", "a", "b", "c")]
    results = shop.run_many(calls)

    assert results == [Refused("a neighbour's no"), Ok(b"result of run 1"), Ok(), results[3]]
    assert isinstance(results[3], Ok)
    assert (shop.ran, shop.stock) == ([TRY, TRY], (6, 4, 0))


@every_fence
@pytest.mark.parametrize("operation", ["try", "confirm", "cancel"])
def test_batch_returns_calls_after_slow_handler(
    shop: Shop, operation: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    xids = ("a", "b", "c")
    before = {} if operation == "try" else dict.fromkeys(xids, "TRIED")
    if before:
        shop.run_many([batch_call(shop, "try", xid) for xid in xids])
        shop.ran.clear()
    monkeypatch.setattr("trypact.fence.batch.HANDLERS_MAX_S", 0.0)
    calls = [batch_call(shop, operation, xid) for xid in xids]

    first, *others = shop.fence.run_many(calls)

    # The first handler's writes are committed; nothing is left of the others.
    assert isinstance(first, Ok)
    assert others == [RUN_INDIVIDUALLY] * 2
    assert shop.ran == [Operation(operation)]
    after = {"try": "TRIED", "confirm": "CONFIRMED", "cancel": "CANCELLED"}[operation]
    assert statuses(shop) == {**before, "a": after}
    assert [type(each) for each in shop.run_many(calls)] == [Ok] * 3
    assert shop.ran == [Operation(operation)] * 3


@every_engine
def test_batch_handler_may_use_own_savepoints(shop: Shop) -> None:
    def protect(connection: Connection) -> bytes:
        with connection.begin_nested() as savepoint:
            connection.execute(text("UPDATE stock SET sold = 99"))
            savepoint.rollback()
        connection.exec_driver_sql("SAVEPOINT mine")
        word = "WORK" if connection.dialect.name == "mysql" else "TRANSACTION"
        connection.exec_driver_sql(f"ROLLBACK {word} TO SAVEPOINT mine")
        connection.exec_driver_sql("RELEASE SAVEPOINT mine")
        return shop.move_try(connection)

    results = shop.fence.run_many(
        [batch_call(shop, "try", "a"), batch_call(shop, "try", "b", protect)]
    )

    assert [type(each) for each in results] == [Ok, Ok]
    assert shop.stock == (6, 4, 0)


@every_fence
def test_batch_handler_failure_makes_its_calls_run_individually(shop: Shop) -> None:
    def fail(calls: Sequence[BatchCall], connection: Connection) -> list[HandlerResult]:
        run_each(calls, connection)
        raise LookupError("a bug")

    calls = [batch_call(shop, "try", xid)._replace(run_batch=fail) for xid in ("a", "b")]
    plain = batch_call(shop, "try", "c", lambda connection: b"plain")

    assert shop.fence.run_many([*calls, plain]) == [
        RUN_INDIVIDUALLY,
        RUN_INDIVIDUALLY,
        Ok(b"plain"),
    ]
    assert (statuses(shop), shop.stock) == ({"c": "TRIED"}, (10, 0, 0))
    assert shop.fence.run_many(calls) == [RUN_INDIVIDUALLY, RUN_INDIVIDUALLY]
    assert all(isinstance(each, Ok) for each in shop.run_many(calls))
    assert shop.stock == (6, 4, 0)


@every_fence
def test_batch_handler_runs_once_for_calls_without_stored_answer(shop: Shop) -> None:
    sets: list[list[str]] = []

    def together(calls: Sequence[BatchCall], connection: Connection) -> list[HandlerResult]:
        sets.append([one.call.xid for one in calls])
        others: dict[str, HandlerResult] = {
            "later": RetryLater(1.0),
            "no": Refuse("no"),
            "pending": PENDING,
        }
        return [others.get(xid, b"r") for xid in sets[-1]]

    shop.run_many([batch_call(shop, "try", "done"), batch_call(shop, "cancel", "cancelled")])
    xids = ["no", "done", "later", "b", "cancelled", "pending", "a"]
    results = shop.fence.run_many(
        [batch_call(shop, "try", xid)._replace(run_batch=together) for xid in xids]
    )

    assert sets == [["no", "later", "b", "pending", "a"]]
    assert results[:2] == [Refused("no"), Ok(b"result of run 1")]
    assert isinstance(results[2], RetryLater)
    assert results[3:] == [Ok(b"r"), results[4], Pending(), Ok(b"r")]
    assert isinstance(results[4], Refused)
    assert "later" not in statuses(shop)


@every_fence
def test_concurrent_batches_with_same_branches_agree(shop: Shop, gate: Gate) -> None:
    xids = ["a", "b", "c", "d"]
    tries = [batch_call(shop, "try", xid) for xid in xids]
    held = [batch_call(shop, "try", "a", gate.hold(shop.move_try)), *tries[1:]]
    cancels = [batch_call(shop, "cancel", xid) for xid in reversed(xids)]

    first = shop._threads.submit(shop.run_many, held)
    assert gate.inside.wait(10)
    taken = shop.store.arrivals(1)
    second = shop._threads.submit(shop.run_many, cancels)
    assert taken.wait(10)
    gate.open()

    assert [type(each) for each in first.result(10)] == [Ok] * 4
    assert second.result(10) == [Ok()] * 4
    assert set(statuses(shop).values()) == {"CANCELLED"}
    assert shop.stock == (10, 0, 0)


@every_engine
def test_batch_commits_writes_of_handler_that_leaves_savepoint_open(shop: Shop) -> None:
    def leave(connection: Connection) -> bytes:
        connection.begin_nested()
        return shop.move_try(connection)

    handlers = {"b": leave, "c": refuse}
    calls = [batch_call(shop, "try", xid, handlers.get(xid)) for xid in "abcd"]

    assert [type(each) for each in shop.fence.run_many(calls)] == [Ok, Ok, Refused, Ok]
    assert shop.stock == (4, 6, 0)


@every_fence
def test_batch_isolates_handler_that_commits_the_connection(shop: Shop) -> None:
    def commit(connection: Connection) -> bytes:
        connection.commit()
        return b""

    results = shop.run_many(
        [batch_call(shop, "try", "a"), batch_call(shop, "confirm", "b", commit)]
    )

    assert isinstance(results[0], Ok)
    assert isinstance(results[1], Refused)  # it has no Try, so its handler never ran
    shop.run_many([batch_call(shop, "try", "b")])
    results = shop.run_many(
        [batch_call(shop, "try", "c"), batch_call(shop, "confirm", "b", commit)]
    )
    assert isinstance(results[0], Ok)
    assert isinstance(results[1], ParticipantError)


@with_stores(PSYCOPG)
def test_batch_handler_may_use_psycopg_savepoints(shop: Shop) -> None:
    def protect(connection: Any) -> bytes:
        with connection.transaction(force_rollback=True):
            connection.execute("UPDATE stock SET sold = 99")
        with connection.transaction():
            return shop.move_try(connection)

    results = shop.fence.run_many(
        [batch_call(shop, "try", "a"), batch_call(shop, "try", "b", protect)]
    )

    assert [type(each) for each in results] == [Ok, Ok]
    assert shop.stock == (6, 4, 0)


# ---------------------------------------------------------------- two instances


def sell(*skus: str) -> Any:
    def handler(connection: Any) -> bytes:
        for sku in skus:
            execute(connection, f"UPDATE stock SET sold = sold + 1 WHERE sku = '{sku}'")
        return b""

    return handler


@with_stores([name for name in BATCHING if name not in SQLITE])
@pytest.mark.parametrize("run_batch", [None, run_each], ids=["plain", "batch handler"])
def test_batch_that_holds_rows_commits_instead_of_waiting_for_a_lock(
    shop: Shop, run_batch: Any
) -> None:
    waits: list[FenceRequest] = []
    calls = [
        batch_call(shop, "try", "holds a", sell("a")),
        batch_call(shop, "try", "needs b", sell("b"), on_lock_wait=waits.append)._replace(
            run_batch=run_batch
        ),
        batch_call(shop, "try", "behind", sell("a")),
    ]
    # The batch of another instance, which has locked the same rows in the other order.
    with shop.store.observer.begin() as other:
        sell("b")(other)
        assert shop.fence.run_many(calls) == [Ok(), Rerun.IN_NEXT_BATCH, Rerun.IN_NEXT_BATCH]
        sell("a")(other)

    assert [call.xid for call in waits] == ["needs b"]
    assert statuses(shop) == {"holds a": "TRIED"}
    assert shop.run_many(calls[1:]) == [Ok(), Ok()]
    assert shop.stock == (10, 0, 3)


@with_stores(["mariadb", "mysql"])
def test_batch_restores_lock_wait_timeout_of_its_connection(shop: Shop) -> None:
    def timeout(connection: Connection) -> bytes:
        return b"%d" % connection.execute(text("SELECT @@innodb_lock_wait_timeout")).scalar_one()

    shop.engine.dispose()
    first, second = shop.fence.run_many([batch_call(shop, "try", xid, timeout) for xid in "ab"])

    shortest = b"0" if getattr(shop.engine.dialect, "is_mariadb", False) else b"1"
    assert (first, second, shop.run("try", timeout)) == (Ok(b"4"), Ok(shortest), Ok(b"4"))
