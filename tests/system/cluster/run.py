"""Runs orders on several coordinators under faults, and checks all effects at the end."""

import contextlib
import random
from asyncio import to_thread
from collections.abc import AsyncIterator, Callable, Mapping
from pathlib import Path
from typing import Any

from tests.system.cluster.coordinators import coordinators_of
from tests.system.cluster.database import Database, ReplicatedDatabase, wait_for_no_rows
from tests.system.cluster.faults import Faults
from tests.system.cluster.load import Load
from tests.system.cluster.orders import Orders

COORDINATORS = 3
BUYERS = 8
_CLOSED_SECONDS_MAX = 60.0
_OPEN = "SELECT xid FROM transactions WHERE due_at IS NOT NULL"
_LOSS = "SELECT loss FROM term WHERE lost_epoch > 0"


@contextlib.asynccontextmanager
async def running_orders(
    folder: Path,
    rng: random.Random,
    environment: Mapping[str, str] = frozendict(),
    kind: Callable[[Path, str, int], Load] = Orders,
    new_database: Callable[[], Database] = ReplicatedDatabase,
) -> AsyncIterator[Faults[Any]]:
    """Run orders during the block, and check them at its end.

    Args:
        folder: for the databases of the participants.
        rng: selects the coordinators with faults.
        environment: variables of the coordinators.
        kind: the kind of orders.
        new_database: returns the database of the journal, which is closed at the end.
    """
    async with contextlib.AsyncExitStack() as stack:
        database = stack.enter_context(contextlib.closing(new_database()))
        coordinators = await stack.enter_async_context(
            coordinators_of(database, COORDINATORS, environment)
        )
        for coordinator in coordinators:
            await coordinator.start()
        addresses = ",".join(coordinator.address for coordinator in coordinators)
        orders = kind(folder, addresses, BUYERS)
        await stack.enter_async_context(orders.running())
        async with orders.sending():
            yield Faults(coordinators, database, orders, rng)
        await to_thread(wait_until_closed, database.url)
        await orders.check()
        await to_thread(wait_for_no_rows, database.url, _LOSS, 0)


def wait_until_closed(journal: str) -> None:
    """Wait until no transaction is open."""
    wait_for_no_rows(journal, _OPEN, _CLOSED_SECONDS_MAX)
