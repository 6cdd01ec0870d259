"""A prepared statement below psycopg's `execute`, for writing batches.

For each execution, psycopg determines the format of each parameter and the type of each result
column. Every transaction waits three times for the batch statement, where that is most of the cost.
All other queries use `execute`.
"""

import re
from collections.abc import Mapping
from typing import Any

from psycopg import AsyncConnection, generators
from psycopg.errors import error_from_result
from psycopg.pq import ExecStatus, Format

_PARAMETER = re.compile(rb"%\((\w+)\)[sb]")

# In the text format or the binary format.
Value = str | bytes


class PreparedStatement:
    """A prepared statement with named parameters.

    Args:
        name: the statement's name on the server, unique on a connection.
        query: the statement with psycopg's placeholders, `%(name)s`.

    The attribute `query` has the server's placeholders: `$1` is the first of `names`.
    """

    def __init__(self, name: str, query: bytes) -> None:
        self.name = name.encode()
        found = [parameter.decode() for parameter in _PARAMETER.findall(query)]
        self.names = list(dict.fromkeys(found))
        numbers = {name: number for number, name in enumerate(self.names, 1)}
        self.query = _PARAMETER.sub(lambda m: b"$%d" % numbers[m[1].decode()], query)

    async def prepare(self, connection: AsyncConnection[Any]) -> None:
        """Prepare the statement on a connection. Raises psycopg.Error."""
        async with connection.lock:
            connection.pgconn.send_prepare(self.name, self.query)
            await _result(connection)

    async def run(
        self, connection: AsyncConnection[Any], values: Mapping[str, Value]
    ) -> list[bytes | None]:
        """Execute the prepared statement; return its single row as text. Raises psycopg.Error."""
        parameters: list[bytes | None] = []
        formats: list[int] = []
        for name in self.names:
            value = values[name]
            if isinstance(value, str):
                parameters.append(value.encode())
                formats.append(Format.TEXT)
            else:
                parameters.append(value)
                formats.append(Format.BINARY)
        async with connection.lock:
            connection.pgconn.send_query_prepared(self.name, parameters, formats)
            result = await _result(connection)
        return [result.get_value(0, column) for column in range(result.nfields)]


async def _result(connection: AsyncConnection[Any]) -> Any:
    (result,) = await connection.wait(generators.execute(connection.pgconn))
    if result.status not in (ExecStatus.TUPLES_OK, ExecStatus.COMMAND_OK):
        raise error_from_result(result)
    return result
