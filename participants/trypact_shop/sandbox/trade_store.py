"""Stores the sandbox's trades in SQLite, so that payments can be refunded after a restart."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from trypact import payload

from trypact_shop.sandbox.trades import Trade, Trades

_CREATE = "CREATE TABLE IF NOT EXISTS trade (trade_no INTEGER PRIMARY KEY, content BLOB NOT NULL)"


@contextmanager
def open_trades(path: Path, first: int) -> Iterator[Trades]:
    """Provide the trades in a file, which is created if it is missing. See `Trades` for `first`."""
    path.parent.mkdir(0o700, parents=True, exist_ok=True)
    path.touch(0o600)
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        database.execute("PRAGMA journal_mode = WAL")
        database.execute(_CREATE)

        def save(trade: Trade) -> None:
            row = (int(trade.trade_no), payload.encode(trade))
            database.execute("REPLACE INTO trade VALUES (?, ?)", row)

        rows = database.execute("SELECT content FROM trade ORDER BY trade_no")
        yield Trades(first, [payload.decode(content, Trade) for (content,) in rows], save)
