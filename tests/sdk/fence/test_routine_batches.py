"""The SQL routines for batches give each call the answer and the row that it would get alone."""

import itertools
import json
import re
from contextlib import closing, suppress
from typing import Any

import pytest
from trypact._call import IncomingCall
from trypact._enums import Kind, Operation
from trypact._shared.protocol.limits import RESULT_BYTES_MAX
from trypact.fence import SqlAlchemyFence
from trypact.fence import _routines as routines

from tests.sdk.fence import routine_cases
from tests.sdk.fence.routine_cases import (
    FUTURE_US,
    HANDLERS,
    LEVELS,
    SKIPPED_STATES,
    STATES,
    UNUSUAL_JSON,
    VARIANTS,
    Connect,
    body_of,
    rows_of,
    set_level,
    store,
    through_python,
)
from tests.support.routines import (
    OK,
    DatabaseError,
    Session,
    body,
    outcome_of,
)

pytestmark = pytest.mark.long

# Fixtures.
server = routine_cases.server
url = routine_cases.url
connect = routine_cases.connect
session = routine_cases.session
fence = routine_cases.fence


def compare_batch(
    session: Session, fence: SqlAlchemyFence, state: Any, call: IncomingCall, name: str
) -> bool:
    """Run a call in a batch after a usual call. Return whether the batch has claimed it."""
    in_python, in_sql = HANDLERS[name]
    case = (state, call, name)
    alone = call._replace(xid=f"{call.xid}-alone")
    usual = call._replace(xid=f"{call.xid}-usual", not_after_us=FUTURE_US)
    follows_try = call.operation in (Operation.CONFIRM, Operation.CANCEL)
    if follows_try:
        session.answer(body_of(usual._replace(operation=Operation.TRY)))
    store(session, state, call.xid, alone.xid)
    rows = {xid: session.rows(xid) for xid in (usual.xid, call.xid)}
    received = []

    def handler(text: str) -> Any:
        if text == body_of(usual):
            return "ok", None
        received.append(session.call("try_result", text))
        return in_sql

    first, answer = session.answer_all([body_of(usual), body_of(call)], handler)

    assert first == (OK if answer or session.is_postgresql else None), case
    assert (session.rows(usual.xid) == rows[usual.xid]) == (first is None), case
    if answer is None:
        assert session.rows(call.xid) == rows[call.xid], case
        return False
    assert (json.loads(answer), received) == through_python(fence, alone, in_python), case
    assert rows_of(session, call.xid) == rows_of(session, alone.xid), case
    assert session.answer(body_of(usual), lambda: ("refuse", "has run twice")) == OK, case
    return True


def compare_batches(session: Session, fence: SqlAlchemyFence, states: list[Any]) -> set[Any]:
    """Return the status, operation and handler of each call that a batch has claimed."""
    xids, claimed = map(str, itertools.count()), set()
    for state, operation in itertools.product(states, Operation):
        status = state and state[0]
        for variant in VARIANTS if status in (None, "TRIED") else [{}]:
            call = IncomingCall("", "b", "inventory.reserve", Kind.TCC, operation)
            call = call._replace(**variant)
            names = ["nothing", "result"]
            if operation is Operation.TRY and call.kind is Kind.TCC:
                names += ["expiry", "refusal", "failure"]
            for name in names:
                if not compare_batch(session, fence, state, call._replace(xid=next(xids)), name):
                    break
                claimed.add((status, operation, name))
    return claimed


def test_batches_answer_and_write_as_the_python_fence(
    session: Session, fence: SqlAlchemyFence
) -> None:
    assert compare_batches(session, fence, STATES) == {
        *itertools.product([None], ["try"], HANDLERS.keys() - {"pending", "page"}),
        *itertools.product([None], ["deliver"], ["nothing", "result"]),
        *itertools.product(["TRIED"], ["confirm", "cancel"], ["nothing", "result"]),
    }


# A state that shows the bug, a pattern in the routines for batches, and its replacement.
PLANTED_BUGS = {
    "late Try": (None, r"(?<=_is_late\(c.operation, )\w+|(?<=OR )not_after(?= = 0)", "0"),
    "skipped row": (
        SKIPPED_STATES[0],
        r"(?<=_is_claimable\(status, )details|(?<=_PATH\()details",
        "NULL",
    ),
    "duplicate": (
        ("CONFIRMED", b"", ""),
        r"_trypact_is_claimable\(status, details\)|status = 'TRIED'",
        "status IN ('TRIED', 'CONFIRMED')",
    ),
}


@pytest.mark.parametrize("bug", PLANTED_BUGS)
def test_comparison_of_batches_finds_a_planted_bug(
    session: Session, fence: SqlAlchemyFence, bug: str
) -> None:
    state, pattern, replacement = PLANTED_BUGS[bug]
    script = routines.script("postgresql" if session.is_postgresql else "mysql", "plain")
    batches = script.partition("--- batches")[2].partition("\n-- ---")[0]
    session.execute(re.sub(pattern, replacement, batches))
    session.commit()
    try:
        with pytest.raises(AssertionError):
            compare_batches(session, fence, [state])
    finally:
        session.install()


@pytest.mark.parametrize("operation", ["try", "confirm"])
def test_batch_claims_nothing_when_its_calls_cannot_share_a_commit(
    session: Session, operation: str
) -> None:
    fence_id = json.loads(session.answer(body("try", fence_id="?")))["fence_id"]
    store(session, ("TRIED", b"", "") if operation == "confirm" else None, "x", "y")
    rows = session.rows("x")
    usual = {"operation": operation, "fence_id": fence_id}
    changes: dict[str, Any] = {
        "xid": "x",
        "action": "inventory.Reserve",
        "kind": "saga",
        "operation": "cancel",
        "fence_id": "other",
        "replay": {},
        "rehearsal": True,
        "slow_commit": True,
    }
    for name, value in changes.items():
        calls = [body(**usual), body(**{**usual, "xid": "y", name: value})]
        assert session.answer_all(calls) == [None, None], name
    for_other_fence = [body(operation, xid, fence_id="other") for xid in "xy"]
    assert session.answer_all(for_other_fence) == [None, None]

    assert session.rows("x") == session.rows("y") == rows
    assert session.answer_all([body(xid=xid, **usual) for xid in "xy"]) == [OK, OK]


def test_batch_keeps_the_bytes_of_ids_results_and_reasons(session: Session) -> None:
    largest = '"' + "ü" * (RESULT_BYTES_MAX // 2 - 1) + '"'
    outcomes = [("ok", result) for result in (*UNUSUAL_JSON, largest, "null", "true")]
    outcomes += [("refuse", reason) for reason in ("", "null", '\x1e"\\', "😀" * 30_000)]
    keys = [*itertools.product(["a", "A", "null", "'\"\\", "{,}"], ["b", "B", "\\u0062"])]
    tries = [body("try", xid, branch_id=branch_id) for xid, branch_id in keys]

    answers = session.answer_all(tries, dict(zip(tries, outcomes, strict=True)).__getitem__)

    assert answers == [session.answer(call) for call in tries]
    for number, outcome in enumerate(outcomes):
        assert answers[number] == session.answer(body("try", str(number)), lambda: outcome)  # noqa: B023
    assert session.answer_all([body("confirm", "a"), body("confirm", "A", branch_id="B")])[1] == OK
    confirmed = "SELECT xid, branch_id FROM trypact_fence WHERE status = 'CONFIRMED'"
    assert sorted(session.execute(confirmed)) == [("A", "B"), ("a", "b")]


def test_batch_confirms_its_rows_when_mariadb_assigns_simultaneously(mariadb_url: str) -> None:
    with closing(Session(mariadb_url)) as session:
        session.execute("SET sql_mode = 'SIMULTANEOUS_ASSIGNMENT'")
        session.install()

        for operation in ("try", "confirm"):
            assert session.answer_all([body(operation, xid) for xid in "xy"]) == [OK, OK]

        assert session.execute("SELECT status FROM trypact_fence") == [("CONFIRMED",)] * 2


def test_end_all_raises_for_an_invalid_outcome(session: Session) -> None:
    session.answer(body("try", "other"))
    for operation, xid, outcome, message in [
        ("try", "x", ("ok", "reserved"), "(?i)json"),
        ("try", "x", ("ok", "false"), "does not refuse"),
        ("try", "x", ("ok", "1" * (RESULT_BYTES_MAX + 1)), "at most 65536"),
        ("try", "x", ("refuse", "\ud800"), "(?i)json"),
        ("try", "other", ("refuse", "no"), "no claimed call"),
        ("deliver", "x", ("refuse", "no"), "only a Try"),
    ]:
        assert session.enter_all([body(operation), body(operation, "y")]) == "11"
        with pytest.raises(DatabaseError, match=message), session.transaction():
            session.call("end_all", json.dumps([outcome_of(body(operation, xid), *outcome)]))


@pytest.mark.parametrize("operation", ["try", "confirm"])
@pytest.mark.parametrize("statement", ["COMMIT", "ROLLBACK"])
def test_batch_never_succeeds_when_the_handler_has_ended_the_transaction(
    session: Session, operation: str, statement: str
) -> None:
    store(session, ("TRIED", b"", "") if operation == "confirm" else None, "x", "y")
    rows = session.rows()
    calls = [body(operation, xid) for xid in "xy"]
    assert session.enter_all(calls) == "11"
    with suppress(*DatabaseError):
        session.execute(statement)

    with pytest.raises(DatabaseError, match="do not commit"), session.transaction():
        session.call("end_all", "[]")

    if session.is_postgresql or statement == "ROLLBACK":
        assert session.rows("x") == session.rows("y") == rows
        return
    assert session.answer_all(calls) == [None, None]
    for call in calls:
        with pytest.raises(DatabaseError, match="committed early"):
            session.answer(call)


def test_enter_all_raises_in_autocommit_mode(connect: Connect) -> None:
    session = connect(autocommit=True)
    with pytest.raises(DatabaseError, match=r"trypact: .*transaction"):
        session.enter_all([body("try"), body("try", "y")])
    assert session.status() is None


@pytest.mark.parametrize("level", LEVELS)
def test_batch_locks_neither_gaps_nor_other_rows(connect: Connect, level: str) -> None:
    session, other = set_level(connect(), level), connect()
    for operation in ("try", "confirm"):
        calls = [body(operation, xid) for xid in "db"]
        assert session.enter_all(calls) == "11"
        session.call("end_all", json.dumps([outcome_of(calls[0], "ok", "7")]))

        for neighbour in ("try", "confirm"):
            around = [body(neighbour, xid, branch_id=operation) for xid in "abcde"]
            assert other.answer_all(around) == [OK] * 5
        session.commit()


def test_batch_handler_sees_rows_that_are_committed_after_its_claim(connect: Connect) -> None:
    session, other = connect(), connect()
    fence_id = json.loads(other.answer(body("try", fence_id="?")))["fence_id"]
    assert session.enter_all([body("try", xid, fence_id=fence_id) for xid in "xy"]) == "11"
    with other.transaction():
        other.execute("INSERT INTO effects VALUES ('z', 'try')")

    assert session.execute("SELECT xid FROM effects") == [("z",)]


def test_batch_waits_briefly_for_a_running_duplicate(connect: Connect) -> None:
    session, other = connect(), connect()
    assert other.call("enter", body("try")) is None

    with pytest.raises(DatabaseError, match=r"(?i)lock (wait )?timeout"):
        session.answer_all([body("try", "a"), body("try")])
