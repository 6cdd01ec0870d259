"""Migrates the journal at a URL, and is killed before it commits the new version."""

import asyncio
import signal
import sqlite3
import sys
from typing import Any

from trypact_coordinator.journal import maintenance
from trypact_coordinator.journal.clustered.database import Connection

_connect = sqlite3.connect
_run_named = Connection.run_named


def kill_if(is_due: bool) -> None:
    if is_due:
        signal.raise_signal(signal.SIGKILL)


def connect_to_file(*arguments: Any, **options: Any) -> Any:
    connection = _connect(*arguments, **options)
    connection.set_trace_callback(lambda statement: kill_if(statement == "COMMIT"))
    return connection


async def run_on_server(connection: Connection, query: str, /, **parameters: Any) -> Any:
    rows = await _run_named(connection, query, **parameters)
    kill_if(query == "record_migration")
    return rows


if __name__ == "__main__":
    sqlite3.connect = connect_to_file
    Connection.run_named = run_on_server  # type: ignore[method-assign]
    asyncio.run(maintenance.migrate(sys.argv[1]))
