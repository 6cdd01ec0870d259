"""The routines run a call only in its fence, and a replay only with its first result."""

import json
from collections.abc import Iterator
from contextlib import closing

import pytest
from trypact._concurrency.clock import now_us
from trypact.fence._columns import identified_at
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import BranchSpec, Decision, Kind, Operation
from trypact_coordinator.transport import http_wire

from tests.sdk.fence.stock import server_of
from tests.support.routines import SERVERS, DatabaseError, Session, body, installed

pytestmark = pytest.mark.long

RESULT = '{"payload": "茶\\"", "seat": 1}'


@pytest.fixture(scope="module", params=SERVERS)
def session(request: pytest.FixtureRequest) -> Iterator[Session]:
    server = request.getfixturevalue(f"{server_of(request.param)}_server")
    with installed(server) as url, closing(Session(url)) as session:
        yield session


def replay(xid: str, first: str | None, *, is_repeatable: bool = False) -> str:
    branch, result = (
        BranchSpec("b", Kind.TCC, "bank.pay"),
        None if first is None else first.encode(),
    )
    call = Call(
        xid,
        branch,
        Operation.TRY,
        2,
        Decision.UNDECIDED,
        5000,
        0,
        is_replay=True,
        first_result=result,
        is_repeatable=is_repeatable,
    )
    return http_wire.body_of(call).decode()


@pytest.mark.parametrize("first", [RESULT, ""])
def test_routines_commit_only_the_first_result(session: Session, first: str) -> None:
    call = replay(f"x{len(first)}", first)

    with pytest.raises(DatabaseError, match=r"the first run returned .*, but the replay 2"):
        session.answer(call, lambda: ("ok", "2"))
    with pytest.raises(DatabaseError, match="cannot start pending work"):
        session.answer(call, lambda: ("pending",))

    assert session.answer(call, lambda: ("ok", first or None)) == f'{{"ok": {first or "null"}}}'


def test_routines_store_the_refusal_of_a_replay_unless_it_is_repeatable(session: Session) -> None:
    for routine in ("refuse", "fail"):
        for is_repeatable in (False, True):
            call = replay(f"{routine}-{is_repeatable}", "", is_repeatable=is_repeatable)

            refusal = session.answer(call, lambda routine=routine: (routine, "too_little"))

            assert json.loads(refusal)["refused"] == "too_little"
            assert session.answer(call) == ('{"ok": null}' if is_repeatable else refusal)


def test_routines_accept_any_result_if_the_replay_has_none(session: Session) -> None:
    assert session.answer(replay("any", None), lambda: ("ok", "2")) == '{"ok": 2}'


def test_routines_run_only_the_calls_that_name_their_fence(session: Session) -> None:
    def answer(operation: Operation, fence_id: str) -> dict[str, str]:
        branch, tried = BranchSpec("b", Kind.TCC, "bank.pay"), operation is Operation.CANCEL
        call = Call(
            "id", branch, operation, 1, Decision.CANCEL, 5000, 0, tried=tried, fence_id=fence_id
        )
        return dict(json.loads(session.answer(http_wire.body_of(call).decode())))

    own = answer(Operation.TRY, "?")["fence_id"]

    assert answer(Operation.CANCEL, own)["refused"].startswith("NOT_TRIED")
    assert answer(Operation.TRY, "0" * 32) == {"error": "participant_error", "fence_id": own}
    assert "no Try to cancel" in answer(Operation.CANCEL, own)["refused"]
    assert "ok" in answer(Operation.TRY, own)
    assert "ok" in answer(Operation.CANCEL, own)


def test_routines_store_when_the_fence_has_received_its_id(session: Session) -> None:
    def identify() -> tuple[int, int]:
        session.answer(body("try", fence_id="?"))
        (row,) = session.execute("SELECT details, created_at FROM trypact_fence WHERE xid = ''")
        return identified_at(row[0]), row[1]

    first = identify()
    assert identify() == first
    session.execute("UPDATE trypact_fence SET reason = '' WHERE xid = ''")
    session.commit()
    before = now_us()

    instant, created_at = identify()

    assert 0 < first[0] < before <= instant <= now_us()
    assert created_at == 0
