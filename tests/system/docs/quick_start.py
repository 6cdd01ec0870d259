"""Runs the README's quick start in a sandbox."""

import re
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import trypact

from tests.support.pages import Block, files, sections
from tests.support.sandbox import Sandbox
from tests.support.servers.process import ServerProcess, free_port
from tests.support.waiting import SECONDS_MAX, wait_until

README = sections("README.md")
*SET_UP, ORDERS, RESPONSES, QUERIES, ROWS = ONE_PROCESS = README["Quick start"][:-6]
EDIT, SERVER, SERVICES, *_ = SECOND_SERVICE = README["Quick start"][-6:]
FIRST_ORDER, _, REFUSED_ORDER = ORDERS.text.splitlines()
# The order service after the edit that the section "A second service" describes.
EDITED_ORDERS = Block(
    "python",
    re.sub(r"(?m)^pact = .*\n", EDIT.text, files(SET_UP)["orders.py"]).replace(
        "from wallet import wallet\n", ""
    ),
)
_PROGRAMS = [block for block in SET_UP if block.language == "python"]
TWO_SERVICES = [*_PROGRAMS, EDITED_ORDERS, SERVER, SERVICES, ORDERS, RESPONSES, QUERIES, ROWS]


class QuickStart:
    """The processes of a quick start, by default of the current one with two services."""

    def __init__(self, sandbox: Sandbox, blocks: list[Block] = TWO_SERVICES) -> None:
        *self._set_up, self._orders, self._responses, self._queries, self._rows = blocks
        self.first_order = self._orders.text.splitlines()[0]
        self.processes: dict[str, ServerProcess] = {}
        self._sandbox = sandbox
        self._port = str(free_port())

    def start(self) -> None:
        commands = "".join(block.text for block in self._set_up).replace("8081", self._port)
        self.processes = {}
        for command in re.findall(r"(?m)^(.*) &$", commands):
            if command.startswith("trypact dev"):
                self.processes["coordinator"] = self._sandbox.start_coordinator()
            elif command.startswith("uvicorn orders:"):
                self.processes["orders"] = self._sandbox.terminal(command, "Uvicorn running")
            else:
                name = command.removeprefix("python ").removesuffix(".py")
                self.processes[name] = self._sandbox.start(command)
        if coordinator := self.processes.get("coordinator"):
            for name in ("stock", "wallet", "orders"):
                coordinator.wait_for(f'"register endpoint", "target": "{name}"')
        # The coordinator logs a registration before it saves it.
        actions = {"stock.reserve", "wallet.pay", "orders.local_commit"}
        with trypact.SyncClient(self._sandbox.address) as client:
            wait_until(lambda: actions <= set(client.actions()))

    def kill(self) -> None:
        for process in self.processes.values():
            process.kill()

    def run(self, commands: str) -> str:
        return "".join(map(self._sandbox.run, commands.replace("8081", self._port).splitlines()))

    def stock_sql(self, statement: str) -> str:
        return self.run(f'sqlite3 stock.db "{statement}"')

    def wait_until_closed(self) -> None:
        # The coordinator waits 20 s for the report of a killed order service.
        seconds = 20 + SECONDS_MAX
        wait_until(lambda: not self.run("trypact tx list --open -o ids"), seconds_max=seconds)

    def check_output(self) -> None:
        assert self.run(self._orders.text) == self._responses.text
        self.wait_until_closed()
        assert self.run(self._queries.text) == self._rows.text

    @contextmanager
    def in_background(self, order: str) -> Iterator[None]:
        """Place an order, which may fail, while the block runs."""
        with ThreadPoolExecutor() as threads:
            threads.submit(self.run, order)
            yield

    @contextmanager
    def between_tries(self, order: str) -> Iterator[None]:
        """Run the block while an order holds its tea and waits for the wallet."""
        self.processes["wallet"].signal(signal.SIGSTOP)
        with self.in_background(order):
            wait_until(lambda: int(self.stock_sql("SELECT held FROM products")))
            yield
            self.processes["wallet"].signal(signal.SIGCONT)
