"""The quick start of the README runs and prints the output that it shows."""

import re
import textwrap

import pytest

from tests.docs.conftest import SHOWN, Sandbox
from tests.docs.pages import sections


@pytest.mark.parametrize("handler", ["statement", "plain"])
@pytest.mark.smoke
def test_readme_quick_start_prints_shown_output(sandbox: Sandbox, handler: str) -> None:
    _, start, program, run, output, plain, _ = sections("README.md")["Quick start"]
    assert start.text == "trypact dev\n"
    sandbox.start_coordinator()
    text = program.text.replace(SHOWN, sandbox.address)
    if handler == "plain":
        method = textwrap.indent(plain.text, "    ")
        text, replaced = re.subn(r"(?s)    try_ = statement\(.*?    \)\n", method, text)
        assert replaced == 1
    (sandbox.folder / "quickstart.py").write_text(text)

    assert sandbox.run(run.text) == output.text
