"""The warning that a failover can lose decisions, for a role without any privilege."""

import asyncio
from contextlib import ExitStack

import pytest

from tests.support.cli import run
from tests.support.console import overview_of
from tests.support.servers.postgres import PostgresServer
from tests.support.servers.process import start_coordinator
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.postgres

WARNING = "can lose decisions"


@pytest.mark.soak
async def test_log_command_and_console_warn_until_a_standby_is_synchronous() -> None:
    with ExitStack() as stack:
        # The coordinator overrides the server's `synchronous_commit`.
        primary = PostgresServer({"synchronous_commit": "local", "wal_level": "logical"})
        stack.callback(primary.remove)
        primary.execute("CREATE ROLE plain LOGIN; GRANT ALL ON SCHEMA public TO plain")
        primary.execute("SELECT pg_create_logical_replication_slot('changes', 'pgoutput')")
        primary.execute("SELECT pg_create_physical_replication_slot('stopped')")
        stack.callback(PostgresServer({"cluster_name": "db2"}, primary).remove)
        async with asyncio.timeout(SECONDS_MAX):
            connected = "SELECT 1 FROM pg_stat_replication WHERE application_name = 'db2'"
            while not await asyncio.to_thread(primary.execute, connected):
                pass
        journal = primary.url("postgres", "plain")
        process, address = await asyncio.to_thread(start_coordinator, journal)
        stack.callback(process.kill)

        assert WARNING in process.output
        cause = "because no standby of the journal is synchronous (db2, stopped)"
        assert cause in (await run("cluster", server=address)).err
        assert cause in await overview_of(address)

        await asyncio.to_thread(primary.replicate_synchronously)
        async with asyncio.timeout(SECONDS_MAX):
            while WARNING in (await run("cluster", server=address)).err:
                pass
        assert WARNING not in await overview_of(address)
        assert process.output.count(WARNING) == 1
