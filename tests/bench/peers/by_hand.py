"""The section of the page about DTM and Seata, whose figures `make bench` does not measure."""

import csv
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from tests.bench.budgets import is_inconclusive
from tests.bench.results import Table

_PEERS = ("DTM", "Seata")
_ABOUT = """\
These figures were **measured by hand with trypact 0.5.0** on 2027-01-01, because neither system
can be installed from a package registry. That version had no batch handlers in Go and Java. The
columns for one client are from **0.4.0** on a faster machine, so compare only within a column.
There were only two or three rounds, so trust only large ratios.

The table has transfers per second, with 64 clients unless a column names one client. *Hot row* is
TCC in which every transfer debits the same account. In *sold out*, that account refuses nine of
ten transfers, and the rate counts all answers."""
_NOTES = """\
The next table divides each rate by the rate of the faster peer in the same round, and has the
median of these ratios. A ratio in parentheses is **inconclusive**, because
[its rounds](../../tests/bench/peers/by_hand.csv) lie on both sides of 1.

{ratios}

### Workloads where DTM or Seata is faster

* **One client, as TCC:** Seata has a higher rate than every form of trypact. DTM is level with
  counters, and has a higher rate than the functions in Python and Spring's interactive block.
* **One client, as a saga:** DTM is nearly twice as fast as the forms in Python, and has a higher
  rate than Spring.
* **64 clients, as TCC:** DTM is ahead of plain functions and of Spring's interactive block, which
  is the form closest to Seata's. Seata is ahead of that block too.
* **Hot row:** both are ahead of the forms that commit each call alone: plain functions, Go and
  Spring.
* **Sold out:** both are ahead of the same three forms. These also try and cancel at the payee,
  whereas the peers stop at the refusal.
  [With `after`](../how-to/branch-kinds.md#flash-sales-and-hot-rows), Go reached 231 per second.
* **64 clients, as a saga:** DTM is ahead of the same three forms.

### Settings for DTM and Seata

* **Machine:** two cores with Debian's Python 3.11, and trypact at commit 687f5550, or 959e543e for
  one client. Two banks with 10,000 accounts each and all journals shared one PostgreSQL server
  with fsync.
* **Rounds:** the systems took turns of 2 s, or 3 s for one client, in alternating order, and the
  rows were audited.
* **The JVMs** were not fully warm with 64 clients, so the rates of Seata and Spring are too low,
  perhaps by a fifth.
* **DTM** used gRPC and its barrier, and wrote results in the background.
* **Seata** 2.2.0 used its fence, and its sagas were not measured. Its Try was one
  line on a socket, which is cheaper than any RPC framework.
* **trypact:** the Try of `counter.add` only reads, whereas the peers' Try writes. As a saga, the
  row *counters* has a counter and a statement. Python's interactive block was not measured."""


class Measurement(NamedTuple):
    """A row of by_hand.csv. Its medians were computed before the rounds were rounded."""

    load: str
    system: str
    # Transfers per second: the median, and each round in order.
    rate: int
    rounds: list[int]
    of_faster_peer: float


def dtm_and_seata() -> Table:
    found = _measurements()

    def ratio(ours: Measurement) -> str:
        peers = [one.rounds for one in found if one.load == ours.load and one.system in _PEERS]
        rounds = [own / max(others) for own, *others in zip(ours.rounds, *peers, strict=True)]
        text = f"{ours.of_faster_peer:.2f}"
        return f"({text})" if is_inconclusive(1.0, rounds) else text

    rates = _table(found, lambda one: str(one.rate))
    ratios = _table([one for one in found if one.system not in _PEERS], ratio)
    notes = _NOTES.format(ratios=ratios.markdown)
    return Table("DTM and Seata", _ABOUT, rates.columns, rates.rows, notes)


def _measurements() -> list[Measurement]:
    _, *rows = csv.reader(Path(__file__).with_suffix(".csv").read_text().splitlines())
    return [
        Measurement(load, system, int(rate), list(map(int, rounds.split())), float(ratio))
        for load, system, rate, rounds, ratio in rows
    ]


def _table(found: Sequence[Measurement], cell: Callable[[Measurement], str]) -> Table:
    """Return a row for each system, and a column for each load."""
    cells = {(one.system, one.load): cell(one) for one in found}
    loads = dict.fromkeys(one.load for one in found)
    systems = dict.fromkeys(one.system for one in found)
    rows = [[system, *(cells.get((system, load), "-") for load in loads)] for system in systems]
    return Table("", "", ["system", *loads], rows)
