"""The commands of the guide to testing a checkout run the tests that it shows."""

import os
from pathlib import Path

import pytest

from tests.sdk.languages import builds
from tests.support.language_services import TOOL_SECONDS_MAX, connect, execute, install_fence
from tests.support.pages import Block, sections
from tests.support.repository import ROOT
from tests.support.servers.process import BIN
from tests.support.tutorials import check_commands

pytestmark = pytest.mark.long

GUIDE = sections("docs/how-to/test-your-participant.md")
FILES = {
    "`node:test`": [builds.TS_EXAMPLE / "payment" / "test" / "shop.test.ts"],
    "Jest": [builds.TS_ORDERS / "test" / "checkout.test.ts"],
    "`go test`": [
        builds.GO_ORDERS / "checkout_test.go",
        builds.GO_EXAMPLE / "payment/shop_test.go",
    ],
}
JEST = pytest.param("Jest", marks=pytest.mark.node, id="jest")
GO_TEST = pytest.param("`go test`", marks=pytest.mark.go, id="go")


@pytest.mark.soak
@pytest.mark.timeout(TOOL_SECONDS_MAX)
@pytest.mark.parametrize("runner", [JEST, GO_TEST])
def test_example_checkout_passes_its_tests(
    runner: str, postgres_url: str, tmp_path: Path, processes: None
) -> None:
    if runner == "Jest":
        builds.typescript_orders_command()
        # Without `pretest`, which would replace the files of services that other tests run.
        variables = {"npm_config_ignore_scripts": "true"}
    else:
        builds.go_orders_command()
        # With the flag of the other builds, the dependencies are compiled only once.
        flags = builds.go(builds.GO_ORDERS, "env", "GOFLAGS").strip()
        variables = {name: value for name, value in os.environ.items() if name.startswith("GO")}
        variables |= {"GOFLAGS": f"-race {flags}", "HOME": str(Path.home())}
    for folder in ("sdk", "examples"):
        (tmp_path / folder).symlink_to(ROOT / folder)
    start, run = GUIDE["`go test`"][-2], GUIDE[runner][-1]
    blocks = [start, Block("sh", f"{run.text.strip()} >tests.log 2>&1\n")]

    check_commands(blocks, "", postgres_url, tmp_path, DATABASE_URL=postgres_url, **variables)

    # A runner also succeeds if it has skipped the tests.
    with connect(postgres_url) as sql:
        assert sql("SELECT cents FROM orders") == [(1000,)] * 2


@pytest.mark.soak
@pytest.mark.go
@pytest.mark.processes
@pytest.mark.timeout(TOOL_SECONDS_MAX)
def test_go_payment_example_passes_its_tests(postgres_url: str) -> None:
    install_fence(postgres_url)
    execute(postgres_url, (ROOT / "examples/payment/schema.sql").read_text())
    variables = builds.go_test_variables() | {"DATABASE_URL": postgres_url}

    output = builds.go(builds.GO_EXAMPLE, "test", "-count=1", "-v", "./payment", **variables)

    assert output.count("--- PASS") == 2


@pytest.mark.reads_repository
@pytest.mark.parametrize("runner", FILES)
def test_guide_shows_only_code_of_the_examples(runner: str) -> None:
    code = " ".join(word for file in FILES[runner] for word in file.read_text().split())
    shown = [block.text for block in GUIDE[runner] if block.language != "sh"]

    assert shown
    assert [text for text in shown if " ".join(text.split()) not in code] == []


@pytest.mark.soak
@pytest.mark.node
@pytest.mark.processes
@pytest.mark.timeout(TOOL_SECONDS_MAX)
def test_typescript_payment_example_passes_its_tests(postgres_url: str) -> None:
    install_fence(postgres_url)
    execute(postgres_url, (ROOT / "examples/payment/schema.sql").read_text())
    builds.build_typescript()
    variables = {"DATABASE_URL": postgres_url, "PATH": f"{BIN}:{os.environ['PATH']}"}

    output = builds.npm(builds.TS_EXAMPLE, "test", "--ignore-scripts", **variables)

    assert " pass 2" in output
