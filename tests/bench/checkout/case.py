"""The README's checkout, from the HTTP request to the rows of three PostgreSQL databases."""

import asyncio
import contextlib
import itertools
import json
import random
import re
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median

from msgspec.structs import replace

from tests.bench.budgets import record_rounds
from tests.bench.checkout.loads import (
    DBOS,
    PROCESSES,
    UNPROTECTED,
    baseline,
    loads,
    one_process_loads,
)
from tests.bench.checkout.shop import ORDER_TABLE, PRICE_CENTS
from tests.bench.closed_loop_client import quantile
from tests.bench.host_info import children_of, cpu_ms
from tests.bench.peers import case as peers
from tests.bench.peers.saga import KEY_TABLE
from tests.bench.plan import Plan, Step, in_turns, median_turn, single_rounds
from tests.bench.processes import Processes
from tests.bench.results import BenchmarkResults, Checkout, CheckoutLoad
from tests.bench.transfer import accounts
from tests.bench.transfer.loads import ACCOUNTS, MONEY
from tests.bench.transfer.system import READY, Bank, CpuTimes, Deployment, cpu_per_transaction
from tests.support.repository import ROOT
from tests.support.routines import Session
from tests.support.servers.process import ServerProcess, free_address, free_port
from tests.support.waiting import SECONDS_MAX

ITEMS = 1000
SOLD_OUT_ITEM = ITEMS + 1


def checkout(plan: Plan) -> Iterator[Step]:
    yield _step(plan, "checkout", "checkouts", loads(plan.peers))


def one_process(plan: Plan) -> Iterator[Step]:
    yield _step(plan, "one_process", "one_process_checkouts", one_process_loads())


def _step(plan: Plan, case: str, results_field: str, cells: Sequence[CheckoutLoad]) -> Step:
    rounds = 3 * plan.rounds

    def seconds(load: CheckoutLoad) -> float:
        # A single client has no queue to fill and to drain, so a shorter turn is enough.
        return plan.seconds * (2 if load.clients > 1 else 1) / 3

    def results_of(turns: Mapping[CheckoutLoad, Sequence[Checkout]]) -> BenchmarkResults:
        return replace(BenchmarkResults(), **{results_field: list(medians(turns))})

    def run(processes: Processes, results: BenchmarkResults) -> str:
        if any(load.system == DBOS for load in cells):
            peers.install()
        with contextlib.ExitStack() as stack:
            shops = Shops(processes, stack)
            for load in cells:
                shops.prepare(load, 4 * plan.warm_up_seconds)
            measured = in_turns(cells, lambda load: shops.turn(load, seconds(load)), rounds)
        turns = dict(zip(cells, measured, strict=True))
        setattr(results, results_field, list(medians(turns)))
        record_rounds(results, case, map(results_of, single_rounds(turns)))
        return f"{len(cells)} loads, all audited"

    return Step(case, sum(2 + rounds * (seconds(load) + 0.4) for load in cells), run)


def medians(turns: Mapping[CheckoutLoad, Sequence[Checkout]]) -> Iterator[Checkout]:
    """Return the median turn of each load. A ratio compares the turns of one round."""
    for load, own in turns.items():
        ratios = {}
        for system in (DBOS, UNPROTECTED):
            if load.system == "trypact" and (others := turns.get(baseline(load, system))):
                rounds = zip(own, others, strict=True)
                ratios[system] = median(one.rate / other.rate for one, other in rounds)
        yield replace(median_turn(own), ratios=ratios)


@dataclass
class Shop:
    """The services of one system. Each view has its own order service, on the same database."""

    stock: Bank
    wallet: Bank
    orders_url: str
    # The ports of the stock and the wallet if they serve HTTP, or in one process their databases.
    services: list[str] = field(default_factory=list)
    # A session in the journal's database, if the shop has an embedded coordinator.
    journal: Session | None = None
    # View -> its process and its port.
    order_services: dict[str, tuple[ServerProcess, str]] = field(default_factory=dict)
    # The id, the key, the buyer and the pieces of each order with the status 200.
    placed: set[tuple[int, int, int, int]] = field(default_factory=set)

    def audit(self) -> None:
        """Require that the three databases have exactly the rows of the placed orders."""
        for bank in (self.stock, self.wallet):
            accounts.audit(bank.url, bank.moved)
        stored = set(_execute(self.orders_url, "SELECT id, key, buyer, pieces FROM orders"))
        assert stored == self.placed, f"the audit failed for {sorted(stored ^ self.placed)[:5]}"


class Shops(Deployment):
    """A coordinator, and a shop for each system. The clients run in this process.

    All loads must have the same `is_one_process`.
    """

    def __init__(
        self, processes: Processes, stack: contextlib.ExitStack, tree: Path = ROOT
    ) -> None:
        super().__init__(processes, stack, tree=tree)
        self._shops: dict[str, Shop] = {}
        self._keys = itertools.count()
        self._draw = random.Random(0)

    def prepare(self, load: CheckoutLoad, warm_up_seconds: float) -> None:
        """Start and warm up the services of a load, unless an earlier load has the same."""
        if load.system not in self._shops:
            self._shops[load.system] = self._start_shop(load)
        shop = self._shops[load.system]
        if load.view not in shop.order_services:
            shop.order_services[load.view] = self._start_orders(load, shop)
            self.turn(load, warm_up_seconds)

    def turn(self, load: CheckoutLoad, seconds: float) -> Checkout:
        """Run a load until the last Confirm or Cancel of its orders, and audit all rows."""
        before = self._cpu_ms(load)
        began = time.perf_counter()
        latencies = asyncio.run(self._buy(load, until=began + seconds))
        if load.system == "trypact":
            self._wait_until_closed(self._shops[load.system].journal)
        rate = len(latencies) / (time.perf_counter() - began)
        used = cpu_per_transaction(before, self._cpu_ms(load), len(latencies), PROCESSES)
        self._shops[load.system].audit()
        return Checkout(load, rate, quantile(latencies, 0.5), quantile(latencies, 0.99), used)

    async def _buy(self, load: CheckoutLoad, until: float) -> list[float]:
        """Send at least one order for each client, and return the sorted latencies in ms."""
        _, port = self._shops[load.system].order_services[load.view]
        latencies = []

        async def client() -> None:
            with contextlib.closing(
                _Http(*await asyncio.open_connection("127.0.0.1", port))
            ) as http:
                while True:
                    began = time.perf_counter()
                    await self._order(load, http)
                    latencies.append((time.perf_counter() - began) * 1000)
                    if time.perf_counter() >= until:
                        return

        async with asyncio.timeout(until - time.perf_counter() + 2 * SECONDS_MAX):
            await asyncio.gather(*(client() for _ in range(load.clients)))
        return sorted(latencies)

    async def _order(self, load: CheckoutLoad, http: _Http) -> None:
        """Place an order. Exactly the orders of the sold-out item must be refused."""
        shop = self._shops[load.system]
        key = next(self._keys)
        buyer = self._draw.randint(1, ACCOUNTS)
        pieces = self._draw.randint(1, 5)
        item = self._draw.randint(1, ITEMS)
        if load.is_sold_out:
            item = SOLD_OUT_ITEM if key % 10 else 1
        query = f"buyer={buyer}&item={item}&pieces={pieces}&scarce={load.is_sold_out}"
        status, body = await http.put(f"/orders/{key}?{query}&wallet={load.wallet}")
        if item == SOLD_OUT_ITEM and status == 409 and "out_of_stock" in body:
            return
        service, _ = shop.order_services[load.view]
        assert status == 200, f"{load}: {status} {body}\n{service.output[-4000:]}"
        shop.placed.add((json.loads(body)["order"], key, buyer, pieces))
        shop.stock.moved[item] -= pieces
        shop.wallet.moved[buyer] -= pieces * PRICE_CENTS

    def _cpu_ms(self, load: CheckoutLoad) -> CpuTimes:
        shop = self._shops[load.system]
        server = self._processes.postgres.pid
        has_coordinator = load.system == "trypact" and not load.is_one_process
        pids = {
            "orders": [shop.order_services[load.view][0].pid],
            "stock": [one.pid for one in shop.stock.instances],
            "wallet": [one.pid for one in shop.wallet.instances],
            "coordinator": [self._coordinator.pid] if has_coordinator else [],
            "database": [server, *children_of(server)],
        }
        return {(name, pid): cpu_ms(pid) for name in pids for pid in pids[name]}

    def _start_shop(self, load: CheckoutLoad) -> Shop:
        stock, wallet, orders = (
            self._create_bank(name, "postgresql") for name in ("stock", "wallet", "orders")
        )
        _execute(orders.url, ORDER_TABLE)
        _execute(stock.url, f"UPDATE account SET free = 0 WHERE id = {SOLD_OUT_ITEM}")
        stock.moved[SOLD_OUT_ITEM] = -MONEY
        shop = Shop(stock, wallet, orders.url)
        for bank in (stock, wallet):
            if load.system != "trypact":
                _execute(bank.url, KEY_TABLE)
            if load.is_one_process:
                shop.services.append(bank.url)
            elif load.system == "trypact":
                command = self._module("with_trypact", bank.name, bank.url, self._address)
                bank.instances.append(self._start(*command))
            else:
                shop.services.append(port := str(free_port()))
                bank.instances.append(self._start(*self._module("http_service", bank.url, port)))
        for process in (*stock.instances, *wallet.instances):
            process.wait_for(READY)
        return shop

    def _start_orders(self, load: CheckoutLoad, shop: Shop) -> tuple[ServerProcess, str]:
        port = str(free_port())
        arguments = [shop.orders_url, port, load.view]
        if load.system != "trypact":
            command = self._module("http_orders", *arguments, *shop.services)
        elif load.is_one_process:
            journal = self._stack.enter_context(self._processes.journal("postgresql"))
            shop.journal = Session(journal, autocommit=True)
            self._stack.callback(shop.journal.close)
            arguments += [free_address(), journal, *shop.services]
            command = self._module("with_trypact", "orders", *arguments)
        else:
            command = self._module("with_trypact", "orders", *arguments, self._address)
        if load.system == DBOS:
            command[0] = str(peers.PYTHON)
            command.append(self._stack.enter_context(self._processes.journal("postgresql")))
        process = self._start(*command)
        process.wait_for("Uvicorn running on")
        return process, port

    def _module(self, name: str, *arguments: str) -> list[str]:
        return [*self._python(f"{__package__}.{name}"), *arguments]


class _Http:
    """A minimal HTTP client, because its CPU is taken from the measured processes."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    async def put(self, path: str) -> tuple[int, str]:
        self._writer.write(f"PUT {path} HTTP/1.1\r\nHost: shop\r\n\r\n".encode())
        head = await self._reader.readuntil(b"\r\n\r\n")
        body = await self._reader.readexactly(int(re.search(rb"content-length: (\d+)", head)[1]))
        return int(head.split()[1]), body.decode()

    def close(self) -> None:
        self._writer.close()


def _execute(url: str, statement: str) -> list[tuple[int, ...]]:
    with contextlib.closing(Session(url, autocommit=True)) as session:
        return session.execute(statement)
