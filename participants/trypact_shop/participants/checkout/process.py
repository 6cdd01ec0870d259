"""The checkout participant and CheckoutService as a process."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from redis.asyncio import Redis

from trypact_shop.participants.checkout import actions
from trypact_shop.participants.checkout.service import CheckoutService
from trypact_shop.runtime.calls.rpc import channel_to
from trypact_shop.runtime.persistence.redis_storage import RedisStorage
from trypact_shop.runtime.process.service import Service, Servicers


@asynccontextmanager
async def services(redis_url: str, coordinator: str) -> AsyncIterator[Servicers]:
    """Connect to Redis, OrderService, MemberService and InventoryService."""
    async with (
        Redis.from_url(redis_url) as redis,
        channel_to("order", caller=actions.NAME) as order,
        channel_to("member", caller=actions.NAME) as member,
        channel_to("inventory", caller=actions.NAME) as inventory,
    ):
        yield [CheckoutService(redis, order, member, inventory)]


def service() -> Service:
    """Return the process."""
    return Service(actions.NAME, RedisStorage(), actions.participant, services)
