"""The contract of publishers, tested with real servers."""

import asyncio
from pathlib import Path

import pytest
import trypact
from trypact._concurrency.clock import now_us
from trypact.fence import sqlite_engine
from trypact.outbox import (
    Delivered,
    Failed,
    Message,
    Outbox,
    Relay,
    RelayConfig,
    State,
    Unknown,
    transaction_message,
)

from tests.sdk.outbox.brokers.destinations import (
    DESTINATIONS,
    NO_TOPIC,
    TOPIC,
    WAIT_S_MAX,
    Branches,
    Destination,
    publish,
    publish_until_delivered,
)

pytestmark = pytest.mark.long


async def test_publisher_preserves_every_field_of_a_message(destination: Destination) -> None:
    message = Message(
        TOPIC,
        {"order": 17, "note": "süß"},
        key="17 ü",
        tag="books",
        group="orders",
        created_at=now_us() - 17,
    )
    await publish_until_delivered(destination, [message])
    (received,) = await destination.received(1)
    assert (received.topic, received.payload) == (message.topic, message.payload)
    assert received.id == message.id
    if not isinstance(destination, Branches):
        # A participant receives only the payload; the other fields are labels of the transaction.
        assert (received, received.created_at) == (message, message.created_at)


async def test_publisher_accepts_any_payload_bytes(destination: Destination) -> None:
    payload = bytes(range(256)) * 16
    await publish_until_delivered(destination, [Message(TOPIC, payload), Message(TOPIC)])
    payloads = {message.payload for message in await destination.received(2)}
    assert payloads == {payload, b""}


async def test_publisher_deduplicates_a_repeated_message(destination: Destination) -> None:
    messages = [Message(TOPIC, number) for number in range(3)]
    await publish_until_delivered(destination, messages)
    await publish_until_delivered(destination, messages)
    await asyncio.gather(*(publish(destination, messages) for _ in range(3)))
    await destination.received(3)
    assert await destination.total() == 3


async def test_publisher_fails_only_the_rejected_message(destination: Destination) -> None:
    outcomes = await publish(
        destination, [Message(TOPIC, 1), Message(NO_TOPIC, 2), Message(TOPIC, 3)]
    )
    assert [isinstance(outcome, Failed) for outcome in outcomes] == [False, True, False]
    assert len(await destination.received(2)) == 2


@pytest.mark.long
@pytest.mark.parametrize(
    "destination",
    [
        # These servers take long to restart.
        pytest.param(name, marks=pytest.mark.soak if name in ("rabbitmq", "kafka") else ())
        for name in DESTINATIONS
    ],
    indirect=True,
)
async def test_publisher_returns_unknown_while_its_server_is_down(destination: Destination) -> None:
    before, after = Message(TOPIC, 1), Message(TOPIC, 2)
    await publish_until_delivered(destination, [before])
    await destination.stop()
    outcomes = await publish(destination, [before, after])
    assert [type(outcome) for outcome in outcomes] == [Unknown, Unknown]

    await destination.start()
    await publish_until_delivered(destination, [before, after])
    received = await destination.received(2)
    assert sorted(message.read(int) for message in received) == [1, 2]
    assert await destination.total() == 2


async def test_relay_delivers_committed_messages_and_records_it(
    destination: Destination, tmp_path: Path
) -> None:
    engine, outbox = sqlite_engine(tmp_path / "orders.db"), Outbox()
    with engine.begin() as connection:
        outbox.create_tables(connection)
    pace = RelayConfig(retry_initial=0.01, retry_max=0.01, poll_interval=0.01)
    async with Relay(engine, outbox, destination.publisher, config=pace):
        with engine.begin() as connection:
            for number in range(20):
                outbox.add(connection, Message(TOPIC, number, key=f"key {number % 4}"))
        received = await destination.received(20)
        async with asyncio.timeout(WAIT_S_MAX):
            while True:
                with engine.connect() as connection:
                    counts = [(count.state, count.messages) for count in outbox.counts(connection)]
                if counts == [(State.DELIVERED, 20)]:
                    break
                await asyncio.sleep(0)
    for key in range(4):
        of_key = [n for n in (message.read(int) for message in received) if n % 4 == key]
        assert of_key == sorted(of_key)
    engine.dispose()


async def test_broker_publisher_rejects_transaction(destination: Destination) -> None:
    paid = transaction_message("order", [trypact.message(TOPIC, "paid")])

    first, last = await publish(destination, [paid, Message(TOPIC, 1)])
    if isinstance(destination, Branches):
        assert first == Delivered()
    else:
        assert isinstance(first, Failed)
        assert "BranchPublisher" in first.reason
    assert not isinstance(last, Failed)
