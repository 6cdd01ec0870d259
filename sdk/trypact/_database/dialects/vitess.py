"""Vitess, which speaks MySQL's protocol, and divides the rows of a database among shards.

By default it commits the shards of a transaction one by one, so a failure could store a row of
trypact without the application's rows. Each transaction with one of trypact's rows therefore uses
Vitess's two-phase commit. That commits a transaction on one shard as before. If the shards of any
other transaction cannot prepare it, as without semisynchronous replication, its COMMIT fails and
stores nothing.

Vitess reads the mode at the COMMIT, so an open transaction can still change it. The session gets
its former mode back afterwards, because the application's other transactions may span shards that
cannot prepare them. vtgate runs all statements of this module without a shard, so they work during
an outage, and add no shard to a transaction.
"""

import json
from collections.abc import Callable
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

from trypact._database.errors import error_code, is_transient
from trypact._database.queries import Result

# The assignments for SET that begin and end two-phase commit. Both are idempotent, because a
# handler that publishes events sends them again.
ATOMIC_MODE = (
    "@trypact_mode = COALESCE(@trypact_mode, @@transaction_mode), transaction_mode = 'twopc'"
)
FORMER_MODE = "transaction_mode = COALESCE(@trypact_mode, @@transaction_mode), @trypact_mode = NULL"
PROBE = "SELECT @@transaction_mode"
_UNKNOWN_VARIABLE = 1193

# The results of `is_vitess`, by connection and by server. The second cache saves a round trip on
# each new connection, and Django by default opens one for each request.
_by_connection: WeakKeyDictionary[object, bool] = WeakKeyDictionary()
_by_server: dict[object, bool] = {}


def is_vitess(connection: Any, send: Callable[[str], object]) -> bool:
    """Return whether a connection of a MySQL driver leads to Vitess. Raises the errors of `send`.

    The server's version would not show that, because an operator can choose any text for it.
    """
    if (known := _by_connection.get(connection)) is None:
        server = _server_of(connection)
        if (known := _by_server.get(server)) is None:
            known = _has_transaction_mode(send)
            if server and known is not None:
                _by_server[server] = known
        _by_connection[connection] = known = bool(known)
    return known


def is_sharded(table: str, send: Callable[[str], Result]) -> bool:
    """Return whether Vitess routes a table, whose name is quoted, to a sharded keyspace."""
    ((plan,),) = send(f"VEXPLAIN PLAN SELECT 1 FROM {table}").rows  # noqa: S608
    return bool(json.loads(plan)["Keyspace"]["Sharded"])


def _server_of(connection: Any) -> object:
    """Return the address and the version of a connection's server; None if its driver hides them.

    The version reveals Vitess if it takes over the address of MySQL while this process runs.
    """
    with suppress(AttributeError):
        return (
            connection.get_host_info(),
            getattr(connection, "port", 0),
            connection.get_server_info(),
        )
    return None


def _has_transaction_mode(send: Callable[[str], object]) -> bool | None:
    """Return whether the server has this variable of Vitess; None if a proxy rejects the query.

    A proxy, and Vitess in a broken transaction, also report failures with codes of their own. So an
    error counts as a rejection only if it recurs, and the server answers another query.
    """
    for _ in range(2):
        try:
            send(PROBE)
        except Exception as error:
            code = error_code(error)
            if code == _UNKNOWN_VARIABLE:
                return False
            # These errors are outages and no rejections. Those of the client library have no
            # number, or one from 2000 to 2999.
            if is_transient(error) or isinstance(code, str) or code in range(2000, 3000):
                raise
            send("SELECT 1")
        else:
            return True
    return None
