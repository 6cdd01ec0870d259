"""The section of the page about other systems."""

from collections.abc import Sequence

from tests.bench.results import Saga, Table

_ABOUT = """\
`make bench ARGS=--peers` runs one saga on each system: it debits a bank, and then credits
another. Each bank has 10,000 accounts in its own PostgreSQL database. Each step is an
idempotent local transaction, and every account is audited after each turn. The table has the
median and the range of {turns} turns.

![sagas per second](alternatives.svg)"""
_NOTES = """\
* **Durability:** every system syncs its log to the disk. trypact and DBOS write it to the
  banks' server. Restate is one node with its own store. DBOS and Restate also record each step;
  trypact records the start and the end of a saga, and repeats its steps after a crash.
* **Steps:** trypact's statements share their commits. Its plain handlers commit each step, as the
  steps of DBOS and Restate do.
* **Settings:** DBOS runs in one process for each core, which also contains the clients, with a
  connection for each client. The service for Restate has one worker for each core, with
  [Hypercorn's settings for production](https://docs.restate.dev/develop/python/serving). Both log
  only warnings, and keep their other defaults. Their steps use psycopg directly; trypact's plain
  handlers use SQLAlchemy.
* **Scope:** DBOS and Restate run any code durably, with timers, signals and queues, and Restate
  also keeps state for each key. trypact only coordinates a list of branches.

### DTM and Seata

These figures were **measured by hand with trypact 0.3.0** on 2026-12-30, because neither system
can be installed from a package registry. They are transfers per second between the same banks,
on two cores, as the median of three or four audited turns of 2 s. The banks and all journals
shared one PostgreSQL server. The machine was noisy, and the turns of a cell differed by up to a
factor of two, so trust only large ratios.

DTM used gRPC and its barrier, and wrote results in the background. Seata 2.2.0 used its fence and
a warm JVM; its sagas were not measured. The rows marked *prototype* are a trial of
[`shares_commit`](../how-to/choose-a-handler.md) on top of 0.3.0, and not a release. The released
form has more checks, and [its own table](#counters-and-shared-commits).

| as TCC, with four local transactions | 64 clients | 1 client |
| --- | ---: | ---: |
| trypact, statements | **799** | 69 |
| trypact, statements from a file, initiator in Go | 550 | 84 |
| trypact, plain handlers with shared commits (*prototype*) | 416 | 60 |
| trypact, plain Try, statements for Confirm and Cancel | 280 | 66 |
| trypact, ORM session with shared commits (*prototype*) | 256 | 62 |
| trypact, library for Go | 164 | 85 |
| trypact, plain handlers | 143 | 57 |
| trypact, plain handlers, interactive | 129 | 43 |
| trypact, ORM session | 108 | 50 |
| Seata | 195 | **88** |
| DTM | 126 | 74 |
| *the same SQL without a coordinator, with shared commits* | *1,206* | *252* |

| as a saga, with two local transactions | 64 clients | 1 client |
| --- | ---: | ---: |
| trypact, statements | **864** | 95 |
| trypact, statements from a file, initiator in Go | 765 | 93 |
| trypact, plain handlers with shared commits (*prototype*) | 448 | 78 |
| trypact, ORM session with shared commits (*prototype*) | 336 | 78 |
| trypact, plain handlers | 307 | 76 |
| trypact, library for Go | 272 | 91 |
| trypact, ORM session | 212 | 66 |
| DTM | 351 | **157** |

The other systems are ahead at these loads:

* **One client, as TCC:** Seata is ahead of every form of trypact, although the library for Go and
  statements from a file come within 5 %. DTM is ahead of all other forms.
* **One client, as a saga:** DTM is about twice as fast as trypact.
* **64 clients, as TCC:** Seata is ahead of the forms that commit each call alone: plain handlers,
  ORM sessions and the library for Go. DTM is ahead of ORM sessions.
* **64 clients, as a saga:** DTM is ahead of the same three forms, and of the prototype with ORM
  sessions."""


def alternatives(sagas: Sequence[Saga]) -> Table:
    rows = [
        [
            one.system,
            str(one.clients),
            f"{one.rate:,.0f}",
            f"{one.rates[0]:,.0f} to {one.rates[-1]:,.0f}",
            f"{one.p50_ms:.1f}",
        ]
        for one in sagas
    ]
    about = _ABOUT.format(turns=len(sagas[0].rates))
    return Table(
        "Alternatives", about, ["system", "clients", "sagas/s", "range", "p50 ms"], rows, _NOTES
    )
