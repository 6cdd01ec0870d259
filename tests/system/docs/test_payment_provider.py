"""The program of "Pay through a provider" ends each case of the guide with the rows it shows."""

import textwrap

import pytest

from tests.support.pages import sections
from tests.support.payment_example import PAGE, check_payment_cases
from tests.support.repository import ROOT
from tests.support.sandbox import Sandbox

PROGRAMS = ROOT / "examples/payment"


@pytest.mark.reads_repository
def test_payment_page_quotes_its_program() -> None:
    lines = (PROGRAMS / "shop.py").read_text()
    blocks = sections(PAGE)["Payment providers in Python"]
    quoted = [block.text for block in blocks if block.language == "python"]

    assert quoted
    for text in quoted:
        assert text in lines or textwrap.indent(text, "    ") in lines


def test_payment_page_cases_end_with_the_shown_rows(sandbox: Sandbox) -> None:
    check_payment_cases(sandbox, ROOT)
