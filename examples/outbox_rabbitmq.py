"""An outbox and an inbox over RabbitMQ: each message takes effect exactly once.

With a RabbitMQ server:

    $ python outbox_rabbitmq.py amqp://127.0.0.1:5672
    order 17 is committed with its message
    shipping order 17
"""

import asyncio
import sys

from sqlalchemy import Connection, text
from trypact.fence import sqlite_engine
from trypact.inbox import Consumer, Inbox
from trypact.outbox import (
    Message,
    Outbox,
    RabbitPublisher,
    RabbitSubscription,
    Relay,
    connect_rabbitmq,
)

orders, outbox = sqlite_engine("outbox_rabbitmq_orders.db"), Outbox()
warehouse, inbox = sqlite_engine("outbox_rabbitmq_warehouse.db"), Inbox("warehouse")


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
    async with await connect_rabbitmq(url) as connected:
        channel = await connected.channel()
        exchange = await channel.declare_exchange("orders", "topic", durable=True)
        queue = await channel.declare_queue("warehouse", durable=True)
        await queue.bind(exchange, "order.placed")
        async with Relay(orders, outbox, RabbitPublisher(exchange)):
            place(17)
            async for delivery in RabbitSubscription(queue):
                if await consumer.handle(delivery):
                    break


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
