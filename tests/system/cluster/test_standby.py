"""A journal URL with several hosts, as in docs/how-to/high-availability.md."""

import asyncio
import contextlib

import pytest
import trypact

from tests.support.servers.process import start_coordinator
from tests.system.cluster.database import ReplicatedDatabase

pytestmark = pytest.mark.postgres


async def test_coordinator_follows_the_primary_to_another_host() -> None:
    with contextlib.closing(ReplicatedDatabase()) as database:
        process, address = await asyncio.to_thread(start_coordinator, database.url_of_all_hosts)
        async with trypact.Client(address) as client:
            await client.decision("before", cancel_if_unknown=True)
            await database.fail_over()
            await client.decision("after", cancel_if_unknown=True)
            assert (await client.get("before")).state == "cancelled"
        # A new process finds the primary, too.
        await asyncio.to_thread(process.stop)
        process, _ = await asyncio.to_thread(start_coordinator, database.url_of_all_hosts)
        await asyncio.to_thread(process.stop)
