"""Opens the message broker for events: Redis Streams, NATS JetStream or RabbitMQ.

The functions import the broker's library themselves, because `trypact-shop` does not depend on the
libraries for NATS and RabbitMQ.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import TYPE_CHECKING, Any, Generic, Protocol, TypeVar

from trypact.outbox import Message, Publisher, PublishResult

from trypact_shop.contracts.errors import Invalid

if TYPE_CHECKING:
    from aio_pika.abc import AbstractConnection
    from nats.aio.client import Client

# NATS stores the events in this stream, unless another stream has their subjects.
STREAM = "shop-orders"
_SUBJECTS = ["order.*"]
# A relay that is down for longer may publish an event twice.
_DUPLICATE_WINDOW_S = 86_400.0
# RabbitMQ's exchange of the events, and the exchange and queue of those that no queue receives.
EXCHANGE = "shop-orders"
UNROUTED = "shop-orders-unrouted"


def open_broker(url: str) -> AbstractAsyncContextManager[Publisher]:
    """Return the publisher for the URL of a broker.

    The broker may be down: events wait in the outbox. Raises Invalid for an unsupported URL.
    """
    scheme, _, address = url.partition("://")
    if not address or scheme not in _BROKERS:
        raise Invalid("events", f"{url!r} is the URL of no supported broker", _ALLOWED)
    return _BROKERS[scheme](url)


@asynccontextmanager
async def _redis(url: str) -> AsyncIterator[Publisher]:
    from redis.asyncio import Redis
    from trypact.outbox import RedisPublisher

    try:
        client = Redis.from_url(url)
    except ValueError as error:
        raise Invalid("events", str(error), _ALLOWED) from error
    async with client:
        yield RedisPublisher(client)


class _Connection(Protocol):
    """A connection of NATS or RabbitMQ."""

    async def close(self) -> None:
        """Close the connection."""
        ...


ConnectionT = TypeVar("ConnectionT", bound=_Connection)


class _ConnectingPublisher(Generic[ConnectionT]):
    """Publishes once the connection is open; until then a relay keeps its messages."""

    def __init__(
        self,
        connecting: "asyncio.Task[ConnectionT]",
        open_publisher: Callable[[ConnectionT], Awaitable[Publisher]],
    ) -> None:
        self._connecting = connecting
        self._open_publisher = open_publisher
        self._publisher: Publisher | None = None

    async def publish(self, messages: Sequence[Message], /) -> Sequence[PublishResult]:
        if self._publisher is None:
            connection = await asyncio.shield(self._connecting)
            self._publisher = await self._open_publisher(connection)
        return await self._publisher.publish(messages)


@asynccontextmanager
async def _connecting(
    connect: Coroutine[Any, Any, ConnectionT],
    open_publisher: Callable[[ConnectionT], Awaitable[Publisher]],
) -> AsyncIterator[Publisher]:
    """Connect in the background, and close the connection at the end."""
    connecting = asyncio.create_task(connect)
    try:
        yield _ConnectingPublisher(connecting, open_publisher)
    finally:
        if connecting.done() and not connecting.exception():
            await connecting.result().close()
        connecting.cancel()


def _nats(url: str) -> AbstractAsyncContextManager[Publisher]:
    try:
        from trypact.outbox import connect_nats
    except ImportError:
        raise Invalid("events", "NATS needs `pip install trypact[nats]`", _ALLOWED) from None

    return _connecting(connect_nats(url), _open_stream)


async def _open_stream(client: "Client") -> Publisher:
    """Create the stream if no other stream has the events' subjects."""
    from nats.js.errors import NotFoundError
    from trypact.outbox import JetStreamPublisher

    jetstream = client.jetstream()
    try:
        await jetstream.find_stream_name_by_subject(_SUBJECTS[0])
    except NotFoundError:
        await jetstream.add_stream(
            name=STREAM, subjects=_SUBJECTS, duplicate_window=_DUPLICATE_WINDOW_S
        )
    return JetStreamPublisher(jetstream)


def _rabbitmq(url: str) -> AbstractAsyncContextManager[Publisher]:
    try:
        from trypact.outbox import connect_rabbitmq
    except ImportError:
        needs = "RabbitMQ needs `pip install trypact[rabbitmq]`"
        raise Invalid("events", needs, _ALLOWED) from None

    # Without `fail_fast`, it retries the first attempt too.
    return _connecting(connect_rabbitmq(url, fail_fast=0), _open_exchange)


async def _open_exchange(connection: "AbstractConnection") -> Publisher:
    """Create the exchange, and a queue for events that no other queue receives."""
    from trypact.outbox import RabbitPublisher

    channel = await connection.channel()
    others = await channel.declare_exchange(UNROUTED, "fanout", durable=True)
    queue = await channel.declare_queue(UNROUTED, durable=True)
    await queue.bind(others)
    exchange = await channel.declare_exchange(
        EXCHANGE, "topic", durable=True, arguments={"alternate-exchange": UNROUTED}
    )
    return RabbitPublisher(exchange)


_BROKERS: dict[str, Callable[[str], AbstractAsyncContextManager[Publisher]]] = {
    "redis": _redis,
    "rediss": _redis,
    "nats": _nats,
    "amqp": _rabbitmq,
    "amqps": _rabbitmq,
}
_ALLOWED = "redis://HOST:PORT, nats://HOST:PORT or amqp://HOST:PORT"
