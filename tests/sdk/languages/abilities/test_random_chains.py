"""Random chains of calls through all four languages, judged by the rows and by the responses.

Each order is a tree of services that make payments. Its runs mean the same payments, or sometimes
other ones, but differ in their lookups, in the order of their steps and in the faults of their
calls. A first run may wait at a pause while services are killed, and while a second run begins.
"""

import random
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from tests.sdk.languages.abilities.initiators import (
    FAIL,
    NOT_JOIN,
    Initiator,
    Step,
    System,
    call,
    ignoring,
    pay,
    run_system,
    script,
)
from tests.support.language_services import TOOL_SECONDS_MAX
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.processes,
    pytest.mark.go,
    pytest.mark.maven,
    pytest.mark.node,
    pytest.mark.timeout(TOOL_SECONDS_MAX),
]

COLUMNS = ("Python, HTTP", "Go", "Java", "TypeScript")
ORDERS_IN_A_ROUND = 24
DEPTH_MAX = 2
PROXY_FAULTS = ("hiding", "twice", "lossy", "copying", "stripping")


@dataclass
class Work:
    """The payments that a service makes, and the services that it calls for further ones."""

    service: Initiator
    # Only a few amounts occur, so that two calls which are taken for one go unnoticed by the fence.
    cents: list[int]
    calls: list["Work"]

    def all_cents(self) -> Counter[int]:
        return sum((each.all_cents() for each in self.calls), Counter(self.cents))


@dataclass
class Run:
    """One request of a customer."""

    work: Work
    body: dict[str, Any]
    response: Future[Any]

    @property
    def was_confirmed(self) -> bool:
        return isinstance(self.response.result(), list)

    @property
    def had_no_response(self) -> bool:
        return self.response.result() is None


@dataclass
class Order:
    key: str
    work: Work
    runs: list[Run] = field(default_factory=list)


class Customers:
    """Places random orders."""

    def __init__(self, system: System, services: Sequence[Initiator], seed: int) -> None:
        self._system = system
        self._services = services
        self._random = random.Random(seed)

    def work_of(self, service: Initiator, depth: int = 0) -> Work:
        """Return random work. That of an initiator has at least one call."""
        draw = self._random
        cents = draw.choices([1, 2], k=draw.randint(0 if depth < DEPTH_MAX else 1, 2))
        count = 0 if depth == DEPTH_MAX else draw.randint(0 if depth else 1, 2)
        called = draw.choices(self._services, k=count)
        return Work(service, cents, [self.work_of(each, depth + 1) for each in called])

    def start(self, order: Order, *, fault_rate: float, pauses: bool = False) -> Run:
        """Start a run, in which each service and call has a fault with this probability."""
        work = order.work
        if order.runs and self._random.random() < fault_rate:
            work = self.work_of(work.service)
        blocks: list[list[Step]] = []
        steps = self._steps_of(work, fault_rate, blocks)
        if pauses:
            block = self._random.choice(blocks)
            pause = self._system.gate.pause | {"url": f"{self._system.gate.url}/{order.key}"}
            block.insert(self._random.randint(0, len(block)), pause)
        body = script(*steps) | {"key": order.key}
        order.runs.append(Run(work, body, self._system.submit(work.service, body)))
        return order.runs[-1]

    def _steps_of(self, work: Work, fault_rate: float, blocks: list[list[Step]]) -> list[Step]:
        """Return the steps of one service, and add them and those of its calls to `blocks`."""
        draw = self._random
        groups = [[pay(cents, id=f"pay-{index}")] for index, cents in enumerate(work.cents)]
        for index, called in enumerate(work.calls):
            steps = self._steps_of(called, fault_rate, blocks)
            groups.append(self._call(work.service, called.service, steps, index, fault_rate))
        if draw.random() < fault_rate:
            draw.shuffle(groups)
        if draw.random() < fault_rate:
            groups.insert(draw.randint(0, len(groups)), [self._surprise()])
        blocks.append([step for group in groups for step in group])
        return blocks[-1]

    def _call(
        self, caller: Initiator, called: Initiator, steps: list[Step], index: int, fault_rate: float
    ) -> list[Step]:
        """Return a call, and its repetition if a proxy loses the first response."""
        draw = self._random
        # The list itself, into which a pause may be inserted later.
        step = call(called.join, copy=draw.random() < 0.5) | {"steps": steps}
        if draw.random() >= fault_rate:
            is_python = caller.column == called.column == "Python, HTTP"
            return [step | {"url": called.grpc} if is_python else step]
        fault = draw.choice(PROXY_FAULTS)
        step["url"] = self._system.gate.through(fault, called.join)
        if fault != "lossy":
            return [step]
        step["id"] = f"again-{index}"
        return [ignoring(step), step]

    def _surprise(self) -> Step:
        """Return a step that pays nothing, and that another run of the order does not make."""
        peer = self._system.peer.join
        joined_lookup = call(self._random.choice(self._services).join)
        lookups = [joined_lookup, call(peer, NOT_JOIN), call(peer, NOT_JOIN, outside=True)]
        return self._random.choice([*lookups, FAIL])


@pytest.fixture
def system(tmp_path: Path, postgres_url: str) -> Iterator[System]:
    with run_system(tmp_path, postgres_url) as running:
        yield running


def paid(system: System, order: Order) -> Counter[int]:
    """End the attempts of an order that are still undecided, and return its confirmed payments."""
    xids = [order.key, *(f"{order.key}~{number + 2}" for number in range(len(order.runs) - 1))]
    for xid in xids:
        system.expire(order.work.service, xid)
        assert "try" not in system.rows(xid).values(), xid
    listed = ", ".join(f"'{xid}'" for xid in xids)
    query = f"SELECT payload FROM payments WHERE status = 'confirm' AND xid IN ({listed})"
    return Counter(int(cents) for (cents,) in system.sql(query))


def judge(system: System, order: Order) -> None:
    confirmed = [run for run in order.runs if run.was_confirmed]
    history = [(run.body, run.response.result()) for run in order.runs]
    payments = paid(system, order)
    for run in confirmed:
        assert payments == run.work.all_cents(), history
    if not confirmed:
        # A run whose initiator was killed may have committed before that.
        possible = [run.work.all_cents() for run in order.runs if run.had_no_response]
        assert payments in (Counter(), *possible), history


def play_round(
    system: System, customers: Customers, orders: list[Order], victims: Sequence[Initiator]
) -> None:
    """Kill the victims while the first runs wait, and then repeat each order."""
    first_runs = [customers.start(order, fault_rate=0.1, pauses=True) for order in orders]
    for order, run in zip(orders, first_runs, strict=True):
        wait_until(lambda: f"/{order.key}" in system.gate.paused or run.response.done())  # noqa: B023
    for victim in victims:
        victim.kill()
    for victim in victims:
        victim.start()
    # Half of the second runs end while their first run waits. The others race with it.
    half = len(orders) // 2
    for run in [customers.start(order, fault_rate=0.2) for order in orders[:half]]:
        run.response.result()
    for order in orders[half:]:
        customers.start(order, fault_rate=0.2)
    system.gate.open()
    for order in orders:
        judge(system, order)


@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(n, marks=pytest.mark.soak) for n in range(2, 9))]
)
def test_random_chains_pay_exactly_what_the_customer_was_told(system: System, seed: int) -> None:
    services = [system.start(column, f"link-{index}") for index, column in enumerate(COLUMNS)]
    customers = Customers(system, services, seed)

    def new_orders(name: str, count: int) -> list[Order]:
        initiators = (services[number % len(services)] for number in range(count))
        return [Order(f"{name}-{n}", customers.work_of(each)) for n, each in enumerate(initiators)]

    # Without faults every run is confirmed, so a rejection of all runs cannot pass this test.
    for order in new_orders("healthy", 2 * len(services)):
        for _ in range(2):
            assert customers.start(order, fault_rate=0).was_confirmed, order.runs[
                -1
            ].response.result()
        judge(system, order)
    shuffled = random.Random(seed).sample(services, len(services))
    for number, victims in enumerate([shuffled[:2], shuffled[2:]]):
        play_round(system, customers, new_orders(f"round{number}", ORDERS_IN_A_ROUND), victims)
