"""Fixtures of the tests that run the whole shop on virtual time."""

import asyncio
from collections.abc import AsyncIterator, Iterator, Mapping
from typing import Any

import pytest
from trypact import Participant
from trypact_shop.runtime.process.endpoints import (
    ANSWER_WITHIN_VARIABLE,
    CHECK_STOCK_AFTER_VARIABLE,
    PAY_WITHIN_VARIABLE,
    QUERY_INTERVAL_VARIABLE,
    RECEIVED_AFTER_VARIABLE,
    RETURN_WITHIN_VARIABLE,
)

from tests.shop.sim.databases import Database, participants_of
from tests.shop.sim.market import (
    CHECK_STOCK_AFTER_S,
    PAY_WITHIN_S,
    QUERY_INTERVAL_S,
    RECEIVED_AFTER_S,
    RETURN_WITHIN_S,
    Market,
)
from tests.shop.sim.process import ServiceLoop
from tests.shop.sim.shop import virtual_system
from tests.shop.sim.simulation import Simulator, simulator
from tests.support.virtual_loop import StandaloneEnvironment

# Longer, so that an order is due for its settlement while a return is open.
ANSWER_WITHIN_S = 60


def pytest_asyncio_loop_factories(config: Any, item: Any) -> Mapping[str, Any]:
    """Run the async tests of this folder on virtual time."""
    return {"virtual": lambda: ServiceLoop(seed=1)}


@pytest.fixture(scope="session")
def simulated() -> Iterator[Simulator]:
    """The simulator, with its databases."""
    with simulator() as opened:
        yield opened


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
        async with StandaloneEnvironment([*participants_of(databases), *other_participants]) as env:
            opened = Market(databases, env, settings, 60)
            await opened.start()
            yield opened
            await opened.sandbox.gateway.callbacks.close()
