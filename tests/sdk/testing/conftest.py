"""A warehouse participant on SQLite."""

from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
from trypact.fence import sqlite_engine
from trypact.testing import Environment

from tests.sdk.testing.warehouse import Warehouse


@pytest.fixture
def warehouse(tmp_path: Path) -> Iterator[Warehouse]:
    engine = sqlite_engine(tmp_path / "warehouse.db")
    yield Warehouse(engine)
    engine.dispose()


@pytest.fixture
async def env(warehouse: Warehouse) -> AsyncIterator[Environment]:
    async with Environment([warehouse.participant]) as env:
        yield env


@pytest.fixture
def postgres_address(postgres_url: str) -> str:
    """The empty database that `open_store` requests."""
    return postgres_url


@pytest.fixture
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Any]:
    # Imported here, because most tests of this folder need none of its drivers.
    from tests.sdk.fence.stock import open_store

    store = open_store(request.param, request, tmp_path)
    yield store
    store.close()
