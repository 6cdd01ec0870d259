"""The SQL routines give the answers and write the rows of the Python fence, on real servers."""

import itertools
import json
import random
import re
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine, inspect, make_url
from trypact._call import IncomingCall
from trypact._concurrency.clock import now_us
from trypact._enums import Kind, Operation
from trypact._shared.protocol.limits import PAYLOAD_BYTES_MAX, RESULT_BYTES_MAX
from trypact._shared.protocol.text import shorten
from trypact.errors import (
    AlreadyCompleted,
    CancelledBeforeCompletion,
    CompletionTooEarly,
    FenceUnavailable,
)
from trypact.fence import SqlAlchemyFence
from trypact.fence import _routines as routines
from trypact.fence._inspection import InspectQuery
from trypact_coordinator.ports import FenceQuery
from trypact_coordinator.transport import fence_wire

from tests.sdk.fence import routine_cases
from tests.sdk.fence.routine_cases import (
    FUTURE_US,
    HANDLERS,
    LEVELS,
    STATES,
    TOO_LATE,
    UNUSUAL_JSON,
    VARIANTS,
    Connect,
    body_of,
    engine_of,
    rows_of,
    set_level,
    store,
    through_python,
)
from tests.support.cleanup import CLOSED, clean_up
from tests.support.pages import sections
from tests.support.routines import (
    OK,
    PENDING,
    DatabaseError,
    Session,
    body,
    installed,
    instant,
    run_client,
    skip_body,
    wait_until_blocked,
)
from tests.support.servers.mysql import MariaDbServer
from tests.support.servers.postgres import PostgresServer

pytestmark = [pytest.mark.long, pytest.mark.one_case]

# Fixtures.
server = routine_cases.server
url = routine_cases.url
connect = routine_cases.connect
session = routine_cases.session
fence = routine_cases.fence


# ---------------------------------------------------------------- the same rules


def through_routines(session: Session, call: IncomingCall, outcome: Any) -> tuple[Any, ...]:
    """Do the same as `through_python`."""
    text = body_of(call)
    received = []

    def handler() -> Any:
        received.append(session.call("try_result", text))
        return outcome

    return json.loads(session.answer(text, handler)), received


def test_routines_answer_and_write_as_the_python_fence(
    session: Session, fence: SqlAlchemyFence
) -> None:
    xids = map(str, itertools.count())
    ran = set()
    for state, operation, variant in itertools.product(STATES, Operation, VARIANTS):
        for name, (in_python, in_sql) in HANDLERS.items():
            call = IncomingCall("", "b", "inventory.reserve", Kind.TCC, operation)._replace(
                **variant
            )
            if name == "expiry" and (operation, call.kind) != (Operation.TRY, Kind.TCC):
                continue
            if call.no_cancel and operation is not Operation.TRY:
                continue
            one, other, case = next(xids), next(xids), (state, operation, variant, name)
            store(session, state, one, other)

            expected = through_python(fence, call._replace(xid=one), in_python)
            assert through_routines(session, call._replace(xid=other), in_sql) == expected, case
            assert rows_of(session, other) == rows_of(session, one), case
            if not expected[1]:
                # The other handlers would not run either.
                break
            ran.add((operation, name))

    assert len(ran) == 4 * (len(HANDLERS) - 1) + 1


def test_finish_writes_as_the_python_fence(session: Session, fence: SqlAlchemyFence) -> None:
    xids, outcomes = map(str, itertools.count()), set()
    errors = {
        CompletionTooEarly: "too_early",
        AlreadyCompleted: "already_completed",
        CancelledBeforeCompletion: "cancelled",
    }
    answers: list[dict[str, Any]] = [{"ok": None}, {"ok": {"a": [1]}}, {"refused": 'no "ü😀"'}]
    for state, operation in itertools.product(STATES[:22], Operation):
        for answer in answers:
            one, other, case = next(xids), next(xids), (state, operation, answer)
            store(session, state, one, other)
            try:
                with fence.database.engine.begin() as connection:  # type: ignore[attr-defined]
                    fence.complete(connection, one, "b", operation, **answer)
                expected = "cancel_follows" if session.status(one) == "TRY_PENDING" else "completed"
            except tuple(errors) as error:
                expected = errors[type(error)]

            text = json.dumps(answer, separators=(",", ":"))
            assert session.call("finish", other, "b", str(operation), text) == expected, case
            session.commit()
            assert rows_of(session, other) == rows_of(session, one), case
            outcomes.add(expected)
            if expected in errors.values():
                break

    assert len(outcomes) == 5


def test_first_attempt_after_a_restore_does_not_reset_the_run_number(session: Session) -> None:
    """A library assumes run 1 in a first attempt, which a restored journal can send again."""
    refused = '{"refused": "no"}'
    assert session.answer(body("try")) == OK
    for operation, xid in ("confirm", "x"), ("deliver", "y"):
        first, retry = (body(operation, xid, attempt=attempt) for attempt in (1, 2))
        assert session.answer(first, lambda: ("pending",)) == PENDING
        with session.transaction():
            assert session.call("finish", xid, "b", operation, refused) == "completed"

        with pytest.raises(DatabaseError, match="has run before"):
            session.answer(first, lambda: ("pending",))

        assert session.answer(retry, lambda: ("pending",)) == PENDING
        with session.transaction():
            assert session.call("run_number", first) == "2"
            assert session.call("finish_run", xid, "b", operation, OK, "1") == "already_completed"


def test_skip_answers_and_writes_as_the_python_fence(
    session: Session, fence: SqlAlchemyFence
) -> None:
    xids = map(str, itertools.count())
    for state, operation in itertools.product(STATES, Operation):
        is_delivery = operation is Operation.DELIVER
        stored, other_kind = (Kind.MESSAGE, Kind.NOTICE) if is_delivery else (Kind.TCC, Kind.SAGA)
        for verb, kind in [("reserve", stored), ("Reserve", stored), ("reserve", other_kind)]:
            one, other, case = next(xids), next(xids), (state, operation, verb, kind)
            store(session, state, one, other, kind=stored)
            action = f"inventory.{verb}"

            expected = fence.skip(IncomingCall(one, "b", action, kind, operation))

            assert session.skip(skip_body(operation, other, action, kind)) == expected, case
            assert rows_of(session, other) == rows_of(session, one), case


def test_script_creates_the_table_of_the_python_fence(server: Any, url: str) -> None:
    def describe(engine: Engine) -> str:
        parts = ("columns", "pk_constraint", "check_constraints", "indexes")
        found = [getattr(inspect(engine), f"get_{part}")("trypact_fence") for part in parts]
        if engine.dialect.name != "postgresql":
            found.append(sorted(inspect(engine).get_table_options("trypact_fence").items()))
        engine.dispose()
        return repr(found)

    other = server.create_database()
    engine = engine_of(other)
    SqlAlchemyFence(engine).create_tables()

    assert describe(engine_of(url)) == describe(engine)
    server.drop_database(other)


@pytest.mark.parametrize(("operation", "kind"), [("try", "tcc"), ("deliver", "message")])
def test_call_without_kind_has_the_default_kind(
    session: Session, operation: str, kind: str
) -> None:
    call = json.dumps({"xid": "x", "branch_id": "b", "action": "a.b", "operation": operation})

    assert session.answer(call) == OK
    assert session.rows()[0][2] == kind


def test_duplicate_postpones_the_cleanup_of_its_row(session: Session) -> None:
    session.answer(body("deliver"))
    session.execute("UPDATE trypact_fence SET created_at = 1, updated_at = 1")
    before_us = now_us()

    assert session.answer(body("deliver")) == OK
    assert before_us <= session.execute("SELECT updated_at FROM trypact_fence")[0][0] <= now_us()


# ---------------------------------------------------------------- any input


def test_routines_accept_any_payload_and_metadata(session: Session) -> None:
    metadata = {"payload": '\0"payload":', "xid": "\ud800", "metadata": "😀"}
    largest = json.dumps("x" * (PAYLOAD_BYTES_MAX - 2))
    for number, payload in enumerate([*UNUSUAL_JSON, "[" * 99_999 + "]" * 99_999, largest]):
        xid = f"x{number}"
        assert session.answer(body("try", xid, payload, metadata=metadata)) == OK
        assert session.answer(body("confirm", xid, payload, metadata=metadata)) == OK
        assert session.status(xid) == "CONFIRMED"


def test_each_id_has_its_own_row(session: Session) -> None:
    visible = "".join(map(chr, range(33, 127)))
    ids = ["a", "A", "null", "'", '"', "\\", "\\u0061", "%", "_", '","metadata":', 'a"payload', "1"]
    ids += ["01", "metadata", visible[:64], visible[-64:]]
    for one in ids:
        call = body("try", one * 2, branch_id=one)
        assert session.answer(call, lambda: ("ok", json.dumps(one))) == json.dumps({"ok": one})  # noqa: B023

    stored = session.execute("SELECT xid, branch_id FROM trypact_fence")
    assert sorted(stored) == sorted((one * 2, one) for one in ids)


def test_results_keep_their_bytes(session: Session) -> None:
    largest = '"' + "ü" * (RESULT_BYTES_MAX // 2 - 1) + '"'
    long_and_unusual = "[" + r'"\ud800",1e999,' * 4_000 + "1]"
    for number, result in enumerate([*UNUSUAL_JSON, largest, long_and_unusual]):
        direct, later, expected = f"d{number}", f"l{number}", f'{{"ok": {result}}}'
        assert session.answer(body("try", direct), lambda: ("ok", result)) == expected  # noqa: B023
        assert session.answer(body("try", later), lambda: ("pending",)) == PENDING
        assert (
            session.call("finish", later, "b", "try", f'\n{{ "ok":\t{result} }}\r\n') == "completed"
        )
        for xid in (direct, later):
            assert session.answer(body("try", xid)) == expected
            assert session.call("enter", body("confirm", xid)) is None
            assert session.call("try_result", body("confirm", xid)) == result
            session.rollback()


@pytest.mark.parametrize("result", [None, "", "null"])
def test_missing_result_is_stored_as_no_bytes(session: Session, result: str | None) -> None:
    assert session.answer(body("try"), lambda: ("ok", result)) == OK
    assert session.rows()[0][4] == b""


def test_invalid_results_raise_and_leave_no_row(session: Session) -> None:
    for kind, outcome, message in [
        ("tcc", ("ok", '"' + "ü" * (RESULT_BYTES_MAX // 2 - 1) + 'x"'), "at most 65536"),
        ("tcc", ("ok", "reserved"), "(?i)json"),
        ("tcc", ("ok", '1, "refused": "no"'), "(?i)json"),
        ("tcc", ("ok_until", "1", "2030-01-01 00:00:00"), "timestamp must be in UTC"),
        ("tcc", ("ok_until", "1", "2030-13-41T00:00:00Z"), "(?i)UTC|range|datetime"),
        ("saga", ("ok_until", "1", instant(FUTURE_US)), "only the Try of a tcc branch may return"),
    ]:
        with pytest.raises(DatabaseError, match=message):
            session.answer(body("try", kind=kind), lambda: outcome)  # noqa: B023
        assert session.status() is None


def test_invalid_calls_raise(session: Session) -> None:
    calls = [None, "", "{}", "[]", "<html>", body("TRY"), body("try", "x" * 129)]
    for call in [*calls, body("try", not_after="soon"), '{"payload": 1, ' + body("try")[1:]]:
        with pytest.raises(DatabaseError), session.transaction():
            session.call("enter", call)

    assert session.execute("SELECT xid FROM trypact_fence") == []


@pytest.mark.parametrize("missing", [None, ""])
def test_enter_fields_needs_only_its_first_five_fields(
    session: Session, missing: str | None
) -> None:
    fields = ["x", "b", "inventory.reserve", "tcc", "try", *[missing] * 5]
    for place in range(5):
        with pytest.raises(DatabaseError, match="trypact: "), session.transaction():
            session.call("enter_fields", *fields[:place], missing, *fields[place + 1 :])

    with session.transaction():
        assert session.call("enter_fields", *fields) is None
        assert session.call("ok_fields", "x", "b", "try") == OK
    session.answer(body("try", "y"))
    assert session.rows("x") == session.rows("y")


def test_finish_accepts_the_optional_fields_in_any_order(session: Session) -> None:
    expiring = '{"ok": {"a": 1}, "expires_at": "2030-01-01T00:00:00.123456Z"}'
    for xid, answer, expected in [
        ("1", expiring, expiring),
        ("2", '{"expires_at":"2030-01-01T00:00:00.123456789+00:00","ok":{"a": 1}}', expiring),
        ("3", '{"ok": null, "expires_at": null}', OK),
        ("4", '{"failed": true, "refused": "no"}', '{"refused": "no", "failed": true}'),
        ("5", '{"refused": "null", "failed": false}', '{"refused": "null"}'),
    ]:
        session.answer(body("try", xid), lambda: ("pending",))
        assert session.call("finish", xid, "b", "try", answer) in ("completed", "cancel_follows")
        assert session.answer(body("try", xid)) == expected


def test_finish_raises_for_an_invalid_answer(session: Session) -> None:
    session.answer(body("try"), lambda: ("pending",))
    for answer in (None, "", "{}", "1", PENDING, '{"refused": null}', '{"ok": 1, "refused": "x"}'):
        with pytest.raises(DatabaseError), session.transaction():
            session.call("finish", "x", "b", "try", answer)

    assert session.status() == "TRY_PENDING"


def test_long_reasons_are_cut_between_characters(session: Session) -> None:
    reasons = ["", "x" * 1024, "x" * 1025, *("x" * n + "😀" * 30_000 for n in range(4))]
    for number, reason in enumerate(reasons):
        for _ in ("refused", "repeated"):
            answer = session.answer(body("try", str(number)), lambda: ("refuse", reason))  # noqa: B023
            assert json.loads(answer) == {"refused": shorten(reason)}


# ---------------------------------------------------------------- misuse


def test_enter_raises_in_autocommit_mode(connect: Connect) -> None:
    session = connect(autocommit=True)
    with pytest.raises(DatabaseError, match=r"trypact: .*transaction"):
        session.call("enter", body("try"))
    assert session.status() is None

    session.execute("BEGIN")
    assert session.answer(body("try")) == OK
    with pytest.raises(DatabaseError, match=r"trypact: .*transaction"):
        session.call("enter", body("confirm"))
    assert session.status() == "TRIED"
    assert session.call("refuse", body("try", "y"), "no") == '{"refused": "no"}'


@pytest.mark.parametrize("operation", ["try", "confirm"])
@pytest.mark.parametrize("outcome", [("ok", "1"), ("ok", "null"), ("pending",)], ids=" ".join)
def test_answer_raises_when_the_handler_has_rolled_back(
    connect: Connect, operation: str, outcome: tuple[str, ...]
) -> None:
    session, duplicate = connect(), connect()
    if operation == "confirm":
        session.answer(body("try"))

    def handler() -> tuple[str, ...]:
        session.rollback()
        # Its row must not pass for that of the first call.
        duplicate.answer(body(operation), lambda: outcome)
        session.execute("INSERT INTO effects VALUES ('x', 'again')")
        return outcome

    with pytest.raises(DatabaseError, match="has not returned NULL"):
        session.answer(body(operation), handler)
    assert session.execute("SELECT * FROM effects") == []


def test_answer_raises_when_the_handler_has_ignored_a_deadlock(connect: Connect) -> None:
    sessions, barrier = [connect(), connect()], threading.Barrier(2, timeout=60)
    store(sessions[0], ("TRIED", b"", ""), "0", "1")
    lock = "SELECT 1 FROM trypact_fence WHERE xid = %s AND branch_id = 'b' FOR UPDATE"

    def confirm(number: int, session: Session) -> str:
        def handler() -> tuple[str, None]:
            barrier.wait()
            with suppress(*DatabaseError):
                session.execute(lock, str(1 - number))
            session.execute("SELECT * FROM effects")
            return "ok", None

        if session.is_postgresql:
            session.execute("SET deadlock_timeout = 50")
        return session.answer(body("confirm", str(number)), handler)

    with ThreadPoolExecutor(2) as threads:
        calls = [threads.submit(confirm, *each) for each in enumerate(sessions)]

    outcomes = {
        (bool(call.exception()), sessions[0].status(str(n))) for n, call in enumerate(calls)
    }
    assert outcomes == {(False, "CONFIRMED"), (True, "TRIED")}


def test_commit_fails_after_a_failed_answer_within_a_savepoint(postgres_url: str) -> None:
    with closing(Session(postgres_url)) as session:
        session.install()
        assert session.call("enter", body("try")) is None
        session.execute("SAVEPOINT as_drivers_set_it")
        with pytest.raises(DatabaseError, match="json"):
            session.call("ok", body("try"), "invalid")
        session.execute("ROLLBACK TO as_drivers_set_it")

        with pytest.raises(DatabaseError, match="the transaction ends between"):
            session.commit()


def test_branch_never_succeeds_when_the_handler_has_committed(connect: Connect) -> None:
    session = connect()

    def handler() -> tuple[str, None]:
        session.execute("INSERT INTO effects VALUES ('x', 'try')")
        session.commit()
        return "ok", None

    with pytest.raises(DatabaseError, match="do not commit"):
        session.answer(body("try"), handler)

    if session.is_postgresql:
        assert (session.status(), session.execute("SELECT * FROM effects")) == (None, [])
        return
    for other, operation in itertools.product((session, connect()), ("try", "confirm", "cancel")):
        with pytest.raises(DatabaseError, match="committed early"):
            other.answer(body(operation))
    assert session.skip(skip_body("cancel")) == (True, "TRY_PENDING")
    assert "BRANCH_SKIPPED" in session.answer(body("cancel"))


@pytest.mark.parametrize("operation", ["try", "confirm", "cancel", "deliver"])
def test_refuse_raises_without_a_rollback(session: Session, operation: str) -> None:
    if operation in ("confirm", "cancel"):
        session.answer(body("try"))
    assert session.call("enter", body(operation)) is None

    with pytest.raises(DatabaseError, match="roll back before the refusal"):
        session.call("refuse", body(operation), "no")


def test_refuse_returns_the_answer_of_a_call_that_came_between(connect: Connect) -> None:
    session, other = connect(), connect()
    for xid, operation, outcome, expected in [
        ("1", "try", ("ok", "7"), '{"ok": 7}'),
        ("2", "try", ("pending",), PENDING),
        ("3", "try", ("refuse", "first"), '{"refused": "first"}'),
        ("4", "cancel", ("ok", None), '{"refused": "ALREADY_CANCELLED: '),
    ]:
        assert session.call("enter", body("try", xid)) is None
        session.rollback()
        other.answer(body(operation, xid), lambda: outcome)  # noqa: B023
        rows = other.rows(xid)

        assert session.call("refuse", body("try", xid), "second").startswith(expected)
        session.commit()
        assert session.rows(xid) == rows


def test_routines_raise_when_they_cannot_write(session: Session) -> None:
    session.answer(body("try"))
    for routine, *arguments in [
        *(("enter", body(operation)) for operation in Operation),
        ("refuse", body("try"), "no"),
        ("finish", "x", "b", "try", OK),
        ("skip", skip_body("confirm")),
    ]:
        # A standby has only such transactions.
        session.execute("SET TRANSACTION READ ONLY")
        with pytest.raises(DatabaseError, match=r"(?i)read.only"), session.transaction():
            session.call(routine, *arguments)


# ---------------------------------------------------------------- installation and settings


@pytest.mark.mariadb
def test_client_installs_the_script_twice_with_the_rights_of_one_database(
    server: Any, connect: Connect
) -> None:
    url = make_url(server.create_database())
    admin = connect(url.render_as_string(False), autocommit=True)
    owner, service = (url.set(username=f"fence_{role}", password="x") for role in ("a", "b"))
    rights = "GRANT SELECT, INSERT, UPDATE, DELETE ON trypact_fence TO fence_b"
    if admin.is_postgresql:
        before = "CREATE USER fence_a; CREATE USER fence_b; GRANT ALL ON SCHEMA public TO fence_a"
    elif isinstance(server, MariaDbServer):
        # It has no accounts.
        before = rights = "DO 0"
    else:
        before = "CREATE USER fence_a IDENTIFIED BY 'x', fence_b IDENTIFIED BY 'x';"
        before += "GRANT ALL ON * TO fence_a; GRANT EXECUTE ON * TO fence_b"
        rights += "; REVOKE ALL ON * FROM fence_a"
    admin.execute(before)
    # MySQL then has the password in its cache, without which the client would need TLS.
    first = connect(owner.render_as_string(False))
    script = routines.script(url.drivername)

    run_client(owner.render_as_string(False), script)
    assert first.answer(body("try"), lambda: ("ok", "7")) == '{"ok": 7}'
    run_client(owner.render_as_string(False), script)
    admin.execute(rights)

    session = connect(service.render_as_string(False))
    assert session.answer(body("try")) == '{"ok": 7}'
    assert session.answer_all([body("try", "y")], lambda _: ("ok", "7")) == ['{"ok": 7}']
    assert len(session.request(FenceQuery("inventory", (("x", "b"),))).rows) == 1


@pytest.mark.parametrize("kind", ["mariadb", "mysql"])
def test_call_reports_a_missing_routine_while_the_script_replaces_it(
    kind: str, request: pytest.FixtureRequest
) -> None:
    """The libraries recognise error 1305, and report other errors as those of the handler."""
    replacements = re.findall(
        r"(?ms)^(DROP [^\n]*);\n(CREATE .*?^END);$", routines.script("mysql", "plain")
    )
    errors = {}
    server = request.getfixturevalue(f"{kind}_server")
    with installed(server) as url, closing(Session(url)) as session:
        for number, (drop, create) in enumerate(replacements):
            session.execute(drop)
            for outcome in (("ok", "7"), ("pending",), ("refuse", "no")):
                try:
                    for operation in ("try", "cancel"):
                        call = body(operation, f"{outcome[0]}-{number}")
                        session.answer(call, lambda: outcome)  # noqa: B023
                        outcome = ("ok", None)
                except DatabaseError as error:
                    errors[error.args[0]] = drop
            session.execute(create)

    assert list(errors) == [1305], errors


@pytest.mark.parametrize("dialect", routines.DIALECTS)
def test_goose_format_encloses_each_routine(dialect: str) -> None:
    annotated = routines.script(dialect, "goose")
    outside = re.sub(r"(?s)-- \+goose StatementBegin.*?-- \+goose StatementEnd", "", annotated)

    assert re.sub(r"-- \+goose .*\n", "", annotated) == routines.script(dialect, "plain")
    assert set(re.findall(r"(?m)^[A-Z]+ [A-Z]*", outside)) <= {
        "CALL ",
        "CREATE TABLE",
        "DROP PROCEDURE",
        "DROP FUNCTION",
    }


def test_walk_through_of_the_guide_gives_its_answers(postgres_url: str) -> None:
    section = sections("docs/how-to/http-participants.md")["Participants without a library"]
    blocks = [block.text for block in section if block.language == "sql"]
    run_client(postgres_url, routines.script("postgresql"))
    run_client(postgres_url, "CREATE TABLE stock AS SELECT 10 AS sellable, 0 AS reserved")
    for xid, block in zip("xy", blocks, strict=True):
        printed = run_client(postgres_url, block, f"--set=body={body('try', xid)}")
        assert printed.splitlines() == ["", *re.findall("the answer: (.*)", block)]

    assert run_client(postgres_url, "TABLE stock") == "8|2\n"


def check_rows_and_times(session: Session, text: str) -> None:
    """Check ids, a result, a reason and instants, which settings could change."""
    result, expires_at = json.dumps(text, ensure_ascii=False), instant(FUTURE_US)
    ok = f'{{"ok": {result}, "expires_at": "{expires_at}"}}'
    soon, before_us = instant(now_us() + 1_200_000_000), now_us()
    for _ in ("first", "repeated"):
        call = body("try", "a\\'\"", result, not_after=soon)
        assert session.answer(call, lambda: ("ok_until", result, expires_at)) == ok
        refused = session.answer(body("try", "A\\'\""), lambda: ("refuse", text))
        assert json.loads(refused) == {"refused": text}
    assert session.answer(body("try", not_after=instant(before_us))) == TOO_LATE
    session.answer(body("try"), lambda: ("pending",))
    assert (
        session.call("finish", "x", "b", "try", json.dumps({"refused": text})) == "cancel_follows"
    )
    assert json.loads(session.answer(body("try"))) == {"refused": text}

    assert session.rows("a\\'\"")[0][4] == result.encode()
    for query in (
        FenceQuery("inventory", (("a\\'\"", "b"),)),
        FenceQuery("inventory", cursor="0 b"),
    ):
        tried = [row.xid for row in session.request(query).rows if row.status.name == "TRIED"]
        assert tried == ["a\\'\""]
    assert session.skip(skip_body("confirm", "a\\'\"")) == (True, "TRIED")
    assert "BRANCH_SKIPPED" in session.answer(body("confirm", "a\\'\""))
    batch = {
        body("try", "b\\'\"", not_after=soon): ("ok_until", result, expires_at),
        body("try", "B\\'\""): ("refuse", text),
    }
    assert session.answer_all([*batch], batch.__getitem__) == [ok, refused]
    assert session.rows("b\\'\"")[0][6] == session.rows("a\\'\"")[0][6]
    assert session.answer_all([body("confirm", "b\\'\"")]) == [OK]
    for (created_at,) in session.execute("SELECT created_at FROM trypact_fence"):
        assert before_us <= created_at <= now_us()


@pytest.mark.parametrize(
    ("database", "connection", "text"),
    [("latin1", "utf8mb4", "ü中😀"), ("gbk", "gbk", "中誠"), ("utf8mb4", "latin1", "ü")],
)
@pytest.mark.parametrize("name", ["mariadb", "mysql"])
def test_mysql_routines_do_not_depend_on_settings(
    request: pytest.FixtureRequest, name: str, database: str, connection: str, text: str
) -> None:
    url = request.getfixturevalue(f"{name}_url")
    with closing(Session(url, charset=connection)) as session, closing(Session(url)) as other:
        session.execute(f"ALTER DATABASE CHARACTER SET {database}")
        session.execute("SET time_zone = '+08:00', sql_mode = 'ANSI,NO_BACKSLASH_ESCAPES'")
        session.install()

        check_rows_and_times(session, f'{text}\\n"\n')

        session.execute(
            "INSERT INTO trypact_fence SELECT CONCAT(f.xid, g.xid, h.xid), 'c', '', '', 'TRIED', "
            "'', '', 0, 0, 0, NULL FROM trypact_fence f, trypact_fence g, trypact_fence h"
        )
        session.commit()
        # A statement that does not use the primary key would wait for these rows.
        other.execute(
            "SELECT 1 FROM trypact_fence WHERE xid = 'xxx' AND branch_id = 'c' FOR UPDATE"
        )
        session.execute("SET innodb_lock_wait_timeout = 5")
        for operation in ("confirm", "try", "try", "confirm"):
            session.answer(body(operation, "y"))
        assert session.skip(skip_body("confirm", "y")) == (False, "CONFIRMED")
        assert session.call("finish", "y", "b", "try", OK) == "already_completed"
        session.commit()

        other.answer(body("try", "z"), lambda: ("ok", '"😀"'))
        if connection != "utf8mb4":
            with pytest.raises(DatabaseError, match="connect with utf8mb4"):
                session.answer(body("try", "z"))


def test_postgresql_routines_do_not_depend_on_settings(postgres_server: PostgresServer) -> None:
    postgres_server.execute("CREATE DATABASE fence_latin1 ENCODING 'LATIN1' TEMPLATE template0")
    url = postgres_server.url("fence_latin1")
    with closing(Session(url, client_encoding="utf8")) as session:
        session.execute('CREATE SCHEMA "My fence"; SET search_path = "My fence"')
        session.execute("SET TimeZone = 'Europe/Berlin'; SET bytea_output = escape")
        session.install()
        check_rows_and_times(session, 'ü\\n"\n')
        assert session.answer(body("try", "y"), lambda: ("refuse", "ü" * 999)).endswith('ü..."}')

        session.execute("CREATE TEMPORARY TABLE trypact_fence (); SET search_path = public")
        assert session.execute('SELECT "My fence".trypact_enter(%s)', body("cancel", "y")) == [
            (OK,)
        ]
        finish = """SELECT "My fence".trypact_finish('y', 'b', 'try', '{"ok": 1}')"""
        assert session.execute(finish) == [("already_completed",)]
    postgres_server.drop_database(url)


def test_call_without_a_result_writes_its_row_once(postgres_url: str) -> None:
    with closing(Session(postgres_url)) as session:
        session.install()
        for operation in ("try", "confirm"):
            assert session.answer(body(operation), lambda: ("ok", "null")) == OK

        # Each version of a row has its own place in the page.
        assert session.execute("SELECT ctid, status FROM trypact_fence") == [("(0,2)", "CONFIRMED")]


@pytest.mark.parametrize("other", [body("try", "y"), body("confirm")], ids=["xid", "operation"])
def test_ok_raises_for_another_call_than_the_running_one(session: Session, other: str) -> None:
    session.answer(body("try", "y"))
    assert session.call("enter", body("try")) is None

    with pytest.raises(DatabaseError, match="has not returned NULL"):
        session.call("ok", other, None)


def test_handler_may_check_its_deferred_constraints_and_reset_settings(postgres_url: str) -> None:
    def handler() -> tuple[str, None]:
        session.execute("SAVEPOINT a; SET CONSTRAINTS ALL IMMEDIATE; ROLLBACK TO a; RESET ALL")
        return "ok", None

    with closing(Session(postgres_url)) as session:
        session.install()
        assert session.answer(body("try"), handler) == OK


# ---------------------------------------------------------------- concurrency


def is_aborted(error: Exception) -> bool:
    """Whether the database has aborted a transaction because of a concurrent one."""
    return getattr(error, "sqlstate", None) in ("40001", "40P01") or error.args[0] == 1213


@pytest.mark.parametrize("level", LEVELS)
def test_concurrent_calls_have_each_effect_at_most_once(connect: Connect, level: str) -> None:
    plans = {
        "confirmed": [["try"] * 4, ["confirm", "confirm", "confirm", "try"]],
        "cancelled": [["try", "try", "cancel", "cancel"]],
        "delivered": [["deliver"] * 4],
    }
    rounds = [(f"{end} {n}", calls) for n in range(8) for end in plans for calls in plans[end]]
    barrier = threading.Barrier(4, timeout=60)

    def work(number: int, session: Session) -> list[tuple[str, str, str]]:
        chance = random.Random(number)

        def handler(xid: str, operation: str) -> tuple[str, str]:
            session.execute("INSERT INTO effects VALUES (%s, %s)", xid, operation)
            refuses = operation == "try" and xid.startswith("cancelled") and chance.random() < 0.3
            return "refuse" if refuses else "ok", str(number)

        def answer(xid: str, operation: str) -> str:
            while True:
                try:
                    return session.answer(body(operation, xid), lambda: handler(xid, operation))
                except DatabaseError as error:
                    if not is_aborted(error):
                        barrier.abort()
                        raise

        answers = []
        for xid, operations in rounds:
            barrier.wait()
            answers.append((xid, operations[number], answer(xid, operations[number])))
        return answers

    with ThreadPoolExecutor(4) as threads:
        sessions = [set_level(connect(), level) for _ in range(4)]
        answers = set(itertools.chain(*threads.map(work, range(4), sessions)))

    effects = Counter(connect().execute("SELECT xid, operation FROM effects"))
    successes = Counter((xid, name) for xid, name, answer in answers if answer.startswith('{"ok"'))
    assert set(effects.values()) == set(successes.values()) == {1}
    for xid, _ in rounds:
        done = {operation for one, operation in effects if one == xid}
        if xid.startswith("cancelled"):
            assert (xid, "cancel") in successes
            assert done == ({"try", "cancel"} if (xid, "try") in successes else set())
        else:
            assert done == ({"try", "confirm"} if xid.startswith("confirmed") else {"deliver"})


def test_cancel_waits_for_its_try_and_sees_its_rows(connect: Connect) -> None:
    first, second, seen = connect(), connect(), []

    def undo() -> tuple[str, None]:
        seen.extend([second.call("try_result", body("cancel")), *second.execute(effects)])
        return "ok", None

    effects = "SELECT operation FROM effects"
    assert first.call("enter", body("try")) is None
    with ThreadPoolExecutor(1) as threads:
        cancel = threads.submit(second.answer, body("cancel"), undo)
        wait_until_blocked(connect(autocommit=True), cancel)
        first.execute("INSERT INTO effects VALUES ('x', 'try')")
        first.call("ok", body("try"), "7")
        first.commit()

    assert (cancel.result(), seen) == (OK, ["7", ("try",)])


def test_finish_waits_for_the_handler_that_goes_pending(connect: Connect) -> None:
    first, second = connect(), connect()
    assert first.call("enter", body("try")) is None
    with ThreadPoolExecutor(1) as threads:
        complete = threads.submit(second.call, "finish", "x", "b", "try", OK)
        wait_until_blocked(connect(autocommit=True), complete)
        first.call("pending", body("try"))
        first.commit()

    assert complete.result() == "completed"


def test_try_is_too_late_when_its_time_passes_during_a_lock_wait(connect: Connect) -> None:
    first, second, observer = connect(), connect(), connect(autocommit=True)
    assert first.call("enter", body("try")) is None
    not_after_us = now_us() + 200_000
    with ThreadPoolExecutor(1) as threads:
        late = threads.submit(second.answer, body("try", not_after=instant(not_after_us)))
        while now_us() <= not_after_us:
            wait_until_blocked(observer, late)
        first.rollback()

    assert (late.result(), first.status()) == (TOO_LATE, None)


@pytest.mark.parametrize("level", LEVELS)
def test_calls_without_a_row_do_not_block_other_branches(connect: Connect, level: str) -> None:
    holder, other = set_level(connect(), level), set_level(connect(), level)
    other.execute(
        "SET lock_timeout = 5000" if other.is_postgresql else "SET innodb_lock_wait_timeout = 5"
    )
    assert "NOT_TRIED" in holder.call("enter", body("confirm", "b"))
    assert holder.call("finish", "d", "b", "try", OK) == "too_early"
    assert holder.call("enter", body("try", "f", not_after=instant(1))) == TOO_LATE
    assert holder.call("enter", body("try", "h")) is None
    holder.call("ok", body("try", "h"), None)

    for xid in "acegi":
        assert other.answer(body("try", xid)) == OK


# ---------------------------------------------------------------- inspection


def test_inspect_reads_committed_rows_and_the_cutoff_without_locks(
    connect: Connect, fence: SqlAlchemyFence
) -> None:
    session, running = connect(), connect()
    store(session, ("TRIED", b"secret", ""), "tried", "TRIED", "other")
    store(session, ("CONFIRMED", b"", ""), "old")
    session.answer(body("cancel", "of-another", action="inventory_2.reserve"))
    xids = ("tried", "tried", "old", "of-another", "new", "missing")
    query, before_us = FenceQuery("inventory", tuple((xid, "b") for xid in xids)), now_us()

    def statuses(query: FenceQuery) -> dict[str, str]:
        return {row.xid: row.status.name for row in session.request(query).rows}

    assert running.call("enter", body("confirm", "tried")) is None
    assert statuses(query) == {"tried": "TRIED", "old": "CONFIRMED"}
    assert session.request(query).cleaned_until == 0
    running.call("ok", body("confirm", "tried"), None)
    # The open transaction of an inspection keeps no call waiting.
    session.call("enter", fence_wire.body_of(FenceQuery("inventory"), 0).decode())
    running.commit()
    running.answer(body("cancel", "other"))
    session.commit()
    assert clean_up(fence, {"old": CLOSED}, 300).selected == 1

    assert statuses(query) == {"tried": "CONFIRMED"}
    changed = statuses(FenceQuery("inventory", changed_since=before_us))
    assert changed == {"tried": "CONFIRMED", "other": "CANCELLED"}
    page = session.request(query)
    assert before_us <= page.cleaned_until + 300_000_000 <= page.now <= now_us()
    for operation in ("inspect", "list_expired", "delete_expired"):
        with pytest.raises(DatabaseError, match="lacks a field of its operation"):
            session.answer(json.dumps({"operation": operation}))
    assert json.loads(session.answer('{"operation": "describe"}')) == {"error": "no_handler"}


def test_inspect_lists_each_changed_row_once_with_cursors_of_either_fence(
    session: Session, fence: SqlAlchemyFence
) -> None:
    # More old rows than a page scans, and more changed rows than it returns.
    old = [(f"a{n}", "b", 1) for n in range(10_001)]
    changed = [(f"z{n}", branch_id, 2) for n in range(500) for branch_id in "123"]
    rows = (
        f"('{xid}', '{branch_id}', 'inventory.reserve', 'tcc', 'TRIED', '', '', 1, {at}, 0, NULL)"
        for xid, branch_id, at in (*old, *changed)
    )
    session.execute(f"INSERT INTO trypact_fence VALUES {', '.join(rows)}")
    session.commit()
    pages: list[list[tuple[str, str, int]]] = []
    cursor = ""

    while cursor or not pages:
        page = session.request(FenceQuery("inventory", changed_since=2, cursor=cursor))
        same = fence.inspect(InspectQuery("inventory", (), 2, cursor))
        pages.append(sorted((row.xid, row.branch_id, row.changed_at) for row in page.rows))
        assert pages[-1] == sorted((*row[:2], row.changed_at_us) for row in same.rows)
        cursor = page.next_cursor
        assert cursor == same.next_cursor

    assert list(map(len, pages)) == [0, 1000, 500]
    assert sorted(itertools.chain(*pages)) == sorted(changed)


def test_inspect_fails_on_a_server_that_rejects_writes(url: str, session: Session) -> None:
    postgresql = "-c default_transaction_read_only=on"
    mysql = "SET SESSION TRANSACTION READ ONLY"
    options = {"options": postgresql} if session.is_postgresql else {"init_command": mysql}
    engine = create_engine(engine_of(url).url, connect_args=options)

    with (
        closing(Session(url, **options)) as standby,
        pytest.raises(DatabaseError, match=r"(?i)read.only"),
    ):
        standby.request(FenceQuery("inventory"))
    with pytest.raises(FenceUnavailable, match=r"(?i)read.only"):
        SqlAlchemyFence(engine).inspect(InspectQuery("inventory"))
    engine.dispose()


def test_routines_reject_false_as_the_result_of_a_try(session: Session) -> None:
    with pytest.raises(DatabaseError, match="use trypact_refuse"):
        session.answer(body("try"), lambda: ("ok", "false\n"))
    assert session.status() is None

    session.answer(body("try"), lambda: ("pending",))
    with pytest.raises(DatabaseError, match="does not refuse"), session.transaction():
        session.call("finish", "x", "b", "try", '{"ok": false}')
    assert session.status() == "TRY_PENDING"


@pytest.mark.parametrize("operation", ["confirm", "cancel", "deliver"])
def test_routines_reject_false_as_the_result_of_other_operations(
    session: Session, operation: str
) -> None:
    if operation != "deliver":
        session.answer(body("try"), lambda: ("ok", "null"))
    before = session.status()
    with pytest.raises(DatabaseError, match="to be called again"):
        session.answer(body(operation), lambda: ("ok", "false"))
    assert session.status() == before

    session.answer(body(operation), lambda: ("pending",))
    with pytest.raises(DatabaseError, match="false is no success"), session.transaction():
        session.call("finish", "x", "b", operation, '{"ok": false}')
