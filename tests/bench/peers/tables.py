"""The section of the page about DBOS and Restate."""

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
  trypact records the start and the end of a saga, and retries its steps after a crash.
* **Steps:** trypact's statements share their commits. Its plain handlers commit each step, as the
  steps of DBOS and Restate do.
* **Settings:** DBOS runs in one process for each core, which also contains the clients, with a
  connection for each client. The service for Restate has one worker for each core, with
  [Hypercorn's settings for production](https://docs.restate.dev/develop/python/serving). Both log
  only warnings, and keep their other defaults. Their steps use psycopg directly; trypact's plain
  handlers use SQLAlchemy.
* **Scope:** DBOS and Restate run any code durably, with timers, signals and queues, and Restate
  also keeps state for each key. trypact only coordinates a list of branches."""


def dbos_and_restate(sagas: Sequence[Saga]) -> Table:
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
    columns = ["system", "clients", "sagas/s", "range", "p50 ms"]
    return Table("DBOS and Restate", about, columns, rows, _NOTES)
