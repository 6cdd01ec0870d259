"""Adapts a connection to a pooler such as PgBouncer.

In transaction mode a pooler may use another session for each transaction. A statement that the
driver prepared in one session is missing in the next one, or its name belongs to another client's
statement, which PostgreSQL then runs without an error. A pooler reports a process id of its own
when a client connects, so that id differs from the result of `pg_backend_pid()`.
"""

from typing import Any


def adapt_to_pooler(connection: Any, backend_pid: int) -> None:
    """Turn off prepared statements if a sync or async connection leads to a pooler."""
    if connection.pgconn.backend_pid != backend_pid:
        connection.prepare_threshold = None
