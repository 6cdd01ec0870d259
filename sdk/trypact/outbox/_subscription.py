"""The part of subscriptions that all brokers share: it makes a message of every record."""

import contextlib
import hashlib
import inspect
import logging
import re
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any, NoReturn

from trypact._client.xids import new_xid
from trypact._diagnostics.masked_errors import secrets_in
from trypact._shared.protocol.text import shorten
from trypact.errors import InvalidRequest, TrypactError
from trypact.outbox._message import HEADERS, ID_BYTES_MAX, Message, set_unchecked, validate_text

logger = logging.getLogger("trypact.outbox")


@dataclass(frozen=True, slots=True)
class Record:
    """A raw broker record, from which a subscription's `message_id` function extracts an id.

    Attributes:
        topic: the topic, without the subscription's prefix.
        body: the payload; empty for a tombstone.
        headers: the headers; on Redis, the fields of the entry.
        key: the key on Kafka, and the message group on RocketMQ.
        position: identifies the record in its broker; empty on RabbitMQ.
    """

    topic: str
    body: bytes
    headers: Mapping[str, bytes]
    key: bytes = b""
    position: str = ""


# Returns the id of a record; None for the id in the place where trypact's publisher writes it.
IdFunction = Callable[[Record], str | bytes | None]


@dataclass
class Delivery:
    """A message that a subscription has received.

    Attributes:
        message: the message, which can be an `UnreadableMessage`.
        redelivered: whether it may have been delivered before. Kafka does not record that, so it
            is true for all messages that were published before this consumer got their partition.
        on_ack: acknowledges the message to its broker; None if it has left the broker.
        may_be_dropped: whether its broker may soon delete it, because it was delivered too often.
    """

    message: Message
    redelivered: bool
    on_ack: Callable[[], Awaitable[object]] | None
    may_be_dropped: bool = False

    async def ack(self) -> None:
        """Acknowledge the message for this group. Call it after your own commit."""
        if self.on_ack:
            await self.on_ack()


class UnreadableMessage(Message):
    """A record that is not a valid message. An inbox stores it as DEAD, with its whole body.

    Attributes:
        reason: the record's position, and why it cannot be read.
    """

    reason: str

    def read(self, as_type: Any = Any) -> NoReturn:
        """Raise InvalidRequest with the reason."""
        raise InvalidRequest(self.reason)


def as_bytes(headers: Mapping[str, Any]) -> dict[str, bytes]:
    """Return the headers that have a value, which the brokers' clients return in various types."""
    return {
        name: bytes(value) if isinstance(value, bytes | bytearray) else str(value).encode()
        for name, value in headers.items()
        if value is not None
    }


class Subscription:
    """The base of the subscriptions of all brokers.

    Attributes:
        name: identifies its messages in an inbox. It is the name of the RabbitMQ queue, or the
            topic after its prefix unless that is the default.
    """

    def __init__(self, name: str, message_id: IdFunction | None) -> None:
        self.name = name
        self._message_id = message_id or (lambda _: None)
        if not callable(self._message_id) or inspect.iscoroutinefunction(message_id):
            raise InvalidRequest(f"message_id must be a sync function, got {message_id!r}")

    def _message_of(
        self,
        record: Record,
        names: Mapping[str, str] = HEADERS,
        *,
        error: Exception | None = None,
    ) -> Message:
        """Return the message of a record, or an `UnreadableMessage`.

        `error` is set if the broker's client could read only a part of the record.
        """
        fields = {name: as_text(record.headers.get(header, b"")) for name, header in names.items()}
        own_id, at, found_id = fields.pop("id", ""), fields.pop("created_at", ""), ""
        created_at = int(at) if re.fullmatch("[0-9]{1,18}", at) else 0
        fields["topic"] = record.topic
        if not at and not fields.get("key"):
            # The messages of another producer keep the order of the broker's key.
            fields["key"] = _valid_or_hash("key", as_text(record.key))
        if error is None:
            try:
                found_id = self._find_id(record, own_id)
                return Message(payload=record.body, id=found_id, created_at=created_at, **fields)
            except TrypactError as invalid:
                error = invalid
        fields = {name: _valid_or_hash(name, value) for name, value in fields.items()}
        # Without a position, a redelivery looks like a second record with the same content, so each
        # delivery is stored. The body is included, because a producer can choose a part of the
        # position.
        identity = (record.position or new_xid(), record.topic, record.body)
        fields["id"] = found_id or f"unreadable-{_hash(identity)}"
        message = UnreadableMessage(created_at=created_at, **fields)
        # The values of headers can be secrets.
        place = f"record of {record.position or record.topic}, headers {list(record.headers)}"
        # A later delivery with a valid id is not recognised as a duplicate of this row.
        advice = "" if found_id else "; either retry it or rewind the consumer, not both"
        why = secrets_in([record.body]).mask(str(error))
        reason = shorten(f"{shorten(why, 500)}{advice} ({place})")
        logger.error("message %s cannot be read: %s", message.id, reason)
        return set_unchecked(message, payload=record.body, reason=reason)

    def _find_id(self, record: Record, own_id: str) -> str:
        try:
            found = self._message_id(record)
        except Exception as error:
            raise InvalidRequest(f"message_id raised {type(error).__name__}: {error}") from error
        # A generated id would differ for each duplicate.
        if found is None and not own_id:
            raise InvalidRequest(
                "the message has no id; give the subscription a `message_id` to find it"
            )
        found = as_text(found) if isinstance(found, bytes) else found
        return validate_text("id", own_id if found is None else found, ID_BYTES_MAX, required=True)


def as_text(value: bytes) -> str:
    """Decode UTF-8. Other bytes become surrogates, which `validate_text` rejects."""
    return value.decode(errors="surrogateescape")


def _valid_or_hash(field: str, value: str) -> str:
    """Return the value if a message accepts it in this field; otherwise its hash."""
    with contextlib.suppress(InvalidRequest):
        fields: dict[str, Any] = {"topic": "-", "id": "-", field: value}
        return str(getattr(Message(**fields), field))
    return _hash(value)


def _hash(value: object) -> str:
    return hashlib.sha256(ascii(value).encode()).hexdigest()[:32]
