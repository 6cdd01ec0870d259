"""A stopped service blocks only the flows that query it, or have a tcc or saga branch in it."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import pytest
from msgspec.structs import replace
from redis import Redis
from trypact import Participant
from trypact.fence import RedisFence
from trypact_coordinator.core.policy import MILLISECOND
from trypact_coordinator.testing.simulated_coordinator import SETTINGS
from trypact_shop.participants.checkout import actions as checkout
from trypact_shop.runtime.process.endpoints import ENDPOINTS
from trypact_shop.v1 import order_pb2

from tests.shop.sim.actions import Purchase, attempt, cancel, receive, refund, ship, submit
from tests.shop.sim.market import Market, pay
from tests.support.marks import soak_except
from tests.support.servers.redis import RedisServer

pytestmark = pytest.mark.redis

PLACE = {
    "place",
    "place first order",
    "place interactively",
    "place from cart",
    "place with coupon and balance",
}
WITHOUT_STOCK = {"buy membership", "buy phone credit"}
AFTER_PLACING = {"pay", "cancel", "ship", "receive", "refund"}
# The flows that fail while a service is stopped. All other flows continue.
BLOCKED = {
    "order": PLACE | WITHOUT_STOCK | AFTER_PLACING,
    # Every new order reads its prices there.
    "inventory": PLACE | WITHOUT_STOCK | {"pay", "cancel", "refund"},
    "coupon": {"place with coupon and balance"},
    "balance": WITHOUT_STOCK | {"place with coupon and balance"},
    "payment": {"pay", "cancel", "refund"},
    # The order service remembers the buyers of earlier orders.
    "member": {"buy membership", "place first order"},
    "notification": set(),
    "checkout": set(),
    "dispatch": set(),
    "warehouse": set(),
    "supplier": {"buy phone credit"},
}


@pytest.fixture
def other_participants(redis_server: RedisServer) -> Iterator[list[Participant]]:
    with Redis.from_url(redis_server.fence_url) as redis:
        redis.flushdb()
        yield [checkout.participant(RedisFence(redis))]


async def stop(market: Market, service: str) -> None:
    """Stop a service's process, fail the calls of its actions, and let its instance lapse."""
    if service in market.processes:
        market.processes[service].crash()
    for verb in market.env._participants[service].actions:
        market.env.faults(f"{service}.{verb}").then_fail()
    registry = market.env._coordinator._process.coordinator.registry
    await registry.deregister(service, service)
    # The instances of an Environment never lapse by themselves.
    known = registry.participants()[service]
    instance = known.instances[service]
    overdue = instance.renewed_at - SETTINGS.heartbeat_timeout_ms * MILLISECOND
    known.put(replace(instance, renewed_at=overdue), registers=False)


async def start(market: Market, service: str) -> None:
    """Start a stopped service. All participants register with a new coordinator."""
    market.env.clear_faults()
    await market.env.restart()
    if service in market.processes:
        await market.start_process(service)


def new_purchase(market: Market, name: str, sku_id: int = 1002, **fields: Any) -> Purchase:
    fields = {"request_id": name, "buyer_user_id": 1, "money_paid_cents": 0} | fields
    request = order_pb2.SubmitOrderRequest(**fields)
    request.lines.add(sku_id=sku_id, quantity=1)
    return Purchase(market, random.Random(1), request)


async def place(purchase: Purchase) -> None:
    answer = await purchase.orders.SubmitOrder(purchase.request, timeout=10)
    purchase.answers.append(answer.order)


async def purchase_after(market: Market, *steps: Callable[[Purchase], Awaitable[None]]) -> Purchase:
    purchase = await market.buy()
    for step in steps:
        await step(purchase)
        await asyncio.sleep(1)
    return purchase


async def has_status_after(
    step: Callable[[Purchase], Awaitable[None]], purchase: Purchase, status: str
) -> bool:
    async def run(purchase: Purchase) -> None:
        await step(purchase)
        await asyncio.sleep(2)
        await purchase.read()

    if await attempt(run, purchase):
        return False
    return order_pb2.OrderStatus.Name(purchase.answers[-1].status) == f"ORDER_STATUS_{status}"


@pytest.mark.parametrize("service", soak_except(ENDPOINTS, "balance"))
async def test_shop_continues_flows_that_do_not_need_a_stopped_service(
    market: Market, service: str
) -> None:
    interactive = new_purchase(market, "interactive", form="SUBMIT_FORM_INTERACTIVE")
    with_coupon = new_purchase(market, "coupon", coupon_ids=[101], money_paid_cents=None)
    membership = new_purchase(market, "membership", 1007, money_paid_cents=None)
    credit = new_purchase(market, "credit", 1008, money_paid_cents=None, extra="13800138000")
    flows = {
        "buy membership": (place, membership, "RECEIVED"),
        "buy phone credit": (place, credit, "RECEIVED"),
        "place": (place, new_purchase(market, "plain"), "CREATED"),
        "place first order": (place, new_purchase(market, "first", buyer_user_id=2), "CREATED"),
        "place interactively": (place, interactive, "CREATED"),
        "place from cart": (place, new_purchase(market, "cart", from_cart=True), "CREATED"),
        "place with coupon and balance": (place, with_coupon, "PAID"),
        "receive": (receive, await purchase_after(market, pay, ship), "RECEIVED"),
        "ship": (ship, await purchase_after(market, pay), "SHIPPED"),
        "refund": (refund, await purchase_after(market, pay), "CLOSED"),
        "pay": (pay, await purchase_after(market), "PAID"),
        "cancel": (cancel, await purchase_after(market), "CANCELLED"),
    }
    await asyncio.sleep(1)

    await stop(market, service)
    results = await asyncio.gather(*(has_status_after(*flow) for flow in flows.values()))

    assert {name for name, ok in zip(flows, results, strict=True) if not ok} == BLOCKED[service]
    await start(market, service)
    placed = [purchase for step, purchase, _ in flows.values() if step is place]
    for purchase in placed:
        await submit(purchase)
    market.purchases += placed
    # Waits for all messages, and compares their effects with the orders.
    await market.settle()
