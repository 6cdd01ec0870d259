"""Connection, publisher and subscription for RocketMQ 5. Needs the extra `rocketmq`.

RocketMQ does not detect duplicates. Consumers need an inbox, which detects them by the message id.

The messages, signatures and ids come from Apache's client. Its `Producer` and `SimpleConsumer` are
not used: they block, report a missing topic and a lost server as the same error, and receive
nothing for minutes after a restart of the server.
"""

import asyncio
import contextlib
import hashlib
import logging
import re
import time
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from functools import partial
from typing import Any, Self

import grpc.aio

from trypact._client.xids import new_xid
from trypact._diagnostics.arguments import require_number
from trypact._diagnostics.outage_log import OutageLog
from trypact._shared.protocol.certificate import ClientTls
from trypact._shared.protocol.channels import (
    AsyncChannel,
    ConnectionFailed,
    Connector,
    Stream,
    connect_timeout,
    ping_options,
)
from trypact._shared.protocol.connection_faults import Fault, Peer
from trypact._shared.security.urls import hide_secrets
from trypact.errors import InvalidRequest
from trypact.outbox._brokers import rocketmq_client as apache
from trypact.outbox._message import HEADERS, Message, TransactionMessage, headers_of
from trypact.outbox._publisher import NOT_FOR_BROKERS, Delivered, Failed, PublishResult, Unknown
from trypact.outbox._subscription import Delivery, IdFunction, Record, Subscription, as_bytes

logger = logging.getLogger("trypact.outbox")

_SERVICE = "/apache.rocketmq.v2.MessagingService/"
# RocketMQ rejects an empty body, so this property marks a placeholder.
_IS_EMPTY = "trypact-is-empty"
# The message of another producer has the tag that it has in RocketMQ.
_FOREIGN_HEADERS = HEADERS | {"tag": "rocketmq.tag"}
_DAY_S = 86_400
# The limits of a server with its default settings.
_GROUP_BYTES_MAX = 63
_IDLE_MIN_S = 10
_POLL_S = 5
_CALL_S = 5.0
_RETRY_S = 1.0
_HEARTBEAT_S = 10.0
_ROUTE_S = 30.0
_OPTIONS = (
    ("grpc.max_receive_message_length", -1),
    # A proxy that has just started needs seconds for its first connection.
    connect_timeout(10_000),
    # The server closes a connection with more frequent pings. Calls have deadlines instead.
    *ping_options(interval_ms=330_000, timeout_ms=20_000),
)
_PEER = Peer(
    "RocketMQ",
    {
        Fault.UNREACHABLE: "check that its proxy is running, and that this is its gRPC port",
        Fault.TLS_REQUIRED: "check that its proxy is running, or set `ca` if it requires TLS",
        Fault.UNKNOWN_AUTHORITY: "set `ca` to the authority that signed its certificate",
    },
)
# The message or its topic causes these errors. After any other, RocketMQ may have stored it.
_REJECTED = {
    "ILLEGAL_MESSAGE_GROUP",
    "ILLEGAL_MESSAGE_KEY",
    "ILLEGAL_MESSAGE_PROPERTY_KEY",
    "ILLEGAL_MESSAGE_TAG",
    "ILLEGAL_TOPIC",
    "MESSAGE_BODY_TOO_LARGE",
    "MESSAGE_PROPERTIES_TOO_LARGE",
    "MESSAGE_PROPERTY_CONFLICT_WITH_TYPE",
}


def rocketmq_topic(topic: str, prefix: str = "") -> str:
    """Return RocketMQ's name of a topic. Two topics never have the same name.

    RocketMQ allows no dots, so "." becomes "-", and "-" becomes "%2D". Raises InvalidRequest.
    """
    name = (prefix + topic).replace("-", "%2D").replace(".", "-")
    if "%" in prefix + topic or not re.fullmatch("[A-Za-z0-9%_-]{1,127}", name):
        raise InvalidRequest(
            "a RocketMQ topic must be 1 to 127 ASCII letters, digits, '.', "
            f"'_' or '-' (which counts as three), got {prefix + topic!r}"
        )
    return name


class _CallFailed(ConnectionError):
    """A call has failed. `code` is the name of RocketMQ's status; None without a response."""

    def __init__(self, reason: str, code: str | None = None, *, is_logged: bool = False) -> None:
        super().__init__(reason)
        self.code = code
        self.is_logged = is_logged


def _check(status: Any) -> None:
    codes = apache.definitions.Code
    code = codes.Name(status.code) if status.code in codes.values() else str(status.code)
    if code not in ("OK", "MESSAGE_NOT_FOUND"):
        raise _CallFailed(f"{code}: {status.message}", code)


class RocketMqConnection:
    """The connections to the proxies of a RocketMQ 5 cluster. An async context manager.

    It connects on first use, reconnects after any outage, and logs the cause.

    Args:
        address: HOST:PORT of a proxy's gRPC port, which is 8081 by default.
        access_key: the user, if the server requires one.
        secret_key: the user's password.
        namespace: for a server that several installations share. The name of each topic and group
            in RocketMQ then begins with the namespace and "%".
        ca: enables TLS. The PEM file of the trusted authorities, which is read again after an
            error, or "system".

    Raises InvalidRequest for an invalid address.
    """

    def __init__(
        self,
        address: str,
        *,
        access_key: str = "",
        secret_key: str = "",
        namespace: str = "",
        ca: str | None = None,
    ) -> None:
        found = re.fullmatch(r"[A-Za-z0-9._-]+:([0-9]{1,5})", address)
        if not found or not 0 < int(found[1]) < 1 << 16:
            raise InvalidRequest(
                "address must be HOST:PORT, such as '127.0.0.1:8081', "
                f"got {hide_secrets(address)!r}"
            )
        credentials = apache.Credentials(access_key, secret_key)
        self._configuration = apache.ClientConfiguration(address, credentials, namespace)
        tls = None if ca is None else ClientTls("" if ca == "system" else ca)
        self._connector = Connector(logger, _OPTIONS, peer=_PEER, tls=lambda _: tls)
        self._channels: dict[str, AsyncChannel] = {}

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Disconnect, and cancel the calls in flight."""
        for channel in list(self._channels.values()):
            await channel.close()

    def _channel(self, endpoints: Any) -> AsyncChannel:
        target = apache.RpcEndpoints(endpoints).facade
        if target not in self._channels:
            self._channels[target] = AsyncChannel(self._connector, target)
        return self._channels[target]


class _Client:
    """The calls of one publisher or consumer, which the server identifies by a client id."""

    def __init__(self, connection: RocketMqConnection) -> None:
        self._channel = connection._channel  # noqa: SLF001 (own class)
        self._configuration = connection._configuration  # noqa: SLF001 (own class)
        self._id = apache.ClientId().client_id

    def resource(self, name: str) -> Any:
        """Return a topic or a group."""
        # Servers before 5.2 build this name from `resource_namespace`, and later ones ignore that.
        namespace = self._configuration.namespace
        return apache.definitions.Resource(name=f"{namespace}%{name}" if namespace else name)

    async def queues(self, topic: str, permission: int, seconds: float) -> list[Any]:
        """Return the queues of a topic on the primary brokers. Raises _CallFailed."""
        endpoints = self._configuration.rpc_endpoints.endpoints
        request = apache.service.QueryRouteRequest(topic=self.resource(topic), endpoints=endpoints)
        try:
            route = await self.call(endpoints, "QueryRoute", request, seconds)
        except _CallFailed as error:
            if error.code != "TOPIC_NOT_FOUND":
                raise
            name = request.topic.name
            reason = f"RocketMQ has no topic {name!r}, or its brokers are down; create it as FIFO"
            raise _CallFailed(reason, error.code) from None
        allowed = (permission, apache.definitions.READ_WRITE)
        queues = [q for q in route.message_queues if q.permission in allowed and not q.broker.id]
        if not queues:
            needed = apache.definitions.Permission.Name(permission)
            raise _CallFailed(f"no primary broker has a queue of {topic!r} that permits {needed}")
        return sorted(queues, key=lambda queue: (queue.broker.name, queue.id))

    async def call(self, endpoints: Any, method: str, request: Any, seconds: float) -> Any:
        """Return the response of a unary method. Raises _CallFailed."""
        channel = self._channel(endpoints)
        response_type = getattr(apache.service, f"{method}Response")
        send = channel.unary_unary(
            _SERVICE + method, type(request).SerializeToString, response_type.FromString
        )
        with _as_call_failed(channel):
            response = await send(request, seconds, self._metadata())
        _check(response.status)
        return response

    @contextlib.asynccontextmanager
    async def stream(
        self, endpoints: Any, method: str, request: Any, seconds: float | None
    ) -> AsyncIterator[Stream]:
        """Open a stream, and send its first request. The block raises _CallFailed."""
        channel = self._channel(endpoints)
        stream = channel.open_stream(_SERVICE + method, self._metadata(), timeout=seconds)
        try:
            with _as_call_failed(channel):
                # `read` reports the cause.
                with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
                    async with asyncio.timeout(_CALL_S):
                        await stream.write(request.SerializeToString())
                yield stream
        finally:
            stream.cancel()

    def _metadata(self) -> Any:
        return apache.Signature.metadata(self._configuration, self._id)


@contextlib.contextmanager
def _as_call_failed(channel: AsyncChannel) -> Iterator[None]:
    """Translate the errors of gRPC, and leave a connection that is silent."""
    try:
        yield
    except ConnectionFailed as error:
        raise _CallFailed(f"RocketMQ cannot be reached: {error.cause}", is_logged=True) from None
    except (grpc.aio.AioRpcError, TimeoutError) as error:
        if isinstance(error, TimeoutError) or error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
            channel.reconnect()
            raise _CallFailed("RocketMQ does not respond") from None
        raise _CallFailed(f"{error.code().name}: {error.details()}") from None


class RocketMqPublisher:
    """Publishes each message to the RocketMQ topic of its name. The key is its message group.

    In RocketMQ, each "." of a topic is a "-", and each "-" is "%2D". A topic needs the type FIFO or
    MIXED; NORMAL is enough for messages without a key. A message is delivered when the broker has
    stored it, as durably as its `flushDiskType` and its replication demand.

    RocketMQ spreads the keys over the brokers that are up. So that no key moves to another queue,
    messages with a key wait while a broker on which this publisher has seen their topic is down.

    Args:
        connection: the connection to the cluster.
        prefix: a prefix for each topic name.
        timeout: seconds to wait for each response.

        >>> async with RocketMqConnection("127.0.0.1:8081") as connection:
        ...     await RocketMqPublisher(connection).publish([Message("order.due", 17, key="17")])
        [Delivered()]
    """

    def __init__(
        self, connection: RocketMqConnection, *, prefix: str = "", timeout: float = 10.0
    ) -> None:
        require_number("timeout", timeout, 0.1, _DAY_S, "seconds")
        self._client = _Client(connection)
        self._prefix = prefix
        self._timeout = timeout
        # For each topic that has been found: all brokers on which it has been seen.
        self._brokers: dict[str, set[str]] = {}

    async def publish(self, messages: Sequence[Message], /) -> list[PublishResult]:
        """Publish concurrently, and wait for the receipts."""
        topics = list({message.topic for message in messages})
        of_topics = ([each for each in messages if each.topic == topic] for topic in topics)
        lists = await asyncio.gather(*map(self._publish_topic, topics, of_topics, strict=True))
        results = dict(zip(topics, map(iter, lists), strict=True))
        return [next(results[message.topic]) for message in messages]

    async def _publish_topic(self, topic: str, messages: list[Message]) -> list[PublishResult]:
        if any(isinstance(message, TransactionMessage) for message in messages):
            return [NOT_FOR_BROKERS] * len(messages)
        try:
            name = rocketmq_topic(topic, self._prefix)
            queues = await self._client.queues(name, apache.definitions.WRITE, self._timeout)
        except InvalidRequest as error:
            return [Failed(str(error))] * len(messages)
        except _CallFailed as error:
            # A topic also disappears while its brokers are down, which is no fault of a message.
            is_missing = error.code == "TOPIC_NOT_FOUND" and topic not in self._brokers
            return [Failed(str(error)) if is_missing else _result(error)] * len(messages)
        brokers = {queue.broker.name for queue in queues}
        self._brokers.setdefault(topic, set()).update(brokers)
        down = self._brokers[topic] - brokers
        return await asyncio.gather(*(self._send(message, queues, down) for message in messages))

    async def _send(self, message: Message, queues: list[Any], down: set[str]) -> PublishResult:
        if message.key and down:
            return Unknown(
                f"the broker {min(down)!r} is down, so the messages of a key would be reordered; "
                "if you have removed it, restart the relay"
            )
        group = _message_group(message)
        queue = queues[zlib.crc32(group.encode()) % len(queues)]
        outgoing = _outgoing(message, queue.topic)
        types = queue.accept_message_types
        is_ordered = message.key and apache.definitions.FIFO in types
        if is_ordered or apache.definitions.NORMAL not in types:
            outgoing.system_properties.message_type = apache.definitions.FIFO
            outgoing.system_properties.message_group = group
        elif message.key:
            return Failed(
                f"the topic {queue.topic.name!r} has the type NORMAL, so the messages of a key"
                " would be reordered; use a FIFO topic, or messages without a key"
            )
        request = apache.service.SendMessageRequest(messages=[outgoing])
        try:
            response = await self._client.call(
                queue.broker.endpoints, "SendMessage", request, self._timeout
            )
        except _CallFailed as error:
            return _result(error)
        return Delivered() if response.entries else Unknown("RocketMQ has sent no receipt")


def _result(error: _CallFailed) -> PublishResult:
    return (Failed if error.code in _REJECTED else Unknown)(str(error))


def _message_group(message: Message) -> str:
    group = (message.key or message.id).encode()
    if len(group) > _GROUP_BYTES_MAX:
        return hashlib.sha256(group).hexdigest()[:_GROUP_BYTES_MAX]
    return group.decode()


def _outgoing(message: Message, topic: Any) -> Any:
    properties = headers_of(message) | ({} if message.payload else {_IS_EMPTY: "1"})
    body = message.payload or b"\0"
    outgoing = apache.definitions.Message(topic=topic, body=body, user_properties=properties)
    system = outgoing.system_properties
    system.message_id = apache.MessageIdCodec().next_message_id()
    system.message_type = apache.definitions.NORMAL
    system.body_encoding = apache.definitions.IDENTITY
    system.born_timestamp.GetCurrentTime()
    # For RocketMQ's search and filters, whose tags cannot contain "|".
    system.keys.append(message.id)
    if message.tag and "|" not in message.tag:
        system.tag = message.tag
    return outgoing


class _Reader:
    """Receives the messages of a topic from each of its brokers, one message at a time.

    A batch could contain the successor of a message that is then not acknowledged.
    """

    def __init__(
        self, client: _Client, decode: Callable[..., Any], topic: str, group: str, idle: float
    ) -> None:
        self._client = client
        self._decode = decode
        self._topic = topic
        self._group = client.resource(group)
        self._idle = idle
        self._outage_log = OutageLog(logger)
        # Each delivery, with the event that lets its broker's task receive the next one.
        self.deliveries: asyncio.Queue[tuple[Delivery, asyncio.Event]] = asyncio.Queue()

    async def run(self) -> None:
        """Keep one task for each broker of the topic, until cancelled."""
        tasks: dict[bytes, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            while True:
                try:
                    queues = await self._client.queues(
                        self._topic, apache.definitions.READ, _CALL_S
                    )
                except Exception as error:
                    await self._back_off(error)
                    continue
                brokers = {queue.broker.SerializeToString(): queue for queue in queues}
                for broker in tasks.keys() - brokers.keys():
                    tasks.pop(broker).cancel()
                for broker in brokers.keys() - tasks.keys():
                    tasks[broker] = group.create_task(self._read(brokers[broker]))
                await asyncio.sleep(_ROUTE_S)

    async def _back_off(self, error: Exception) -> None:
        if not (isinstance(error, _CallFailed) and error.is_logged):
            self._outage_log.warn(f"reading {self._topic} from RocketMQ is delayed", str(error))
        await asyncio.sleep(_RETRY_S)

    async def _read(self, queue: Any) -> None:
        # With the id of an attempt whose response was lost, the broker returns its message at once.
        attempt = new_xid()
        while True:
            try:
                async with self._session(queue) as heartbeat:
                    while True:
                        await heartbeat()
                        received, attempt = await self._receive(queue, attempt), new_xid()
                        for each in received:
                            await self._deliver(queue, each)
            except Exception as error:
                await self._back_off(error)

    @contextlib.asynccontextmanager
    async def _session(self, queue: Any) -> AsyncIterator[Callable[[], Awaitable[None]]]:
        """Register with a proxy, which forgets its consumers when it restarts."""
        endpoints, kind = queue.broker.endpoints, apache.definitions.SIMPLE_CONSUMER
        command = apache.service.TelemetryCommand()
        command.settings.client_type = kind
        command.settings.access_point.CopyFrom(endpoints)
        command.settings.request_timeout.FromSeconds(round(_CALL_S))
        command.settings.subscription.group.CopyFrom(self._group)
        command.settings.subscription.subscriptions.add(topic=queue.topic, expression=_all_tags())
        heartbeat_at = time.monotonic() + _HEARTBEAT_S

        async def heartbeat() -> None:
            nonlocal heartbeat_at
            if time.monotonic() >= heartbeat_at:
                heartbeat_at = time.monotonic() + _HEARTBEAT_S
                request = apache.service.HeartbeatRequest(group=self._group, client_type=kind)
                await self._client.call(endpoints, "Heartbeat", request, _CALL_S)

        async with self._client.stream(endpoints, "Telemetry", command, None) as stream:
            async with asyncio.timeout(_CALL_S):
                reply = apache.service.TelemetryCommand.FromString(await stream.read() or b"")
            _check(reply.status)
            is_fifo = apache.definitions.FIFO in queue.accept_message_types
            if is_fifo and not reply.settings.subscription.fifo:
                raise _CallFailed(
                    f"the group {self._group.name!r} is missing or not ordered, so the messages of "
                    "a key would be reordered; create it with `mqadmin updateSubGroup -o true`"
                )
            yield heartbeat

    async def _receive(self, queue: Any, attempt: str) -> list[Any]:
        request = apache.service.ReceiveMessageRequest(
            group=self._group,
            message_queue=queue,
            filter_expression=_all_tags(),
            batch_size=1,
            attempt_id=attempt,
        )
        request.invisible_duration.FromMilliseconds(round(self._idle * 1000))
        request.long_polling_timeout.FromSeconds(_POLL_S)
        received, seconds = [], _POLL_S + _CALL_S
        async with self._client.stream(
            queue.broker.endpoints, "ReceiveMessage", request, seconds
        ) as stream:
            await stream.done_writing()
            while isinstance(data := await stream.read(), bytes):
                response = apache.service.ReceiveMessageResponse.FromString(data)
                if response.HasField("status"):
                    _check(response.status)
                elif response.HasField("message"):
                    received.append(response.message)
        return received

    async def _deliver(self, queue: Any, received: Any) -> None:
        system, ack = received.system_properties, partial(self._ack, queue, received)
        if (message := self._decode(received)) is None:
            # Not acknowledged, because the broker may have an intact copy.
            logger.error("the message %s has a wrong checksum", system.message_id)
            return
        delivery = Delivery(message, system.delivery_attempt > 1, ack)
        is_handled = asyncio.Event()
        self.deliveries.put_nowait((delivery, is_handled))
        await is_handled.wait()

    async def _ack(self, queue: Any, received: Any) -> None:
        system = received.system_properties
        request = apache.service.AckMessageRequest(group=self._group, topic=queue.topic)
        request.entries.add(message_id=system.message_id, receipt_handle=system.receipt_handle)
        await self._client.call(queue.broker.endpoints, "AckMessage", request, _CALL_S)


def _all_tags() -> Any:
    return apache.definitions.FilterExpression(type=apache.definitions.TAG, expression="*")


class RocketMqSubscription(Subscription):
    """An endless iterator over the messages of a topic, for one consumer of a group.

    In a FIFO topic, the later messages of a queue wait for an unacknowledged one. After the group's
    `retryMaxTimes` retries, RocketMQ moves a message to its dead letter queue. A new group may
    start at the end of the topic.

    Args:
        connection: the connection to the cluster.
        topic: the topic of the messages to receive.
        group: the name of a consumer group of this topic only. For a FIFO topic, the subscription
            logs a warning and waits until the group is ordered (`consumeMessageOrderly`).
        prefix: the `prefix` of the `RocketMqPublisher`.
        idle: seconds after which an unacknowledged message is delivered again, at least 10.
        message_id: returns the id of a `Record` from another producer, or None for the default. The
            record's headers include `rocketmq.message_id`, and `rocketmq.keys` and `rocketmq.tag`
            if the producer has set them.

    Raises InvalidRequest for a topic or a group name that is not valid in RocketMQ.

    >>> async with RocketMqConnection("127.0.0.1:8081") as connection:
    ...     _ = await RocketMqPublisher(connection).publish([Message("order.lost", 17)])
    ...     async for delivery in RocketMqSubscription(connection, "order.lost", "insurance"):
    ...         print(delivery.message.topic)
    ...         await delivery.ack()
    ...         break
    order.lost
    """

    def __init__(
        self,
        connection: RocketMqConnection,
        topic: str,
        group: str,
        *,
        prefix: str = "",
        idle: float = 30.0,
        message_id: IdFunction | None = None,
    ) -> None:
        require_number("idle", idle, _IDLE_MIN_S, _DAY_S / 2, "seconds")
        if not re.fullmatch("[A-Za-z0-9%_-]{1,120}", group):
            raise InvalidRequest(
                f"group must be 1 to 120 ASCII letters, digits, '%', '_' or '-', got {group!r}"
            )
        super().__init__(prefix + topic, message_id)
        self._unprefixed = topic
        self._connection = connection
        self._topic = rocketmq_topic(topic, prefix)
        self._group = group
        self._idle = idle

    async def __aiter__(self) -> AsyncIterator[Delivery]:
        """Yield deliveries until the iteration is ended."""
        client = _Client(self._connection)
        reader = _Reader(client, self._decode, self._topic, self._group, self._idle)
        reading = asyncio.create_task(reader.run())
        try:
            while True:
                delivery, is_handled = await reader.deliveries.get()
                yield delivery
                is_handled.set()
        finally:
            reading.cancel()
            await asyncio.wait([reading])

    def _decode(self, received: Any) -> Message | None:
        """Return the message of a record; None if its body is corrupted."""
        system = received.system_properties
        headers = as_bytes({**received.user_properties, **_system_headers(system)})
        unpacked = apache.Message()
        try:
            body, error = unpacked.fromProtobuf(received).body, None
        # Apache's client raises a plain Exception for an unknown encoding.
        except Exception as unknown:
            body, error = received.body, unknown
        if unpacked.corrupted:
            return None
        if _IS_EMPTY in headers:
            body = b""
        key = system.message_group.encode()
        record = Record(self._unprefixed, body, headers, key, f"{self._topic}, {system.message_id}")
        names = HEADERS if HEADERS["tag"] in headers else _FOREIGN_HEADERS
        return self._message_of(record, names, error=error)


def _system_headers(system: Any) -> dict[str, str | None]:
    """Return the properties by which the consumers of other producers recognise duplicates."""
    return {
        "rocketmq.message_id": system.message_id,
        # Joined as `getKeys()` of the classic Java client returns them.
        "rocketmq.keys": " ".join(system.keys) or None,
        "rocketmq.tag": system.tag or None,
    }
