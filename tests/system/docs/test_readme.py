"""The programs of the README run and print the output that it shows."""

import sqlite3
import textwrap
from contextlib import closing

import pytest

from tests.support.pages import sections
from tests.support.sandbox import SHOWN, Sandbox
from tests.support.waiting import wait_until

# Runs the first example with the services of the quick start, and then tries invalid amounts.
FIRST_EXAMPLE = """
import trypact


async def first_example():
    global ROW
    ROW = "tea"
    stock = serve("stock", "reserve", sqlite_engine("stock.db"), 10)
    ROW = "ada"
    wallet = serve("wallet", "pay", sqlite_engine("wallet.db"), 500)
    async with stock, wallet, Client("127.0.0.1:7000") as client:
        await asyncio.gather(stock.wait_registered(), wallet.wait_registered())
{example}
        for n in (-5, 0.4, "2", True, 99):
            try:
                invalid = tcc("stock.reserve", {{"id": "tea", "n": n}})
                print(await client.execute("order", [invalid]))
            except TransactionCancelled:
                pass

asyncio.run(first_example())
"""
# Ends the process when the fences have committed a number of calls, before it answers the last.
KILL = """
import itertools, os
from trypact.fence import SqlAlchemyFence

def run(*arguments, run=SqlAlchemyFence.run, calls=itertools.count(1)):
    results = run(*arguments)
    if next(calls) == {calls}:
        os._exit(9)
    return results

SqlAlchemyFence.run = run
"""
# The pieces and cents that are left after the first orders of the quick start.
CONSISTENT = {(10, 500), (8, 300), (5, 0)}


@pytest.mark.processes
def test_readme_programs_print_shown_output(sandbox: Sandbox) -> None:
    readme = sections("README.md")
    _, start, program, run, output = readme["Quick start"]
    assert start.text == "trypact dev\n"
    sandbox.start_coordinator()
    example = textwrap.indent(readme[""][0].text, " " * 8)
    text = program.text + FIRST_EXAMPLE.format(example=example)
    (sandbox.folder / "quickstart.py").write_text(text.replace(SHOWN, sandbox.address))

    assert sandbox.run(run.text) == output.text


@pytest.mark.processes
@pytest.mark.parametrize(
    "kills",
    [[1], pytest.param(range(2, 12), marks=pytest.mark.soak)],
    ids=["first call", "later calls"],
)
def test_quick_start_prints_the_same_after_a_kill(sandbox: Sandbox, kills: list[int]) -> None:
    _, _, program, _, output = sections("README.md")["Quick start"]
    sandbox.start_coordinator()
    text = program.text.replace(SHOWN, sandbox.address)
    (sandbox.folder / "quickstart.py").write_text(text)

    def free(name: str) -> list[int]:
        with closing(sqlite3.connect(sandbox.folder / f"{name}.db")) as database:
            return [n for (n,) in database.execute("SELECT free FROM pool ORDER BY rowid")]

    for calls in kills:
        (sandbox.folder / "killed.py").write_text(KILL.format(calls=calls) + text)
        assert sandbox.run_unchecked("python killed.py").returncode == 9
        assert sandbox.run("python quickstart.py") == output.text

    # The interrupted orders finish as soon as the services run for long enough.
    waits = "print('up', flush=True); await asyncio.Future()\n        for pieces,"
    (sandbox.folder / "serving.py").write_text(text.replace("for pieces,", waits))
    sandbox.terminal("python serving.py", "up")
    wait_until(lambda: set(zip(free("stock"), free("wallet"), strict=True)) <= CONSISTENT)
