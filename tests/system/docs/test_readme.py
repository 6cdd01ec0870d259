"""The programs and commands of the README run and print the output that it shows."""

import re

import pytest
import trypact

from tests.support.pages import sections
from tests.support.sandbox import Sandbox
from tests.support.waiting import wait_until
from tests.system.docs.quick_start import (
    FIRST_ORDER,
    QUERIES,
    README,
    REFUSED_ORDER,
    SET_UP,
    QuickStart,
)

pytestmark = [
    pytest.mark.processes,
    pytest.mark.curl,
    pytest.mark.sqlite3,
    pytest.mark.timeout(300),
]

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


def test_readme_prints_shown_output_before_and_after_a_kill(sandbox: Sandbox) -> None:
    sandbox.save(SET_UP)
    quick_start = QuickStart(sandbox)
    quick_start.start()
    quick_start.check_output()

    with quick_start.between_tries(REFUSED_ORDER):
        quick_start.kill()
    quick_start.start()
    quick_start.wait_until_closed()
    quick_start.check_output()

    stuck = sections("docs/how-to/troubleshooting.md")["Example: a stuck order"]
    explain, explanation, retry, retried = stuck
    with quick_start.between_tries(FIRST_ORDER.replace("/orders/1", "/orders/3")):
        quick_start.stock_sql("UPDATE products SET sku = 'green-tea'")
    assert "order-3" in sandbox.run("trypact tx stuck")
    wait_until(lambda: without_times(sandbox.run(explain.text)) == without_times(explanation.text))
    quick_start.stock_sql("UPDATE products SET sku = 'tea'")
    assert sandbox.run(retry.text) == retried.text
    wait_until(lambda: quick_start.run(QUERIES.text) == "ada|2\nada|2\nada|4000\ntea|96|0\n")

    first_example = README["Example"][0]
    with trypact.SyncClient(sandbox.address) as client:
        exec(first_example.text, {"client": client, "tcc": trypact.tcc, "saga": trypact.saga})
    assert quick_start.run(QUERIES.text).endswith("ada|3500\ntea|94|0\n")


@pytest.mark.soak
@pytest.mark.parametrize(
    ("service", "fault"),
    [
        pytest.param("wallet", EXIT_AFTER_CALLS.format(1), id="after a Try"),
        pytest.param("orders", EXIT_AFTER_FLUSH, id="before the commit"),
        pytest.param("orders", EXIT_AFTER_CALLS.format(1), id="after the commit"),
        pytest.param("stock", EXIT_AFTER_CALLS.format(2), id="after a Confirm"),
    ],
)
def test_quick_start_prints_shown_output_when_its_first_order_was_interrupted(
    sandbox: Sandbox, service: str, fault: str
) -> None:
    sandbox.save(SET_UP)
    program = sandbox.folder / f"{service}.py"
    program.write_text(fault + program.read_text())
    quick_start = QuickStart(sandbox)
    quick_start.start()
    with quick_start.in_background(FIRST_ORDER):
        assert quick_start.processes[service].wait() == 9
        quick_start.kill()

    sandbox.save(SET_UP)
    quick_start.start()
    quick_start.wait_until_closed()

    quick_start.check_output()
