"""Two requests that create the same row at the same time."""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from sqlalchemy import Engine, event
from trypact_shop.contracts.business import Business
from trypact_shop.participants.balance.queries import BalanceService
from trypact_shop.participants.inventory.queries import InventoryService
from trypact_shop.participants.order.storage import businesses, queries
from trypact_shop.runtime.persistence.database import in_thread
from trypact_shop.v1 import balance_pb2, inventory_pb2

from tests.support.shop import harnesses
from tests.support.shop.harnesses import Fixture
from tests.support.shop.participant_harness import ParticipantHarness

HarnessOf = Callable[[Fixture], ParticipantHarness]

# SQLite runs one writing transaction at a time.
pytestmark = [
    pytest.mark.long,
    pytest.mark.parametrize("harness_of", ["postgresql", "mariadb", "mysql"], indirect=True),
]


async def overlap(engine: Engine, *requests: Awaitable[Any]) -> list[str]:
    """Run requests so that all reach their first INSERT before one runs it; return their errors."""
    barrier, arrived = threading.Barrier(len(requests), timeout=60), set()

    def wait(connection: object, cursor: object, statement: str, *_: object) -> None:
        if statement.startswith("INSERT") and connection not in arrived:
            arrived.add(connection)
            barrier.wait()

    event.listen(engine, "before_cursor_execute", wait)
    results = await asyncio.gather(*requests, return_exceptions=True)
    event.remove(engine, "before_cursor_execute", wait)
    return [repr(result) for result in results if isinstance(result, BaseException)]


async def test_balance_adds_both_first_deposits(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.BALANCE)
    service = BalanceService(harness.engine)
    requests = (balance_pb2.DepositRequest(user_id=900, money_cents=cents) for cents in (5, 7))
    assert not await overlap(harness.engine, *(service.Deposit(r, None) for r in requests))
    (row,) = (row for row in harness.rows()["account"] if row["user_id"] == 900)
    assert row["money_available_cents"] == 12


async def test_balance_adds_one_of_two_deposits_with_the_same_id(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.BALANCE)
    request = balance_pb2.DepositRequest(user_id=900, money_cents=5, request_id="same")
    calls = (BalanceService(harness.engine).Deposit(request, None) for _ in range(2))
    assert not await overlap(harness.engine, *calls)
    (row,) = (row for row in harness.rows()["account"] if row["user_id"] == 900)
    assert row["money_available_cents"] == 5


async def test_inventory_saves_a_new_shop_twice(harness_of: HarnessOf) -> None:
    engine = harness_of(harnesses.INVENTORY).engine
    request = inventory_pb2.SaveShopRequest(shop={"shop_id": 900, "shop_name": "Cups"})
    calls = (InventoryService(engine).SaveShop(request, None) for _ in range(2))
    assert not await overlap(engine, *calls)


async def test_inventory_assigns_a_new_sku_to_one_of_two_shops(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.INVENTORY)

    def add_stock(shop_id: int) -> Awaitable[Any]:
        goods = inventory_pb2.Goods(sku_id=900, shop_id=shop_id, goods_name="cup")
        request = inventory_pb2.AddStockRequest(goods=goods, warehouse_id=1, quantity=3)
        return InventoryService(harness.engine).AddStock(request, None)

    (error,) = await overlap(harness.engine, add_stock(1), add_stock(2))
    assert "a sku cannot move to another shop" in error
    assert [row["total"] for row in harness.rows()["stock"] if row["sku_id"] == 900] == [3]


async def test_order_service_blocks_a_buyer_twice(harness_of: HarnessOf) -> None:
    engine = harness_of(harnesses.ORDER).engine
    calls = (in_thread(engine, queries.block_buyer, 900, "fraud") for _ in range(2))
    assert not await overlap(engine, *calls)


async def test_order_service_registers_a_new_type_twice(harness_of: HarnessOf) -> None:
    engine = harness_of(harnesses.ORDER).engine
    business = Business(type=900, name="Credit", deliver="supplier.recharge")
    calls = (in_thread(engine, businesses.register, business) for _ in range(2))
    assert not await overlap(engine, *calls)
