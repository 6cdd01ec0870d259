"""A skip through the SQL routines reports only what is committed, even in a race with its call."""

import json
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest
from trypact._enums import Operation

from tests.sdk.fence.stock import server_of
from tests.support.routines import (
    OK,
    SERVERS,
    DatabaseError,
    Session,
    body,
    installed,
    skip_body,
    wait_until_blocked,
)

pytestmark = pytest.mark.long

Connect = Callable[..., Session]


@pytest.fixture(scope="module", params=SERVERS)
def url(request: pytest.FixtureRequest) -> Iterator[str]:
    with installed(request.getfixturevalue(f"{server_of(request.param)}_server")) as url:
        yield url


@pytest.fixture
def connect(url: str) -> Iterator[Connect]:
    """Opens sessions of a database whose fence is empty at the start of the test."""
    with closing(Session(url)) as first, first.transaction():
        first.execute("DELETE FROM trypact_fence")
    with ExitStack() as stack:
        yield lambda **options: stack.enter_context(closing(Session(url, **options)))


@pytest.fixture
def session(connect: Connect) -> Session:
    return connect()


def test_finish_rejects_a_skipped_branch(
    session: Session,
) -> None:
    for pending, skipped in [*((each.value, each.value) for each in Operation), ("try", "cancel")]:
        xid = f"{pending}-{skipped}"
        if pending in ("confirm", "cancel"):
            session.answer(body("try", xid))
        session.answer(body(pending, xid), lambda: ("pending",))
        assert session.skip(skip_body(skipped, xid)) == (True, f"{pending.upper()}_PENDING")
        rows = session.rows(xid)

        assert session.call("finish", xid, "b", pending, OK) == "already_completed"
        assert session.rows(xid) == rows


def test_enter_reports_only_a_committed_skip(session: Session) -> None:
    """A route may call only trypact_enter, and an application may hide a failed commit."""
    session.answer(body("try"))
    for xid, status in [("x", "TRIED"), ("missing", None)]:
        session.call("skip", skip_body("confirm", xid))
        session.rollback()

        assert json.loads(session.answer(skip_body("confirm", xid))) == {"error": "no_handler"}
        assert session.status(xid) == status


def test_skip_writes_only_to_the_fence_that_it_names(session: Session) -> None:
    request = skip_body("cancel", fence_id="0" * 32)
    with session.transaction():
        session.call("skip", request)
    fence_id = json.loads(session.answer(request))["fence_id"]

    assert session.status() is None
    assert session.skip(skip_body("cancel", fence_id=fence_id)) == (True, "MISSING")


def test_invalid_skips_raise(session: Session) -> None:
    for request in [
        body("cancel"),
        skip_body("cancel", xid=""),
        skip_body("cancel", call={}),
        skip_body("cancel", participant="Inventory"),
        skip_body("deliver", kind="tcc"),
        skip_body("inspect"),
    ]:
        with pytest.raises(DatabaseError, match="a skip needs"), session.transaction():
            session.call("skip", request)


# An operation, and the status of its branch before and after it.
TRANSITIONS = [
    ("try", "MISSING", "TRIED"),
    ("confirm", "TRIED", "CONFIRMED"),
    ("cancel", "TRIED", "CANCELLED"),
    ("deliver", "MISSING", "DELIVERED"),
]


@pytest.mark.parametrize("commits", [True, False], ids=["commit", "rollback"])
def test_skip_waits_for_a_running_handler_and_reports_its_outcome(
    connect: Connect, commits: bool
) -> None:
    running, skipping, observer = connect(), connect(), connect(autocommit=True)
    for operation, before, after in TRANSITIONS:
        if before == "TRIED":
            running.answer(body("try", xid=operation))
        call = body(operation, xid=operation)
        assert running.call("enter", call) is None
        with ThreadPoolExecutor(1) as threads:
            skip = threads.submit(skipping.skip, skip_body(operation, xid=operation))
            wait_until_blocked(observer, skip)
            running.call("ok", call, None)
            (running.commit if commits else running.rollback)()

        assert skip.result() == ((False, after) if commits else (True, before))


def test_call_waits_for_a_running_skip_and_runs_no_handler(connect: Connect) -> None:
    skipping, late, observer = connect(), connect(), connect(autocommit=True)
    for operation, before, _ in TRANSITIONS:
        if before == "TRIED":
            late.answer(body("try", xid=operation))
        request = skip_body(operation, xid=operation)
        skipping.call("skip", request)
        with ThreadPoolExecutor(1) as threads:
            call = threads.submit(late.answer, body(operation, xid=operation))
            wait_until_blocked(observer, call)
            skipping.commit()

        assert "BRANCH_SKIPPED" in call.result()
        assert skipping.skip(request) == (True, before)
