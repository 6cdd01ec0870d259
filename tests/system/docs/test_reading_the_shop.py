"""The excerpts on the page "Reading the sample application" are copies of the shop's code."""

import re
from textwrap import indent

from tests.support.pages import sections
from tests.support.repository import ROOT

PAGE = "docs/explanation/reading-the-sample-application.md"
SERVICES = ("Order", "Inventory", "Coupon", "Balance")


def is_in_source(block: str) -> bool:
    """Whether the file that a block's first line names has its other lines, at any indentation."""
    comment, _, code = block.partition("\n")
    source = (ROOT / "participants/trypact_shop" / comment.removeprefix("# ")).read_text()
    return any(f"\n{indent(code, ' ' * width)}" in source for width in (0, 4, 8))


def test_reading_page_excerpts_equal_their_source() -> None:
    excerpts = [block.text for blocks in sections(PAGE).values() for block in blocks]

    assert excerpts
    assert [text for text in excerpts if not is_in_source(text)] == []


def test_reading_page_begins_with_the_three_operations_of_the_four_services() -> None:
    _, *parts = sections(PAGE).items()
    operation = re.compile(r"(?m)^    (?:def )?(try_|confirm|cancel)\b")
    shown = {
        heading: operation.findall("".join(block.text for block in blocks))
        for heading, blocks in parts[: len(SERVICES)]
    }

    assert shown == {service: ["try_", "confirm", "cancel"] for service in SERVICES}
