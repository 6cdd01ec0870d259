"""`trypact_publish` derives the ids of a handler's events from its call, and only those."""

from dataclasses import dataclass

import pytest
from trypact import PENDING, Kind, Operation, Participant, statement
from trypact._call import IncomingCall, Ok
from trypact.fence._rules import RUN_INDIVIDUALLY

from tests.sdk.fence import routine_cases
from tests.support.calls import answer_many, answer_one
from tests.support.routines import OK, DatabaseError, body, derived_event_ids

pytestmark = pytest.mark.long

# Fixtures.
server = routine_cases.server
url = routine_cases.url
connect = routine_cases.connect
session = routine_cases.session
fence = routine_cases.fence


def publishing(session, ids, *outcome):
    """Return a handler that publishes three events, and appends their ids to `ids`."""

    def handler(*_):
        for topic in ("order.paid", "order.packed", "order.paid"):
            ids.append(session.call("publish", topic, "茶 17", "{}"))
        return outcome or ("ok", None)

    return handler


def remove_events(session):
    with session.transaction():
        ids = [id_ for (id_,) in session.execute("SELECT id FROM trypact_outbox ORDER BY seq")]
        session.execute("DELETE FROM trypact_outbox")
    return ids


@pytest.fixture(autouse=True)
def empty_outbox(session):
    remove_events(session)


@pytest.mark.parametrize("xid", ["x", '{a,"b"}\\'])
def test_replayed_handler_publishes_the_ids_of_its_first_run(session, xid):
    ids, call = [], body("deliver", xid)
    for answer in (session.answer, lambda call, handler: session.answer_all([call], handler)[0]):
        assert answer(call, publishing(session, ids)) == OK

        assert remove_events(session) == ids[-3:] == derived_event_ids(xid, "b", "deliver")
        session.execute("DELETE FROM trypact_fence")


@pytest.mark.parametrize("operation", ["deliver", "confirm"])
def test_each_run_and_completion_has_other_ids_after_a_purge(session, operation):
    if operation == "confirm":
        session.answer(body("try"))
    for run in ([], ["2"], ["3"]):
        ids, origin = [], ["x", "b", operation, *run]
        session.answer(body(operation, attempt=2), publishing(session, ids, "pending"))
        with session.transaction():
            session.call("finish", "x", "b", operation, '{"refused": "closed"}')
            session.call("begin_effect", "x", "b", operation)
            publishing(session, ids)()
            session.call("end_effect", "x", "b")

        assert ids == derived_event_ids(*origin) + derived_event_ids("completion", *origin)
        assert remove_events(session) == ids


def test_handler_skips_the_ids_that_the_outbox_has(session):
    ids = []
    for _ in range(2):
        session.answer(body("deliver"), publishing(session, ids))
        session.execute("DELETE FROM trypact_fence")

    assert [int(id_[-8:]) for id_ in remove_events(session)] == [0, 0, 1, 2, 1, 3]


def test_batch_that_publishes_cannot_commit_and_leaves_the_next_batch_alone(session):
    calls = [body("try", "x"), body("try", "y")]

    with pytest.raises(DatabaseError, match="a batch cannot publish; run each call alone"):
        session.answer_all(calls, publishing(session, []))

    assert session.answer_all(calls) == [OK, OK]
    assert remove_events(session) == []


@pytest.mark.parametrize("before", ["success", "refusal", "rollback", "batch", "external"])
def test_event_outside_of_a_handler_has_a_random_id(session, before):
    call = body("try")
    if before == "success":
        session.answer(call)
    elif before == "refusal":
        session.answer(call, lambda: ("refuse", "no"))
    elif before == "external":
        session.call("intend", call)
        session.commit()
    elif before == "batch":
        session.enter_all([call, body("try", "y")])
    else:
        session.call("enter", call)
    session.rollback()
    ids = []

    with session.transaction():
        publishing(session, ids)()

    assert remove_events(session) == ids
    assert len(set(ids) - set(derived_event_ids("x", "b", "try"))) == 3


@dataclass
class Payment:
    order: str


@pytest.mark.parametrize("server", ["postgresql"], indirect=True)
def test_statement_handler_derives_the_ids_of_its_trigger_and_runs_alone(session, fence):
    with session.transaction():
        session.execute("""CREATE TABLE paid (id text);
            CREATE FUNCTION announce() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                PERFORM trypact_publish('order.' || status, NEW.id, NULL)
                    FROM unnest('{paid,packed,paid}'::text[]) status;
                RETURN NEW;
            END $$;
            CREATE TRIGGER announce BEFORE INSERT ON paid
                FOR EACH ROW EXECUTE FUNCTION announce()""")
    bank = Participant("bank", fence=fence)
    bank.message("pay", request=Payment, handler=statement("INSERT INTO paid VALUES (:order)"))
    payload = '{"order": "茶 17"}'.encode()
    first, second = (
        IncomingCall(xid, "b", "bank.pay", Kind.MESSAGE, Operation.DELIVER, payload=payload)
        for xid in "xy"
    )

    assert answer_many(bank, [first, second]) == [RUN_INDIVIDUALLY] * 2
    assert remove_events(session) == []
    # The call is answered in one round trip, and then as a replay in a transaction.
    for answer in (
        lambda: answer_many(bank, [first])[0],
        lambda: answer_one(bank, first._replace(is_replay=True)),
    ):
        assert answer() == Ok()
        assert remove_events(session) == derived_event_ids("x", "b", "deliver")
        with session.transaction():
            session.execute("DELETE FROM trypact_fence")


@pytest.mark.parametrize("server", ["postgresql"], indirect=True)
def test_routine_in_a_python_handler_has_other_ids_in_each_run(session, fence):
    bank = Participant("bank", fence=fence)

    @bank.message("pay")
    def pay(call, connection):
        connection.exec_driver_sql("""SELECT trypact_publish('order.' || status, '茶 17', NULL)
            FROM unnest('{paid,packed,paid}'::text[]) status""")
        return PENDING

    call = IncomingCall("x", "b", "bank.pay", Kind.MESSAGE, Operation.DELIVER, attempt=2)
    for run in ([], ["2"], ["3"]):
        answer_one(bank, call)
        with session.transaction():
            session.call("finish", "x", "b", "deliver", '{"refused": "closed"}')

        assert remove_events(session) == derived_event_ids("x", "b", "deliver", *run)
