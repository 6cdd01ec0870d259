"""The fence and the outbox of a Python participant whose keyspace has two shards."""

import asyncio
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from functools import partial

import pytest
import sqlalchemy as sa
import trypact
from trypact._call import Ok, Refused
from trypact._enums import Operation
from trypact._participant.calls.transient import is_transient
from trypact.errors import FenceUnavailable
from trypact.fence import ExternalFence, SqlAlchemyFence, fence_table
from trypact.fence._inspection import InspectQuery
from trypact.inbox import Consumer, Delivery, Inbox
from trypact.outbox import Delivered, Message, Outbox, Relay
from trypact.testing import conformance

from tests.support.calls import on_worker, run_call
from tests.support.cleanup import CLOSED, clean_up
from tests.support.servers.vitess import VitessCluster
from tests.support.waiting import wait_until
from tests.system.vitess.bank import (
    DRIVERS,
    EVENTS,
    SHARDED,
    SINGLE_MODE,
    WAYS,
    Bank,
    Service,
    sharded_fence,
    vschema,
)
from tests.system.vitess.keyspaces import on_server

pytestmark = [pytest.mark.mysql, pytest.mark.vitess, pytest.mark.soak, pytest.mark.timeout(900)]


@dataclass
class Move:
    id: str
    n: int


class Pay:
    def try_(self, call: trypact.Call[Move], connection: sa.Connection) -> None:
        take = "UPDATE accounts SET cents = cents - :n WHERE id = :id AND cents >= :n"
        if not connection.execute(sa.text(take), vars(call.request)).rowcount:
            raise trypact.Refuse("insufficient")

    def cancel(self, call: trypact.Call[Move], connection: sa.Connection) -> None:
        give = "UPDATE accounts SET cents = cents + :n WHERE id = :id"
        connection.execute(sa.text(give), vars(call.request))


class Recorder:
    def __init__(self) -> None:
        self.messages: list[Message] = []

    async def publish(self, messages):
        self.messages += messages
        return [Delivered()] * len(messages)


@pytest.fixture(scope="module")
def bank() -> Iterator[Bank]:
    cluster = VitessCluster()
    try:
        bank = Bank(cluster)
        bank.add_shards(semi_sync=False)
        yield bank
    finally:
        cluster.remove()


@pytest.mark.parametrize("shard", [0, 1])
async def test_handler_passes_conformance(bank: Bank, shard: int) -> None:
    account = bank.open_account(bank.shards[shard])

    def new_bank() -> trypact.Participant:
        participant = trypact.Participant("bank", fence=sharded_fence(bank.engine()))
        participant.saga("pay", request=Move)(Pay)
        return participant

    report = await conformance(
        new_bank,
        "bank.pay",
        Move(account.id, 1),
        refused_payload=Move(account.id, 99_999),
        probe=partial(bank.cents, account),
    )
    assert report.passed


@pytest.mark.parametrize("driver", DRIVERS)
def test_calls_of_a_branch_meet_on_the_shard_of_its_account(bank: Bank, driver: str) -> None:
    account = bank.open_account(bank.shards[1])
    repeated, overtaken, skipped, missing = (bank.name_on(bank.shards[0]) for _ in range(4))

    with closing(Service(bank, driver, account.id)) as service:

        def answer(xid: str, operation: Operation) -> object:
            call = service.call_of(xid, operation)
            return run_call(service.fence, call, lambda db, _: account.debit(db) or b"")

        def skip(xid: str) -> bool:
            call = service.call_of(xid, Operation.CANCEL)._replace(payload=b"")
            return on_worker(service.fence, service.fence.skip, call)[0]

        assert answer(repeated, Operation.TRY) == answer(repeated, Operation.TRY) == Ok()
        assert answer(overtaken, Operation.CANCEL) == Ok()
        assert isinstance(answer(overtaken, Operation.TRY), Refused)
        service.call(skipped, lambda db: None)
        assert skip(skipped)
        assert isinstance(answer(skipped, Operation.CANCEL), Refused)
        with pytest.raises(NotImplementedError, match="no shard key"):
            skip(missing)

    assert bank.cents(account) == 0


def test_external_fence_finds_a_completed_row_on_the_shard_of_its_account(bank: Bank) -> None:
    xid, account = map(bank.name_on, bank.shards)

    with closing(Service(bank, "pymysql", account)) as service:
        service.fence = ExternalFence(service.fence)
        service.completer(xid, lambda db: None)

        assert service.fence.completed_answer((xid, "b"), Operation.TRY) == Ok()


def test_unsharded_fence_keeps_its_rows_when_it_gets_a_shard_key(bank: Bank) -> None:
    account, engine = bank.open_account(bank.unsharded), bank.engine(EVENTS)
    with closing(Service(bank, "pymysql", account.id)) as service:
        for service.fence in (SqlAlchemyFence(engine), sharded_fence(engine)):
            service.fence.create_tables()
            service.fence.identity()
            service.call("order-1", account.debit)

    assert bank.cents(account) == 0


def test_fence_is_rejected_when_calls_could_miss_their_rows(bank: Bank) -> None:
    engine = bank.engine()
    for name, shard_by in (("trypact_fence", ""), ("trypact_fence", "other"), ("by_xid", "id")):
        fence = SqlAlchemyFence(engine, table=fence_table(sa.MetaData(), name, shard_by=shard_by))
        fence.create_tables()
        # vtgate learns of a new column a moment later.
        with pytest.raises(ValueError, match="primary vindex"):
            wait_until(fence.identity, ignoring=(sa.exc.OperationalError,))

    running = sharded_fence(engine)
    running.identity()
    with closing(Service(bank, "pymysql", "")) as service:
        service.fence = SqlAlchemyFence(engine)
        service.call("from-before", lambda db: None)
    with pytest.raises(ValueError, match="rows from before `shard_by`"):
        running.identity()

    bank.sql("DELETE FROM trypact_fence WHERE xid = 'from-before'")
    assert running.identity()


@pytest.mark.parametrize("number", [0, 1])
def test_fence_is_rejected_when_rows_were_left_on_the_shards_of_their_xids(
    bank: Bank, number: int
) -> None:
    """That is the result of replacing the vindex of a fence that was sharded by its xid."""
    shard = bank.shards[number]
    with closing(Service(bank, "pymysql", xid := bank.name_on(shard))) as service:
        service.call(xid, lambda db: None)
    on_server(shard, f"UPDATE trypact_fence SET shard_by_id = NULL WHERE xid = '{xid}'")

    try:
        with pytest.raises(ValueError, match="rows from before `shard_by`"):
            sharded_fence(bank.engine()).identity()
    finally:
        on_server(shard, f"DELETE FROM trypact_fence WHERE xid = '{xid}'")


@pytest.mark.parametrize("driver", ["pymysql", "django"])
def test_rows_of_all_shards_are_inspected_and_cleaned_up(bank: Bank, driver: str) -> None:
    xids = sorted(bank.name_on(shard) for shard in bank.shards * 2)

    with closing(Service(bank, driver, "")) as service:

        def found(query: InspectQuery) -> list[str]:
            return sorted({row.xid for row in service.fence.inspect(query).rows} & set(xids))

        for service.key in xids:
            service.call(service.key, lambda db: None)
        named = InspectQuery("bank", [(xid, "b") for xid in xids])
        assert found(named) == found(InspectQuery("bank", changed_since_us=1)) == xids

        bank.sql(f"UPDATE trypact_fence SET updated_at = 1, not_after = 1 WHERE xid IN {(*xids,)}")
        clean_up(service.fence, dict.fromkeys(xids[1:], CLOSED), participant="bank")

        assert found(named) == xids[:1]
        assert service.fence.inspect(named).cleaned_until_us


def test_relay_publishes_the_messages_of_an_unsharded_keyspace_in_order(bank: Bank) -> None:
    engine, outbox, recorder, ids = bank.engine(EVENTS, **SINGLE_MODE), Outbox(), Recorder(), []
    for account in [bank.open_account(bank.unsharded) for _ in range(4)]:
        with engine.begin() as connection:
            account.debit(connection)
            ids.append(outbox.add(connection, Message("account.debited", key="bank")))

    asyncio.run(Relay(engine, outbox, recorder).drain())

    assert [message.id for message in recorder.messages] == ids


def test_sharded_outbox_and_inbox_are_rejected(bank: Bank) -> None:
    keys = dict.fromkeys(("trypact_outbox", "trypact_outbox_keys"), "message_key")
    bank.cluster.set_vschema(SHARDED, vschema(**keys, trypact_inbox="message_id"))
    wait_until(lambda: ("trypact_outbox",) in bank.sql("SHOW VSCHEMA TABLES"))
    is_rejected = partial(pytest.raises, ValueError, match="Keep both in an unsharded keyspace")
    engine, outbox, inbox = bank.engine(**SINGLE_MODE), Outbox(), Inbox("bank")

    for use in (
        outbox.create_tables,
        inbox.create_tables,
        lambda db: outbox.publish(db, "paid", "order-1"),
        lambda db: outbox.add(db, Message("paid")),
        lambda db: inbox.take(db, Message("paid")),
    ):
        with is_rejected(), engine.begin() as connection:
            use(connection)
    with is_rejected():
        asyncio.run(Relay(engine, outbox, Recorder()).drain())


async def test_outage_of_the_inbox_uses_up_no_attempts_of_a_message(bank: Bank) -> None:
    account, acknowledged = bank.open_account(bank.unsharded), asyncio.Event()

    async def acknowledge() -> None:
        acknowledged.set()

    delivery = Delivery(Message("paid", id=account.id), redelivered=True, on_ack=acknowledge)
    with closing(Service(bank, "pymysql", "")) as service:
        consumer = Consumer(service.engine, service.inbox, lambda _, db: account.debit(db))
        bank.unsharded.primary.mysql.kill()
        results = [await consumer.handle(delivery) for _ in range(3)]
        bank.cluster.restart(bank.unsharded)
        assert not any(results)
        assert not acknowledged.is_set()
        assert await consumer.handle(delivery)

    assert WAYS["consumer"].is_stored(bank, account.id)
    assert bank.cents(account) == 0


def test_outage_of_a_shard_is_no_failure_of_the_handler(bank: Bank) -> None:
    failing = bank.shards[1]
    account = bank.open_account(failing)
    codes = set()

    def meets_outage(driver: str) -> bool:
        with (
            closing(Service(bank, driver, account.id)) as service,
            pytest.raises(Exception) as caught,  # noqa: PT011
        ):
            service.call(account.id, account.debit)
        assert isinstance(caught.value, FenceUnavailable) or is_transient(caught.value)
        codes.add("1105" in str(caught.value))
        return True in codes

    # The SET of a call goes to the first shard. This is the last test, so nothing is restarted.
    failing.primary.mysql.kill()
    meets_outage("pymysql")
    failing.primary.process.kill()
    for driver in DRIVERS:
        codes.clear()
        wait_until(partial(meets_outage, driver))
