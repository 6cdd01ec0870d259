"""The fence and the outbox of a Python participant whose keyspace has two shards."""

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from functools import partial

import pytest
import sqlalchemy as sa
import trypact
from trypact._participant.calls.transient import is_transient
from trypact.errors import FenceUnavailable
from trypact.fence import SqlAlchemyFence
from trypact.fence._inspection import InspectQuery
from trypact.inbox import Consumer, Delivery, Inbox, _consumer
from trypact.outbox import Delivered, Message, Outbox, Relay, outbox_table
from trypact.testing import conformance

from tests.support.cleanup import CLOSED, clean_up
from tests.support.servers.vitess import ONE_SHARD, TWO_SHARDS, VitessCluster, sharded_by_hash
from tests.support.waiting import wait_until
from tests.system.vitess.bank import DRIVERS, EVENTS, WAYS, Bank, Service, debit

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
        cluster.wait_for(*cluster.add_shards(EVENTS, ONE_SHARD, semi_sync=True))
        yield Bank(cluster, cluster.add_shards("bank", TWO_SHARDS, semi_sync=True))
    finally:
        cluster.remove()


@pytest.fixture
def engine(bank: Bank) -> Iterator[sa.Engine]:
    engine = sa.create_engine(bank.url.set(drivername="mysql+pymysql"))
    yield engine
    engine.dispose()


async def test_handler_passes_conformance(bank: Bank, engine: sa.Engine) -> None:
    account = bank.open_account(bank.shards[0])

    def new_bank() -> trypact.Participant:
        participant = trypact.Participant("bank", fence=SqlAlchemyFence(engine))
        participant.saga("pay", request=Move)(Pay)
        return participant

    report = await conformance(
        new_bank,
        "bank.pay",
        Move(account, 1),
        refused_payload=Move(account, 99_999),
        probe=partial(bank.sql, f"SELECT cents FROM accounts WHERE id = '{account}'"),
    )
    assert report.passed


@pytest.mark.parametrize("driver", ["pymysql", "django"])
def test_rows_of_all_shards_are_inspected_and_cleaned_up(bank: Bank, driver: str) -> None:
    xids = sorted(bank.name_on(shard) for shard in bank.shards * 2)

    with closing(Service(bank, driver)) as service:

        def found(query: InspectQuery) -> list[str]:
            return sorted({row.xid for row in service.fence.inspect(query).rows} & set(xids))

        for xid in xids:
            service.call(xid, lambda db: None)
        named = InspectQuery("bank", [(xid, "b") for xid in xids])
        assert found(named) == found(InspectQuery("bank", changed_since_us=1)) == xids

        bank.sql(f"UPDATE trypact_fence SET updated_at = 1, not_after = 1 WHERE xid IN {(*xids,)}")
        clean_up(service.fence, dict.fromkeys(xids[1:], CLOSED), participant="bank")

        assert found(named) == xids[:1]
        assert service.fence.inspect(named).cleaned_until_us


def test_relay_publishes_the_messages_of_all_shards_in_order(bank: Bank, engine: sa.Engine) -> None:
    outbox, recorder = Outbox(table=outbox_table(sa.MetaData(schema=EVENTS))), Recorder()
    events = sa.create_engine(engine.url.set(database=EVENTS), poolclass=sa.NullPool)
    with events.begin() as connection:
        Outbox().create_tables(connection)
    ids = []
    for shard in bank.shards * 2:
        account = bank.open_account(shard)
        with engine.begin() as connection:
            debit(account, connection)
            ids.append(outbox.add(connection, Message("account.debited", key="bank")))

    asyncio.run(Relay(engine, outbox, recorder).drain())

    assert [message.id for message in recorder.messages] == ids


def test_sharded_outbox_is_rejected(bank: Bank, engine: sa.Engine) -> None:
    keys = {"trypact_outbox": "message_key", "trypact_outbox_keys": "message_key"}
    others = {"accounts": "id", "trypact_fence": "xid", "trypact_inbox": "message_id"}
    bank.cluster.set_vschema(bank.keyspace, sharded_by_hash(**keys, **others))
    wait_until(lambda: ("trypact_outbox",) in bank.sql("SHOW VSCHEMA TABLES"))
    is_rejected = partial(pytest.raises, ValueError, match="Keep the outbox in an unsharded")

    with is_rejected(), engine.begin() as connection:
        Outbox().create_tables(connection)
    with is_rejected():
        asyncio.run(Relay(engine, Outbox(), Recorder()).drain())


@pytest.mark.parametrize("failing", [0, 1])
def test_outage_of_a_shard_uses_up_no_attempts_of_a_message(
    bank: Bank, monkeypatch: pytest.MonkeyPatch, failing: int
) -> None:
    """The first shard also receives the SET that precedes the handler."""
    monkeypatch.setattr(_consumer, "OUTAGE_DELAY_S", 0.2)
    shard, working = bank.shards[failing], bank.shards[1 - failing]
    drivers = ("pymysql", "asyncmy")
    cases = [(each, bank.name_on(working), bank.open_account(shard), []) for each in drivers]

    def consume(driver: str, name: str, account: str, outages: list[str]) -> bool:
        async def debit_async(message: Message, connection) -> None:
            await connection.run_sync(partial(debit, account))

        async def redeliver(consumer: Consumer) -> bool:
            acknowledged = asyncio.Event()

            async def acknowledge() -> None:
                acknowledged.set()

            message = Message("paid", id=name)
            while not acknowledged.is_set():
                delivery = Delivery(message, redelivered=True, on_ack=acknowledge)
                is_done = await consumer.handle(delivery)
            return is_done

        with closing(Service(bank, driver)) as service:
            handler = debit_async if service.fence.is_async else lambda _, db: debit(account, db)
            consumer = Consumer(service.engine, Inbox("bank", attempts_max=2), handler)
            consumer._outage_log.warn = lambda subject, cause: outages.append(cause)
            return asyncio.run(redeliver(consumer))

    shard.primary.mysql.kill()
    with ThreadPoolExecutor() as threads:
        results = [threads.submit(consume, *case) for case in cases]
        try:
            wait_until(
                lambda: any(each.done() for each in results) or all(len(c[-1]) > 3 for c in cases)
            )
        finally:
            bank.cluster.restart(shard)

    assert all(each.result() for each in results)
    for _, name, account, _ in cases:
        assert WAYS["consumer"].is_stored(bank, name)
        assert bank.is_debited(account)


def test_outage_of_a_shard_is_no_failure_of_the_handler(bank: Bank) -> None:
    working, failing = bank.shards
    account = bank.open_account(failing)
    codes = set()

    def meets_outage(driver: str) -> bool:
        with closing(Service(bank, driver)) as service, pytest.raises(Exception) as caught:  # noqa: PT011
            service.call(bank.name_on(working), partial(debit, account))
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
