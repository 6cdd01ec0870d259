"""Reads the tables of the page on feature support, which the tests of this folder verify."""

import re

from tests.support.repository import ROOT

PAGE = ROOT / "docs" / "reference" / "feature-support.md"
_CELLS = {"yes": True, "no": False}


def read_table(section: str) -> dict[str, dict[str, bool]]:
    """Return the first table of a section: for each ability, whether each column has it.

    The name of an ability is the text of its first cell, without the targets of links.
    """
    text = PAGE.read_text().split(f"\n## {section}\n")[1]
    table = re.findall(r"(?m)(?:^\|.*\n)+", re.sub(r"\[(.*?)\]\(.*?\)", r"\1", text))[0]
    header, _, *rows = (line.strip("| ").split(" | ") for line in table.splitlines())
    return {
        ability: {column: _CELLS[cell] for column, cell in zip(header[1:], cells, strict=True)}
        for ability, *cells in rows
    }
