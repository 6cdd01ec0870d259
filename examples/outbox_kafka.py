"""An outbox and an inbox over Kafka: each message takes effect exactly once.

With a broker that has the topic "order.placed":

    $ python outbox_kafka.py 127.0.0.1:9092
    order 17 is committed with its message
    shipping order 17
"""

import asyncio
import sys

from sqlalchemy import Connection, text
from trypact.fence import sqlite_engine
from trypact.inbox import Consumer, Inbox
from trypact.outbox import KafkaPublisher, KafkaSubscription, Message, Outbox, Relay

orders, outbox = sqlite_engine("outbox_kafka_orders.db"), Outbox()
warehouse, inbox = sqlite_engine("outbox_kafka_warehouse.db"), Inbox("warehouse")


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


async def main(servers: str) -> None:
    with orders.begin() as connection:
        outbox.create_tables(connection)
        connection.execute(text("CREATE TABLE IF NOT EXISTS orders (id INTEGER)"))
    with warehouse.begin() as connection:
        inbox.create_tables(connection)
        connection.execute(text("CREATE TABLE IF NOT EXISTS parcels (id INTEGER)"))
    consumer = Consumer(warehouse, inbox, ship)
    settings = {"bootstrap.servers": servers}
    subscription = KafkaSubscription(settings, "order.placed", "warehouse")
    async with Relay(orders, outbox, KafkaPublisher(settings)):
        place(17)
        # A service would call `await consumer.run(subscription)`, which does not return.
        async for delivery in subscription:
            if await consumer.handle(delivery):
                break


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
