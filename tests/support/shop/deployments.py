"""Creates the shop's databases and restarts its services."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from trypact_shop.demo.cluster import ShopCluster

from tests.support.servers.mysql import Server
from tests.support.servers.postgres import PostgresServer


def create_database(request: pytest.FixtureRequest, server: str) -> str:
    """Create an empty database on PostgreSQL, MariaDB or MySQL, and return its URL."""
    if server == "postgresql":
        postgres: PostgresServer = request.getfixturevalue("postgres_server")
        return postgres.create_database()
    mysql: Server = request.getfixturevalue(f"{server}_server")
    return mysql.create_database().replace("mysql://", f"{server}://")


_ON_SERVERS = [pytest.mark.postgres, pytest.mark.mariadb]
CLUSTERS = ("sqlite", pytest.param("servers", marks=[*_ON_SERVERS, pytest.mark.redis]), "mysql")
# Runs a test with each service on each database.
on_all_databases = pytest.mark.parametrize(
    "cluster",
    [*CLUSTERS, pytest.param("swapped", marks=_ON_SERVERS)],
    indirect=True,
)


@contextmanager
def restarted(cluster: ShopCluster, name: str, settings: dict[str, str]) -> Iterator[None]:
    """Run a participant with other settings."""
    child = cluster.participants[name]
    child.stop()
    child.start(cluster.environment() | settings)
    try:
        yield
    finally:
        child.stop()
        child.start(cluster.environment())
