"""Messages that a consumer stores in its inbox, and retries from there."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest
from sqlalchemy import Connection, event
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine
from trypact.errors import FenceUnavailable
from trypact.inbox import Consumer, Inbox, State
from trypact.inbox import _consumer as consumer
from trypact.inbox._stored import CLAIM_AFTER_CRASH_S
from trypact.outbox import Message

from tests.sdk.outbox.statements import execute
from tests.support.inbox import Delivery, ship
from tests.support.outbox import OutboxDatabase

pytestmark = pytest.mark.long


class Service:
    """A consumer with a named subscription. Its handler fails for the ids in `broken`."""

    def __init__(
        self, shop: OutboxDatabase, name: str = "order.paid", attempts_max: int = 3
    ) -> None:
        self.shop, self.name = shop, name
        self.inbox = Inbox("shipping", attempts_max=attempts_max, now=lambda: shop.clock_us)
        with shop.engine.begin() as connection:
            self.inbox.create_tables(connection)
        self.broken: set[str] = set()
        self.error: BaseException = RuntimeError("no carrier")
        self.handled: list[Message] = []
        self._queue: asyncio.Queue[Delivery | None] = asyncio.Queue()

    async def __aiter__(self) -> AsyncIterator[Delivery]:
        while delivery := await self._queue.get():
            yield delivery
            self._queue.task_done()
        self._queue.task_done()

    def _handle(self, message: Message, connection: Connection) -> None:
        ship(message, connection)
        if message.id in self.broken:
            raise self.error
        self.handled.append(message)

    @contextlib.asynccontextmanager
    async def running(self, engine: AsyncEngine | None = None) -> AsyncIterator[None]:
        async def handle(message: Message, connection: AsyncConnection) -> None:
            await connection.run_sync(lambda below: self._handle(message, below))

        handler = handle if engine else self._handle
        task = asyncio.create_task(
            Consumer(engine or self.shop.engine, self.inbox, handler).run(self)
        )
        try:
            yield
        finally:
            self._queue.put_nowait(None)
            await task

    async def receive(self, *messages: Message, redelivered: bool = False) -> None:
        """Deliver messages, and check that each is acknowledged."""
        deliveries = [Delivery(message, redelivered) for message in messages]
        for delivery in deliveries:
            self._queue.put_nowait(delivery)
        await self._queue.join()
        assert [delivery.acked for delivery in deliveries] == [1] * len(messages)

    def rows(self) -> dict[str, Any]:
        with self.shop.engine.connect() as connection:
            return {row.message_id: row for row in connection.execute(self.inbox.table.select())}

    async def until(self, message_id: str, state: State, attempts: int | None = None) -> None:
        async with asyncio.timeout(60):
            while True:
                row = (await asyncio.to_thread(self.rows))[message_id]
                if row.state == state and attempts in (None, row.attempts):
                    return

    async def operate(self, command: Callable[..., int], message_id: str) -> None:
        def run() -> int:
            with self.shop.engine.begin() as connection:
                return command(connection, [message_id])

        assert await asyncio.to_thread(run) == 1

    @property
    def ids(self) -> list[str]:
        return [message.id for message in self.handled]


@pytest.fixture(autouse=True)
def frequent_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(consumer, "POLL_INTERVAL_S", 0.01)


def of_key(shop: OutboxDatabase, key: str, *ids: str) -> list[Message]:
    return [
        Message("order.paid", key=key, id=each, created_at=shop.clock_us + number)
        for number, each in enumerate(ids)
    ]


@pytest.mark.parametrize("redelivered", [False, True])
async def test_failed_message_is_retried_with_backoff_until_it_is_dead(
    shop: OutboxDatabase, redelivered: bool
) -> None:
    service = Service(shop)
    service.broken = {"m"}
    async with service.running():
        await service.receive(Message("order.paid", id="m"), redelivered=redelivered)
        for attempt, delay in ((1, 1), (2, 2)):
            await service.until("m", State.FAILED, attempt)
            assert service.rows()["m"].due_at == shop.clock_us + delay * 1_000_000
            shop.pass_time(delay)
        await service.until("m", State.DEAD, 3)
    assert (service.rows()["m"].due_at, shop.orders) == (None, 0)


async def test_retry_runs_a_dead_message_from_the_inbox_after_a_restart(
    shop: OutboxDatabase, caplog: pytest.LogCaptureFixture
) -> None:
    fields = {"key": "ü" * 64, "tag": "books", "group": "orders", "created_at": shop.clock_us}
    message = Message("order.paid", bytes(range(256)) * 1024, id="m", **fields)
    service = Service(shop, attempts_max=1)
    service.broken = {"m"}
    async with service.running():
        await service.receive(message)

    service.broken = set()
    async with service.running():
        await service.receive(Message("order.paid", id="first"), Message("order.paid", id="second"))
        await service.operate(service.inbox.retry, "m")
        await service.until("m", State.DONE)
        await service.receive(message, redelivered=True)

    assert (service.handled[2:], service.handled[2].created_at) == ([message], message.created_at)
    assert (shop.orders, service.rows()["m"].payload) == (3, None)
    assert "the inbox of shipping has 1 dead messages" in caplog.text


async def test_stored_message_is_retried_only_by_a_consumer_of_its_subscription(
    shop: OutboxDatabase,
) -> None:
    paid, sent = Service(shop), Service(shop, "order.sent")
    paid.broken, sent.broken = {"paid"}, {"sent"}
    async with paid.running():
        await paid.receive(Message("order.paid", id="paid"))
    shop.pass_time(1)
    async with sent.running():
        await sent.receive(Message("order.sent", id="sent"))
        sent.broken = set()
        shop.pass_time(1)
        await sent.until("sent", State.DONE)

    assert (sent.ids, sent.rows()["paid"].attempts) == (["sent"], 1)


@pytest.mark.parametrize("end", ["succeeds", "is dead", "is skipped", "is deleted"])
async def test_failed_message_blocks_only_its_key_and_only_until_it_ends(
    shop: OutboxDatabase, end: str
) -> None:
    service = Service(shop, attempts_max=2)
    service.broken = {"a1"}
    first, *later = of_key(shop, "a", "a1", "a2", "a3")
    async with service.running():
        await service.receive(first, *later, *of_key(shop, "b", "b1"), *of_key(shop, "", "free"))
        # The acknowledgements were lost.
        await service.receive(*later, redelivered=True)
        assert service.ids == ["b1", "free"]
        blocked = service.rows()["a3"]
        assert (blocked.state, blocked.attempts) == (State.BLOCKED, 0)
        assert blocked.last_error == "waits for message a1 of its key"

    if end == "is deleted":
        execute(shop, "DELETE FROM trypact_inbox WHERE message_id = 'a1'")
    async with service.running():
        await service.receive(*of_key(shop, "b", "b2"))
        if end == "is skipped":
            await service.operate(service.inbox.skip, "a1")
        elif end != "is deleted":
            service.broken = {"a1"} if end == "is dead" else set()
            shop.pass_time(1)
        await service.until("a3", State.DONE)

    of_a = [each for each in service.ids if each.startswith("a")]
    assert of_a == ["a1"] * (end == "succeeds") + ["a2", "a3"]


async def test_earlier_message_passes_a_failed_one_that_was_written_later(
    shop: OutboxDatabase,
) -> None:
    service = Service(shop)
    created, paid = of_key(shop, "a", "created", "paid")
    service.broken = {"paid"}
    async with service.running():
        await service.receive(paid, created)
    assert service.ids == ["created"]


async def test_concurrent_consumers_retry_each_stored_message_once_and_in_order(
    shop: OutboxDatabase,
) -> None:
    first, second = Service(shop), Service(shop)
    second.handled = first.handled
    ids = {key: [f"{key}{number}" for number in range(6)] for key in "abc"}
    first.broken = {each[0] for each in ids.values()}
    async with first.running(), second.running():
        for key, each in ids.items():
            await first.receive(*of_key(shop, key, *each))
        first.broken = set()
        shop.pass_time(1)
        for each in ids.values():
            await first.until(each[-1], State.DONE)

    assert {key: [one for one in first.ids if one[0] == key] for key in ids} == ids
    assert shop.orders == 18


@pytest.mark.parametrize(
    "error",
    [
        ValueError("unknown sku \0\ud800"),
        asyncio.CancelledError(),
        OperationalError("SELECT 1", {}, OSError("another database"), connection_invalidated=True),
    ],
    ids=["unstorable text", "cancelled future", "outage of another database"],
)
async def test_any_error_of_a_handler_fails_only_its_message(
    shop: OutboxDatabase,
    async_engine: AsyncEngine,
    error: BaseException,
    caplog: pytest.LogCaptureFixture,
) -> None:
    # pytest-xdist cannot report a log that contains a surrogate.
    caplog.set_level("ERROR", "trypact.inbox")
    service = Service(shop)
    service.broken, service.error = {"a1"}, error
    async with service.running(async_engine):
        await service.receive(*of_key(shop, "a", "a1", "a2"), *of_key(shop, "b", "b1"))
        shop.pass_time(1)
        await service.until("a1", State.FAILED, 2)
        service.broken = set()
        shop.pass_time(2)
        await service.until("a2", State.DONE)

    assert (service.ids, shop.orders) == (["b1", "a1", "a2"], 3)


@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)
async def test_consumer_keeps_a_failed_message_until_it_can_store_it(
    shop: OutboxDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(consumer, "OUTAGE_DELAY_S", 0.01)
    service, failures = Service(shop), [OSError("the disk is full")] * 2
    service.broken = {"a1"}

    @event.listens_for(shop.engine, "before_cursor_execute", named=True)
    def fail_twice(statement: str, **_: object) -> None:
        if failures and "payload=?" in statement:
            raise failures.pop()

    async with service.running():
        await service.receive(*of_key(shop, "a", "a1", "a2"))

    assert (failures, service.ids, service.rows()["a2"].state) == ([], [], State.BLOCKED)


@pytest.mark.parametrize("redelivered", [False, True])
@pytest.mark.parametrize("first_state", [State.DONE, State.DEAD])
async def test_message_is_dead_until_retried_when_another_topic_has_its_id(
    shop: OutboxDatabase, first_state: State, redelivered: bool
) -> None:
    service = Service(shop, "a queue", attempts_max=1)
    service.broken = {"17"} if first_state is State.DEAD else set()
    pay, refund = Message("pay", b"pay", id="17"), Message("refund", b"refund", id="17")
    async with service.running():
        await service.receive(pay, refund, refund, redelivered=redelivered)
        rows = service.rows()
        assert rows.pop("17").state == first_state
        (dead,) = rows.values()
        assert dead.state == State.DEAD
        assert "a message of pay has the same id '17'" in dead.last_error

        service.broken.clear()
        with shop.engine.begin() as connection:
            service.inbox.retry(connection)
        await service.until("17", State.DONE)
        await service.until(dead.message_id, State.DONE)
        await service.receive(pay, refund, redelivered=redelivered)

    assert sorted(message.payload for message in service.handled) == [b"pay", b"refund"]
    assert [row.state for row in service.rows().values()] == [State.DONE] * 2


async def test_message_leaves_its_broker_after_a_crash_and_keeps_its_place(
    shop: OutboxDatabase,
) -> None:
    service = Service(shop, attempts_max=5)
    crashing, later = of_key(shop, "17", "crashing", "later")
    with shop.engine.begin() as connection:
        service.inbox.begin(connection, crashing)
    delivery, has_begun = Delivery(crashing, redelivered=True), asyncio.Event()

    async def crash(*_: object) -> None:
        has_begun.set()
        await asyncio.Event().wait()

    dying = Consumer(shop.engine, service.inbox, ship)
    dying._process = crash
    running = asyncio.create_task(dying.run(service))
    service._queue.put_nowait(delivery)
    await has_begun.wait()
    running.cancel()
    await asyncio.wait([running])
    assert delivery.acked == 1

    service = Service(shop, attempts_max=5)
    async with service.running():
        await service.receive(later)
        assert service.rows()["later"].state == State.BLOCKED
        shop.pass_time(CLAIM_AFTER_CRASH_S)
        await service.until("later", State.DONE)
    assert service.ids == ["crashing", "later"]


def about_to_be_dropped(message: Message) -> Delivery:
    delivery = Delivery(message, redelivered=True)
    delivery.may_be_dropped = True
    return delivery


async def test_handle_leaves_a_failing_message_to_its_broker_and_keeps_a_copy(
    shop: OutboxDatabase,
) -> None:
    """Only the broker can cause a retry while no other message arrives."""
    service = Service(shop, attempts_max=5)
    messages = of_key(shop, "17", "first", "second")
    receiver = Consumer(shop.engine, service.inbox, service._handle)
    service.broken.update(("first", "second"))
    for message in messages:
        assert not await receiver.handle(Delivery(message))
        assert not await receiver.handle(failed := about_to_be_dropped(message))
        assert (failed.acked, service.rows()[message.id].payload) == (0, message.payload)

    service.broken.clear()
    for message in messages:
        assert await receiver.handle(last := about_to_be_dropped(message))
        assert last.acked == 1
    assert service.ids == ["first", "second"]


async def test_handle_keeps_a_message_during_an_outage_if_its_broker_may_drop_it(
    shop: OutboxDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(consumer, "OUTAGE_DELAY_S", 0)
    service, outages = Service(shop), [FenceUnavailable("no connection")] * 3
    receiver = Consumer(shop.engine, service.inbox, service._handle)

    @event.listens_for(shop.engine, "checkout")
    def refuse(*_: object) -> None:
        if outages:
            raise outages.pop()

    (message,) = of_key(shop, "17", "waiting")
    assert not await receiver.handle(Delivery(message))
    assert await receiver.handle(about_to_be_dropped(message))
    assert (outages, service.ids) == ([], ["waiting"])
