"""The commands that run the Python examples work in order and print the output that they show."""

import shutil
from pathlib import Path

import pytest

from tests.support.pages import Block, sections
from tests.support.repository import ROOT
from tests.support.tutorials import check_commands

pytestmark = [pytest.mark.soak, pytest.mark.processes]

# Starlette warns about the httpx of this repository; the example installs httpx2.
WITH_HTTPX = {"PYTEST_ADDOPTS": "-W 'ignore:Using `httpx`'"}


@pytest.mark.curl
@pytest.mark.sqlite3
@pytest.mark.processes
def test_example_without_code_prints_shown_output(tmp_path: Path) -> None:
    _, *blocks = sections("docs/how-to/declarative-participants.md")["Example"]
    shutil.copytree(ROOT / "examples/file", tmp_path, dirs_exist_ok=True)
    files = [(tmp_path / name).read_text() for name in ("stock.toml", "wallet.toml")]

    quoted = [block.text for block in blocks if block.language == "toml"]
    assert quoted == [text.partition("\n")[2] for text in files]
    check_commands(blocks, "", "", tmp_path)


def tea_shop(*further_headings: str) -> list[Block]:
    """Return the shop's blocks, with an installation that only copies the example."""
    page = sections("examples/README.md")
    _, *blocks = page["Tea shop in FastAPI and Django"]
    install = Block("sh", 'cp -r "$EXAMPLES"/tea_shop/. .\n')
    return [install, *blocks, *(block for heading in further_headings for block in page[heading])]


@pytest.mark.curl
@pytest.mark.sqlite3
@pytest.mark.processes
@pytest.mark.timeout(300)
def test_tea_shop_prints_shown_output_on_sqlite(tmp_path: Path) -> None:
    check_commands(tea_shop(), "", "", tmp_path, **WITH_HTTPX)


@pytest.mark.curl
@pytest.mark.sqlite3
@pytest.mark.processes
@pytest.mark.timeout(600)
def test_tea_shop_prints_shown_output_with_tls_and_a_reload(
    postgres_url: str, tmp_path: Path
) -> None:
    blocks = tea_shop("Tea shop with PostgreSQL, TLS and tokens")
    check_commands(blocks, "", postgres_url, tmp_path, **WITH_HTTPX)

    assert (tmp_path / "inventory.log").read_text().count("Booting worker") == 4
