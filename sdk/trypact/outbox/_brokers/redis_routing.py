"""Sends commands to the primary of a key: a single server, a Sentinel's master or a cluster node.

The commands for a cluster go directly to its nodes. A pipeline of `RedisCluster` cannot put WAIT on
the connection of a write, and after the failure of one node it stops the commands for all nodes
until it has read the slots again.
"""

import asyncio
from collections.abc import Awaitable, Iterable, Sequence
from inspect import iscoroutinefunction
from typing import Any

from redis import exceptions
from redis.asyncio import Redis, RedisCluster, SSLConnection
from redis.asyncio.cluster import ClusterNode, PipelineCommand

from trypact._concurrency.cancellation import preserve_cancellation
from trypact._diagnostics.private_names import private_attribute
from trypact._drivers.redis.server import (
    PRIMARY_ERRORS,
    Command,
    require_cluster_support,
    turn_off_strict_checks,
)

# For a client without a `socket_timeout`.
_REPLY_TIMEOUT_S = 5.0
_STAY_OPEN = "idle connections to a former primary stay open"
_OLD_CERTIFICATES = "connections do not read renewed TLS files"


class Router:
    """Sends the commands of a `Redis` client, which has one primary for all keys."""

    def __init__(self, redis: Any) -> None:
        self._redis = redis
        has_timeout = redis.get_connection_kwargs().get("socket_timeout")
        self._timeout_s = None if has_timeout else _REPLY_TIMEOUT_S

    def slot(self, key: str) -> int:
        """Return a number that is equal for keys whose commands can share a pipeline."""
        return 0

    async def command(self, key: str, *words: Any) -> Any:
        """Return the reply of the key's primary to a command. Raises the errors of redis-py."""
        return await self._reply(key, self._redis.execute_command(*words))

    async def pipeline(self, key: str, commands: Sequence[Command]) -> list[Any]:
        """Send idempotent commands on one connection; return the reply or the error of each.

        Raises the errors of redis-py if the connection fails.
        """
        async with self._redis.pipeline(transaction=False) as pipeline:
            for words in commands:
                pipeline.execute_command(*words)
            replies: list[Any] = await self._reply(key, pipeline.execute(raise_on_error=False))
        if any(isinstance(reply, PRIMARY_ERRORS) for reply in replies):
            await self.forget_primary(key)
        return replies

    async def forget_primary(self, key: str) -> None:
        """Make the next command look up the primary of a key again."""
        pool = self._redis.connection_pool
        await _disconnect(private_attribute(pool, "_available_connections", _STAY_OPEN))

    async def _reply(self, key: str, reply: Awaitable[Any]) -> Any:
        """Await a reply of redis-py, and forget the primary if it may have changed."""
        with preserve_cancellation():
            try:
                try:
                    async with asyncio.timeout(self._timeout_s):
                        return await reply
                except TimeoutError:
                    message = f"Timeout: no reply within {_REPLY_TIMEOUT_S:g} s"
                    raise exceptions.TimeoutError(message) from None
            except PRIMARY_ERRORS:
                await self.forget_primary(key)
                raise


class _ClusterRouter(Router):
    """Sends the commands of a `RedisCluster` client."""

    def __init__(self, redis: RedisCluster) -> None:
        require_cluster_support()
        super().__init__(redis)
        # The slots whose node may have changed. Only their commands wait for the lookup.
        self._stale: set[int] = set()

    def slot(self, key: str) -> int:
        return int(self._redis.keyslot(key))

    async def command(self, key: str, *words: Any) -> Any:
        (reply,) = await self.pipeline(key, [words])
        if isinstance(reply, Exception):
            raise reply
        return reply

    async def pipeline(self, key: str, commands: Sequence[Command]) -> list[Any]:
        replies = await self._send(key, commands)
        if any(isinstance(reply, exceptions.MovedError) for reply in replies):
            return await self._send(key, commands)
        return replies

    async def forget_primary(self, key: str) -> None:
        self._stale.add(self.slot(key))
        for node in self._redis.nodes_manager.slots_cache.get(self.slot(key), ())[:1]:
            await _disconnect(private_attribute(node, "_free", _STAY_OPEN))

    async def _send(self, key: str, commands: Sequence[Command]) -> list[Any]:
        node = await self._node(key)
        queued = [PipelineCommand(at, *words) for at, words in enumerate(commands)]
        try:
            await self._reply(key, node.execute_pipeline(queued))
        except asyncio.CancelledError:
            # The caller's timeout may be shorter than the client's, so that no error would occur.
            self._stale.add(self.slot(key))
            raise
        replies = [command.result for command in queued]
        if any(isinstance(reply, PRIMARY_ERRORS) for reply in replies):
            await self.forget_primary(key)
        for reply in replies:
            if isinstance(reply, Exception) and not isinstance(reply, exceptions.ResponseError):
                raise reply
        return replies

    async def _node(self, key: str) -> ClusterNode:
        nodes, slot = self._redis.nodes_manager, self.slot(key)
        if not nodes.slots_cache:
            await self._initialize(key)
        elif slot in self._stale or slot not in nodes.slots_cache:
            await self._reply(key, nodes.initialize())
        self._stale.discard(slot)
        node: ClusterNode = self._redis.get_node_from_key(key)
        return node

    async def _initialize(self, key: str) -> None:
        """Initialize the client, whose `aclose` would otherwise leave the connections open."""
        try:
            await self._reply(key, self._redis.initialize())
        except PRIMARY_ERRORS:
            # After the slots, the client reads the list of commands from a node that may be down.
            if not self._redis.nodes_manager.slots_cache:
                raise


def router_of(redis: Redis | RedisCluster) -> Router:
    """Return the router for a client. Raises TypeError unless it is a client of `redis.asyncio`."""
    if not iscoroutinefunction(getattr(redis, "execute_command", None)):
        kind = f"{type(redis).__module__}.{type(redis).__name__}"
        raise TypeError(f"redis must be a redis.asyncio client, got {kind}")
    turn_off_strict_checks(redis)
    return _ClusterRouter(redis) if isinstance(redis, RedisCluster) else Router(redis)


async def _disconnect(idle: Iterable[Any] | None) -> None:
    """Close idle connections, so that their next use resolves the name and reads TLS files."""
    # The pool's own `disconnect` waits for a server that hangs, and each connection keeps the
    # certificates that it has loaded.
    for connection in list(idle or ()):
        if isinstance(connection, SSLConnection) and (
            certificates := private_attribute(connection, "ssl_context", _OLD_CERTIFICATES)
        ):
            certificates.context = None
        await connection.disconnect(nowait=True)
