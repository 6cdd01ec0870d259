"""Connection, publisher and delivery for NATS JetStream. Needs the extra `trypact[nats]`."""

import asyncio
import logging
from collections.abc import Callable, Sequence
from ssl import SSLContext
from typing import TYPE_CHECKING, Any

from nats.aio.client import Client
from nats.errors import BadHeaderError, BadSubjectError, MaxPayloadError
from nats.errors import Error as NatsError
from nats.js.errors import APIError, NoStreamResponseError, ServerError, ServiceUnavailableError

from trypact._database.outage_log import OutageLog
from trypact.outbox.message import TRANSACTION_TOPIC, Message, created_at_header, received_message
from trypact.outbox.publisher import NOT_FOR_BROKERS, Delivered, Failed, PublishResult, Unknown

if TYPE_CHECKING:
    from nats.aio.msg import Msg
    from nats.js import JetStreamContext

logger = logging.getLogger("trypact.outbox")

_ID = "Nats-Msg-Id"
_CREATED_AT = "Trypact-Created-At"
_HEADERS = {"key": "Trypact-Key", "tag": "Trypact-Tag", "group": "Trypact-Group"}
# By default, nats-py closes its client after 60 attempts, and waits 6 minutes for a server that
# hangs.
_OPTIONS = {"max_reconnect_attempts": -1, "ping_interval": 2, "reconnect_time_wait": 1}


async def connect_nats(
    servers: str | list[str], *, tls: Callable[[], SSLContext] | None = None, **options: Any
) -> Client:
    """Return a client of nats-py that reconnects after any outage, and logs its cause.

    Waits until a server is available. The client leaves a server that has not answered for 6 s.

    Args:
        servers: one or several URLs.
        tls: returns an `ssl.SSLContext`. It is called again after each failed attempt to connect,
            so that new certificate files take effect.
        options: passed to `nats.connect`; they replace those of this function.

        >>> from trypact.outbox import connect_nats
        >>> async with await connect_nats("nats://127.0.0.1:4222") as connection:
        ...     connection.is_connected
        True
    """
    client, outage_log = Client(), OutageLog(logger)

    async def on_error(error: Exception) -> None:
        outage_log.warn("NATS", f"{type(error).__name__}: {error}")
        if tls is not None and not client.is_connected:
            try:
                client.options["tls"] = tls()
            except OSError as unreadable:
                # An exception would end the client's attempts.
                outage_log.warn("NATS keeps its previous certificates", str(unreadable))

    async def on_disconnect() -> None:
        if client.is_reconnecting:
            outage_log.warn("NATS", "the server has closed the connection or does not answer")

    own: dict[str, Any] = {**_OPTIONS, "error_cb": on_error, "disconnected_cb": on_disconnect}
    await client.connect(servers, tls=tls() if tls else None, **(own | options))
    return client


class JetStreamPublisher:
    """Publishes each message on the subject of its topic, with its id in `Nats-Msg-Id`.

    A stream with these subjects must exist. It drops duplicates within its `duplicate_window`,
    2 minutes by default. Make that window longer than the longest outage of a relay.

    Args:
        jetstream: the result of `nats.jetstream()`.
        prefix: the part of the subject before the topic.

        >>> from trypact.outbox import connect_nats
        >>> async with await connect_nats("nats://127.0.0.1:4222") as connection:
        ...     jetstream = connection.jetstream()
        ...     _ = await jetstream.add_stream(name="payments", subjects=["order.paid"])
        ...     await JetStreamPublisher(jetstream).publish([Message("order.paid", {"order": 17})])
        [Delivered()]
    """

    def __init__(self, jetstream: "JetStreamContext", *, prefix: str = "") -> None:
        self._jetstream = jetstream
        self._prefix = prefix

    async def publish(self, messages: Sequence[Message], /) -> list[PublishResult]:
        """Publish concurrently, and wait for the acknowledgements of the stream."""
        return list(await asyncio.gather(*map(self._publish, messages)))

    async def _publish(self, message: Message) -> PublishResult:
        if message.topic == TRANSACTION_TOPIC:
            return NOT_FOR_BROKERS
        values = {header: getattr(message, name) for name, header in _HEADERS.items()}
        headers = {header: value for header, value in values.items() if value}
        headers[_CREATED_AT] = created_at_header(message)
        subject = self._prefix + message.topic
        try:
            await self._jetstream.publish(
                subject, message.payload, headers={_ID: message.id, **headers}
            )
        except NoStreamResponseError:
            return Failed(f"no stream takes the subject {subject!r}; add one that does")
        except (ServerError, ServiceUnavailableError) as error:
            return Unknown(str(error))
        except (APIError, BadHeaderError, BadSubjectError, MaxPayloadError) as error:
            return Failed(f"{type(error).__name__}: {error}")
        except (NatsError, OSError, TimeoutError) as error:
            return Unknown(f"{type(error).__name__}: {error}")
        return Delivered()


class JetStreamDelivery:
    """A message that a JetStream consumer has received from a `JetStreamPublisher`.

    Args:
        delivered: the message of the NATS client.
        prefix: the `prefix` of the `JetStreamPublisher`.

    Attributes:
        message: the published message.
        redelivered: whether it was delivered before.

    Raises InvalidRequest for a message from a different publisher, such as a message without an id.

    >>> from trypact.outbox import connect_nats
    >>> async with await connect_nats("nats://127.0.0.1:4222") as connection:
    ...     jetstream = connection.jetstream()
    ...     _ = await jetstream.add_stream(name="parcels", subjects=["order.sent"])
    ...     _ = await JetStreamPublisher(jetstream).publish([Message("order.sent", {"order": 17})])
    ...     mail = await jetstream.pull_subscribe("order.sent", durable="mail")
    ...     for delivered in await mail.fetch():
    ...         delivery = JetStreamDelivery(delivered)
    ...         print(delivery.message.read(), delivery.redelivered)
    ...         await delivery.ack()
    {'order': 17} False
    """

    def __init__(self, delivered: "Msg", prefix: str = "") -> None:
        headers = delivered.headers or {}
        self._delivered = delivered
        self.redelivered = delivered.metadata.num_delivered > 1
        self.message = received_message(
            delivered.subject.removeprefix(prefix),
            delivered.data,
            id=headers.get(_ID, ""),
            created_at=headers.get(_CREATED_AT, ""),
            **{name: headers.get(header, "") for name, header in _HEADERS.items()},
        )

    async def ack(self) -> None:
        """Acknowledge the message. Call it after your own commit."""
        await self._delivered.ack()
