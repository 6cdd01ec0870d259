"""The routines of external steps give the answers and write the rows of `ExternalFence`."""

import itertools
import json
from typing import Any

import pytest
from trypact._call import IncomingCall
from trypact._enums import Kind, Operation
from trypact.errors import Refuse, TryTooLate
from trypact.fence import ExternalFence, SqlAlchemyFence
from trypact.fence._store import Work

from tests.sdk.fence import routine_cases
from tests.sdk.fence.routine_cases import (
    FUTURE_US,
    HANDLERS,
    STATES,
    TOO_LATE,
    VARIANTS,
    as_json,
    body_of,
    rows_of,
    store,
)
from tests.support.calls import as_result
from tests.support.routines import OK, PENDING, DatabaseError, Session, body, instant

# Fixtures.
server = routine_cases.server
url = routine_cases.url
connect = routine_cases.connect
session = routine_cases.session
fence = routine_cases.fence

OUTCOMES = {
    "ok": "ok",
    "ok_until": "ok",
    "pending": "pending",
    "pending_with": "pending",
    "refuse": "refused",
    "fail": "failed",
}


def committed(session: Session, routine: str, *arguments: str | None) -> Any:
    with session.transaction():
        return session.call(routine, *arguments)


def record(session: Session, call: str, routine: str, value: Any = None, expiry: str = "") -> Any:
    """Record the outcome that a routine of `HANDLERS` stands for."""
    return committed(session, "record", call, OUTCOMES[routine], value, expiry)


def through_routines(session: Session, call: IncomingCall, outcome: Any) -> tuple[Any, Any]:
    """Return the answer, and the input of the handler if it has run."""
    intent = json.loads(committed(session, "intend_prefixed", body_of(call)))
    if "run" not in intent:
        return intent, None
    return json.loads(record(session, body_of(call), *outcome)), intent


def through_python(fence: ExternalFence, call: IncomingCall, outcome: Any) -> tuple[Any, Any]:
    intent = {}

    def handler(claims: Any, effect: Any) -> list[Any]:
        result = json.loads(claims[0].try_result or b"null")
        intent.update(run=effect.state, run_number=claims[0].run_number, result=result)
        intent["key_prefix"] = effect.branch.removesuffix(f"{call.xid}/b")
        if isinstance(outcome, Refuse):
            raise outcome
        return [as_result(outcome)]

    (answer,) = fence.apply_once([call], Work(handler))
    is_late = isinstance(answer, TryTooLate)
    return json.loads(TOO_LATE) if is_late else as_json(answer), intent or None


def test_intent_has_no_key_prefix_when_its_first_caller_uses_none(session: Session) -> None:
    tried, cancelled = (body(operation, key_prefix="a1/") for operation in ("try", "cancel"))

    assert "key_prefix" not in json.loads(committed(session, "intend", tried))
    for call in (tried, cancelled):
        assert json.loads(committed(session, "intend_prefixed", call))["key_prefix"] == ""
        assert "run" in json.loads(committed(session, "intend", call))


def test_intent_with_a_key_prefix_permits_no_run_without_it(session: Session) -> None:
    tried, cancelled = (body(operation, key_prefix="a1/") for operation in ("try", "cancel"))
    committed(session, "intend_prefixed", tried)

    for call in (tried, cancelled):
        with pytest.raises(DatabaseError, match="has used a key prefix"):
            committed(session, "intend", call)
    assert json.loads(committed(session, "intend_prefixed", cancelled))["key_prefix"] == "a1/"
    record(session, cancelled, "ok")
    assert committed(session, "intend", cancelled) == OK


def test_routines_answer_and_write_as_the_external_fence(
    session: Session, fence: SqlAlchemyFence
) -> None:
    external, xids, ran = ExternalFence(fence), map(str, itertools.count()), set()
    pivot = (("TRY_PENDING", b"", "", {"no_cancel": True, "repeated": True}), Operation.TRY)
    for state, operation in [*itertools.product(STATES, Operation), pivot]:
        has_variants = state is None or state[0] == "TRY_PENDING"
        for variant in VARIANTS if has_variants and operation is Operation.TRY else [{}]:
            call = IncomingCall("", "b", "inventory.reserve", Kind.TCC, operation, attempt=2)
            call = call._replace(key_prefix="b2/")
            for name, (in_python, in_sql) in HANDLERS.items():
                if name == "expiry" and (operation is not Operation.TRY or "kind" in variant):
                    continue
                one, other, case = next(xids), next(xids), (state, operation, variant, name)
                store(session, state, one, other)

                expected = through_python(external, call._replace(xid=one, **variant), in_python)
                found = through_routines(session, call._replace(xid=other, **variant), in_sql)
                assert found == expected, case
                assert rows_of(session, other) == rows_of(session, one), case
                if not expected[1]:
                    break
                ran.add((operation, name))

    assert len(ran) == 4 * (len(HANDLERS) - 1) + 1


def test_slow_refusal_leaves_the_charge_of_its_retry_to_the_cancel(session: Session) -> None:
    first, second = body("try"), body("try", attempt=2)
    committed(session, "intend", first)
    committed(session, "intend", second)

    assert record(session, first, "refuse", "declined") == PENDING
    assert record(session, second, "ok", '"charged"') == '{"refused": "declined"}'
    assert json.loads(committed(session, "intend", body("cancel")))["run"] == "unknown"


@pytest.mark.parametrize("page", [None, '"page"'])
@pytest.mark.parametrize(
    ("outcome", "answer"), [("ok", '{"ok": "end"}'), ("refuse", '{"refused": "\\"end\\""}')]
)
def test_slow_refusal_of_a_pivot_leaves_the_outcome_to_its_retry(
    session: Session, page: str | None, outcome: str, answer: str
) -> None:
    first, second = (
        body("try", attempt=attempt, no_cancel=True, not_after=instant(FUTURE_US + attempt))
        for attempt in (2, 3)
    )
    committed(session, "intend", first)
    committed(session, "intend", second)
    pending = record(session, second, "pending", page)

    assert record(session, first, "refuse", "declined") == pending
    assert record(session, second, outcome, '"end"') == answer


def test_stale_run_overrides_neither_a_page_nor_a_payment_nor_a_cancel(session: Session) -> None:
    call = body("try")
    committed(session, "intend", call)
    for page in ('"first"', '"second"', None):
        assert record(session, call, "pending", page) == '{"pending": true, "result": "first"}'

    for outcome in (("ok",), ("pending", '"late"'), ("refuse", "late"), ("ok", '"late"')):
        assert record(session, call, *outcome) == '{"ok": "first"}'

    committed(session, "intend", body("cancel"))
    assert "ALREADY_CANCELLED" in record(session, call, "ok")
    assert session.status() == "CANCEL_PENDING"


@pytest.mark.parametrize("last", ["confirm", "cancel"])
def test_each_run_of_an_external_step_gets_the_first_generated_values(
    session: Session, last: str
) -> None:
    for number, (operation, outcome) in enumerate(
        [("try", "pending"), ("try", "ok"), (last, "refuse"), (last, "ok")]
    ):
        call = body(operation, attempt=2)
        committed(session, "intend", call)
        assert committed(session, "intend_generated", call, f'{{"id": {number}}}') == '{"id": 0}'
        record(session, call, outcome)

    with pytest.raises(DatabaseError, match="another call has ended"):
        committed(session, "intend_generated", body("try"), "{}")


def test_replay_without_a_result_restores_the_first_result(session: Session) -> None:
    call = body("try", replay={"result": '"page"'})

    assert json.loads(committed(session, "intend", call))["run"] == "unknown"
    with pytest.raises(DatabaseError, match="the first run returned"):
        record(session, call, "ok", '"another"')
    assert record(session, call, "ok") == '{"ok": "page"}'


def test_record_raises_without_an_intent_or_a_valid_outcome(session: Session) -> None:
    with pytest.raises(DatabaseError, match="the intent of this call is missing"):
        record(session, body("try"), "ok")
    committed(session, "intend", body("try"))
    for outcome in ("OK", "", None):
        with pytest.raises(DatabaseError, match="the outcome must be"):
            committed(session, "record", body("try"), outcome, None, None)


def test_completed_answer_is_the_answer_of_the_completion(session: Session) -> None:
    refused, again = '{"refused": "no"}', '{"refused": "a completion has refused this run"}'
    for xid, (operation, answer) in enumerate(itertools.product(Operation, (OK, refused))):
        key = (str(xid), "b", str(operation))
        if operation in (Operation.CONFIRM, Operation.CANCEL):
            session.answer(body("try", key[0]))
        assert committed(session, "completed_answer", *key) is None
        session.answer(body(operation, key[0]), lambda: ("pending",))
        assert committed(session, "completed_answer", *key) is None
        committed(session, "finish", *key, answer)

        expected = answer if answer == OK or operation is Operation.TRY else again
        assert committed(session, "completed_answer", *key) == expected


def test_completed_answer_is_that_of_the_python_fence(
    session: Session, fence: SqlAlchemyFence
) -> None:
    # A Deliver is refused only by a completion, which leaves this detail.
    for xid, (state, operation) in enumerate(itertools.product(STATES, Operation)):
        if operation is Operation.DELIVER and state and state[0] == "REFUSED":
            state = ("REFUSED", b"", "", {"run_number": 2})
        store(session, state, str(xid))

        expected = fence.completed_answer((str(xid), "b"), operation)
        found = committed(session, "completed_answer", str(xid), "b", str(operation))

        assert (found and json.loads(found)) == (expected and as_json(expected)), (state, operation)


def test_rehearsal_fails_after_the_handler_and_keeps_its_intent(session: Session) -> None:
    call = body("try", rehearsal=True)

    assert "run" in json.loads(committed(session, "intend", call))
    with pytest.raises(DatabaseError, match="rehearsal"):
        record(session, call, "ok")
    assert session.status() == "TRY_PENDING"


@pytest.mark.parametrize("first", ["pending", "result"])
def test_renamed_action_finishes_a_delivery_but_does_not_repeat_it(
    session: Session, fence: SqlAlchemyFence, first: str
) -> None:
    external, runs = ExternalFence(fence), []
    for action, name in (("a.old", first), ("b.old", "result"), *[("a.new", "result")] * 2):
        in_python, in_sql = HANDLERS[name]
        call = IncomingCall("one", "b", action, Kind.MESSAGE, Operation.DELIVER, attempt=2)

        answer, intent = through_python(external, call, in_python)

        assert through_routines(session, call._replace(xid="other"), in_sql) == (answer, intent)
        assert ("KEY_IN_USE" in str(answer)) == (action == "b.old")
        runs += [action] if intent else []
    assert runs == (["a.old", "a.new"] if first == "pending" else ["a.old"])
