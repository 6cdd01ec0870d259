"""The SQL routines limit their own transaction, and leave the session as they found it."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from typing import Any

import psycopg
import pytest

from tests.sdk.fence.stock import server_of
from tests.support.routines import OK, SERVERS, Session, body, installed, instant, skip_body
from tests.support.servers.postgres import PostgresServer

pytestmark = pytest.mark.long

IDLE = "idle_in_transaction_session_timeout"
TIMEOUTS = f"SELECT current_setting('{IDLE}'), current_setting('lock_timeout')"
SHORTER = ("4500ms", "90ms")
LOCK = "UPDATE effects SET operation = 'locked'"


def limited(wait: str, xid: str = "x", **fields: Any) -> str:
    return f'{{"lock_wait": "{wait}", {body("try", xid, **fields)[1:]}'


# A routine with its arguments, and the timeouts of a pause and of a lock wait after it.
CALLS = {
    "try": (("enter", body("try", timeout_ms=5000)), ("1min", "15s")),
    "slow try": (("enter", body("try", timeout_ms=3_600_000)), ("4h", "1h")),
    "field of the payload": (("enter", body("try", "x", '{"timeout_ms": 99000}')), ("1min", "15s")),
    "confirm": (("enter", body("confirm", "tried", timeout_ms=20_000)), ("80s", "20s")),
    "long wait": (("enter", limited("long")), ("1min", "2250ms")),
    "longest wait": (("enter", limited("long", timeout_ms=20_000)), ("80s", "4s")),
    "short wait": (("enter", limited("short")), ("1min", "100ms")),
    "completion": (("finish", "pending", "b", "try", OK), ("1min", "15s")),
    "duplicate": (("enter", body("try", "tried")), ("5s", "15s")),
    "late try": (("enter", body("try", not_after=instant(1))), ("5s", "15s")),
    "cancel without try": (("enter", body("cancel")), ("5s", "15s")),
    "confirm without try": (("enter", body("confirm")), ("5s", "15s")),
    "skip": (("skip", skip_body("confirm", "tried", lock_wait="long")), ("5s", "4s")),
    "refusal": (("refuse", body("try"), "NO"), ("5s", "15s")),
    "failure": (("fail", body("try"), "NO"), ("5s", "15s")),
}


@pytest.fixture(scope="module")
def url(postgres_server: PostgresServer) -> Iterator[str]:
    with installed(postgres_server) as url:
        with closing(Session(url)) as session:
            session.execute("INSERT INTO effects VALUES ('', '')")
            session.answer(body("try", "tried"))
            session.answer(body("try", "pending"), lambda: ("pending",))
        yield url


@pytest.mark.one_case
@pytest.mark.parametrize("own", [("0", "0"), ("1d", "1d"), SHORTER], ids=str)
@pytest.mark.parametrize("case", CALLS)
def test_routine_lowers_the_timeouts_but_never_raises_them(
    url: str, case: str, own: tuple[str, str]
) -> None:
    call, limits = CALLS[case]
    with closing(Session(url, options=f"-c {IDLE}={own[0]} -c lock_timeout={own[1]}")) as session:
        session.call(*call)

        assert session.execute(TIMEOUTS) == [own if own == SHORTER else limits]


@pytest.mark.parametrize("server", ["mariadb", "mysql"])
def test_mysql_routines_lower_the_lock_wait_until_they_answer(
    server: str, request: pytest.FixtureRequest
) -> None:
    query = "SELECT @@innodb_lock_wait_timeout"
    with closing(Session(request.getfixturevalue(f"{server}_url"))) as session:
        session.install()
        for own, wait, limit in [(30, "long", 2), (40, "short", 1), (1, "long", 1), (20, "", 20)]:
            session.execute(f"SET innodb_lock_wait_timeout = {own}")
            for routine, *arguments in [("ok", None), ("pending",)]:
                call = limited(wait, f"{own}-{routine}")
                assert (session.call("enter", call), session.execute(query)) == (None, [(limit,)])
                answer = session.call(str(routine), call, *arguments)
                assert session.execute(query) == [(own,)]
                assert (session.answer(call), session.execute(query)) == (answer, [(own,)])
            batch = [body("try", f"{own}-batch")]
            assert (session.enter_all(batch), session.execute(query)) == ("1", [(1,)])
            assert (session.call("end_all", "[]"), session.execute(query)) == ("", [(own,)])
            assert (session.enter_all(batch), session.execute(query)) == ("0", [(own,)])


def settings_of(session: Session) -> dict[str, Any]:
    with session.transaction():
        rows = session.execute("SHOW ALL" if session.is_postgresql else "SHOW SESSION VARIABLES")
    # Any statement or commit changes these variables. A name with a dot belongs to an extension.
    changing = ("timestamp", "gtid", "statement_id", "rand_seed", ".")
    return {row[0]: row[1] for row in rows if not any(part in row[0] for part in changing)}


@pytest.mark.parametrize("server", SERVERS)
def test_routines_leave_the_settings_of_the_session_unchanged(
    server: str, request: pytest.FixtureRequest
) -> None:
    running = request.getfixturevalue(f"{server_of(server)}_server")
    with installed(running) as url, closing(Session(url)) as session:
        before = settings_of(session)

        for operation in ("try", "try", "confirm"):
            session.answer(body(operation))
        session.answer(body("try", "refused"), lambda: ("refuse", "NO"))
        session.answer(body("try", "pending"), lambda: ("pending",))
        with session.transaction():
            session.call("finish", "pending", "b", "try", OK)
        with session.transaction():
            session.call("skip", skip_body("cancel", "skipped", lock_wait="long"))

        assert settings_of(session) == before


@pytest.mark.soak
@pytest.mark.timeout(180)
def test_silent_client_releases_a_row_even_if_its_other_sessions_wait_for_it(url: str) -> None:
    with ThreadPoolExecutor() as threads, ExitStack() as stack:
        healthy, holder, *waiters = (stack.enter_context(closing(Session(url))) for _ in range(5))
        for number, session in enumerate([holder, *waiters]):
            session.call("enter", body("try", f"silent-{number}", timeout_ms=5000))
        holder.execute(LOCK)
        holder.call("ok", body("try", "silent-0"), None)
        waits = [threads.submit(waiter.execute, LOCK) for waiter in waiters]

        healthy.execute(f"SET statement_timeout = '90s'; {LOCK}")

        assert {type(wait.exception(30)) for wait in waits} == {psycopg.errors.LockNotAvailable}
        with pytest.raises(psycopg.Error):
            holder.commit()
        assert healthy.status("silent-0") is None
