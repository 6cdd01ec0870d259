"""The databases that contain the journal of several coordinators."""

import asyncio
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from urllib.parse import urlsplit

from tests.support.servers.galera import GaleraCluster
from tests.support.servers.mysql import BaseServer, MariaDbServer, MySqlServer, Server
from tests.support.servers.oceanbase import OceanBaseServer
from tests.support.servers.postgres import PostgresServer
from tests.support.servers.sql import connect, run

_POLL_SECONDS = 0.02
# A killed server keeps its commits, although it does not wait for the disk.
_KEEPS_COMMITS = {"innodb-flush-log-at-trx-commit": "2"}


class Database(ABC):
    """The servers of one journal. Coordinators reach them through their proxies."""

    @property
    @abstractmethod
    def url(self) -> str:
        """The URL of the journal on one server that accepts writes."""

    @property
    def ports(self) -> Sequence[int]:
        """The ports of the servers that the URL of a coordinator names."""
        return [urlsplit(self.url).port or 0]

    def url_with(self, ports: Sequence[int]) -> str:
        """Return the URL of the journal with other ports."""
        hosts = ",".join(f"127.0.0.1:{port}" for port in ports)
        return self.url.replace(f"127.0.0.1:{urlsplit(self.url).port}", hosts)

    @abstractmethod
    def restart(self) -> None:
        """Kill the servers that accept writes, and start them again on their data."""

    @abstractmethod
    def frozen(self) -> AbstractContextManager[None]:
        """Stop the processes of these servers for the time of the block."""

    @abstractmethod
    def close(self) -> None:
        """Stop all servers and delete their data."""


class ReplicatedDatabase(Database):
    """A PostgreSQL primary with a synchronous standby, which replaces it in a failover."""

    def __init__(self) -> None:
        self.primary = PostgresServer()
        self._database = self.primary.create_database().rpartition("/")[2]
        self._standby = self._add_standby()

    @property
    def url(self) -> str:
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

    def restart(self) -> None:
        self.primary.kill()
        self.primary.start()

    def frozen(self) -> AbstractContextManager[None]:
        return self.primary.frozen()

    def _fail_over(self) -> None:
        self.primary.kill()
        self.primary, self._standby = self._standby, self.primary
        self.primary.promote()

    def close(self) -> None:
        self.primary.remove()
        self._standby.remove()

    def _add_standby(self) -> PostgresServer:
        standby = PostgresServer(primary=self.primary)
        self.primary.replicate_synchronously()
        return standby


class SingleServer(Database):
    """One server of MySQL's protocol."""

    def __init__(self, server: BaseServer) -> None:
        self.server = server
        self._url = self.server.create_database()

    @property
    def url(self) -> str:
        return self._url

    def restart(self) -> None:
        self.server.kill()
        self.server.start()

    def frozen(self) -> AbstractContextManager[None]:
        return self.server.frozen()

    def close(self) -> None:
        self.server.remove()


class MysqlDatabase(SingleServer):
    """One server of MySQL or MariaDB, with the default limit of connections."""

    def __init__(self, kind: type[Server]) -> None:
        super().__init__(kind({**_KEEPS_COMMITS, "max-connections": "151"}))


class GaleraDatabase(Database):
    """Three nodes with Galera's default timeouts."""

    def __init__(self) -> None:
        self.cluster = GaleraCluster(3, settings=_KEEPS_COMMITS)
        self._urls = dict(zip(self.cluster.nodes, self.cluster.create_database(), strict=True))

    @property
    def url(self) -> str:
        return self._urls[self.cluster.members[0]]

    @property
    def ports(self) -> Sequence[int]:
        return [node.port for node in self.cluster.nodes]

    def restart(self) -> None:
        self.cluster.kill_all()
        self.cluster.bootstrap()

    @contextmanager
    def frozen(self) -> Iterator[None]:
        with ExitStack() as stack:
            for node in self.cluster.nodes:
                stack.enter_context(node.frozen())
            yield

    def close(self) -> None:
        if error := sys.exception():
            for node in self.cluster.nodes:
                error.add_note(f"Galera node at port {node.port}:\n{node.output[-8_000:]}")
        self.cluster.remove()


DATABASES: dict[str, Callable[[], Database]] = {
    "postgres": ReplicatedDatabase,
    "galera": GaleraDatabase,
    "mariadb": partial(MysqlDatabase, MariaDbServer),
    "mysql": partial(MysqlDatabase, MySqlServer),
    "oceanbase": lambda: SingleServer(OceanBaseServer()),
}


def wait_for_no_rows(journal: str, query: str, seconds_max: float) -> float:
    """Poll a query until it returns no rows; return the seconds. Raises AssertionError."""
    started, rest = time.monotonic(), threading.Event()
    with connect(journal) as connection:
        while True:
            rows, waited = run(connection, query), time.monotonic() - started
            if not rows:
                return waited
            assert waited < seconds_max, f"after {waited:.0f} s, {query} returns {rows[:20]}"
            rest.wait(_POLL_SECONDS)
