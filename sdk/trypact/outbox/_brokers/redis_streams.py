"""Publisher and subscription for Redis Streams. Needs the extra `redis`."""

import asyncio
import json
import logging
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from redis.asyncio import Redis, RedisCluster
from redis.exceptions import AuthenticationError, AuthorizationError, RedisError, ResponseError

from trypact._concurrency.clock import now_us
from trypact._diagnostics.arguments import require_number
from trypact._diagnostics.outage_log import OutageLog
from trypact._drivers.redis.durability import REPLICATION, Durability, Replication, replication_of
from trypact._drivers.redis.server import Command, Replicas, block_s, is_server_error
from trypact.errors import InvalidRequest
from trypact.outbox._brokers.redis_routing import router_of
from trypact.outbox._message import HEADERS, Message, TransactionMessage
from trypact.outbox._publisher import NOT_FOR_BROKERS, Delivered, Failed, PublishResult, Unknown
from trypact.outbox._subscription import Delivery, IdFunction, Record, Subscription, as_text

logger = logging.getLogger("trypact.outbox")

# Adds an entry unless the message id was added within the last ARGV[1] seconds. A duplicate is
# a write too, so that WAIT covers its entry.
_ADD = """
local seen = redis.call('GET', KEYS[2])
if seen then return redis.call('SET', KEYS[2], seen, 'KEEPTTL') end
local entry = redis.call('XADD', KEYS[1], '*', unpack(ARGV, 2))
redis.call('SET', KEYS[2], entry, 'EX', ARGV[1])
return entry
"""
# Deletes up to 10,000 entries that are older than ARGV[1] ms, and that every group has
# acknowledged. Returns for how many ms the oldest unacknowledged entry is past that retention.
_TRIM = """
local time = redis.call('TIME')
local expired = time[1] * 1000 + math.floor(time[2] / 1000) - ARGV[1]
local before = string.format('%d', math.max(expired, 0))
if #redis.call('XRANGE', KEYS[1], '-', before, 'COUNT', 1) == 0 then return 0 end
local kept = expired
local function keep(id) kept = math.min(kept, tonumber(string.match(id, '%d+'))) end
local function keep_after(id)
    local unread = redis.call('XRANGE', KEYS[1], '(' .. id, '+', 'COUNT', 1)[1]
    if unread then keep(unread[1]) end
end
local groups = redis.call('XINFO', 'GROUPS', KEYS[1])
if #groups == 0 then keep_after('0-0') end
for _, fields in ipairs(groups) do
    local group = {}
    for at = 1, #fields, 2 do group[fields[at]] = fields[at + 1] end
    keep_after(group['last-delivered-id'])
    if group['pending'] > 0 then keep(redis.call('XPENDING', KEYS[1], group['name'])[2]) end
end
local id = string.format('%d', kept)
if redis.call('XTRIM', KEYS[1], 'MINID', '~', id, 'LIMIT', 10000) == 0 then
    redis.call('XTRIM', KEYS[1], 'MINID', id)
end
return expired - kept
"""
_LOGIN_ERRORS = (AuthenticationError, AuthorizationError)
DAY_S = 86_400
_FIELDS = ("id", "topic", "key", "tag", "group", "payload")
# First entry id; as the cursor of XAUTOCLAIM it marks the start and the end of a scan.
_FIRST = b"0-0"
# Instead of an id: the entries that no consumer of the group has received.
_NEW = b">"
_RETRY_DELAY_MAX_S = 1.0


def stream_of(topic: str, prefix: str = "trypact:") -> str:
    """Return the stream key of a topic; its hash tag puts the message ids into the same slot."""
    return f"{prefix}{{{topic}}}"


class RedisPublisher:
    """Adds each message once to the stream of its topic.

    The publisher refuses a server that can lose entries, as `RedisFence` does. The result then
    names the cause, and is `Unknown`, so that the messages wait in the outbox.

    Args:
        redis: a `redis.asyncio` client: a `Redis`, a Sentinel's master or a `RedisCluster`.
        prefix: the prefix of all keys in Redis.
        duplicate_window: seconds during which a message id is not added again. Make it longer than
            the longest outage of a relay; the maximum is a year.
        retention: seconds after which an entry is deleted, once the stream has a consumer group and
            all its groups have acknowledged the entry; None keeps entries for ever.
        replicas: the number of replicas that must have received an entry before it is `Delivered`,
            at most 100. It is required if the server has a replica; 0 declares that none is ever
            promoted.
        durable: declares that the server keeps its writes in a crash, although it does not flush
            each of them to an append-only file, or hides its settings.

        >>> from redis.asyncio import Redis
        >>> async with Redis.from_url("redis://127.0.0.1:6379") as redis:
        ...     await RedisPublisher(redis).publish([Message("order.paid", {"order": 17})])
        [Delivered()]
    """

    def __init__(
        self,
        redis: Redis | RedisCluster,
        *,
        prefix: str = "trypact:",
        duplicate_window: int = DAY_S,
        retention: float | None = 7 * DAY_S,
        replicas: int | None = None,
        durable: bool = False,
    ) -> None:
        self._router = router_of(redis)
        require_number("duplicate_window", duplicate_window, 1, 366 * DAY_S, "seconds")
        if retention is not None:
            require_number("retention", retention, 0, 3_660 * DAY_S, "seconds")
        self._replicas = Replicas(redis, replicas)
        self._prefix = prefix
        self._retention = retention
        self._duplicate_window = duplicate_window
        self._durability = Durability(
            redis, has_declared_replicas=replicas is not None, is_declared_durable=durable
        )
        # For each slot of the cluster, the replication state in which its primary has passed the
        # check.
        self._passed: dict[int, Replication | None] = {}
        # By stream, as of its last message.
        self._lags_ms: dict[str, int] = {}

    @property
    def purge_lag(self) -> float:
        """Seconds for which an entry is past its retention, because a group has not handled it."""
        return max(list(self._lags_ms.values()), default=0) / 1000

    async def publish(self, messages: Sequence[Message], /) -> list[PublishResult]:
        """Add the messages in one round trip, or in one for each slot of a cluster."""
        results: list[PublishResult] = [NOT_FOR_BROKERS] * len(messages)
        by_slot: dict[int, list[int]] = {}
        for at, message in enumerate(messages):
            if not isinstance(message, TransactionMessage):
                by_slot.setdefault(self._router.slot(self._stream(message)), []).append(at)
        adding = [self._add([messages[at] for at in places]) for places in by_slot.values()]
        for places, added in zip(by_slot.values(), await asyncio.gather(*adding), strict=True):
            for at, result in zip(places, added, strict=True):
                results[at] = result
        return results

    async def _add(self, messages: Sequence[Message]) -> list[PublishResult]:
        """Add the messages of one slot, trim their streams, and wait for the replicas."""
        key, commands = self._stream(messages[0]), list(map(self._add_command, messages))
        trimmed: list[str] = []
        if self._retention is not None:
            trimmed = sorted(set(map(self._stream, messages)))
            retention_ms = round(self._retention * 1000)
            commands += [("EVAL", _TRIM, 1, stream, retention_ms) for stream in trimmed]
        if self._replicas.wait:
            commands.append(self._replicas.wait)
        try:
            if problem := await self._durability_problem(key):
                return [Unknown(problem)] * len(messages)
            replies, problem = await self._write(key, commands)
        except Exception as error:
            if not is_server_error(error):
                raise
            return [_error_result(error)] * len(messages)
        stored: PublishResult = Unknown(problem) if problem else Delivered()
        if self._replicas.wait and (failure := self._replicas.failure(replies.pop())):
            # The replicas may follow a new primary.
            await self._router.forget_primary(key)
            stored = Unknown(failure)
        added = replies[: len(messages)]
        for stream, lag_ms in zip(trimmed, replies[len(messages) :], strict=True):
            if not isinstance(lag_ms, Exception):
                self._lags_ms[stream] = lag_ms
            elif not any(isinstance(reply, Exception) for reply in added):
                logger.warning("%s cannot be trimmed: %s", stream, lag_ms)
        return [_error_result(reply) if isinstance(reply, Exception) else stored for reply in added]

    async def _write(self, key: str, commands: Sequence[Command]) -> tuple[list[Any], str]:
        """Return the replies, and the problem of a primary that has gained a replica."""
        slot = self._router.slot(key)
        if (checked := self._passed[slot]) is None:
            return await self._router.pipeline(key, commands), ""
        *replies, info = await self._router.pipeline(key, [*commands, REPLICATION])
        if replication_of(info) == checked:
            return replies, ""
        self._passed.pop(slot, None)
        return replies, await self._check(key)

    async def _durability_problem(self, key: str) -> str:
        """Check the primary of a key until it has passed. Raises the errors of an outage."""
        return "" if self._router.slot(key) in self._passed else await self._check(key)

    async def _check(self, key: str) -> str:
        replies = await self._router.pipeline(key, self._durability.commands)
        sentinel_reply = {}
        if request := self._durability.sentinel_request():
            client, command = request
            with suppress(RedisError):
                sentinel_reply = await router_of(client).command(key, *command)
        verdict = self._durability.verdict(replies, sentinel_reply)
        if not verdict.problem:
            self._passed[self._router.slot(key)] = verdict.replication
        return verdict.problem

    def _add_command(self, message: Message) -> Command:
        stream = self._stream(message)
        fields = [part for name in _FIELDS for part in (name, getattr(message, name))]
        fields += ["created_at", message.created_at or now_us()]
        # Not EVALSHA, because the script cache of a new primary is empty.
        return ("EVAL", _ADD, 2, stream, f"{stream}:{message.id}", self._duplicate_window, *fields)

    def _stream(self, message: Message) -> str:
        return stream_of(message.topic, self._prefix)


def _error_result(error: Exception) -> PublishResult:
    return Unknown(_reason(error)) if is_server_error(error) else Failed(_reason(error))


def _reason(error: Exception) -> str:
    # redis-py removes the code from the message of an error that has a class.
    return f"{type(error).__name__}: {error}"


class RedisSubscription(Subscription):
    """An endless iterator over the messages of a topic, for one consumer of a group.

    An entry that is not acknowledged within `idle` seconds is delivered again, to any consumer of
    the group. The group is created if necessary, and starts at the beginning of the stream.

    Args:
        redis: a client as for `RedisPublisher`, with `decode_responses=False`.
        topic: the topic of the messages to receive.
        group: the name of the consumer group.
        consumer: the name of this consumer, unique in its group.
        prefix: the `prefix` of the `RedisPublisher`.
        idle: seconds until an unacknowledged entry is delivered again. Make it longer than the time
            needed to handle a whole batch.
        batch_size: entries to fetch at a time, at most 1 000.
        stream: the key of the stream, if another producer has named it.
        message_id: returns the id of a `Record` from another producer, or None for the default.

        >>> from redis.asyncio import Redis
        >>> async with Redis.from_url("redis://127.0.0.1:6379") as redis:
        ...     _ = await RedisPublisher(redis).publish([Message("order.lost", {"order": 17})])
        ...     async for delivery in RedisSubscription(redis, "order.lost", "mail", "mail-1"):
        ...         print(delivery.message.topic)
        ...         await delivery.ack()
        ...         break
        order.lost
    """

    def __init__(
        self,
        redis: Redis | RedisCluster,
        topic: str,
        group: str,
        consumer: str,
        *,
        prefix: str = "trypact:",
        idle: float = 60.0,
        batch_size: int = 10,
        message_id: IdFunction | None = None,
        stream: str = "",
    ) -> None:
        self._router = router_of(redis)
        if redis.get_connection_kwargs().get("decode_responses"):
            raise InvalidRequest(
                "redis must not decode responses; create it with decode_responses=False"
            )
        require_number("idle", idle, 0, DAY_S, "seconds")
        require_number("batch_size", batch_size, 1, 1_000)
        super().__init__(prefix.removeprefix("trypact:") + topic, message_id)
        self._stream = stream or stream_of(topic, prefix)
        self._topic = topic
        self._group = group
        self._consumer = consumer
        self._idle_ms = round(idle * 1000)
        self._block_s = min(max(idle / 2, 0.01), block_s(redis))
        self._batch = batch_size

    async def __aiter__(self) -> AsyncIterator[Delivery]:
        """Yield deliveries. Retries while Redis is unavailable; raises other errors of redis-py."""
        outage_log, has_logged_in = OutageLog(logger), False
        while True:
            try:
                await self._create_group()
                has_logged_in = True
                async for delivery in self._read_own_pending():
                    yield delivery
                while True:
                    async for delivery in self._read_round():
                        yield delivery
            except Exception as error:
                if not _is_temporary(error, has_logged_in=has_logged_in):
                    raise
                outage_log.warn(f"{self._stream} cannot be read", _reason(error))
                await asyncio.sleep(min(self._block_s, _RETRY_DELAY_MAX_S))

    async def _command(self, *words: Any) -> Any:
        return await self._router.command(self._stream, *words)

    async def _read_round(self) -> AsyncIterator[Delivery]:
        """Yield idle entries of other consumers, then new entries for `_block_s` seconds."""
        async for delivery in self._claim_idle():
            yield delivery
        loop = asyncio.get_running_loop()
        ends_at = loop.time() + self._block_s
        while (left := ends_at - loop.time()) > 0:
            for delivery in self._deliveries(await self._read(_NEW, left), redelivered=False):
                yield delivery

    async def _create_group(self) -> None:
        try:
            await self._command("XGROUP CREATE", self._stream, self._group, _FIRST, "MKSTREAM")
        except ResponseError as error:
            if not str(error).startswith("BUSYGROUP"):
                raise

    async def _claim_idle(self) -> AsyncIterator[Delivery]:
        """Claim all entries that have been unacknowledged for too long, in batches."""
        claim = ("XAUTOCLAIM", self._stream, self._group, self._consumer, self._idle_ms)
        start: Any = _FIRST
        while True:
            start, entries, *_ = await self._command(*claim, start, "COUNT", self._batch)
            for delivery in self._deliveries(entries, redelivered=True):
                yield delivery
            if start == _FIRST:
                return

    async def _read_own_pending(self) -> AsyncIterator[Delivery]:
        """Yield this consumer's unacknowledged entries, from before a restart or a lost reply."""
        after = _FIRST
        while entries := await self._read(after):
            # An entry that was trimmed from the stream has no fields.
            for delivery in self._deliveries([one for one in entries if one[1]], redelivered=True):
                yield delivery
            after = entries[-1][0]

    async def _read(self, after: bytes, seconds: float = 0.0) -> list[Any]:
        """Return this consumer's entries after an id, or wait up to `seconds` for `_NEW` ones."""
        read = ("XREADGROUP", "GROUP", self._group, self._consumer, "COUNT", self._batch)
        block_ms = max(1, round(seconds * 1000))
        found = await self._command(*read, "BLOCK", block_ms, "STREAMS", self._stream, after)
        streams = found.values() if isinstance(found, dict) else [one[1] for one in found or ()]
        return [entry for stream in streams for entry in _flat(stream)]

    def _deliveries(self, entries: Sequence[Any], *, redelivered: bool) -> Iterator[Delivery]:
        for entry, fields in entries:
            ack = partial(self._command, "XACK", self._stream, self._group, entry)
            yield Delivery(self._decode(entry, fields), redelivered, ack)

    def _decode(self, entry: bytes, fields: Mapping[bytes, bytes]) -> Message:
        headers = {as_text(name): value for name, value in fields.items()}
        body, names = headers.get("payload", b""), {name: name for name in HEADERS}
        if any(name not in headers for name in (*_FIELDS, "created_at")):
            body = json.dumps({name: as_text(value) for name, value in headers.items()}).encode()
            # Another producer's "id" may be the id of an order, which many messages share.
            names = {}
        position = f"{self._stream}, entry {entry.decode()}"
        return self._message_of(Record(self._topic, body, headers, position=position), names)


def _is_temporary(error: Exception, *, has_logged_in: bool) -> bool:
    """Whether a retry can help. NOGROUP: Redis lost its data, and the group is created again."""
    # A cluster's client wraps the error of its first login.
    if isinstance(error, _LOGIN_ERRORS) or isinstance(error.__cause__, _LOGIN_ERRORS):
        # The same password has worked before, so the address may lead to another server for now.
        return has_logged_in
    return is_server_error(error) or str(error).startswith("NOGROUP")


def _flat(entries: Any) -> Any:
    # RESP3 wraps them in one more list.
    return entries[0] if entries and isinstance(entries[0], list) else entries
