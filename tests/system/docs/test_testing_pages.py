"""Runs the examples of the page about conformance tests and fault injection."""

import re
from dataclasses import replace

import pytest

from tests.support.pages import Block, sections
from tests.support.sandbox import Sandbox

pytestmark = [pytest.mark.soak, pytest.mark.processes]

CONFORMANCE_PAGE = "docs/how-to/test-your-participant.md"


def without_durations(text: str) -> str:
    """Return the output of pytest without durations."""
    return re.sub(r"in \d+\.\d+s", "in a while", text)


def run_as_shown(sandbox: Sandbox, blocks: list[Block]) -> None:
    """Save a test, run it, and compare its output with the page."""
    sandbox.save(blocks)
    command, output = blocks[-2:]
    assert without_durations(sandbox.run(command.text)) == without_durations(output.text)


def test_conformance_page_shows_the_output_of_its_examples(sandbox: Sandbox) -> None:
    page = sections(CONFORMANCE_PAGE)
    warehouse, *conformance = page["Conformance in pytest"][:4]
    sandbox.save([warehouse])

    run_as_shown(sandbox, conformance)
    run_as_shown(sandbox, page["Inject faults in Python"])


@pytest.mark.parametrize("is_locked", [True, False])
def test_conformance_page_checks_overselling(
    sandbox: Sandbox, postgres_url: str, is_locked: bool
) -> None:
    page = sections(CONFORMANCE_PAGE)
    warehouse, *_, test, command = page["Conformance in pytest"]
    check = "WHERE free" if is_locked else "WHERE (SELECT free FROM stock)"
    sandbox.save([replace(warehouse, text=warehouse.text.replace("WHERE free", check)), test])
    sandbox.environment["TEST_DATABASE_URL"] = postgres_url

    ran = sandbox.run_unchecked(command.text)

    assert ("1 passed in" if is_locked else "failed  overselling") in ran.stdout


def test_conformance_page_shows_the_output_of_its_simulation(sandbox: Sandbox) -> None:
    page = sections(CONFORMANCE_PAGE)
    sandbox.save(page["Conformance in pytest"])
    run_as_shown(sandbox, page["Random fault injection"])
