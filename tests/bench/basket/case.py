"""Orders with several lines, of which some are popular and some are sold out."""

import asyncio
import contextlib
import os
import random
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from statistics import median

import trypact

from tests.bench.basket.loads import (
    CLIENTS,
    FORMS_WITH_EACH,
    INSTANCES,
    LOADS,
    SOLD_OUT,
    USUAL_LINES,
    orders,
)
from tests.bench.budgets import record_rounds
from tests.bench.plan import Plan, Step, in_turns, single_rounds
from tests.bench.processes import Processes
from tests.bench.results import Basket, BasketLoad, BenchmarkResults
from tests.bench.transfer import accounts
from tests.bench.transfer.counters import ROUND_TRIPS, open_counters
from tests.bench.transfer.loads import MONEY
from tests.bench.transfer.system import READY, Bank, Deployment, cpu_per_transaction
from tests.support.routines import Session
from tests.support.servers.programs import find
from tests.support.waiting import SECONDS_MAX, until_settled


def basket(plan: Plan) -> Iterator[Step]:
    loads = [load for load in LOADS if load.database != "mysql" or find("mysql")]
    seconds = plan.seconds / 2

    def run(processes: Processes, results: BenchmarkResults) -> str:
        with contextlib.ExitStack() as stack:
            shop = Shop(processes, stack)
            for load in loads:
                if load.lines == USUAL_LINES and not load.refused_percent:
                    shop.prepare(load, plan.warm_up_seconds)
            turns = in_turns(loads, partial(shop.turn, seconds=seconds), plan.rounds)
        by_load = dict(zip(loads, turns, strict=True))
        results.baskets += medians(by_load)
        each_round = (
            BenchmarkResults(baskets=list(medians(each))) for each in single_rounds(by_load)
        )
        record_rounds(results, "basket", each_round)
        return f"{len(loads)} loads, all audited"

    yield Step("basket", len(loads) * (2 + plan.rounds * (seconds + 1)), run)


def medians(turns: Mapping[BasketLoad, Sequence[Basket]]) -> Iterator[Basket]:
    """Return the median of each figure."""
    for load, own in turns.items():
        yield Basket(
            load,
            rate=median(one.rate for one in own),
            round_trips=median(one.round_trips for one in own),
            cpu_ms=median(one.cpu_ms for one in own),
        )


class Shop(Deployment):
    """A coordinator, with a stock on each database server. The clients run in this process."""

    def __init__(self, processes: Processes, stack: contextlib.ExitStack) -> None:
        super().__init__(processes, stack)
        self._stocks: dict[str, Bank] = {}
        self._draw = random.Random(0)

    def prepare(self, load: BasketLoad, warm_up_seconds: float) -> None:
        """Warm up a handler, and start its stock unless an earlier load has the same."""
        if load.database not in self._stocks:
            self._stocks[load.database] = self._start_stock(load.database)
        self.turn(load, warm_up_seconds)

    def turn(self, load: BasketLoad, seconds: float) -> Basket:
        """Run a load from its first order to the end of its last one, and audit the stock."""
        stock = self._stocks[load.database]
        counters = open_counters(self._folder / stock.name)
        servers = {"postgresql", load.database}
        cpu_times = partial(self._cpu_times, servers, os.getpid(), stock.instances)
        cpu_before = cpu_times()
        round_trips_before = counters[ROUND_TRIPS]
        began = time.perf_counter()
        count = asyncio.run(self._buy(load, until=began + seconds))
        rate = count / (time.perf_counter() - began)
        round_trips = (counters[ROUND_TRIPS] - round_trips_before) / count
        cpu_ms = sum(cpu_per_transaction(cpu_before, cpu_times(), count).values())
        accounts.audit(stock.url, stock.moved)
        return Basket(load, rate, round_trips, cpu_ms)

    async def _buy(self, load: BasketLoad, until: float) -> int:
        """Send at least one order for each client, and return the number of orders."""
        stock = self._stocks[load.database]
        remaining = orders(load, self._draw)

        async def buyer(client: trypact.Client) -> int:
            count = 0
            while not count or time.perf_counter() < until:
                await _order(client, stock, load.handler, next(remaining))
                count += 1
            return count

        async with trypact.Client(self._address, request_timeout=SECONDS_MAX) as client:
            return sum(await asyncio.gather(*(buyer(client) for _ in range(CLIENTS))))

    def _start_stock(self, database: str) -> Bank:
        stock = self._create_bank(f"stock_{database}", database)
        with contextlib.closing(Session(stock.url, autocommit=True)) as session:
            session.execute(f"UPDATE account SET free = 0 WHERE id IN {tuple(SOLD_OUT)}")
        stock.moved.subtract(dict.fromkeys(SOLD_OUT, MONEY))
        url = self._behind_proxy(stock.url, stock.name, "--no-delay")
        command = [*self._python(f"{__package__}.stock"), stock.name, url, self._address]
        stock.instances += [self._start(*command) for _ in range(INSTANCES)]
        for instance in stock.instances:
            instance.wait_for(READY)
        return stock


async def _order(client: trypact.Client, stock: Bank, verb: str, items: list[int]) -> None:
    """Order one piece of each item. Only a sold-out item may cancel the order."""
    payload = {"lines": [{"id": item, "n": 1} for item in items]}
    branch = trypact.tcc(f"{stock.name}.{verb}", payload)
    try:
        outcome = await client.execute("order", [branch], wait_until="settled")
    except trypact.TransactionCancelled as cancelled:
        expected = "sold_out: lines[0]" if verb in FORMS_WITH_EACH else "sold_out"
        if items[0] not in SOLD_OUT or not cancelled.reason.startswith(expected):
            raise
        return
    assert items[0] not in SOLD_OUT, f"{outcome.xid} has bought a sold-out item"
    if not outcome.settled:
        await until_settled(client, outcome.xid, seconds_max=4 * SECONDS_MAX)
    stock.moved.subtract(items)
