"""Runs the examples of the page about conformance tests and fault injection."""

import re
from dataclasses import replace

import pytest

from tests.support.pages import Block, sections
from tests.support.sandbox import Sandbox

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
    sandbox.save(page[""])

    run_as_shown(sandbox, page["Run the conformance suite"][:3])
    run_as_shown(sandbox, page["Test whole transactions"])
    run_as_shown(sandbox, page["pytest fixtures"])
    test, command = page["Unit tests for views"]
    sandbox.save([test])
    assert "1 passed" in sandbox.run(command.text)


@pytest.mark.parametrize("is_locked", [True, pytest.param(False, marks=pytest.mark.soak)])
def test_conformance_page_checks_overselling(
    sandbox: Sandbox, postgres_url: str, is_locked: bool
) -> None:
    page = sections(CONFORMANCE_PAGE)
    test, command = page["Run the conformance suite"][3:]
    check = "WHERE free" if is_locked else "WHERE (SELECT free FROM stock)"
    sandbox.save([replace(each, text=each.text.replace("WHERE free", check)) for each in page[""]])
    sandbox.save([test])
    sandbox.environment["TEST_DATABASE_URL"] = postgres_url

    ran = sandbox.run_unchecked(command.text)

    assert ("1 passed in" if is_locked else "failed  overselling") in ran.stdout


@pytest.mark.soak
def test_conformance_page_shows_the_output_of_the_command(sandbox: Sandbox) -> None:
    page = sections(CONFORMANCE_PAGE)
    sandbox.save(page[""])
    blocks = page["Test a participant in another language"]
    sandbox.save(blocks)
    start, _, command, _, start_wrong, wrong_command, output = blocks

    right = sandbox.run_unchecked(with_actual_port(sandbox, start, command))
    assert right.returncode == 0
    assert "21 passed, 3 not applicable, 5 not checked (restart, lost-updates)" in right.stdout

    wrong = sandbox.run_unchecked(with_actual_port(sandbox, start_wrong, wrong_command))
    assert wrong.returncode == 1
    assert output.text in wrong.stdout


def with_actual_port(sandbox: Sandbox, start: Block, command: Block) -> str:
    """Start a participant; return the conformance command with its actual port."""
    process = sandbox.terminal(start.text, "is served at")
    address = process.wait_for(r"is served at (\S+)")[1]
    return re.sub(r"127\.0\.0\.1:702\d", address, command.text)


@pytest.mark.soak
def test_conformance_page_shows_the_output_of_its_simulations(sandbox: Sandbox) -> None:
    page = sections(CONFORMANCE_PAGE)
    sandbox.save(page[""])
    run_as_shown(sandbox, page["Random fault injection"])

    script, command, reproduction = page["Reproduce a failure from its seed"]
    sandbox.save([script])
    failed = sandbox.run_unchecked(command.text)
    assert failed.returncode == 1
    assert reproduction.text in failed.stdout

    seed, replay = re.fullmatch(
        r"reproduce with: TRYPACT_(SEED=\d+) (.*)\n", reproduction.text
    ).groups()
    assert seed == "SEED=1"
    sandbox.environment["TRYPACT_SEED"] = "1"
    replayed = sandbox.run_unchecked(replay)
    assert replayed.returncode == 1
    assert reproduction.text in replayed.stdout
