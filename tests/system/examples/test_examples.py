"""Runs each program in examples/ with the commands of its docstring and compares the output."""

import shutil
from pathlib import Path

import pytest

from tests.support.sessions import EXAMPLES, Step, documented_session, programs, session
from tests.system.examples.terminal import Terminal, program_case

pytestmark = pytest.mark.long


@pytest.mark.parametrize("program", [program_case(name) for name in programs()])
@pytest.mark.curl
def test_example_prints_the_output_in_its_docstring(program: str, terminal: Terminal) -> None:
    terminal.check(documented_session(program))


@pytest.mark.soak
@pytest.mark.processes
def test_participant_testing_example_runs_twice_in_one_folder(tmp_path: Path) -> None:
    program = "testing_a_participant.py"
    shutil.copy(EXAMPLES / program, tmp_path)

    Terminal(tmp_path, coordinator="", servers={}).check(documented_session(program) * 2)


@pytest.mark.parametrize("program", programs())
def test_examples_have_commands_in_their_docstrings(program: str) -> None:
    module = program.removesuffix(".py")
    words = [
        word.removesuffix(".py") for step in documented_session(program) for word in step.words
    ]

    assert any(word.partition(":")[0] == module for word in words), f"{program} shows no run"


def test_examples_are_listed_in_the_readme() -> None:
    readme = (EXAMPLES / "README.md").read_text()
    missing = [program for program in programs() if f"]({program})" not in readme]

    assert programs()
    assert missing == []


def test_example_session_parser_reads_commands_and_output() -> None:
    shown = "Run it:\n\n    $ a &\n    $ b 'c d'\n    one\n    two\n\nAnd:\n\n    $ e\n    three"

    steps = session(shown)

    assert steps == [Step("a &", ""), Step("b 'c d'", "one\ntwo\n"), Step("e", "three\n")]
    assert [step.in_background for step in steps] == [True, False, False]
    assert steps[1].words == ("b", "c d")
