"""The destinations of all publishers, each with a real server and a consumer."""

import asyncio
import contextlib
from abc import abstractmethod
from collections.abc import AsyncIterable, AsyncIterator, Sequence
from pathlib import Path
from typing import Any, Protocol, Self

import trypact
from sqlalchemy import Connection
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact.inbox import Delivery
from trypact.outbox import (
    BranchPublisher,
    Delivered,
    Message,
    Publisher,
    PublishResult,
    Unknown,
)
from trypact_coordinator.bootstrap import running
from trypact_coordinator.settings import Settings

from tests.support.servers.process import free_address
from tests.support.servers.redis import DEPLOYMENTS

TOPIC, NO_TOPIC = "mail.paid", "nowhere.paid"
# On NATS and RabbitMQ, its stream or queue holds one message and rejects further ones.
FULL_TOPIC = "full.paid"
DESTINATIONS = ("branches", *DEPLOYMENTS, "jetstream", "rabbitmq", "kafka", "rocketmq")
BROKERS = DESTINATIONS[1:]
WAIT_S_MAX = 60


class Destination(Protocol):
    """A server with a consumer of TOPIC."""

    publisher: Publisher

    @abstractmethod
    async def received(self, count: int) -> list[Message]:
        """Wait until a consumer of TOPIC has received `count` messages, and return them."""

    @abstractmethod
    async def total(self) -> int:
        """Return the number of messages of TOPIC, acknowledged or not."""

    @abstractmethod
    async def stop(self) -> None:
        """Stop the server, as a crash does."""

    @abstractmethod
    async def start(self) -> None:
        """Start the server again with its durable data."""


class Broker(Destination, Protocol):
    """A destination with a consumer group."""

    @abstractmethod
    def subscription(self, **options: Any) -> AsyncIterable[Delivery]:
        """Return a new subscription of TOPIC for the group."""

    @abstractmethod
    async def produce(self, body: bytes | None, headers: dict[str, bytes]) -> None:
        """Write a record to TOPIC as another producer does."""

    async def received(self, count: int) -> list[Message]:
        messages: list[Message] = []
        async with asyncio.timeout(WAIT_S_MAX):
            async for delivery in self.subscription():
                await delivery.ack()
                messages.append(delivery.message)
                if len(messages) == count:
                    break
        return messages


async def publish_until_delivered(destination: Destination, messages: Sequence[Message]) -> None:
    """Publish like a relay: retry until every message is delivered."""
    async with asyncio.timeout(WAIT_S_MAX):
        while not all(isinstance(one, Delivered) for one in await publish(destination, messages)):
            pass


async def publish(destination: Destination, messages: Sequence[Message]) -> list[PublishResult]:
    """Publish; an exception counts as `Unknown`."""
    try:
        return list(await destination.publisher.publish(messages))
    except Exception as error:
        return [Unknown(str(error))] * len(messages)


class Branches(Destination):
    """A coordinator and a participant with a message action."""

    def __init__(self, folder: Path) -> None:
        self._settings: dict[str, Any] = {
            "listen": free_address(),
            "journal": f"sqlite:///{folder / 'journal.db'}",
            "backoff_base_ms": 10,
            "backoff_cap_ms": 50,
            "shutdown_grace_ms": 1,
        }
        self._engine = sqlite_engine(folder / "mail.db")
        self._received: list[Message] = []
        self._changed = asyncio.Condition()
        self._running: contextlib.AsyncExitStack | None = None
        self._loop = asyncio.get_running_loop()

    @contextlib.asynccontextmanager
    async def opened(self) -> AsyncIterator[Self]:
        await self.start()
        endpoint = str(self._settings["listen"])
        fence = SqlAlchemyFence(self._engine)
        fence.create_tables()
        mail = trypact.Participant("mail", fence=fence)
        mail.message("paid", request=bytes)(self._take)
        async with (
            trypact.Client(endpoint, request_timeout=WAIT_S_MAX) as client,
            mail.serve(coordinator=endpoint, grace=0.1) as server,
        ):
            await server.wait_registered()
            self._client = client
            self.publisher = BranchPublisher(client)
            yield self
        await self.stop()
        self._engine.dispose()

    def _take(self, call: trypact.Call[bytes], connection: Connection) -> None:
        asyncio.run_coroutine_threadsafe(self._note(call), self._loop)

    async def _note(self, call: trypact.Call[bytes]) -> None:
        async with self._changed:
            self._received.append(Message(TOPIC, call.request, id=call.xid))
            self._changed.notify_all()

    async def received(self, count: int) -> list[Message]:
        async with self._changed, asyncio.timeout(WAIT_S_MAX):
            await self._changed.wait_for(lambda: len(self._received) >= count)
        return list(self._received)

    async def total(self) -> int:
        return len(self._received)

    async def stop(self) -> None:
        # Only requests after a stop may time out.
        self._client._rpc_client.request_timeout = 1.0
        if self._running is not None:
            await self._running.aclose()
            self._running = None

    async def start(self) -> None:
        self._running = contextlib.AsyncExitStack()
        settings = Settings(**self._settings)
        await self._running.enter_async_context(running(settings))
