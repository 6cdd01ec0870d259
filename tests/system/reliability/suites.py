"""Runs the test suites that inject faults, and returns their figures as tables."""

import asyncio
import itertools
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

import msgspec
from trypact_coordinator.runtime.transactions.failpoints import Failpoint

from tests.coordinator.model.configurations import (
    configurations,
    joined_calls_models,
    ownership_models,
)
from tests.coordinator.model.explorer import explore
from tests.coordinator.model.protocol import Model
from tests.coordinator.sim.cluster import ClusterSimulation
from tests.coordinator.sim.lost_commits import LostCommits
from tests.coordinator.sim.simulation import Simulation, run_seed
from tests.shop.sim.runner import run_seeds
from tests.support.repository import ROOT
from tests.system.cluster.load import Load
from tests.system.cluster.orders import Orders
from tests.system.cluster.shop import ShopOrders
from tests.system.cluster.soak import soak

_DATABASES = {
    "postgres": "PostgreSQL has a synchronous standby",
    "galera": "Each coordinator prefers its own one of three MariaDB nodes, which evict a silent "
    "node after 5 s. A fault of the database affects all nodes at once",
}


class Table(msgspec.Struct, frozen=True):
    """The figures of one suite."""

    title: str
    description: str
    header: list[str]
    rows: list[list[str]]


class Extent(NamedTuple):
    """How much each suite runs."""

    branches: int = 4
    seeds: int = 2_000
    soak_seconds: float = 600.0
    shop_simulation_seconds: float = 3_600.0
    # The tests that kill processes, and those that inject bugs.
    crash_tests: str = "tests/system/crash"
    mutant_tests: tuple[str, ...] = (
        "tests/coordinator/model",
        "tests/coordinator/sim",
        "tests/shop/sim",
    )


def model(extent: Extent) -> Table:
    """All reachable states of the protocol and of several coordinators."""
    models = {name: Model(config) for name, config in configurations(extent.branches).items()}
    rows = []
    for name, one in (models | joined_calls_models() | ownership_models(extent.branches)).items():
        explored = explore(one, log=lambda line: None)
        rows.append([name, f"{explored.states:,}", f"{explored.transitions:,}"])
    return Table(
        "Model checking",
        "The invariants hold in every reachable state. The core itself is explored, with crashes, "
        "lost, late and repeated messages. The models of coordinators add takeovers at any moment "
        "and a failover of the database.",
        ["model", "states", "transitions"],
        rows,
    )


def simulation(extent: Extent) -> Table:
    """Coordinators with random faults on virtual time."""
    kinds = {
        "one coordinator": Simulation,
        "three coordinators": ClusterSimulation,
        "three coordinators, and a failover that loses commits": LostCommits,
    }
    return Table(
        "Simulation",
        "The coordinator runs on virtual time. Processes crash and pause, networks lose, delay and "
        "repeat messages, the journal fails, and clocks jump. All transactions must close "
        "afterwards. `make sim SEED=17` repeats one run. After a failover that loses commits, "
        "each transaction must be atomic, or stuck until an operator [reconciles]"
        "(how-to/back-up-and-restore.md#lost-history) it.",
        ["coordinators", "runs", "transactions", "virtual hours", "violations"],
        [[name, *_simulate(kind, extent.seeds)] for name, kind in kinds.items()],
    )


def _simulate(kind: type[Simulation], seeds: int) -> Iterator[str]:
    """Return the figures of a row. Raises OracleFailed at the first violation."""
    jobs = virtual_us = 0
    for seed in range(1, seeds + 1):
        run = run_seed(seed, kind)
        jobs += len(run.jobs)
        virtual_us += run.loop.now_us
    yield from (f"{seeds:,}", f"{jobs:,}", f"{virtual_us / 3.6e9:.1f}", "0")


def shop_simulation(extent: Extent) -> Table:
    """The sample application with random races and faults on virtual time."""
    totals = run_seeds(itertools.count(1), extent.shop_simulation_seconds)
    assert not totals.failed_seeds, str(totals)
    events = totals.events
    figures = {
        "runs": totals.runs,
        "orders": events["orders"],
        "crashes": sum(count for event, count in events.items() if event.endswith(" crashed")),
        "calls with a fault": events["calls with an injected fault"],
        "sums checked": events["invariants checked"],
        "violations": len(totals.failed_seeds),
    }
    return Table(
        "Simulation of the sample application",
        "Buyers, sellers and timers change the same orders concurrently, on virtual time. "
        "Processes crash, and calls and payment callbacks are lost or repeated. Afterwards pieces, "
        "coupons, coins, points and money must add up, and match the bills of the gateways. The "
        f"runs took {totals.seconds:,.0f} s of real time. `make shop-sim SEED=17` repeats one run.",
        list(figures),
        [[f"{figure:,}" for figure in figures.values()]],
    )


def crashes(extent: Extent) -> Table:
    """Processes killed at defined places."""
    passed, seconds = _pytest(extent.crash_tests)
    return Table(
        "Killed processes",
        "A coordinator, a participant or a sender of messages kills itself (`kill -9`) at a "
        "defined place, and another process continues. Each effect must occur exactly once.",
        ["places in the coordinator", "tests", "failed", "seconds"],
        [[str(len(Failpoint)), str(passed), "0", f"{seconds:.0f}"]],
    )


def injected_bugs(extent: Extent) -> Table:
    """Bugs that the model and the simulations must detect."""
    rows = []
    for folder in extent.mutant_tests:
        passed, _ = _pytest(folder, "-k", "detects")
        rows.append([folder, str(passed), "0"])
    return Table(
        "Injected bugs",
        "Each test changes the code so that it has a known bug of transaction coordinators. The "
        "suite must detect it.",
        ["suite", "detected", "not detected"],
        rows,
    )


def coordinators(extent: Extent) -> Table:
    """Three coordinator processes and a replicated database."""
    return _soak(
        "Three coordinators",
        "Orders of three branches at two participants",
        Orders,
        extent,
    )


def shop(extent: Extent) -> Table:
    """The sample application under the same faults."""
    return _soak(
        "Three coordinators with the sample application",
        "Orders at eleven services, each with a database of its own",
        ShopOrders,
        extent,
    )


def galera(extent: Extent) -> Table:
    """Three coordinator processes, each with a Galera node."""
    return _soak(
        "Three coordinators on Galera",
        "Orders of three branches at two participants",
        Orders,
        extent,
        "galera",
    )


def _soak(
    title: str, orders: str, kind: Callable[..., Load], extent: Extent, journal: str = "postgres"
) -> Table:
    result = asyncio.run(soak(extent.soak_seconds, 1, kind, journal=journal))
    errors = ", ".join(f"{count} x {name}" for name, count in result.errors.items()) or "none"
    return Table(
        title,
        f"{orders}, for {extent.soak_seconds:.0f} s with one fault after the other. "
        f"{_DATABASES[journal]}, and a lease lasts 2 s. All {result.orders:,} orders were settled, "
        f"and each had all its effects once, or none. Errors of clients: {errors}. A takeover ends "
        "when other coordinators hold all shards; times are in seconds.",
        ["fault", "count", "takeover, median", "takeover, longest", "order, longest"],
        [
            [
                each.fault,
                str(each.count),
                f"{each.takeover_median:.1f}" if each.takeover_max else "",
                f"{each.takeover_max:.1f}" if each.takeover_max else "",
                f"{each.longest_order:.1f}",
            ]
            for each in result.faults
        ],
    )


def _pytest(*arguments: str) -> tuple[int, float]:
    """Run tests, which must pass; return their number and the seconds."""
    began = time.monotonic()
    command = [sys.executable, "-m", "pytest", "-q", *arguments]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    return int(output.split(" passed")[0].split()[-1]), time.monotonic() - began


SUITES: dict[str, Callable[[Extent], Table]] = {
    "coordinators": coordinators,
    "shop": shop,
    "galera": galera,
    "crashes": crashes,
    "simulation": simulation,
    "shop-simulation": shop_simulation,
    "model": model,
    "bugs": injected_bugs,
}
