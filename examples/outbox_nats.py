"""An outbox and an inbox over a NATS stream: each message takes effect exactly once.

With `nats-server --jetstream` running:

    $ python outbox_nats.py nats://127.0.0.1:4222
    order 17 is committed with its message
    shipping order 17
"""

import asyncio
import sys

from sqlalchemy import Connection, text
from trypact.fence import sqlite_engine
from trypact.inbox import Consumer, Inbox
from trypact.outbox import (
    JetStreamPublisher,
    JetStreamSubscription,
    Message,
    Outbox,
    Relay,
    connect_nats,
)

orders, outbox = sqlite_engine("outbox_nats_orders.db"), Outbox()
warehouse, inbox = sqlite_engine("outbox_nats_warehouse.db"), Inbox("warehouse")


def place(order: int) -> None:
    """Insert the order and its message in one local transaction."""
    with orders.begin() as connection:
        connection.execute(text("INSERT INTO orders VALUES (:id)"), {"id": order})
        outbox.add(connection, Message("order.placed", {"order": order}, key=str(order)))
    print(f"order {order} is committed with its message")


def ship(message: Message, connection: Connection) -> None:
    """Ship the order in one local transaction with the inbox's row."""
    connection.execute(text("INSERT INTO parcels VALUES (:id)"), {"id": message.read()["order"]})
    print(f"shipping order {message.read()['order']}")


async def main(url: str) -> None:
    with orders.begin() as connection:
        outbox.create_tables(connection)
        connection.execute(text("CREATE TABLE IF NOT EXISTS orders (id INTEGER)"))
    with warehouse.begin() as connection:
        inbox.create_tables(connection)
        connection.execute(text("CREATE TABLE IF NOT EXISTS parcels (id INTEGER)"))
    consumer = Consumer(warehouse, inbox, ship)
    async with await connect_nats(url) as connected:
        jetstream = connected.jetstream()
        # JetStream detects duplicates for this many seconds, the inbox without a limit.
        await jetstream.add_stream(
            name="orders", subjects=["order.placed"], duplicate_window=7 * 86_400.0
        )
        subscription = JetStreamSubscription(connected, "order.placed", "warehouse")
        async with Relay(orders, outbox, JetStreamPublisher(jetstream)):
            place(17)
            # A service would call `await consumer.run(subscription)`, which does not return.
            async for delivery in subscription:
                if await consumer.handle(delivery):
                    break


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
