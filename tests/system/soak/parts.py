"""The parts of `make soak`. Divide a part when it approaches `MINUTES_MAX` on two cores.

The matrix of .github/workflows/soak.yml repeats their names, and a test compares the two.
"""

import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import PurePosixPath

from tests.support.repository import ROOT
from tests.support.servers.process import command_prefix
from tests.system.soak import suites
from tests.system.soak.pytest_run import run_pytest
from tests.system.soak.suites import CRASH_TESTS, Extent, Table

MINUTES_MAX = 40
# A part fails by raising an exception. A suite returns its figures for docs/reliability.md.
Part = Callable[[Extent], Table | None]


@dataclass(frozen=True)
class PytestPart:
    """Runs the tests that CI omits. A test belongs to the part with the longest matching path."""

    paths: list[str]
    # Most tests often wait for servers, so two cores can run three.
    workers: int = 3

    def selection(self) -> list[str]:
        """Return pytest's arguments for the paths, without the paths of other parts inside them."""
        taken = [CRASH_TESTS, *(path for part in PYTEST_PARTS.values() for path in part.paths)]
        own = set(map(PurePosixPath, self.paths))
        inside = [path for path in taken if own.intersection(PurePosixPath(path).parents)]
        return [*self.paths, *(f"--ignore={path}" for path in inside)]

    def __call__(self, extent: Extent) -> None:
        run_pytest(
            *("-m", "soak or combinations", *self.selection()),
            workers=1 if extent.is_dry_run else self.workers,
            is_dry_run=extent.is_dry_run,
        )


def properties(extent: Extent) -> None:
    """Run the property-based tests with new examples; all other runs repeat the same examples."""
    selection = ("-m", "hypothesis and (quick or extended)")
    run_pytest(*selection, "--hypothesis-profile=random", is_dry_run=extent.is_dry_run)


def overload(extent: Extent) -> None:
    _benchmark("--cases=overload", f"--overload-seconds={extent.overload_seconds}")


def memory(extent: Extent) -> None:
    _benchmark("--cases=soak", f"--soak-seconds={extent.soak_seconds}")


def _benchmark(*options: str) -> None:
    command = [*command_prefix(), sys.executable, "-m", "tests.bench", *options]
    subprocess.run(command, cwd=ROOT, check=True)


PYTEST_PARTS = {
    "coordinator-tests": PytestPart(["tests/coordinator"]),
    "journal-tests": PytestPart(["tests/coordinator/journal"]),
    "model-tests": PytestPart(["tests/coordinator/model"], workers=2),
    "simulation-tests": PytestPart(["tests/coordinator/sim"], workers=2),
    "sdk-tests": PytestPart(["tests/sdk"]),
    "fence-tests": PytestPart(["tests/sdk/fence"]),
    # Each test runs several web workers under load.
    "embedded-tests": PytestPart(["tests/sdk/embedded"], workers=1),
    "language-tests": PytestPart(["tests/sdk/languages"]),
    "java-tests": PytestPart(
        [
            "tests/sdk/languages/test_dubbo.py",
            "tests/sdk/languages/test_java.py",
            "tests/sdk/languages/test_java_install.py",
            "tests/sdk/languages/test_java_observations.py",
            "tests/sdk/languages/test_java_tenants.py",
            "tests/sdk/languages/test_tutorial.py",
        ]
    ),
    "ability-tests": PytestPart(["tests/sdk/languages/abilities"]),
    "shop-tests": PytestPart(["tests/shop"]),
    "storefront-tests": PytestPart(
        [
            "tests/shop/test_storefront_in_browser.py",
            "tests/shop/test_storefront_outages.py",
            "tests/shop/test_storefront_security.py",
            "tests/shop/test_tour_in_browser.py",
        ]
    ),
    # These tests limit the time of a takeover, and each of them loads both cores.
    "cluster-tests": PytestPart(["tests/system/cluster"], workers=1),
    # Each of these tests injects up to six faults at once, into as many servers.
    "connection-tests": PytestPart(["tests/system/connections"], workers=2),
    # Each worker would build the images again.
    "deploy-tests": PytestPart(["tests/system/deploy"], workers=1),
    # Each worker would start a server with 2 GB of memory.
    "oceanbase-tests": PytestPart(["tests/system/oceanbase"], workers=1),
    # Each worker would start eight servers of MySQL.
    "vitess-tests": PytestPart(["tests/system/vitess"], workers=1),
    # Each build of an example loads both cores.
    "example-tests": PytestPart(["tests/system/examples"], workers=2),
    # Each upgrade under load keeps both cores busy.
    "upgrade-tests": PytestPart(["tests/system/upgrade"], workers=1),
    "other-tests": PytestPart(["tests"], workers=2),
}
# In the order of docs/reliability.md.
SUITES: dict[str, Part] = {
    "cluster": suites.coordinators,
    "cluster-shop": suites.shop,
    "cluster-galera": suites.galera,
    "crashes": suites.crashes,
    "simulation": suites.simulation,
    "shop-simulation": suites.shop_simulation,
    "model": suites.model,
    "bugs": suites.injected_bugs,
}
PARTS: dict[str, Part] = {
    **PYTEST_PARTS,
    **SUITES,
    "properties": properties,
    "overload": overload,
    "memory": memory,
}
