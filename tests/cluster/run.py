"""Runs orders on several coordinators under faults, and checks all effects at the end."""

import contextlib
import random
import threading
import time
from asyncio import to_thread
from collections.abc import AsyncIterator, Callable, Mapping
from pathlib import Path
from types import MappingProxyType

import psycopg

from tests.cluster.coordinators import coordinators_of
from tests.cluster.database import ReplicatedDatabase
from tests.cluster.faults import Faults
from tests.cluster.load import Load
from tests.cluster.orders import Orders

COORDINATORS = 3
BUYERS = 8
_CLOSED_SECONDS_MAX = 60.0
_POLL_SECONDS = 0.05
_COUNT_OPEN = "SELECT count(*) FROM transactions WHERE due_at IS NOT NULL"


@contextlib.asynccontextmanager
async def running_orders(
    folder: Path,
    rng: random.Random,
    environment: Mapping[str, str] = MappingProxyType({}),
    kind: Callable[[Path, str, int], Load] = Orders,
) -> AsyncIterator[Faults]:
    """Run orders during the block, and check them at its end.

    Args:
        folder: for the databases of the participants.
        rng: selects the coordinators with faults.
        environment: variables of the coordinators.
        kind: the kind of orders.
    """
    async with contextlib.AsyncExitStack() as stack:
        database = stack.enter_context(contextlib.closing(ReplicatedDatabase()))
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


def wait_until_closed(journal: str) -> None:
    """Wait until no transaction is open."""
    rest, deadline = threading.Event(), time.monotonic() + _CLOSED_SECONDS_MAX
    with psycopg.connect(journal, autocommit=True) as connection:
        while (open_count := connection.execute(_COUNT_OPEN).fetchone()) != (0,):
            assert time.monotonic() < deadline, f"{open_count} transactions are still open"
            rest.wait(_POLL_SECONDS)
