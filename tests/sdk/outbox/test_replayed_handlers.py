"""A handler that runs again on a restored database reuses its message ids, or commits nothing."""

import asyncio
import sqlite3
from collections.abc import AsyncIterator, Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest
import trypact
from sqlalchemy import NullPool, select
from sqlalchemy.ext.asyncio import create_async_engine
from trypact import PENDING, Decision, Kind, Operation, Participant, batch_handler
from trypact._call import IncomingCall, Ok
from trypact._drivers.django.fence import DjangoFence
from trypact.errors import InvalidRequest, ParticipantError
from trypact.fence import AsyncSqlAlchemyFence, ExternalFence, SqlAlchemyFence, sqlite_engine
from trypact.fence._rules import RUN_INDIVIDUALLY
from trypact.inbox import Consumer, Inbox
from trypact.outbox import BranchPublisher, Message, Outbox, transaction_message
from trypact.outbox._message import CLASSES
from trypact.testing import Environment
from trypact_shop.participants.order.storage.deliveries import issue_codes

from tests.support.calls import answer_async, answer_many, answer_one, run_effect
from tests.support.django_stock import add_database
from tests.support.inbox import Delivery
from tests.support.routines import derived_event_ids

pytestmark = pytest.mark.long

OUTBOX, INBOX = Outbox(), Inbox("bank")


class RestorableDatabase:
    """A database with a fence, an outbox and an inbox, whose backup has no rows."""

    def __init__(self, file: Path) -> None:
        self.file = file
        self.engine = sqlite_engine(file)
        self.async_engine = create_async_engine(f"sqlite+aiosqlite:///{file}", poolclass=NullPool)
        self.fence = SqlAlchemyFence(self.engine)
        self.fence.create_tables()
        with self.engine.begin() as connection:
            OUTBOX.create_tables(connection)
            INBOX.create_tables(connection)

    def participant(self, handler: Callable[..., Any], fence: Any = None) -> Participant:
        participant = Participant("bank", fence=fence or self.fence)
        participant.message("pay")(handler)
        return participant

    def django(self) -> DjangoFence:
        return DjangoFence(add_database(self.engine.url.set(database=str(self.file))))

    def restore(self) -> list[Message]:
        """Return the messages that the restore has removed."""
        with self.engine.begin() as connection:
            rows = connection.execute(select(OUTBOX.table).order_by("seq")).all()
            for table in ("trypact_fence", OUTBOX.table.name, INBOX.table.name):
                connection.exec_driver_sql(f"DELETE FROM {table}")
        return [CLASSES[row.kind](row.topic, row.payload, id=row.id) for row in rows]


@pytest.fixture
async def bank(tmp_path: Path) -> AsyncIterator[RestorableDatabase]:
    bank = RestorableDatabase(tmp_path / "bank.db")
    yield bank
    bank.engine.dispose()


def delivery(xid: str, *, replay: bool = False) -> IncomingCall:
    arrived = IncomingCall(
        xid, "pay", "bank.pay", Kind.MESSAGE, Operation.DELIVER, is_replay=replay
    )
    return arrived._replace(decision=Decision.CONFIRM)


def send(_: Any, connection: Any) -> None:
    OUTBOX.add(connection, Message("other.credit", 1))
    OUTBOX.add(connection, Message("other.credit", 1))
    OUTBOX.add(connection, transaction_message("credit", [trypact.message("other.credit", 1)]))


async def send_async(_: Any, connection: Any) -> None:
    await connection.run_sync(lambda sync: send(None, sync))


@batch_handler
def send_each(calls: Any, connection: Any) -> None:
    for call in calls:
        send(call, connection)


def pend(call: Any, connection: Any) -> Any:
    return PENDING


async def run(kind: str, bank: RestorableDatabase, env: Environment, call: IncomingCall) -> None:
    """Send three messages from a handler of the given kind."""
    xid, is_async = call.xid, kind.startswith("async")
    handler: Any = send_async if is_async else send_each if kind == "batch" else send
    fence = AsyncSqlAlchemyFence(bank.async_engine) if is_async else None
    participant = bank.participant(handler, bank.django() if kind == "django" else fence)
    if kind.endswith("inbox"):
        consumer = Consumer(bank.async_engine if is_async else bank.engine, INBOX, handler)
        assert await consumer.handle(Delivery(Message("pay", id=xid)))
    elif kind.endswith("completer"):
        answer_one(bank.participant(pend), delivery(xid))
        await participant.completer(env).run(xid, "pay", "deliver", lambda c: handler(None, c))
    elif is_async:
        await answer_async(participant, call)
    else:
        await asyncio.to_thread(answer_one, participant, call)


@pytest.mark.parametrize(
    "kind",
    ["plain", "batch", "async", "django", "completer", "async completer", "inbox", "async inbox"],
)
async def test_replayed_handler_sends_no_second_message(
    bank: RestorableDatabase, tmp_path: Path, kind: str
) -> None:
    receiver, credited = RestorableDatabase(tmp_path / "other.db"), []
    other = Participant("other", fence=receiver.fence)
    other.message("credit")(lambda call, connection: credited.append(call.request))
    async with Environment([other]) as env:
        for replay, xids in ((False, "xy"), (True, "yx")):
            for xid in xids:
                await run(kind, bank, env, delivery(xid, replay=replay))
            assert len(await BranchPublisher(env).publish(bank.restore())) == 6
            await env.run_until_idle()

            assert sum(credited) == 6
    receiver.engine.dispose()


def publish(_: Any, connection: Any) -> None:
    for topic in ("order.paid", "order.packed", "order.paid"):
        OUTBOX.publish(connection, topic, "茶 17")


@pytest.mark.parametrize(
    "kind",
    ["plain", "batch", "async", "django", "completer", "async completer", "inbox", "async inbox"],
)
async def test_replayed_handler_publishes_the_ids_of_the_routine(
    bank: RestorableDatabase, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.setitem(globals(), "send", publish)
    origin = ("bank", "x") if kind.endswith("inbox") else ("x", "pay", "deliver")
    expected = derived_event_ids(*["completion"] * kind.endswith("completer"), *origin)
    async with Environment([]) as env:
        for replay in (False, True):
            await run(kind, bank, env, delivery("x", replay=replay))

            assert [event.id for event in bank.restore()] == expected


@pytest.mark.parametrize("ignored", [(), Exception])
def test_batch_that_publishes_runs_individually_without_a_warning(
    bank: RestorableDatabase, caplog: pytest.LogCaptureFixture, ignored: Any
) -> None:
    @batch_handler
    def publish_each(calls: Any, connection: Any) -> None:
        with suppress(ignored):
            publish(None, connection)

    answers = answer_many(bank.participant(publish_each), [delivery("x"), delivery("y")])

    assert answers == [RUN_INDIVIDUALLY] * 2
    assert bank.restore() == []
    assert [record for record in caplog.records if record.levelname == "WARNING"] == []


@pytest.mark.parametrize("kind", ["plain", "async"])
async def test_external_step_cannot_publish_but_its_completion_can(
    bank: RestorableDatabase, kind: str
) -> None:
    def poll(call: Any, effect: Any) -> Any:
        with bank.engine.begin() as connection, rejected:
            publish(call, connection)
        return PENDING

    async def poll_async(call: Any, effect: Any) -> Any:
        async with bank.async_engine.begin() as connection:
            with rejected:
                await OUTBOX.publish_async(connection, "order.paid", "17")
        return PENDING

    rejected = pytest.raises(InvalidRequest, match="so it cannot publish")
    participant = bank.participant(poll, ExternalFence(bank.fence))
    if kind == "async":
        fence = ExternalFence(AsyncSqlAlchemyFence(bank.async_engine))
        await answer_async(bank.participant(poll_async, fence), delivery("x"))
    else:
        await asyncio.to_thread(answer_one, participant, delivery("x"))

    async with Environment([]) as env:
        await participant.completer(env).run("x", "pay", "deliver", lambda c: publish(None, c))

    assert len(bank.restore()) == 3


def test_message_id_is_the_same_in_all_versions(bank: RestorableDatabase) -> None:
    answer_one(bank.participant(send), delivery("x"))

    assert bank.restore()[0].id == "90193c8f-1801-4657-b6da-39a909a4d1c4"


def test_message_ids_are_repeated_after_a_lock_conflict(bank: RestorableDatabase) -> None:
    runs = []

    def conflict_once(call: Any, connection: Any) -> None:
        runs.append(OUTBOX.add(connection, Message("other.credit")))
        if len(runs) == 1:
            with closing(sqlite3.connect(bank.file, timeout=0)) as blocked:
                blocked.execute("BEGIN IMMEDIATE")

    with pytest.raises(sqlite3.OperationalError, match="locked"):
        answer_one(bank.participant(conflict_once), delivery("x"))
    answer_one(bank.participant(conflict_once), delivery("x"))

    assert runs == [message.id for message in bank.restore()] * 2


def test_batch_needs_an_id_for_each_message_or_runs_individually(bank: RestorableDatabase) -> None:
    @batch_handler
    def with_ids(calls: Any, connection: Any) -> None:
        OUTBOX.add_many(connection, [Message("t", id=call.derived_id("t")) for call in calls])

    calls = [delivery("x"), delivery("y")]
    assert answer_many(bank.participant(send_each), calls) == [RUN_INDIVIDUALLY] * 2
    assert answer_many(bank.participant(with_ids), calls) == [Ok()] * 2
    first = bank.restore()
    for xid in "xy":
        answer_one(bank.participant(with_ids), delivery(xid, replay=True))

    assert bank.restore() == first


def test_handler_sends_again_when_its_pending_work_was_refused(bank: RestorableDatabase) -> None:
    def request(call: Any, connection: Any) -> Any:
        OUTBOX.add_many(connection, [Message("gateway.pay")])
        publish(call, connection)
        return PENDING

    def refuse(connection: Any) -> bytes:
        raise trypact.Refuse("closed")

    for _ in range(2):
        answer_one(bank.participant(request), delivery("x"))
        run_effect(bank.fence, "x", "pay", "deliver", refuse)

    assert len(bank.restore()) == 8


async def test_each_run_and_completion_has_other_ids_after_a_purge(
    bank: RestorableDatabase,
) -> None:
    def request(call: Any, connection: Any) -> Any:
        publish(call, connection)
        OUTBOX.add(connection, Message("gateway.pay"))
        return PENDING

    def refuse(connection: Any) -> None:
        request(None, connection)
        raise trypact.Refuse("closed")

    participant, all_ids = bank.participant(request), set()
    async with Environment([]) as env:
        for number in ([], ["2"]):
            answer_one(participant, delivery("x"))
            await participant.completer(env).run("x", "pay", "deliver", refuse)
            with bank.engine.begin() as connection:
                ids = connection.scalars(select(OUTBOX.table.c.id).order_by("seq")).all()
                connection.execute(OUTBOX.table.delete())
            all_ids.update(ids)

            origin = ["x", "pay", "deliver", *number]
            assert ids[:3] == derived_event_ids(*origin)
            assert ids[4:7] == derived_event_ids("completion", *origin)
    assert len(all_ids) == 16


def start_transaction(connection: Any) -> None:
    with trypact.SyncClient("127.0.0.1:1") as client:
        client.execute("credit", [trypact.message("other.credit")])


@pytest.mark.parametrize(
    ("step", "error"),
    [
        (start_transaction, "random xid"),
        (lambda connection: trypact.new_xid(), "random xid"),
        (lambda connection: PENDING, "pending work"),
        (lambda connection: connection.on_commit(pytest.fail), "on_commit"),
        (lambda connection: issue_codes(connection, [17]), "draws a code"),
    ],
)
async def test_replay_commits_nothing_when_a_step_cannot_be_repeated(
    bank: RestorableDatabase, step: Callable[[Any], Any], error: str
) -> None:
    def handler(call: Any, connection: Any) -> Any:
        send(call, connection)
        return step(connection)

    participant = bank.participant(handler, bank.django() if error == "on_commit" else None)
    with pytest.raises(ParticipantError, match=error):
        await asyncio.to_thread(answer_one, participant, delivery("x", replay=True))

    assert bank.restore() == []


def test_external_effect_is_unknown_in_a_replay(bank: RestorableDatabase) -> None:
    seen = []
    participant = bank.participant(
        lambda call, effect: seen.append((call.is_replay, effect.state, effect.key)),
        ExternalFence(bank.fence),
    )
    for replay in (False, True):
        answer_one(participant, delivery("x", replay=replay))
        bank.restore()

    assert seen == [(False, "nothing", "x/pay/deliver"), (True, "unknown", "x/pay/deliver")]
