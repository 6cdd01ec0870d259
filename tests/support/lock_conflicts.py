"""Real conflicts for a handler's statement, in the table `stock` of PostgreSQL, MySQL or MariaDB.

The table needs a key `sku`. Each conflict adds rows of its own, which are copies of a given row.
"""

import itertools
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

from tests.support.language_services import connect
from tests.support.waiting import SECONDS_MAX, wait_until

_Run = Callable[[str], Sequence[Any]]
# Some tables allow keys of only 8 characters, which is too short for unique random keys.
_PREFIX_NUMBERS = itertools.count()


@contextmanager
def locked_row(url: str, sku: str) -> Iterator[str]:
    """Yield a statement that waits for a lock until the block ends."""
    with connect(url) as run:
        (row,) = _add_rows(run, sku, 1)
        run("BEGIN")
        run(_lock(row))
        yield _lock(row)


@contextmanager
def deadlock(url: str, sku: str) -> Iterator[str]:
    """Yield a statement whose first run is the victim of a deadlock, and whose next run succeeds.

    The statement locks three rows in order. While it waits for the second row, a rival that has the
    third row requests the first one. On PostgreSQL, the victim waits for its `deadlock_timeout`.
    """
    is_postgres = url.startswith("postgresql")
    with (
        ThreadPoolExecutor(2) as threads,
        connect(url) as observer,
        connect(url) as rival,
        connect(url) as gate,
    ):
        first, second, third = _add_rows(observer, sku, 3)
        gate("BEGIN")
        gate(_lock(second))
        rival("SET deadlock_timeout = '1h'" if is_postgres else "SET innodb_lock_wait_timeout = 99")
        rival("BEGIN")
        # InnoDB chooses the transaction with fewer writes.
        _add_rows(rival, sku, 100)
        rival(_lock(third))

        def close_cycle() -> None:
            try:
                wait_until(lambda: _is_waiting(observer, is_postgres, third))
                waiting = threads.submit(rival, f"{_lock(first)} /* rival {first} */")
                wait_until(lambda: _is_waiting(observer, is_postgres, f"rival {first}"))
            finally:
                gate("ROLLBACK")
            waiting.result(SECONDS_MAX)
            rival("ROLLBACK")

        closing = threads.submit(close_cycle)
        yield _lock(first, second, third)
        closing.result(SECONDS_MAX)


def _add_rows(run: _Run, sku: str, count: int) -> list[str]:
    """Insert copies of a row, and return their keys in order."""
    ((_, *numbers),) = run(f"SELECT * FROM stock WHERE sku = '{sku}'")
    prefix = f"r{next(_PREFIX_NUMBERS):04}"
    keys = [f"{prefix}{number:03}" for number in range(count)]
    run(f"INSERT INTO stock VALUES {', '.join(repr((key, *numbers)) for key in keys)}")
    return keys


def _lock(*keys: str) -> str:
    listed = ", ".join(map(repr, keys))
    return f"SELECT sku FROM stock WHERE sku IN ({listed}) ORDER BY sku FOR UPDATE"


def _is_waiting(observer: _Run, is_postgres: bool, text: str) -> bool:
    """Whether a statement that contains a text waits for a lock."""
    if is_postgres:
        waiting = observer("SELECT query FROM pg_stat_activity WHERE wait_event_type = 'Lock'")
        return any(text in query for (query,) in waiting)
    # The table of InnoDB's transactions is not refreshed while it is polled.
    ((*_, status),) = observer("SHOW ENGINE INNODB STATUS")
    transactions = status.split("\n---TRANSACTION ")[1:]
    return any("LOCK WAIT" in each and text in each for each in transactions)
