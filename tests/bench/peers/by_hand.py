"""The section of the page about DTM and Seata, whose figures `make bench` does not measure."""

import csv
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from tests.bench.budgets import is_inconclusive
from tests.bench.results import Table

VERSION = "0.6.0"
PEERS = ("DTM", "Seata")
_ABOUT = f"""\
These figures were **measured by hand with trypact {VERSION}** on 2027-01-02, because neither system
can be installed from a package registry. There were three or four rounds, which differ by up to
70 %, so trust only large ratios.

![transfers per second](dtm-and-seata.svg)

The table has transfers per second, with 64 clients unless a column names one client. Its rows are
trypact's handlers by language and type, and then the two peers. *Hot row* is TCC in which every
transfer debits the same account. In *sold out*, that account refuses nine of ten transfers, and
the rate counts all responses."""
_NOTES = """\
The next table divides each rate by the rate of the faster peer in the same round, and has the
median of these ratios. A ratio in parentheses is **inconclusive**, because
[its rounds](../../tests/bench/peers/by_hand.csv) lie on both sides of 1.

{ratios}

**Batches with refusals have changed since this run.** A batch handler that refuses a call is now
[rolled back and rerun](../how-to/participants.md#refusals-in-a-batch) with the accepted calls, so
its rate in the column *sold out* may be lower today.

### Workloads where DTM or Seata is faster

* **Plain handlers** commit each call alone, as the peers' handlers do. They are behind the faster
  peer at every load.
* **With one client,** calls have no commit to share, and every type of handler is behind the
  faster peer.
* **When the account is sold out,** the measured commit also tried and cancelled at the payee,
  whereas the peers stop at the refusal. Today's coordinator
  [stops there too](../how-to/branch-kinds.md#flash-sales-and-hot-rows).

### Settings for DTM and Seata

* **Machine:** two cores with Debian's Python 3.11, and trypact at commit 37ffbaef. Two banks with
  10,000 accounts each and all journals shared one PostgreSQL server with fsync.
* **Rounds:** the systems took turns of 2 s in alternating order, and the rows were audited.
* **The JVMs** warmed up for 210 s. Seata's compiler then still used 2 to 11 % as much CPU as the
  measured work. The comparison of 0.5.0 had a colder Seata, so its higher ratios are not
  comparable.
* **DTM** at commit 18146ee used gRPC and its barrier, and wrote results in the background.
* **Seata** 2.2.0 used its fence, and its sagas were not measured. Its Try was one
  line on a socket, which is cheaper than any RPC framework.
* **trypact:** the Try of `counter.add` only reads, whereas the peers' Try writes. As a saga, the
  row *counter* has a counter and a statement."""


class Measurement(NamedTuple):
    """A row of by_hand.csv. Its medians were computed before the rounds were rounded."""

    load: str
    system: str
    # Transfers per second: the median, and each round in order.
    rate: int
    rounds: list[int]
    of_faster_peer: float


def dtm_and_seata() -> Table:
    found = measurements()

    def ratio(ours: Measurement) -> str:
        peers = [one.rounds for one in found if one.load == ours.load and one.system in PEERS]
        rounds = [own / max(others) for own, *others in zip(ours.rounds, *peers, strict=True)]
        text = f"{ours.of_faster_peer:.2f}"
        return f"({text})" if is_inconclusive(1.0, rounds) else text

    rates = _table(found, lambda one: str(one.rate))
    ratios = _table([one for one in found if one.system not in PEERS], ratio)
    notes = _NOTES.format(ratios=ratios.markdown)
    return Table("DTM and Seata", _ABOUT, rates.columns, rates.rows, notes)


def measurements() -> list[Measurement]:
    """Return the rows of by_hand.csv."""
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
