"""Reads and rewinds the position of the member service in the Redis streams of the events."""

from typing import Any

from redis import Redis

from trypact_shop.contracts.events import GROUPS
from trypact_shop.runtime.persistence.redis_storage import server_url

_GROUP = "member"
_STREAMS = [f"trypact:{{{topic}}}" for topic in GROUPS[_GROUP]]


def waiting(url: str) -> int:
    """Return the number of events that the service has not acknowledged."""
    count = 0
    redis: Any
    with Redis.from_url(server_url(url), decode_responses=True) as redis:
        for stream in _STREAMS:
            (group,) = redis.xinfo_groups(stream)
            count += group["pending"] + len(redis.xrange(stream, f"({group['last-delivered-id']}"))
    return count


def rewind(url: str) -> None:
    """Make the broker deliver all events again."""
    with Redis.from_url(server_url(url)) as redis:
        for stream in _STREAMS:
            redis.xgroup_setid(stream, _GROUP, "0")
