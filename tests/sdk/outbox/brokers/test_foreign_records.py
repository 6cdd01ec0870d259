"""On every broker, a record of another producer is handled or stored as dead, and never dropped."""

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from sqlalchemy import select, text
from trypact._shared.protocol.limits import PAYLOAD_BYTES_MAX
from trypact.fence import sqlite_engine
from trypact.inbox import Consumer, Delivery, Inbox
from trypact.inbox._cli import inbox as inbox_command
from trypact.outbox import Message, RabbitSubscription, Record

from tests.sdk.outbox.brokers.destinations import BROKERS, TOPIC, WAIT_S_MAX, Broker
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.parametrize("destination", BROKERS, indirect=True)]

# (body, headers)
READABLE: list[tuple[bytes | None, dict[str, bytes]]] = [
    (b"duplicate", {"event": b"a"}),
    (b"duplicate", {"event": b"a"}),
    (None, {"event": b"tombstone"}),
    *((code, {"event": code, "Status": code}) for code in (b"paid", b"200", b"404", b"408")),
    (None, {"event": b"heartbeat", "Status": b"100", "Description": b"Idle Heartbeat"}),
    (b"odd headers", {"event": b"b", "binary": b"\x80", "long": b"x" * 9_000, "empty": b""}),
    (b"\xff" * PAYLOAD_BYTES_MAX, {"event": b"x" * 64}),
]
# On RabbitMQ, the subscription falls back to the record's own id, which is a space in this test.
NO_ID = "the message has no id|id must not start or end with a space"
# (body, headers, a pattern of the reason). Some brokers drop an empty or binary header.
UNREADABLE: list[tuple[bytes | None, dict[str, bytes], str]] = [
    (b"equal records", {}, NO_ID),
    (b"equal records", {}, NO_ID),
    (None, {}, NO_ID),
    (b"empty id", {"event": b""}, f"id must be 1 to 64 bytes long|{NO_ID}"),
    (b"long id", {"event": b"x" * 65}, "id must be at most 64 bytes, got 65"),
    (b"binary id", {"event": b"\x80"}, f"id must contain only printable characters|{NO_ID}"),
    (b"binary id", {"event": b"\x81"}, f"id must contain only printable characters|{NO_ID}"),
    (b"malformed", {"event": b"c"}, r"message_id raised ValueError: bad \?"),
    (b"number", {"event": b"d"}, "id must be a string"),
    (b"\xff" * (PAYLOAD_BYTES_MAX + 1), {"event": b"large"}, "at most 262144 bytes, got 262145"),
]


def event_id(record: Record) -> Any:
    if record.body == b"malformed":
        raise ValueError("bad \0")
    return 17 if record.body == b"number" else record.headers.get("event")


class Warehouse:
    """A consumer that notes the payloads that it has handled."""

    def __init__(self, folder: Path) -> None:
        self.engine, self.inbox = sqlite_engine(folder / "inbox.db"), Inbox("mail")
        self.handled: list[bytes] = []
        self.consumer = Consumer(
            self.engine, self.inbox, lambda message, _: self.handled.append(message.payload)
        )
        with self.engine.begin() as connection:
            self.inbox.create_tables(connection)

    def dead(self) -> list[Any]:
        table = self.inbox.table
        with self.engine.connect() as connection:
            return list(connection.execute(select(table).where(table.c.state == "DEAD")))

    def rename_table(self, old: str, new: str) -> None:
        with self.engine.begin() as connection:
            connection.execute(text(f"ALTER TABLE {old} RENAME TO {new}"))

    async def command(self, *words: str) -> str:
        line = [*words, "--database", str(self.engine.url), "--group", "mail"]
        return (await asyncio.to_thread(CliRunner().invoke, inbox_command, line)).output

    async def wait_handled(self, count: int) -> None:
        await asyncio.to_thread(
            wait_until, lambda: len(self.handled) >= count, seconds_max=WAIT_S_MAX
        )

    @contextlib.asynccontextmanager
    async def running(self, subscription: Any) -> AsyncIterator[None]:
        consuming = asyncio.create_task(self.consumer.run(subscription))
        try:
            yield
        finally:
            consuming.cancel()
            await asyncio.wait([consuming])


async def test_foreign_records_are_handled_or_dead(destination: Broker, tmp_path: Path) -> None:
    warehouse = Warehouse(tmp_path)
    for record in (*UNREADABLE, *READABLE):
        await destination.produce(record[0], record[1])
    await destination.publisher.publish([Message(TOPIC, b"own")])
    good = [b"own", *(body or b"" for body, _ in READABLE[1:])]
    bad = [body or b"" for body, *_ in UNREADABLE]
    reasons = {body or b"": reason for body, _, reason in UNREADABLE}

    async with warehouse.running(destination.subscription(message_id=event_id)):
        await warehouse.wait_handled(len(good))
        assert sorted(warehouse.handled) == sorted(good)
        dead = warehouse.dead()
        assert sorted(row.payload for row in dead) == sorted(bad)
        for row in dead:
            assert re.search(reasons[row.payload], row.last_error), row.last_error
        assert "large" in [row.message_id for row in dead]
        assert "ValueError" in await warehouse.command("list")

        await warehouse.command("retry", "--all")
        await warehouse.wait_handled(len(good + bad))
    assert sorted(warehouse.handled) == sorted(good + bad)


@pytest.mark.one_case
async def test_unreadable_record_is_stored_despite_database_error_and_lost_ack(
    destination: Broker, tmp_path: Path
) -> None:
    warehouse = Warehouse(tmp_path)
    await destination.produce(b"no id", {})
    subscription = destination.subscription(idle=0.2)
    deliveries: Any = aiter(subscription)

    async with contextlib.aclosing(deliveries), asyncio.timeout(WAIT_S_MAX):
        warehouse.rename_table("trypact_inbox", "away")
        first = await anext(deliveries)
        await warehouse.consumer.handle(first)
        warehouse.rename_table("away", "trypact_inbox")
        second = await anext(deliveries)
        await warehouse.consumer.handle(Delivery(second.message, second.redelivered, on_ack=None))
        await warehouse.consumer.handle(await anext(deliveries))

    # On RabbitMQ, the last delivery might be another record.
    copies = 2 if isinstance(subscription, RabbitSubscription) else 1
    assert [row.payload for row in warehouse.dead()] == [b"no id"] * copies
    assert "either retry it or rewind the consumer, not both" in warehouse.dead()[0].last_error
    assert warehouse.handled == []


@pytest.mark.one_case
async def test_equal_unreadable_records_are_both_stored_when_they_are_redelivered(
    destination: Broker, tmp_path: Path
) -> None:
    warehouse = Warehouse(tmp_path)
    for _ in range(2):
        await destination.produce(b"equal", {})
    deliveries: Any = aiter(destination.subscription(idle=0.2))
    stored = 0

    async with contextlib.aclosing(deliveries), asyncio.timeout(WAIT_S_MAX):
        while stored < 2:
            if (delivery := await anext(deliveries)).redelivered:
                await warehouse.consumer.handle(delivery)
                stored += 1

    assert [row.payload for row in warehouse.dead()] == [b"equal", b"equal"]
