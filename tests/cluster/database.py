"""A PostgreSQL primary with a synchronous standby, which replaces it in a failover."""

import asyncio

from tests.servers.postgres import PostgresServer


class ReplicatedDatabase:
    """The primary and its standby. Coordinators reach the primary through their proxies."""

    def __init__(self) -> None:
        self.primary = PostgresServer()
        self._database = self.primary.create_database().rpartition("/")[2]
        self._standby = self._add_standby()

    @property
    def url(self) -> str:
        """The URL of the journal on the current primary."""
        return self.primary.url(self._database)

    @property
    def url_of_all_hosts(self) -> str:
        """The URL with both servers. libpq connects to the one that accepts writes."""
        hosts = f"127.0.0.1:{self.primary.port},127.0.0.1:{self._standby.port}"
        return f"postgresql://postgres@{hosts}/{self._database}?target_session_attrs=read-write"

    async def fail_over(self) -> None:
        """Kill the primary, and replace it with the standby."""
        await asyncio.to_thread(self._fail_over)

    async def promote_standby(self) -> None:
        """Replace the primary with the standby, but do not stop the old primary."""
        self.primary, self._standby = self._standby, self.primary
        await asyncio.to_thread(self.primary.promote)

    async def add_standby(self) -> None:
        """Replace the failed server with a new standby."""
        await asyncio.to_thread(self._standby.remove)
        self._standby = await asyncio.to_thread(self._add_standby)

    async def restart(self) -> None:
        """Kill the primary, and start it again on its data."""
        await asyncio.to_thread(self.primary.kill)
        await asyncio.to_thread(self.primary.start)

    def _fail_over(self) -> None:
        self.primary.kill()
        self.primary, self._standby = self._standby, self.primary
        self.primary.promote()

    def close(self) -> None:
        """Stop both servers and delete their data."""
        self.primary.remove()
        self._standby.remove()

    def _add_standby(self) -> PostgresServer:
        standby = PostgresServer(primary=self.primary)
        self.primary.replicate_synchronously()
        return standby
