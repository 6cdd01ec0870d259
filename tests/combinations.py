"""The rule that selects which cases of a parametrised test run for each commit.

Many tests are repeated for each server and driver, and all these cases would take hours. So:

* A test runs on each database with one driver. The SQL servers (PostgreSQL, MySQL and MariaDB)
  count as one database.
* A test that is too slow for `make test` even on SQLite runs either there or on an SQL server.
* Tests with the marker `shares_processes` run on PostgreSQL, so that their processes start once.
* A test with the marker `one_case` runs one case on each database, whatever its other parameters.
  The marker leaves the cases of `make test` alone.

A hash of the cases' ids selects among them. The server, the driver or the language therefore differ
between tests, but each run selects the same cases, and a commit fails only for its own change. The
other cases form the tier `combinations`, which `make soak` runs.
"""

import hashlib
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass

# The values of parameters that select a server, and the driver or deployment with which it is used.
DRIVERS = {
    "sqlite": {
        *("sqlite", "aiosqlite", "async sqlite", "sqlite+aiosqlite", "django sqlite"),
        "sqlite with a begin hook",
        "sqlite with a default engine",
        "sqlite with an ordinary engine",
    },
    "postgres": {
        *("postgres", "postgresql", "postgresql+asyncpg", "postgresql+psycopg"),
        *("asyncpg", "psycopg", "psycopg pool", "psycopg, async", "django postgresql"),
    },
    "mariadb": {"mariadb", "mariadb+asyncmy", "django mariadb", "galera"},
    "mysql": {"mysql", "mysql+asyncmy", "django mysql"},
    "redis": {"redis", "redis sentinel", "redis cluster"},
    "mongodb": {"mongodb", "mongodb, async", "mongodb, sharded"},
}
# These clusters take too long to start, so they are never selected.
LARGE_CLUSTERS = {"galera", "mongodb, sharded"}
# The shop with its services on PostgreSQL, MariaDB and Redis. It is always selected, because it
# covers all three, and because its tests can then share one running shop.
SHOP_ON_SERVERS = "servers"

_DATABASE_OF_DRIVER = {
    **{driver: server for server, drivers in DRIVERS.items() for driver in drivers},
    **dict.fromkeys(DRIVERS["postgres"] | DRIVERS["mysql"] | DRIVERS["mariadb"], "sql"),
    **dict.fromkeys((SHOP_ON_SERVERS, "swapped"), "sql"),
}


@dataclass(frozen=True)
class Case:
    """A test with one value for each of its parameters."""

    id: str
    """pytest's node id, such as `tests/test_stock.py::test_try[asyncpg-in a batch]`."""
    values: tuple[str, ...]
    is_slow: bool
    """Whether the case is too slow for `make test`, apart from the servers that it needs."""
    shares_processes: bool = False
    needs_one_case: bool = False


def not_selected(cases: Iterable[Case]) -> set[str]:
    """Return the ids of the cases that the rule leaves to the tier `combinations`."""
    repetitions: dict[str, list[Case]] = defaultdict(list)
    ids = set()
    for case in cases:
        ids.add(case.id)
        if LARGE_CLUSTERS.isdisjoint(case.values):
            repetitions[_id_of_repetitions(case)].append(case)
    return ids - {max(group, key=_rank).id for group in repetitions.values()}


def _id_of_repetitions(case: Case) -> str:
    """Replace each driver in the id by its database, so that repetitions get the same id."""
    test, _, parameters = case.id.partition("[")
    databases = set()
    for value in sorted(case.values, key=len, reverse=True):
        if database := _DATABASE_OF_DRIVER.get(value):
            if case.is_slow and database == "sqlite":
                database = "sql"
            databases.add(database)
            # Capitals keep a shorter driver from matching the replacement.
            parameters = parameters.replace(value, database.upper())
    return f"{test}{sorted(databases)}" if case.needs_one_case else f"{test}[{parameters}"


def _rank(case: Case) -> tuple[bool, bytes]:
    preferred = "postgres" if case.shares_processes else SHOP_ON_SERVERS
    return preferred in case.values, hashlib.sha256(case.id.encode()).digest()
