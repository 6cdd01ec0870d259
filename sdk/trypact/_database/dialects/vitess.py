"""Vitess, which speaks MySQL's protocol, and divides the rows of a database among shards.

No commit across shards is atomic there. By default Vitess commits the shards one by one. Its
two-phase commit prepares a shard only by logging the statements: if that shard's MySQL session is
killed, the other shards still commit, and a later restart replays the log over newer writes.

A transaction with one of trypact's rows therefore runs in the mode "single", in which Vitess rolls
it back when it writes to a second shard. vtgate answers the queries of this module without a shard,
so they work during an outage, and add no shard to a transaction.
"""

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any
from weakref import WeakKeyDictionary

from trypact._database.errors import UnsupportedDatabase, causes, error_code, is_transient
from trypact._database.queries import Result
from trypact.errors import ParticipantError

# The assignments for SET that begin and end the mode of trypact's own transactions.
SINGLE_MODE = "@trypact_mode = @@transaction_mode, transaction_mode = 'single'"
FORMER_MODE = "transaction_mode = @trypact_mode, @trypact_mode = NULL"
ALLOW_SHARDS = "SET transaction_mode = 'multi'"
# Vitess allows reads on further shards, and mistakes a write through a lookup vindex for a read.
# A savepoint counts as a write on all shards of its transaction, so this must precede the COMMIT.
CHECK_SHARDS = "SAVEPOINT trypact_shards"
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


def plan_of(query: str, send: Callable[[str], Result]) -> dict[str, Any]:
    """Return the plan with which Vitess would route a query to shards."""
    ((plan,),) = send(f"VEXPLAIN PLAN {query}").rows
    return dict(json.loads(plan))


def require_single_mode(send: Callable[[str], Result]) -> None:
    """Raise UnsupportedDatabase if the application's open transaction may span shards.

    It is too late to set the mode, because Vitess would not check the earlier writes.
    """
    if send(PROBE).rows[0][0] != "SINGLE" and len(send("SHOW VITESS_SHARDS").rows) > 1:
        raise UnsupportedDatabase(
            "Vitess could commit only a part of this transaction, because its connection may "
            "write to several shards; connect with the init_command "
            "\"SET transaction_mode = 'single'\", or start vtgate with --transaction-mode=SINGLE"
        )


@contextmanager
def explaining_second_shard() -> Iterator[None]:
    """Raise ParticipantError for a second shard, which Vitess reports as a temporary error."""
    try:
        yield
    except Exception as error:
        if not any("multi-db transaction attempted" in str(each) for each in causes(error)):
            raise
        raise ParticipantError(
            "the local transaction was rolled back, because it has used several shards of Vitess, "
            "which cannot commit them atomically. Keep trypact's rows on the shard of your own, "
            "for a fence with `shard_by`, and use a separate branch for each further shard"
        ) from error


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
