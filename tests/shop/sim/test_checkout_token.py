"""Duplicate submissions of a checkout token, on virtual time and with a real Redis server."""

import asyncio
import random
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import pytest
from redis import Redis
from redis.exceptions import RedisError
from trypact import Participant
from trypact.fence import RedisFence
from trypact_shop.credentials.keys import load_keys
from trypact_shop.participants.checkout import actions
from trypact_shop.participants.checkout.cart import cart_key, entry_of
from trypact_shop.participants.checkout.service import CheckoutService
from trypact_shop.runtime.calls.interceptor import intercepted
from trypact_shop.v1 import checkout_pb2, checkout_pb2_grpc, member_pb2, order_pb2
from trypact_shop.v1.checkout_pb2 import CartItem
from trypact_shop.v1.member_pb2_grpc import MemberServiceStub

from tests.shop.sim.actions import Purchase
from tests.shop.sim.market import Market, pay
from tests.shop.sim.process import ShopProcess
from tests.support.servers.redis import RedisServer
from tests.support.shop.buyer import RECIPIENT
from tests.support.shop.keys import credentials

pytestmark = pytest.mark.long

BUYER, SKU = 1, 1002


class ThreadedRedis:
    """The async methods of a blocking client, because sockets do not work on virtual time."""

    def __init__(self, client: Redis) -> None:
        self._client = client

    def __getattr__(self, command: str) -> Any:
        return partial(asyncio.to_thread, getattr(self._client, command))

    @asynccontextmanager
    async def pipeline(self) -> AsyncIterator[Any]:
        with self._client.pipeline() as pipeline:
            pipeline.execute = partial(asyncio.to_thread, pipeline.execute)
            yield pipeline


@pytest.fixture
def redis(redis_server: RedisServer) -> Iterator[Redis]:
    with Redis.from_url(redis_server.fence_url) as client:
        client.flushdb()
        yield client
        client.flushdb()


@pytest.fixture
def other_participants(redis: Redis) -> list[Participant]:
    return [actions.participant(RedisFence(redis))]


@pytest.fixture
async def checkout(market: Market, redis: Redis) -> checkout_pb2_grpc.CheckoutServiceStub:
    """The checkout of a buyer with an address, and with two pieces in the cart."""
    members = market.stub(MemberServiceStub, "member")
    address = member_pb2.Address(user_id=BUYER, recipient=RECIPIENT)
    await members.SaveAddress(member_pb2.SaveAddressRequest(address=address))
    redis.hset(
        cart_key(BUYER), str(SKU), str(entry_of(CartItem(sku_id=SKU, quantity=2, selected=True)))
    )
    channels = map(market.network.channel, ("order", "member", "inventory"))
    market.processes["checkout"] = process = ShopProcess("checkout")
    service = CheckoutService(ThreadedRedis(redis), *channels)
    intercepted([service], load_keys("checkout", credentials()), RedisError)(process)
    return market.stub(checkout_pb2_grpc.CheckoutServiceStub, "checkout")


async def test_token_returns_its_order_for_concurrent_and_later_submissions(
    market: Market, checkout: checkout_pb2_grpc.CheckoutServiceStub, redis: Redis
) -> None:
    preview = checkout_pb2.PreviewRequest(buyer_user_id=BUYER, money_paid_cents=0)
    token = (await checkout.Preview(preview)).token

    async def submit(after_ms: int = 0) -> order_pb2.Order:
        await asyncio.sleep(after_ms / 1_000)
        request = checkout_pb2.SubmitRequest(buyer_user_id=BUYER, token=token)
        return (await checkout.Submit(request)).order

    # The later clicks arrive after the confirmed order has emptied the cart.
    clicks = await asyncio.gather(*map(submit, [0, 0, *range(0, 200, 10)]))
    request = order_pb2.SubmitOrderRequest(request_id=token, buyer_user_id=BUYER)
    request.lines.add(sku_id=SKU, quantity=2)
    purchase = Purchase(market, random.Random(1), request, [clicks[0]])
    market.purchases.append(purchase)
    await pay(purchase)
    await asyncio.sleep(1)
    assert not redis.exists(cart_key(BUYER))
    again = await submit()

    assert {order.order_id for order in clicks} == {again.order_id}
    assert again.status == order_pb2.ORDER_STATUS_PAID
    assert len((await purchase.orders.ListOrders(order_pb2.ListOrdersRequest())).orders) == 1
    assert await market.settle() == ["PAID"]
