"""A masked field of a payload reaches no log, span or reason, whichever way a handler fails."""

import asyncio
import logging
import traceback
import urllib.error
from contextlib import suppress
from dataclasses import dataclass
from types import SimpleNamespace

import pydantic
import pytest
import trypact
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from sqlalchemy import event, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session
from trypact._diagnostics.masked_errors import masked
from trypact.contrib.otel import ClientSpans, HandlerSpans
from trypact.fence import SqlAlchemyFence, after_transaction, sqlite_engine
from trypact.inbox import Consumer, Inbox
from trypact.outbox import Failed, Message, Outbox, Relay, Unknown
from trypact.testing import Environment

from tests.support.inbox import Delivery

CARD = "4111000011110001"
PAYLOAD = {"card_number": CARD, "cents": 500}
INSERT = "INSERT INTO bills VALUES (:card_number, :cents)"


@dataclass
class Bill:
    card_number: str
    cents: int


class CheckedBill(pydantic.BaseModel):
    card_number: str

    @pydantic.field_validator("card_number")
    @classmethod
    def check(cls, number):
        raise ValueError(f"{number} has a wrong check digit")


def insert(call, db):
    db.execute(text(INSERT), vars(call.request))


@trypact.batch_handler
def batch(calls, db):
    raise LookupError([call.request for call in calls])


def chained(call, db):
    try:
        float(f"{call.request.card_number}?")
    except ValueError as error:
        raise RuntimeError("the charge has failed") from error


def grouped(call, db):
    error = KeyError("bill")
    error.add_note(call.request.card_number)
    raise ExceptionGroup("the charges have failed", [error])


def validating(call, db):
    # pydantic shortens this input in its middle.
    pydantic.TypeAdapter(int).validate_python([call.request.card_number, "x" * 99])


def provider(call, db):
    raise urllib.error.HTTPError("/charges", 402, call.request.card_number, {}, None)


def callback(call, db):
    after_transaction(lambda: {}[call.request.card_number])


def commit_hook(call, db: Session):
    event.listen(db, "after_commit", lambda session: {}[call.request.card_number])
    db.execute(text("SELECT 1"))


def refusing(call, db):
    raise trypact.Refuse(f"{call.request.card_number} is blocked")


HANDLERS = {
    "statement": trypact.statement(INSERT.replace(":cents", "json_extract('{}', :card_number)")),
    **{
        handler.__name__: handler
        for handler in (insert, batch, chained, grouped, validating, provider, callback, refusing)
    },
    "commit hook": commit_hook,
}


@pytest.fixture
def bank(tmp_path, caplog):
    """A participant, and a function that returns all that its log and its spans have received."""
    caplog.set_level(logging.DEBUG, "trypact")
    engine = sqlite_engine(tmp_path / "bank.db")
    engine.hide_parameters = False
    with engine.begin() as db:
        db.exec_driver_sql("CREATE TABLE bills (card TEXT, cents INT CHECK (cents < 100))")
        Inbox("bank").create_tables(db)
    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    tracing, spans = TracerProvider(), InMemorySpanExporter()
    tracing.add_span_processor(SimpleSpanProcessor(spans))
    yield SimpleNamespace(
        engine=engine,
        tracing=tracing,
        participant=trypact.Participant("bank", fence=fence, observer=HandlerSpans(tracing)),
        output=lambda: caplog.text + "".join(s.to_json() for s in spans.get_finished_spans()),
    )
    engine.dispose()


async def pay(bank, payload=PAYLOAD):
    """Run several transactions together; return their errors."""
    async with Environment([bank.participant]) as env:
        runs = (env.execute("pay", [trypact.saga("bank.pay", payload)]) for _ in range(3))
        return str(await asyncio.gather(*runs, return_exceptions=True))


def serve(bank, handler, request=Bill, cancel=lambda call, db: None):
    bank.participant.saga("pay", request=request)(SimpleNamespace(try_=handler, cancel=cancel))


@pytest.mark.parametrize("form", [*HANDLERS, "invalid payload"])
async def test_secret_is_masked_in_logs_spans_and_reasons(bank, form):
    serve(bank, HANDLERS.get(form, insert), Bill if form in HANDLERS else CheckedBill)

    received = await pay(bank) + bank.output()

    assert "***" in received
    assert CARD[:8] not in received
    assert CARD[8:] not in received


async def test_secrets_of_results_are_masked_in_the_errors_of_a_completer(bank):
    token = "tok_5500000011110002"

    def failing(db):
        raise LookupError(token)

    def completing(db):
        after_transaction(lambda: {}[token, CARD])
        return PAYLOAD

    serve(bank, lambda call, db: {"token": token}, cancel=lambda call, db: trypact.PENDING)
    shipping = SimpleNamespace(try_=refusing, cancel=lambda call, db: None)
    bank.participant.saga("ship", request=Bill)(shipping)
    branches = [
        trypact.saga("bank.pay", PAYLOAD),
        trypact.saga("bank.ship", PAYLOAD, after=["pay"]),
    ]
    async with Environment([bank.participant]) as env:
        with suppress(trypact.TransactionCancelled):
            await env.execute("pay", branches, xid="x", wait_until="decided")
        await env.advance(seconds=1)
        completer = bank.participant.completer(env)
        with pytest.raises(LookupError) as failed:
            await completer.run("x", "pay", "cancel", failing)
        await completer.run("x", "pay", "cancel", completing)

    # The web integrations log such an error, and a span records it.
    received = bank.output() + str(masked(failed.value))
    assert "KeyError: ('***', '***')" in received
    assert token[4:] not in received


async def test_log_record_keeps_the_class_and_the_stack_of_the_exception(bank, caplog):
    serve(bank, insert)

    await pay(bank)

    kind, error, stack = next(record.exc_info for record in caplog.records if record.exc_info)
    assert kind is IntegrityError
    assert isinstance(error, IntegrityError)
    assert "insert" in [frame.name for frame in traceback.extract_tb(stack)]
    assert "sqlalchemy.exc.IntegrityError: (sqlite3.IntegrityError) CHECK" in caplog.text


async def test_secret_in_the_result_of_a_try_is_masked_when_its_cancel_fails(bank):
    def cancel(call, db):
        if call.attempt == 1:
            raise LookupError(call.try_result()["token"])

    serve(bank, lambda call, db: {"token": CARD}, None, cancel)
    bank.participant.saga("refuse", compensation=False)(lambda call, db: refuse())

    def refuse():
        raise trypact.Refuse("no")

    async with Environment([bank.participant]) as env:
        with suppress(trypact.TransactionCancelled):
            steps = [
                trypact.saga("bank.pay"),
                trypact.saga("bank.refuse", after=["pay"], pivot=True),
            ]
            await env.execute("pay", steps)
        await env.run_until_idle()

    assert "LookupError: ***" in bank.output()
    assert CARD not in bank.output()


@pytest.mark.parametrize(("keys", "hidden"), [("PIN, iban", "987654"), ("off", "nothing")])
async def test_variable_selects_the_secret_fields(bank, monkeypatch, keys, hidden):
    monkeypatch.setenv("TRYPACT_REDACT_KEYS", keys)
    serve(bank, lambda call, db: {}[str(call.request)], None)

    await pay(bank, {"pin": 987654, "card_number": CARD})

    assert CARD in bank.output()
    assert ("987654" in bank.output()) == (hidden != "987654")


async def test_inbox_masks_the_error_that_it_logs_and_stores(bank):
    def handler(message, db):
        raise LookupError(message.payload)

    consumer = Consumer(bank.engine, Inbox("bank"), handler)

    assert not await consumer.handle(Delivery(Message("bill.due", PAYLOAD)))

    with bank.engine.connect() as db:
        stored = db.exec_driver_sql("SELECT last_error FROM trypact_inbox").scalar_one()
    assert stored == """LookupError: b'{"card_number":"***","cents":500}'"""
    assert stored in bank.output()
    assert CARD not in bank.output()


@pytest.mark.parametrize("result", [Failed, Unknown, LookupError])
async def test_relay_masks_the_reason_that_it_logs_and_stores(bank, result):
    async def publish(messages):
        answer = result(f"the provider rejects {CARD}")
        if isinstance(answer, Exception):
            raise answer
        return [answer] * len(messages)

    outbox = Outbox()
    with bank.engine.begin() as db:
        outbox.create_tables(db)
        outbox.add(db, Message("bill.due", PAYLOAD))
        outbox.add(db, Message("bill.due"))

    await Relay(bank.engine, outbox, SimpleNamespace(publish=publish)).publish_batch()

    with bank.engine.connect() as db:
        stored = db.exec_driver_sql("SELECT last_error FROM trypact_outbox").scalars().all()
    assert [reason.endswith("the provider rejects ***") for reason in stored] == [True, True]
    assert "the provider rejects ***" in bank.output()
    assert CARD not in bank.output()


def test_span_of_an_initiator_lacks_the_parameters_of_its_statement(bank):
    span = ClientSpans(bank.tracing).transaction_span("pay", "x")

    with pytest.raises(IntegrityError, match=CARD), span, bank.engine.begin() as db:
        db.execute(text(INSERT), PAYLOAD)

    assert "[parameters: ***" in bank.output()
    assert CARD not in bank.output()


def test_exception_without_a_secret_is_logged_as_it_is():
    error = LookupError("no bill of 500 cents")

    assert masked(error, [b'{"card": "4111", "cents": 500}']) is error
