"""The details of a fence row: their stored form, and those that only a later release knows."""

import json

import pytest
from trypact import counter
from trypact._call import PENDING, CounterRecord, IncomingCall, Ok, Pending, Refused
from trypact._enums import Kind, Operation
from trypact.errors import ParticipantError
from trypact.fence._columns import decode_row, encode_row
from trypact.fence._rules import Row, Status

from tests.sdk.fence import routine_cases
from tests.sdk.fence.counters import FREE, MOVE, Move, balances, create, instance, new_try, then
from tests.sdk.fence.inventory import on as on_inventory
from tests.sdk.fence.old_rows import on, pending
from tests.sdk.fence.routine_cases import LATER, store
from tests.sdk.fence.stored_rows import stored_rows
from tests.support.calls import run_effect
from tests.support.routines import OK, DatabaseError, body, skip_body

# Fixtures.
server = routine_cases.server
url = routine_cases.url
connect = routine_cases.connect
session = routine_cases.session

STORES = ("sqlite", "postgresql", "mariadb", "mysql", "redis", "mongodb")
REQUIRED = {**LATER, "required": ["hold"]}
CONFIRM = IncomingCall("x", "b", "inventory.reserve", Kind.TCC, Operation.CONFIRM)


@pytest.mark.parametrize(
    ("status", "fields", "reason", "details"),
    [
        ("TRIED", {"result": b"7"}, "", None),
        ("REFUSED", {"refusal": Refused("why")}, "why", None),
        ("REFUSED", {"refusal": Refused("why", True)}, "why", '{"failed":true}'),
        ("REFUSED", {"refusal": Refused(""), "run_number": 2}, "", '{"run_number":2}'),
        ("TRY_PENDING", {"declined": Refused("no")}, "no", '{"declined":true}'),
        ("CANCEL_PENDING", {"is_running": True}, "", '{"running":true}'),
        ("CANCELLED", {"skipped_from": "TRIED"}, "", '{"skipped_from":"TRIED"}'),
        (
            "TRY_PENDING",
            {"no_cancel": True, "is_repeated": True, "generated": '{"id":1}'},
            "",
            r'{"no_cancel":true,"repeated":true,"generated":"{\"id\":1}"}',
        ),
        (
            "TRIED",
            {"effect": CounterRecord("0f", '["a",{"b":null}]'), "unknown_details": '"hold":[1]'},
            "",
            '{"counter_checksum":"0f","counter_declaration":["a",{"b":null}],"hold":[1]}',
        ),
    ],
)
def test_row_has_the_recorded_columns(status, fields, reason, details):
    row = Row("inventory.reserve", "tcc", Status(status), **fields)
    columns = ("inventory.reserve", "tcc", status, row.result, reason, details)

    assert encode_row(row) == columns
    assert decode_row(*columns) == row


def test_decoder_ignores_the_details_of_an_earlier_status():
    left = '{"run_number":2,"generated":"{}","counter_checksum":"0f","counter_declaration":[]}'

    assert decode_row("a.b", "tcc", "CONFIRMED", b"", "", left) == Row("a.b", "tcc", "CONFIRMED")


@on(*STORES)
def test_fence_writes_an_unknown_detail_back(shop):
    rows = stored_rows(shop.store)
    assert shop.run("try", pending) == Pending()
    assert rows.read("x")["details"] is None
    rows.write(rows.read("x") | {"details": json.dumps(LATER)})

    def complete(operation, **answer):
        shop.store.complete(lambda handle: None, operation, **answer)

    for step, status in [
        (lambda: complete("try"), "TRIED"),
        (lambda: shop.run("confirm", lambda handle: PENDING), "CONFIRM_PENDING"),
        (lambda: complete("confirm", refused="no"), "TRIED"),
        (lambda: shop.run("confirm", lambda handle: b""), "CONFIRMED"),
    ]:
        step()
        row = rows.read("x")
        assert (row["status"], json.loads(row["details"])["hold"]) == (status, LATER["hold"])


@on(*STORES)
def test_fence_refuses_a_row_that_requires_an_unknown_detail(shop):
    rows = stored_rows(shop.store)
    assert shop.run("try", lambda handle: b"") == Ok()
    rows.write(row := rows.read("x") | {"details": json.dumps(REQUIRED)})

    for use in (
        *(lambda operation=each: shop.run(operation) for each in ("try", "confirm", "cancel")),
        lambda: shop.fence.skip(CONFIRM),
        lambda: run_effect(shop.fence, "x", "b", "confirm", lambda handle: b""),
    ):
        with pytest.raises(ParticipantError, match="requires the details hold; upgrade"):
            use()

    assert (shop.ran, rows.read("x")) == ([], row)


@on_inventory(["postgresql"])
def test_counter_refuses_a_row_that_requires_an_unknown_detail(inventory):
    create(inventory, 100)
    counting = instance(inventory, counter.take("purse", **FREE))
    rows, tried = stored_rows(inventory.store), new_try(MOVE, Move(1, 10))
    assert counting.answers(tried) == [Ok()]
    row = rows.read(tried.xid)
    rows.write(row | {"details": json.dumps(json.loads(row["details"]) | REQUIRED)})

    (error,) = counting.answers(then("cancel", tried))

    assert "requires the details hold" in str(error)
    assert balances(inventory) == [(90, 10)]


def test_routines_refuse_a_row_that_requires_an_unknown_detail(session):
    store(session, ("TRIED", b"", "", REQUIRED), "x")
    store(session, ("TRY_PENDING", b"", "", REQUIRED), "pending")
    before = session.rows("x"), session.rows("pending")

    for routine, *arguments in (
        *(("enter", body(operation)) for operation in ("try", "confirm", "cancel")),
        ("refuse", body("try"), "no"),
        ("skip", skip_body("confirm")),
        ("intend", body("try", "pending")),
        ("intend_generated", body("try", "pending"), "{}"),
        ("record", body("try", "pending"), "ok", None, None),
        ("finish", "pending", "b", "try", OK),
        ("completed_answer", "x", "b", "try"),
    ):
        with (
            pytest.raises(DatabaseError, match=r'requires the details \["hold"\]; upgrade'),
            session.transaction(),
        ):
            session.call(routine, *arguments)

    assert session.answer_all([body("confirm")]) == [None]
    assert (session.rows("x"), session.rows("pending")) == before


def test_routines_leave_the_details_of_a_usual_call_empty(session):
    for operation in ("try", "confirm"):
        session.answer(body(operation), lambda: ("ok", "7"))
        session.answer(body(operation, "y"))
        session.answer_all([body(operation, "z")])

        assert session.execute("SELECT details FROM trypact_fence") == [(None,)] * 3
        session.commit()
