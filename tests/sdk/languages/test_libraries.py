"""The libraries for Go and TypeScript pass their own tests, and their examples are conformant."""

import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.sdk.languages.builds import (
    GO_EXAMPLE,
    GO_LIBRARY,
    GO_ORDERS,
    JEST_PROJECT,
    TS_EXAMPLE,
    TS_LIBRARY,
    TS_ORDERS,
    TS_RECIPES,
    build_typescript,
    go,
    go_test_variables,
    npm,
    start_limits,
    start_seats,
    typescript_orders_command,
)
from tests.sdk.languages.conformance import check_conformance, documented_payload
from tests.support.language_services import (
    TOOL_SECONDS_MAX,
    execute,
    install_fence,
    run_tool,
)
from tests.support.repository import ROOT
from tests.support.servers.process import BIN, free_address, start_coordinator
from tests.support.servers.programs import require

pytestmark = pytest.mark.long

GO_MODULES = (GO_LIBRARY, GO_LIBRARY / "integration", GO_EXAMPLE, GO_ORDERS)
TABLES = (
    "CREATE TABLE effects (xid VARCHAR(128), effect VARCHAR(64))",
    "CREATE TABLE locks (id INT PRIMARY KEY)",
    "INSERT INTO locks VALUES (1), (2), (3)",
)


@pytest.fixture
def servers(
    postgres_url: str, mariadb_url: str, tmp_path: Path, processes: None
) -> Iterator[dict[str, str]]:
    """The variables of a library's tests, which serve the participant `bank` themselves."""
    for url in (postgres_url, mariadb_url):
        install_fence(url)
        execute(url, *TABLES)
    http, bank = free_address(), free_address()
    coordinator, address = start_coordinator(
        f"sqlite:///{tmp_path}/journal.db", arguments=("--http-listen", http)
    )
    add = ("participant", "add", "bank", "--url", f"http://{bank}/", "--action", "debit:tcc")
    secret = run_tool([BIN / "trypact", *add], tmp_path, {"TRYPACT_SERVER": address}).strip()
    yield {
        "POSTGRES_URL": postgres_url,
        "MYSQL_URL": mariadb_url,
        "TRYPACT_URL": f"http://{http}",
        "BANK_ADDRESS": bank,
        "INSTANCE_ADDRESS": free_address(),
        "SECRET": secret,
    }
    coordinator.kill()


@pytest.mark.go
@pytest.mark.timeout(TOOL_SECONDS_MAX)
def test_go_library_passes_its_tests(servers: dict[str, str]) -> None:
    variables = servers | go_test_variables()

    go(GO_LIBRARY, "test", "-count=1", "./...", **variables)
    go(GO_LIBRARY / "integration", "test", "-count=1", "-short", **variables)


@pytest.mark.go
@pytest.mark.soak
@pytest.mark.timeout(TOOL_SECONDS_MAX)
def test_go_service_confirms_all_orders_when_it_is_busy(servers: dict[str, str]) -> None:
    name = "TestBusyServiceConfirmsAllOrders"

    output = go(
        GO_LIBRARY / "integration", "test", "-race", "-count=1", "-v", "-run", name, **servers
    )

    assert f"PASS: {name}" in output


@pytest.mark.go
@pytest.mark.timeout(TOOL_SECONDS_MAX)
def test_go_code_passes_gofmt_vet_and_fix() -> None:
    gofmt = Path(go(GO_LIBRARY, "env", "GOROOT").strip()) / "bin" / "gofmt"

    assert run_tool([gofmt, "-l", GO_LIBRARY, GO_EXAMPLE], ROOT) == ""
    for module in GO_MODULES:
        # With the flag of the other builds, the dependencies are compiled only once.
        go(module, "vet", "-race", "./...")
    # It finds the code that a newer feature of Go can replace.
    assert go(GO_LIBRARY, "fix", "-race", "-diff", "./...") == ""


@pytest.mark.go
@pytest.mark.go_linters
@pytest.mark.timeout(TOOL_SECONDS_MAX)
def test_go_code_passes_staticcheck_and_revive() -> None:
    staticcheck, revive = require("go_linters")
    variables = go_test_variables()

    for module in GO_MODULES:
        run_tool([staticcheck, "./..."], module, variables)
    examples = (GO_EXAMPLE, GO_EXAMPLE / "payment", GO_ORDERS)
    run_tool([revive, "-set_exit_status", f"{GO_LIBRARY}/...", *examples], ROOT, variables)


@pytest.mark.go
@pytest.mark.processes
@pytest.mark.soak
async def test_go_example_passes_all_conformance_cases(postgres_url: str) -> None:
    install_fence(postgres_url)
    with start_limits(postgres_url, ready="listening on") as limits:
        assert limits.get("/limits/ada") == {"free": 100_000, "held": 0}
        await check_conformance(
            limits,
            "limits.use",
            payload=documented_payload("limits.use"),
            amount="cents",
            refused={"account": "ada", "cents": 100_001},
            probe="/limits/ada",
        )


@pytest.mark.node
@pytest.mark.timeout(TOOL_SECONDS_MAX)
def test_typescript_library_passes_its_tests(servers: dict[str, str]) -> None:
    build_typescript()
    npm(TS_LIBRARY, "test", PATH=f"{BIN}:{os.environ['PATH']}", **servers)


@pytest.mark.node
def test_typescript_code_passes_prettier() -> None:
    npm(TS_LIBRARY, "run", "lint")


@pytest.mark.node
@pytest.mark.timeout(TOOL_SECONDS_MAX)
def test_typescript_order_service_passes_the_type_check() -> None:
    """The tests that start this service run in `make soak`."""
    _, program = typescript_orders_command()

    assert Path(program).is_file()


@pytest.mark.node
@pytest.mark.processes
@pytest.mark.soak
async def test_typescript_example_passes_all_conformance_cases(postgres_url: str) -> None:
    install_fence(postgres_url)
    with start_seats(postgres_url) as seats:
        await check_conformance(
            seats,
            "seats.book",
            payload=documented_payload("seats.book"),
            amount="count",
            refused={"show": "hamlet", "count": 501},
            probe="/shows/hamlet",
        )


@pytest.mark.reads_repository
@pytest.mark.parametrize(
    "folder",
    [TS_LIBRARY, TS_EXAMPLE, TS_ORDERS, TS_RECIPES, JEST_PROJECT],
    ids=["library", "example", "orders", "recipes", "jest"],
)
def test_node_packages_are_pinned_by_hash(folder: Path) -> None:
    packages = json.loads((folder / "package-lock.json").read_text())["packages"]
    fetched = [
        one for name, one in packages.items() if "node_modules" in name and "link" not in one
    ]

    assert fetched
    assert all("integrity" in package and "resolved" not in package for package in fetched)
