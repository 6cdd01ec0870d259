"""The errors of Redis and the wait for its replicas, for the fence and for Redis Streams.

Redis replies to a write before it replicates the write. WAIT blocks until replicas have received
the earlier writes of its own connection. A duplicate request that finds its result stored must
therefore write the result again, or else WAIT would not cover it.
"""

import inspect
import ssl
from collections.abc import Sequence
from typing import Any, Final

import redis
from redis import asyncio, exceptions

from trypact._diagnostics.arguments import require_number

Client = redis.Redis | redis.RedisCluster | asyncio.Redis | asyncio.RedisCluster
Command = Sequence[Any]
# A blocking command must return before the client's `socket_timeout`, 5 s by default.
BLOCK_S_MAX: Final = 2.0
_REPLICAS_MAX: Final = 100
_CLUSTER_VERSION_MIN: Final = 8
_EXCLUDED_FLAGS: Final = "ssl_exclude_verify_flags"
# After these errors, another server may be the primary.
PRIMARY_ERRORS: Final = (
    exceptions.ConnectionError,
    exceptions.TimeoutError,
    exceptions.ReadOnlyError,
    exceptions.MovedError,
    exceptions.ClusterDownError,
    exceptions.RedisClusterException,
)
_SERVER_ERRORS: Final = (
    *PRIMARY_ERRORS,
    exceptions.OutOfMemoryError,
    # The slot of a cluster is being migrated, so its keys are on two nodes.
    exceptions.AskError,
    exceptions.TryAgainError,
    OSError,
)
# Errors without a class in redis-py: too few replicas, a full disk, a long-running script, and a
# blocking command on a server that has become a replica. In redis-py 5, only a cluster's client has
# a class for CLUSTERDOWN.
_SERVER_ERROR_CODES: Final = ("NOREPLICAS", "MISCONF", "BUSY ", "UNBLOCKED", "CLUSTERDOWN")


def is_server_error(error: Exception) -> bool:
    """Return whether the cause of an error is the state of the server, and not the command."""
    return isinstance(error, _SERVER_ERRORS) or (
        isinstance(error, exceptions.ResponseError) and str(error).startswith(_SERVER_ERROR_CODES)
    )


def require_cluster_support() -> None:
    """Raise TypeError for a redis-py that closes connections in use when it reads the slots."""
    if int(redis.__version__.partition(".")[0]) < _CLUSTER_VERSION_MIN:
        raise TypeError(
            f"a RedisCluster of redis-py {redis.__version__} interrupts the commands for all nodes "
            f"when one fails; upgrade to redis-py {_CLUSTER_VERSION_MIN} or newer"
        )


def turn_off_strict_checks(client: Client) -> None:
    """Make the new TLS connections of a client accept ordinary private authorities.

    It has the effect of `without_strict_checks`, unless the client has flags of its own. A sync
    cluster has already connected in its constructor, and old versions of redis-py lack the option.
    """
    if isinstance(client, asyncio.RedisCluster):
        options = client.get_connection_kwargs()
        for each in options, *(node.connection_kwargs for node in client.startup_nodes):
            _exclude_strict_flag(options.get("connection_class"), each)
    elif isinstance(client, redis.Redis | asyncio.Redis):
        pool = client.connection_pool
        _exclude_strict_flag(pool.connection_class, client.get_connection_kwargs())
        if isinstance(pool, redis.SentinelConnectionPool | asyncio.SentinelConnectionPool):
            for monitor in pool.sentinel_manager.sentinels:
                turn_off_strict_checks(monitor)


def _exclude_strict_flag(kind: object, options: dict[str, Any]) -> None:
    if (
        isinstance(kind, type)
        and issubclass(kind, redis.SSLConnection | asyncio.SSLConnection)
        and _EXCLUDED_FLAGS in inspect.signature(redis.SSLConnection).parameters
        and not (options.get(_EXCLUDED_FLAGS) or options.get("ssl_include_verify_flags"))
    ):
        options[_EXCLUDED_FLAGS] = [ssl.VERIFY_X509_STRICT]


def block_s(client: Client) -> float:
    """Return the seconds for which a command of a client may block."""
    socket_timeout: float | None = client.get_connection_kwargs().get("socket_timeout")
    return min(socket_timeout / 2, BLOCK_S_MAX) if socket_timeout else BLOCK_S_MAX


class Replicas:
    """The number of replicas that must receive a write before it counts as stored.

    Attributes:
        wait: the command to send after the write, on the same connection; empty for no replicas.
    """

    def __init__(self, client: Client, count: int | None) -> None:
        count = 0 if count is None else count
        require_number("replicas", count, 0, _REPLICAS_MAX)
        self._count = count
        self._timeout_ms = max(1, round(block_s(client) * 1000))
        self.wait = ("WAIT", count, self._timeout_ms) if count else ()

    def failure(self, reply: int | Exception) -> str:
        """Return why a failover may lose the write, from the reply to `wait`; "" if it cannot."""
        if isinstance(reply, Exception):
            cause = f"WAIT failed with {type(reply).__name__}: {reply}"
        elif reply < self._count:
            cause = f"{reply} of {self._count} replicas received it within {self._timeout_ms} ms"
        else:
            return ""
        return f"a Redis failover may lose the write, because {cause}"
