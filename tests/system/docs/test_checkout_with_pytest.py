"""Python's section of the guide to testing a checkout shows tests that pass."""

import shutil

import pytest

from tests.support.language_services import connect
from tests.support.pages import Block, sections
from tests.support.repository import ROOT
from tests.support.tutorials import check_commands

*CODE, COMMANDS, _ = sections("docs/how-to/test-your-participant.md")["pytest"]


@pytest.mark.soak
def test_payment_example_passes_its_tests(postgres_url, tmp_path, processes):
    (tmp_path / "sdk").symlink_to(ROOT / "sdk")
    # The repository's settings for pytest must not apply to the example.
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    shutil.copytree(ROOT / "examples/payment", tmp_path / "examples/payment")
    commands = Block("sh", f"{COMMANDS.text.strip()} >tests.log 2>&1 || cat tests.log\n")

    check_commands([commands], "", postgres_url, tmp_path, DATABASE_URL=postgres_url)

    assert "2 passed" in (log := (tmp_path / "tests.log").read_text()), log
    with connect(postgres_url) as sql:
        assert sql("SELECT state FROM orders ORDER BY 1") == [("cancelled",), ("paid",)]


@pytest.mark.reads_repository
def test_guide_shows_only_code_of_the_payment_example():
    code = " ".join((ROOT / "examples/payment/test_shop.py").read_text().split())

    assert CODE
    assert [each.text for each in CODE if " ".join(each.text.split()) not in code] == []
