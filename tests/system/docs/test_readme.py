"""The programs and commands of the README and the tutorial run, and print the shown output."""

import re
from itertools import takewhile

import pytest
import trypact

from tests.support.pages import Block, sections
from tests.support.sandbox import Sandbox
from tests.support.waiting import wait_until
from tests.system.docs.quick_start import (
    EDITED_ORDERS,
    FIRST_ORDER,
    ONE_PROCESS,
    QUERIES,
    README,
    SECOND_SERVICE,
    TWO_SERVICES,
    QuickStart,
)
from tests.system.docs.reader import Reader

pytestmark = [
    pytest.mark.processes,
    pytest.mark.curl,
    pytest.mark.sqlite3,
    pytest.mark.timeout(300),
]

TUTORIAL = sections("docs/tutorial.md")
# Ends a participant when its fence has committed a number of calls, before it answers the last.
EXIT_AFTER_CALLS = """
import itertools, os
from trypact.fence import SqlAlchemyFence

def run(*arguments, run=SqlAlchemyFence.apply_once, calls=itertools.count(1)):
    results = run(*arguments)
    if next(calls) == {}:
        os._exit(9)
    return results

SqlAlchemyFence.apply_once = run
"""
# Ends the order service when it has inserted its order.
EXIT_AFTER_FLUSH = """
import os, sqlalchemy.orm
sqlalchemy.event.listen(sqlalchemy.orm.Session, "after_flush", lambda *arguments: os._exit(9))
"""


def without_times(output: str) -> list[str]:
    return re.sub(r"\d+ (ms|second|minute|attempt)s?", "N", " ".join(output.split())).split()


def test_quick_start_and_tutorial_lead_to_a_paid_order(sandbox: Sandbox) -> None:
    headings = takewhile(lambda heading: heading != "Lose a webhook", TUTORIAL)
    tutorial = [block for heading in headings for block in TUTORIAL[heading]]

    Reader(sandbox).follow([*ONE_PROCESS, Block("sh", "kill %uvicorn"), *tutorial])

    assert sandbox.run("sqlite3 stock.db 'SELECT free, held FROM products'") == "98|0\n"


@pytest.mark.soak
def test_quick_start_and_tutorial_print_shown_output(sandbox: Sandbox) -> None:
    tutorial = [block for blocks in TUTORIAL.values() for block in blocks]

    Reader(sandbox).follow([*ONE_PROCESS, EDITED_ORDERS, *SECOND_SERVICE[1:], *tutorial])

    assert sandbox.run("sqlite3 stock.db 'SELECT free, held FROM products'") == "94|0\n"


def test_stuck_order_and_first_example_run_with_the_quick_start(sandbox: Sandbox) -> None:
    sandbox.save(TWO_SERVICES)
    quick_start = QuickStart(sandbox)
    quick_start.start()

    stuck = sections("docs/how-to/troubleshooting.md")["Example: a stuck order"]
    explain, explanation, retry, retried = stuck
    with quick_start.between_tries(FIRST_ORDER.replace("/orders/1", "/orders/3")):
        quick_start.stock_sql("UPDATE products SET sku = 'green-tea'")
    assert "order-3" in sandbox.run("trypact tx stuck")
    wait_until(lambda: without_times(sandbox.run(explain.text)) == without_times(explanation.text))
    quick_start.stock_sql("UPDATE products SET sku = 'tea'")
    assert sandbox.run(retry.text) == retried.text
    wait_until(lambda: quick_start.run(QUERIES.text) == "ada|2\nada|4500\ntea|98|0\n")

    first_example = README["Example"][0]
    with trypact.SyncClient(sandbox.address) as client:
        exec(first_example.text, {"client": client, "tcc": trypact.tcc, "saga": trypact.saga})
    assert quick_start.run(QUERIES.text).endswith("ada|4000\ntea|96|0\n")


@pytest.mark.soak
@pytest.mark.parametrize(
    ("blocks", "service", "fault"),
    [
        pytest.param(ONE_PROCESS, "orders", EXIT_AFTER_CALLS.format(1), id="after a Try"),
        pytest.param(ONE_PROCESS, "orders", EXIT_AFTER_FLUSH, id="before the commit"),
        pytest.param(ONE_PROCESS, "orders", EXIT_AFTER_CALLS.format(3), id="after the commit"),
        pytest.param(ONE_PROCESS, "orders", EXIT_AFTER_CALLS.format(4), id="after a Confirm"),
        pytest.param(TWO_SERVICES, "wallet", EXIT_AFTER_CALLS.format(1), id="in a second service"),
    ],
)
def test_quick_start_prints_shown_output_when_its_first_order_was_interrupted(
    sandbox: Sandbox, blocks: list[Block], service: str, fault: str
) -> None:
    sandbox.save(blocks)
    program = sandbox.folder / f"{service}.py"
    program.write_text(fault + program.read_text())
    quick_start = QuickStart(sandbox, blocks)
    quick_start.start()
    with quick_start.in_background(FIRST_ORDER):
        assert quick_start.processes[service].wait() == 9
        quick_start.kill()

    sandbox.save(blocks)
    quick_start.start()
    quick_start.wait_until_closed()

    quick_start.check_output()
