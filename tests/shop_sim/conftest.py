"""Fixtures of the tests that run the whole shop on virtual time."""

import asyncio
import random
from collections.abc import AsyncIterator, Iterator, Mapping
from typing import Any

import pytest
from trypact import Participant
from trypact.testing import Environment, assert_atomic
from trypact_shop.runtime.endpoints import (
    ANSWER_WITHIN_VARIABLE,
    CHECK_STOCK_AFTER_VARIABLE,
    PAY_WITHIN_VARIABLE,
    QUERY_INTERVAL_VARIABLE,
    RECEIVED_AFTER_VARIABLE,
    RETURN_WITHIN_VARIABLE,
)
from trypact_shop.v1 import order_pb2

from tests.shop_sim import checks
from tests.shop_sim.actions import Purchase, submit
from tests.shop_sim.databases import Database, participants_of
from tests.shop_sim.process import ServiceLoop
from tests.shop_sim.shop import Shop, virtual_system
from tests.shop_sim.simulation import Simulator, simulator

PAY_WITHIN_S = 30
RECEIVED_AFTER_S = 30
RETURN_WITHIN_S = 30
# Longer, so that an order is due for its settlement while a return is open.
ANSWER_WITHIN_S = 60
QUERY_INTERVAL_S = 10
CHECK_STOCK_AFTER_S = 3


def pytest_asyncio_loop_factories(config: Any, item: Any) -> Mapping[str, Any]:
    """Run the async tests of this folder on virtual time."""
    return {"virtual": lambda: ServiceLoop(seed=1)}


@pytest.fixture(scope="session")
def simulated() -> Iterator[Simulator]:
    """The simulator, with its databases."""
    with simulator() as opened:
        yield opened


class Market(Shop):
    """A shop whose orders are all checked at the end of the test."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.purchases: list[Purchase] = []

    async def buy(self, buyer: int = 1, sku_id: int = 1002, **fields: Any) -> Purchase:
        """Place an order of two pieces, by default for 39.00, which is not paid yet."""
        number = f"r{len(self.purchases)}"
        request = order_pb2.SubmitOrderRequest(
            **{"request_id": number, "buyer_user_id": buyer, "money_paid_cents": 0} | fields
        )
        request.lines.add(sku_id=sku_id, quantity=2)
        purchase = Purchase(self, random.Random(1), request)
        self.purchases.append(purchase)
        await submit(purchase)
        return purchase

    async def settle(self) -> list[str]:
        """Wait until all is done, check the books, and return the status of each order."""
        await checks.wait_settled(self, quiet_s=2 * QUERY_INTERVAL_S)
        await assert_atomic(self.env)
        await checks.check_shop(self, self.purchases)
        return [
            order_pb2.OrderStatus.Name(one.answers[-1].status).removeprefix("ORDER_STATUS_")
            for one in self.purchases
        ]


@pytest.fixture
def databases(simulated: Simulator) -> Mapping[str, Database]:
    """The databases of `market`."""
    return simulated.databases


@pytest.fixture
def other_participants() -> list[Participant]:
    """The participants of `market` without an SQL database."""
    return []


@pytest.fixture
async def market(
    databases: Mapping[str, Database], other_participants: list[Participant]
) -> AsyncIterator[Market]:
    """A new shop without random faults. Orders must be paid within 30 s."""
    settings = {
        PAY_WITHIN_VARIABLE: str(PAY_WITHIN_S),
        RECEIVED_AFTER_VARIABLE: str(RECEIVED_AFTER_S),
        RETURN_WITHIN_VARIABLE: str(RETURN_WITHIN_S),
        ANSWER_WITHIN_VARIABLE: str(ANSWER_WITHIN_S),
        CHECK_STOCK_AFTER_VARIABLE: str(CHECK_STOCK_AFTER_S),
        QUERY_INTERVAL_VARIABLE: str(QUERY_INTERVAL_S),
    }
    loop: Any = asyncio.get_running_loop()
    with virtual_system(loop):
        async with Environment([*participants_of(databases), *other_participants]) as env:
            opened = Market(databases, env, settings, 60)
            await opened.start()
            yield opened
            await opened.sandbox.gateway.callbacks.close()
