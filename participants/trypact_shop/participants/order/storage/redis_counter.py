"""A counter for order numbers in Redis, which all processes of the order service share.

Redis can lose its last writes in a crash or a failover. The counter therefore belongs to one
history of the server's data: its replication id, which changes with each restart and each new
master. A counter of another history is not continued.
"""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

from redis import Redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from trypact_shop.runtime.persistence.redis_storage import server_url

# Redis is skipped if it takes longer, in seconds.
_TIMEOUT_S = 0.5
_KEPT = timedelta(days=2)
_HISTORY = """
local history = string.match(redis.call('INFO', 'replication'), 'master_replid:(%w+)')
local block = redis.call('HMGET', KEYS[1], 'history', 'last', 'end')
"""
# Returns the first of ARGV[1] numbers, or 0 if the block has too few left; and the history.
_TAKE = f"""{_HISTORY}
if block[1] ~= history or block[2] + ARGV[1] > tonumber(block[3]) then return {{0, history}} end
return {{redis.call('HINCRBY', KEYS[1], 'last', ARGV[1]) - ARGV[1] + 1, history}}
"""
# Continues with a new block. A duplicate call, or one for an older history, changes nothing.
_START = f"""{_HISTORY}
if history ~= ARGV[1] or (block[1] == history and tonumber(block[3]) >= tonumber(ARGV[3])) then
    return
end
redis.call('HSET', KEYS[1], 'history', history, 'last', ARGV[2], 'end', ARGV[3])
redis.call('EXPIRE', KEYS[1], ARGV[4])
"""


class RedisCounter:
    """Assigns numbers from blocks that are reserved in the order participant's database.

    Args:
        url: of the server; see `server_url`.
        reserve_block: reserves a block for a day, and returns its first and last number.
    """

    def __init__(self, url: str, reserve_block: Callable[[str], tuple[int, int]]) -> None:
        self._url = url
        self._reserve_block = reserve_block
        self._client: Redis | None = None

    def take(self, day: str, count: int) -> int:
        """Return the first of `count` unused numbers. Raises RedisError."""
        if self._client is None:
            self._client = _connect(self._url)
        client, key = self._client, f"order-number:{day}"
        try:
            taken: Any = client.eval(_TAKE, 1, key, count)
            first, history = taken
            if first:
                return int(first)
            first, end = self._reserve_block(day)
            client.eval(
                _START,
                1,
                key,
                history,
                first + count - 1,
                end,
                int(_KEPT.total_seconds()),
            )
        except BaseException:
            # An embedded server has another address after a restart.
            self.close()
            raise
        return first

    def close(self) -> None:
        """Disconnect."""
        if self._client is not None:
            self._client.close()
            self._client = None


def _connect(url: str) -> Redis:
    return Redis.from_url(
        server_url(url),
        socket_timeout=_TIMEOUT_S,
        socket_connect_timeout=_TIMEOUT_S,
        # Once, for a connection that a restart of the server has closed.
        retry=Retry(NoBackoff(), 1),
    )
