"""The inventory participant as a process.

TRYPACT_SHOP_CHECK_STOCK_AFTER is the time in seconds after which the stock of an unpaid order is
compared with its order.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from sqlalchemy import Engine

from trypact_shop.participants.inventory import actions, queries, tables
from trypact_shop.participants.inventory.jobs import CHECK_STOCK_AFTER_S, check_stock, release_by
from trypact_shop.runtime.calls.rpc import channel_to
from trypact_shop.runtime.persistence.storage import SqlStorage
from trypact_shop.runtime.process.endpoints import CHECK_STOCK_AFTER_VARIABLE, seconds_of
from trypact_shop.runtime.process.service import Service, Servicers


@asynccontextmanager
async def services(engine: Engine, coordinator: str) -> AsyncIterator[Servicers]:
    """Serve the queries, and check the stock periodically."""
    check_after_s = seconds_of(CHECK_STOCK_AFTER_VARIABLE, CHECK_STOCK_AFTER_S)
    async with channel_to("order", caller=actions.NAME) as orders:
        checking = asyncio.create_task(check_stock(engine, release_by(orders), check_after_s))
        yield [queries.InventoryService(engine)]
        checking.cancel()


def service() -> Service:
    """Return the process."""
    return Service(actions.NAME, SqlStorage(tables.metadata), actions.participant, services)
