"""A publisher of outbox messages that has a function for each topic."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

import trypact
from grpc.aio import AioRpcError
from sqlalchemy.exc import SQLAlchemyError
from trypact.outbox import Delivered, Failed, Message, PublishResult, Unknown

from trypact_shop.contracts.errors import NotAnswering, ShopError

_UNCERTAIN = (NotAnswering, SQLAlchemyError, trypact.TrypactError)


class TopicPublisher:
    """Handles each message by the function of its topic.

    The fields of the payload are the function's arguments. A result of None stands for Delivered.
    """

    topics: dict[str, Callable[..., Awaitable[PublishResult | None]]]

    async def publish(self, messages: Sequence[Message], /) -> list[PublishResult]:
        """Handle the messages concurrently."""
        return list(await asyncio.gather(*map(self._publish, messages)))

    async def _publish(self, message: Message) -> PublishResult:
        try:
            return await self.topics[message.topic](**message.read()) or Delivered()
        except AioRpcError as error:
            return Unknown(f"{error.code().name}: {error.details()}")
        except _UNCERTAIN as error:
            return Unknown(str(error))
        except ShopError as error:
            return Failed(str(error))
