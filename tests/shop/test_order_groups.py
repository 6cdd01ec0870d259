"""Concurrent orders that share a query or a request."""

import asyncio
from collections.abc import Callable
from datetime import date
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
from sqlalchemy import Engine
from sqlalchemy.exc import SQLAlchemyError
from trypact_shop.contracts.errors import Conflict, NotFound
from trypact_shop.contracts.inventory import Line
from trypact_shop.contracts.order import Item
from trypact_shop.credentials.keys import load_keys
from trypact_shop.demo.clients import with_any_key
from trypact_shop.participants.inventory.queries import InventoryService
from trypact_shop.participants.inventory.tables import metadata as inventory_tables
from trypact_shop.participants.order.api.price_lookup import Offer, Prices
from trypact_shop.participants.order.api.submit import (
    OrderRequest,
    PricedOrder,
    Submission,
    find,
    record_many,
)
from trypact_shop.participants.order.storage.order_numbers import OrderNumbers
from trypact_shop.runtime.calls.interceptor import intercepted
from trypact_shop.runtime.persistence.database import open_database
from trypact_shop.v1 import inventory_pb2, inventory_pb2_grpc

from tests.support.shop import harnesses
from tests.support.shop.harnesses import Fixture
from tests.support.shop.keys import credentials
from tests.support.shop.participant_harness import ParticipantHarness

pytestmark = pytest.mark.long

DAY = date(2026, 12, 18)
PRICED = PricedOrder([Item(11, 1, "tea", 1, 900, 800)], [])


@pytest.fixture
def engine(harness_of: Callable[[Fixture], ParticipantHarness]) -> Engine:
    """The order service's database."""
    return harness_of(harnesses.ORDER).engine


def order_request(request_id: str, quantity: int = 1) -> OrderRequest:
    return OrderRequest(request_id, 1, [Line(1, quantity)], [], None, False)


def test_equal_request_ids_in_one_group_get_one_order(engine: Engine) -> None:
    numbers = OrderNumbers(engine)
    orders = [(order_request(request_id), PRICED) for request_id in ("b", "a", "b")]

    first, other, again = record_many(engine, numbers, DAY, orders)

    assert isinstance(first, Submission)
    assert isinstance(other, Submission)
    assert first == again
    assert first.order_id != other.order_id
    assert record_many(engine, numbers, DAY, orders) == [first, other, again]
    with engine.connect() as connection:
        requests = [order_request("new"), order_request("a")]
        assert [find(connection, each) for each in requests] == [None, other]


def test_equal_request_id_with_other_content_is_a_conflict(engine: Engine) -> None:
    numbers = OrderNumbers(engine)
    orders = [(order_request("a", quantity), PRICED) for quantity in (1, 2)]

    recorded, conflict = record_many(engine, numbers, DAY, orders)

    assert isinstance(recorded, Submission)
    assert isinstance(conflict, Conflict)
    assert str(recorded.order_id) in str(conflict)


async def test_unknown_goods_fail_only_their_own_order(tmp_path: Path) -> None:
    engine = open_database(f"sqlite:///{tmp_path / 'inventory.db'}", inventory_tables)
    service: Any = InventoryService(engine)
    server = grpc.aio.server()
    port = server.add_insecure_port("127.0.0.1:0")
    intercepted([service], load_keys("inventory", credentials()), SQLAlchemyError)(server)
    await server.start()
    tea = inventory_pb2.Goods(
        sku_id=1, shop_id=11, goods_name="tea", list_price_cents=9, price_cents=8
    )
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as connection:
        channel = with_any_key(connection, credentials())
        stub: Any = inventory_pb2_grpc.InventoryServiceStub(channel)
        await stub.AddStock(inventory_pb2.AddStockRequest(goods=tea, warehouse_id=1, quantity=1))
        prices = Prices(channel, channel, channel)
        found, unknown = await asyncio.gather(
            prices.offer([Line(1, 3)]),
            prices.offer([Line(1, 1), Line(2, 1)]),
            return_exceptions=True,
        )
    await server.stop(None)
    engine.dispose()

    assert found == Offer([Item(11, 1, "tea", 3, 9, 8)])
    assert isinstance(unknown, NotFound)
