"""The section of the page about DTM and Seata, whose figures `make bench` does not measure."""

import csv
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from tests.bench.budgets import is_inconclusive
from tests.bench.results import ComparedTransfer, Table

VERSION = "0.7.0"
# The peers with participants in their own language. "The faster peer" is one of these.
NATIVE_PEERS = ("DTM with Go", "Seata with Java")
PYTHON_PEER = "DTM with Python"
PEERS = (*NATIVE_PEERS, PYTHON_PEER)
_ABOUT = f"""\
These figures were **measured by hand with trypact {VERSION}** on 2027-01-04. `make bench` does not
repeat them, and the repository does not contain the programs for DTM and Seata. There were three
or four rounds, which often differ by a factor of two, so trust only large ratios.

![transfers per second](dtm-and-seata.svg)

The table has transfers per second, with 64 clients unless a column names one client. Its rows are
trypact's handlers by language and type, and then the peers with the language of their participants.
*Hot row* is TCC in which every transfer debits the same account. In *sold out*, that account
refuses nine of ten transfers, and the rate counts all responses. A dash means "not measured"."""
_NOTES = """\
The next table divides each rate by the rate of the *faster peer*, DTM with Go or Seata with Java,
in the same round. It has the median of these ratios, which can differ from the ratio of the medians
above. A ratio in parentheses is **inconclusive**, because
[its rounds](../../tests/bench/peers/by_hand.csv) lie on both sides of 1.

{of_faster_peer}

With 64 clients, counters and batch handlers are ahead at all four loads, because their concurrent
calls share a commit.

**These ratios are no gain over 0.6.0.** Most are higher than those that we published for 0.6.0
because the machine and the timing of a turn differ. 0.7.0 is not faster.

### Workloads where DTM or Seata is faster

* **Plain handlers in Go and Spring** commit each call alone, as the peers' handlers do. They are
  level with the faster peer on an ordinary TCC transfer, and behind it at the other three loads.
* **Plain handlers in Python** are behind the faster peer at all four loads, although they were
  ahead in one of the hot row's four rounds.
* **A single saga** is slower than on DTM with Go in every language, although Spring's ratio is
  inconclusive. A single TCC transfer has no clear result, because one of its three rounds was
  disturbed for all systems.
* **With one client, counters and batch handlers** have no concurrent calls to share a commit with.
  They were not measured in this run, and were behind the faster peer in 0.6.0.

### Sold-out accounts since 0.7.0

**The column *sold out* predates the new order of Tries.** 0.7.0 also tried and cancelled at the
payee, whereas the peers stop at the refusal. The coordinator now
[tries a refusing action first](../how-to/branch-kinds.md#flash-sales-and-hot-rows), but has not
been compared with the peers since.{gain}

### DTM with Python participants

A Python team that chooses DTM writes its participants in Python, so *DTM with Python* is the same
DTM server with such participants. **We wrote these participants and their initiator ourselves,**
and DTM's authors might write faster ones. They use FastAPI on uvloop, a pooled aiohttp client,
DTM's barrier, and the same SQLAlchemy statements and connection pool as trypact's handlers.
The table divides the rates of trypact's Python handlers by theirs, round by round as above.

{of_python_peer}

### Settings for DTM and Seata

* **Machine:** two cores for all processes, and trypact at commit 5ee957c1. Two banks with 10,000
  accounts each and all journals shared one PostgreSQL server with fsync. Other processes, including
  the systems that waited for their turn, used a median of 17 % of the machine, and at most 90 %.
* **Rounds:** the systems took turns of 1.5 s in alternating order, and the rows were audited. A
  turn was timed from an idle system until the system was idle again.
* **DTM** at commit 18146ee used its barrier, and wrote results in the background. Its Go
  participants used gRPC.
* **Seata** 2.2.0 used its fence and was warmed up, and its sagas were not measured. Its Try was one
  line on a socket, which is cheaper than any RPC framework.
* **trypact:** the Try of `counter.add` only reads, whereas the peers' Try writes. As a saga, the
  row *counter* has a counter and a statement."""
_GAIN = """

Against 0.7.0, the new order raises [the sold-out throughput of plain handlers](#refusals)
{gains}. `make bench` measured that in [a separate run](#dates-and-machines)
without the peers, so do not multiply the ratios above by it."""


class Ratio(NamedTuple):
    """The median of a rate divided by a peer's rate in the same round."""

    median: float
    is_inconclusive: bool

    def __str__(self) -> str:
        return f"({self.median:.2f})" if self.is_inconclusive else f"{self.median:.2f}"


class Measurement(NamedTuple):
    """A row of by_hand.csv. Its medians were computed before the rounds were rounded."""

    load: str
    system: str
    # The median of the transfers per second.
    rate: int
    of_faster_peer: Ratio
    # Only for participants in Python.
    of_python_peer: Ratio | None


def dtm_and_seata(refusals: Sequence[ComparedTransfer]) -> Table:
    """Return the section, which quotes the results of the case `refusals` if there are any."""
    found = measurements()
    ours = [one for one in found if one.system not in PEERS]
    in_python = [one for one in ours if one.of_python_peer]
    gains = sold_out_gains(refusals)
    notes = _NOTES.format(
        of_faster_peer=_table(ours, lambda one: str(one.of_faster_peer)).markdown,
        of_python_peer=_table(in_python, lambda one: str(one.of_python_peer)).markdown,
        gain=_GAIN.format(gains=gains) if gains else "",
    )
    rates = _table(found, lambda one: str(one.rate))
    return Table("DTM and Seata", _ABOUT, rates.columns, rates.rows, notes)


def sold_out_gains(refusals: Sequence[ComparedTransfer]) -> str:
    """Return the gains over 0.7.0 as part of a sentence, or "" if they were not measured."""
    languages = {"go": "Go", "plain": "Python"}
    return " and ".join(
        f"{one.ratio:.2f} times in {languages[one.now.load.handler]}"
        for one in refusals
        if one.now.load.form == "sold_out"
    )


def measurements() -> list[Measurement]:
    """Return the rows of by_hand.csv."""
    _, *rows = csv.reader(Path(__file__).with_suffix(".csv").read_text().splitlines())
    rounds = {(load, system): list(map(int, each.split())) for load, system, _, each, *_ in rows}

    def ratio(median: str, load: str, system: str, peers: Sequence[str]) -> Ratio:
        theirs = [rounds[load, peer] for peer in peers if (load, peer) in rounds]
        turns = zip(rounds[load, system], *theirs, strict=True)
        each = [own / max(others) for own, *others in turns]
        return Ratio(float(median), is_inconclusive(1.0, each))

    return [
        Measurement(
            load,
            system,
            int(rate),
            ratio(of_faster, load, system, NATIVE_PEERS),
            ratio(of_python, load, system, [PYTHON_PEER]) if of_python else None,
        )
        for load, system, rate, _, of_faster, of_python in rows
    ]


def _table(found: Sequence[Measurement], cell: Callable[[Measurement], str]) -> Table:
    """Return a row for each system, and a column for each load."""
    cells = {(one.system, one.load): cell(one) for one in found}
    loads = dict.fromkeys(one.load for one in found)
    systems = dict.fromkeys(one.system for one in found)
    rows = [[system, *(cells.get((system, load), "-") for load in loads)] for system in systems]
    return Table("", "", ["system", *loads], rows)
