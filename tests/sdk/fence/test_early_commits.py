"""A handler commits by a route that no library can see, and that commit never stores a success.

PostgreSQL rejects the commit. Other databases store the mark of a running handler instead.
"""

import contextlib
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psycopg
import pytest
from sqlalchemy import text
from trypact._call import PENDING, CounterRecord, IncomingCall, Ok, Refused
from trypact._enums import Kind, Operation
from trypact.errors import ParticipantError, Refuse
from trypact.fence import PsycopgFence
from trypact.fence._rules import SkipResult
from trypact.inbox import Inbox
from trypact.inbox._tables import State

from tests.sdk.fence.components import FAILURES, SOLD, UNCHANGED, Runner, commit_unseen, on
from tests.sdk.fence.stock import (
    LOCKING,
    MONGODB,
    MYSQL_FAMILY,
    POSTGRES,
    Shop,
    in_all_modes,
    neighbour,
    run_all,
)
from tests.support.calls import BatchCall, run_call, run_effect
from tests.support.databases import execute

MARKING = tuple(name for name in LOCKING if name not in POSTGRES)
CALL = IncomingCall("x", "b", "inventory.reserve", Kind.TCC, Operation.TRY)
ADVICE = r"committed early.*`trypact tx skip-branch x b`"


def committing(then: str) -> Callable[[Any], object]:
    """Return a handler that commits, hides any error of that, and then ends in the given way."""

    def handler(handle: Any) -> None:
        with contextlib.suppress(Exception):
            commit_unseen(handle)
        if then != "returns":
            raise Refuse("no") if then == "refuses" else LookupError()

    return handler


def commit_early(shop: Shop, operation: str, **fields: Any) -> None:
    with pytest.raises(LookupError):
        shop.run(operation, committing("fails"), **fields)


# ---------------------------------------------------------------- PostgreSQL


@on(POSTGRES)
def test_postgresql_rejects_commit_by_any_route(runner: Runner) -> None:
    with pytest.raises(Exception, match="a handler must not commit"):
        runner.run(commit_unseen)
    with pytest.raises(FAILURES, match="ended its local transaction"):
        runner.run(committing("returns"))
    runner.assert_recovers()


@on(POSTGRES, "try", "completer")
def test_postgresql_stores_refusal_after_rejected_commit(runner: Runner) -> None:
    assert runner.run(committing("refuses")) == Refused("no")
    assert (runner.shop.run("try"), runner.shop.stock) == (Refused("no"), UNCHANGED)


@on(POSTGRES, "try", "inbox")
def test_guard_rejects_close_all_which_would_allow_a_commit(runner: Runner) -> None:
    def close_and_commit(handle: Any) -> None:
        execute(handle, "close all")
        commit_unseen(handle)

    with pytest.raises(FAILURES, match="must not send CLOSE ALL"):
        runner.run(close_and_commit)
    runner.assert_recovers()


class CommittingConnection(psycopg.Connection[Any]):
    def commit(self) -> None:
        super().commit()


@pytest.mark.parametrize(
    ("connection_class", "cursors", "round_trips"),
    [
        (psycopg.Connection, psycopg.Cursor, 2),
        # The BEGIN is separate, because the claim must use the application's cursor.
        (psycopg.Connection, psycopg.ClientCursor, 3),
        # The end of the handler is separate, because the application's `commit` must run.
        (CommittingConnection, psycopg.Cursor, 3),
    ],
)
def test_psycopg_rejects_commits_without_a_round_trip_of_its_own(
    postgres_address: str, tmp_path: Path, connection_class: Any, cursors: type, round_trips: int
) -> None:
    with connection_class.connect(postgres_address, cursor_factory=cursors) as connection:
        fence = PsycopgFence(lambda: contextlib.nullcontext(connection))
        fence.create_tables()
        # These calls make psycopg prepare the claim, which then takes the fast path.
        for number in range(connection.prepare_threshold + 2):
            run_call(fence, CALL._replace(xid=f"{number}"), lambda *_: b"")
        with pytest.raises(psycopg.Error, match="a handler must not commit"):
            run_call(fence, CALL, lambda handle, _: psycopg.Connection.commit(handle))

        with (tmp_path / "trace").open("w") as trace:
            connection.pgconn.trace(trace.fileno())
            assert run_call(fence, CALL, lambda *_: b"") == Ok()
            connection.pgconn.untrace()

    assert (tmp_path / "trace").read_text().count("ReadyForQuery") == round_trips


# ---------------------------------------------------------------- the mark


@on(MARKING)
@pytest.mark.parametrize("then", ["returns", "refuses", "fails"])
def test_early_commit_is_neither_a_success_nor_repeated(runner: Runner, then: str) -> None:
    if runner.component == "inbox":
        # The consumer acknowledges a dead message.
        runner.run(committing(then))
        runner.run(lambda handle: None)
        with runner.shop.store.observer.begin() as connection:
            (entry,) = Inbox("shop").entries(connection)
        assert entry.state is State.DEAD
        assert "committed early" in entry.last_error
    else:
        operation = "confirm" if runner.component == "confirm" else "try"
        with contextlib.suppress(ParticipantError, LookupError):
            assert run_with_neighbour(runner, committing(then)) == Refused("no")
        with pytest.raises(ParticipantError, match=ADVICE):
            runner.shop.run(operation)
    assert runner.shop.stock == SOLD


def run_with_neighbour(runner: Runner, handler: Callable[[Any], object]) -> object:
    if runner.component != "batch":
        return runner.run(handler)

    def selling(handle: Any) -> object:
        runner.shop.store.change(handle, sold=1)
        return handler(handle) or b""

    calls = [neighbour("y", lambda handle: b""), BatchCall(CALL, runner.shop.for_fence(selling))]
    other, result = runner.shop.run_many(calls, run_all)
    # An unknown part of the whole batch is committed.
    assert isinstance(other, ParticipantError)
    assert isinstance(result, ParticipantError)
    raise result


@pytest.mark.parametrize("shop", in_all_modes(MYSQL_FAMILY[2:]), indirect=True)
def test_refused_try_is_not_confirmed_after_procedure_that_commits(shop: Shop) -> None:
    with shop.store.observer.begin() as connection:
        execute(connection, "CREATE PROCEDURE take() BEGIN START TRANSACTION; COMMIT; END")

    def take(handle: Any) -> None:
        execute(handle, "CALL take()")
        raise Refuse("no")

    for operation, handler in (("try", take), ("try", None), ("confirm", None), ("cancel", None)):
        with pytest.raises(ParticipantError, match=ADVICE):
            shop.run(operation, handler)
    assert shop.ran == []


def individually(*stores: str) -> pytest.MarkDecorator:
    cases = [case for case in in_all_modes(stores) if case.id.endswith("individually")]
    return pytest.mark.parametrize("shop", cases, indirect=True)


@pytest.mark.one_case
@individually("sqlite", "mariadb", "mysql", *MONGODB[:2])
@pytest.mark.parametrize(
    ("tried", "operation", "status"),
    [
        (None, "try", "TRY_PENDING"),
        (None, "deliver", "DELIVER_PENDING"),
        (b"", "confirm", "CONFIRM_PENDING"),
        (b"", "cancel", "CANCEL_PENDING"),
        (PENDING, "cancel", "CANCEL_PENDING"),
    ],
    ids=["try", "deliver", "confirm", "cancel", "cancel of pending try"],
)
def test_marked_row_rejects_calls_and_completions_until_its_skip(
    shop: Shop, tried: object, operation: str, status: str
) -> None:
    if tried is not None:
        shop.run("try", lambda handle: tried)
    commit_early(shop, operation)

    assert shop.status == status
    with pytest.raises(ParticipantError, match=ADVICE):
        shop.run(operation)
    with pytest.raises(ParticipantError, match=ADVICE):
        shop.store.complete(lambda handle: None, operation)
    with pytest.raises(ParticipantError, match=ADVICE):
        run_effect(shop.fence, "x", "b", operation, lambda handle: b"")

    # The coordinator skips the Cancel of a Try that has failed.
    skipped = CALL._replace(operation=Operation("cancel" if operation == "try" else operation))
    assert shop.fence.skip(skipped) == SkipResult(True, status)
    assert shop.run(skipped.operation).reason.startswith("BRANCH_SKIPPED")
    assert shop.ran == []


@individually("sqlite", "mariadb", "mysql")
def test_claim_keeps_the_effect_of_a_try_behind_the_mark(shop: Shop) -> None:
    shop.run("try", effect=CounterRecord("a", "[2]"))

    assert shop.run("confirm", lambda handle: Refuse("no")) == Refused("no")

    with shop.engine.connect() as connection:
        row = connection.execute(text("SELECT status, details FROM trypact_fence")).one()
    assert row.status == "TRIED"
    assert json.loads(row.details) == {"counter_checksum": "a", "counter_declaration": [2]}


@on(("sqlite", "mariadb"), "inbox")
def test_operator_retries_message_after_early_commit(runner: Runner) -> None:
    runner.run(committing("fails"))
    with runner.shop.engine.begin() as connection:
        runner.shop.store.change(connection, sold=-1)
        assert Inbox("shop").retry(connection) == 1

    runner.assert_recovers()
    with runner.shop.engine.begin() as connection:
        assert [count.state for count in Inbox("shop").counts(connection)] == [State.DONE]
