"""Reads `error_help.md`, which is also the error reference of the documentation.

Each error has a section `### REASON` with a summary and a list of items `* **Title.** Text`. A
command that fails prints the item "Fix", which should therefore have one or two short sentences.
"""

import re
from functools import cache
from pathlib import Path
from typing import NamedTuple

_SECTION = re.compile(r"^### (\w+)\n((?:(?!#).*\n)+)", re.MULTILINE)
_TITLE = re.compile(r"^\* \*\*(.+?)\.\*\* ", re.MULTILINE)


class ErrorHelp(NamedTuple):
    """The meaning of an error, when it happens and how to fix it."""

    summary: str
    # The texts by title: "When", "Fix", "Category" and others.
    paragraphs: dict[str, str]

    @property
    def category(self) -> str:
        """The first word of the category, such as "caller"."""
        return self.paragraphs["Category"].split()[0].rstrip(":").lower()


@cache
def entries() -> dict[str, ErrorHelp]:
    """Return the help by reason, for the errors of the coordinator, of services and of fences."""
    found = {}
    for reason, section in _SECTION.findall(Path(__file__).with_suffix(".md").read_text("utf-8")):
        summary, *items = (" ".join(part.split()) for part in _TITLE.split(section))
        found[reason] = ErrorHelp(summary, dict(zip(items[::2], items[1::2], strict=True)))
    return found


def fix_for(reason: str) -> str:
    """Return the fix for a reason, or a general fix for a reason that this version lacks."""
    known = entries().get(reason)
    return known.paragraphs["Fix"] if known else "See the coordinator's log."
