"""The simulator: correct participants pass, and broken ones are found."""

import asyncio
import random
import re
from collections import Counter
from collections.abc import Sequence
from itertools import count
from pathlib import Path

import pytest
import trypact
from trypact import Branch, message, saga, tcc
from trypact.errors import InvalidRequest
from trypact.testing import SimulationFailed, simulate
from trypact.testing import _simulation as simulation

from tests.sdk.testing import broken_fences as broken
from tests.sdk.testing.broken_fences import CorrectFence, stock_participant
from tests.sdk.testing.warehouse import Warehouse

pytestmark = pytest.mark.long


def an_order(rng: random.Random) -> Sequence[Branch]:
    branches = [
        tcc("stock.reserve", {"pieces": rng.randint(1, 30)}, id=f"b{n}")
        for n in range(rng.randint(1, 3))
    ]
    return [*branches, message("stock.notify", on="any")]


class StockFactory:
    """Creates a stock participant with a new fence for each run."""

    def __init__(self, fence: type[CorrectFence]) -> None:
        self._kind = fence
        self.fence = fence()

    def make(self) -> list[trypact.Participant]:
        self.fence = self._kind()
        return [stock_participant(self.fence)]

    def conserved(self) -> bool:
        """Return whether the stock is correct and each transaction had one message."""
        ledger = self.fence.ledger
        whole = ledger["free"] + ledger["sold"] == 100 and min(ledger.values()) >= 0
        return whole and ledger["held"] == 0 and ledger["notified"] == 5


class ForgetsCancelAndIgnoresDeadline(broken.ForgetsCancelWithoutTry, broken.IgnoresDeadline):
    """Either check alone would stop a late Try, so both are broken."""


def run(fence: type[CorrectFence], seeds: int) -> simulation.SimulationResult:
    stock = StockFactory(fence)
    return simulate(stock.make, an_order, seeds=seeds, checks=[stock.conserved])


@pytest.mark.long
def test_simulation_of_a_correct_fence_passes_with_all_faults() -> None:
    done = run(CorrectFence, 60)

    assert done.runs == 60
    assert done.confirmed + done.cancelled == 300
    assert done.confirmed > 20
    assert done.cancelled > 20
    assert done.crashes > 20
    assert done.faults > 100
    assert done.virtual_seconds > 300


@pytest.mark.parametrize(
    "fence",
    [
        broken.RunsRepeatedTry,
        broken.LosesFirstResult,
        broken.RunsRepeatedConfirm,
        broken.RefusesRepeatedConfirm,
        broken.RunsRepeatedCancel,
        broken.RefusesRepeatedCancel,
        broken.RefusesCancelWithoutTry,
        broken.RunsCancelWithoutTry,
        ForgetsCancelAndIgnoresDeadline,
        broken.RunsTryAfterCancel,
        broken.AcceptsTryAfterCancel,
        broken.RunsRepeatedDelivery,
        broken.IgnoresBranchId,
        broken.CommitsEachStatement,
    ],
    ids=lambda fence: fence.__name__,
)
@pytest.mark.long
def test_simulation_finds_a_broken_fence_and_its_seed_reproduces_it(
    fence: type[CorrectFence], monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(SimulationFailed) as raised:
        run(fence, 200)

    seed = raised.value.seed
    assert f"TRYPACT_SEED={seed} pytest 'tests/sdk/testing/test_simulation.py::" in str(
        raised.value
    )
    monkeypatch.setenv("TRYPACT_SEED", str(seed))
    with pytest.raises(SimulationFailed) as again:
        run(fence, 1)
    assert str(again.value) == str(raised.value)


@pytest.mark.soak
def test_simulation_passes_with_sqlalchemy_fences(tmp_path: Path) -> None:
    numbers = count()
    made: list[Warehouse] = []

    def make() -> list[trypact.Participant]:
        engine = trypact.fence.sqlite_engine(tmp_path / f"{next(numbers)}.db")
        made.append(Warehouse(engine, pieces=100))
        return [made[-1].participant]

    def branches(rng: random.Random) -> Sequence[Branch]:
        pieces = {"pieces": rng.randint(1, 40)}
        return [
            tcc("warehouse.reserve", pieces),
            saga("warehouse.move", after=rng.choice(([], ["reserve"]))),
            saga("warehouse.move", id="pivot", pivot=True, after=["reserve", "move"]),
            message("warehouse.notify", on="any"),
            message(topic="shelf.moved", on="cancel"),
        ]

    done = simulate(
        make,
        branches,
        seeds=8,
        checks=[lambda: made[-1].conserved(), lambda: has_all_messages(made[-1])],
    )
    for warehouse in made:
        warehouse.engine.dispose()

    assert done.confirmed
    assert done.cancelled


def has_all_messages(warehouse: Warehouse) -> bool:
    """Return whether each transaction had one message, and another one after a Cancel."""
    counts = Counter(warehouse.mail)
    return len(counts) == 5 and set(counts.values()) <= {1, 2}


async def test_simulate_rejects_a_call_inside_an_event_loop() -> None:
    with pytest.raises(InvalidRequest, match="from a sync function"):
        run(CorrectFence, 1)


def test_simulate_rejects_empty_runs_and_invalid_seeds(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(InvalidRequest, match="seeds must select at least one run, got 0"):
        run(CorrectFence, 0)
    with pytest.raises(InvalidRequest, match="transactions must be at least 1, got 0"):
        simulate(lambda: [stock_participant(CorrectFence())], an_order, transactions=0)
    monkeypatch.setenv("TRYPACT_SEED", "many")
    with pytest.raises(InvalidRequest, match="TRYPACT_SEED must be a whole number, got 'many'"):
        run(CorrectFence, 1)


def test_simulation_failure_lists_the_injected_faults() -> None:
    shown = ""
    for seed in range(1, 20):
        with pytest.raises(SimulationFailed) as raised:
            simulate(
                lambda: [stock_participant(CorrectFence())],
                an_order,
                seeds=[seed],
                checks=[lambda: False],
            )
        shown += str(raised.value)

    faults = re.findall(r"s  \w+ #\d+ of \w+ \(stock\.\w+\): injected fault: (\w[\w ]*\w)", shown)
    assert set(faults) == {
        "delivered twice",
        "call lost",
        "call delayed",
        "RETRY",
        "participant crashed before its commit",
        "reply lost",
    }
    assert re.search(r"coordinator \d+ crashed before event \d+", shown)


def test_simulate_accepts_an_async_participant_factory() -> None:
    async def make() -> list[trypact.Participant]:
        await asyncio.sleep(0)
        return [stock_participant(CorrectFence())]

    assert simulate(make, an_order, seeds=[3], transactions=2).runs == 1


def test_simulation_failure_outside_pytest_names_the_seed_argument(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv("PYTEST_CURRENT_TEST")

    with pytest.raises(SimulationFailed, match=r"simulate\(\.\.\., seeds=\[7\]\)"):
        simulate(
            lambda: [stock_participant(CorrectFence())], an_order, seeds=[7], checks=[lambda: False]
        )
