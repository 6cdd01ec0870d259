"""Checks the arguments of `publish` and chooses its ids, as the routine `trypact_publish` does.

An event that no relay could deliver would block the later events of its key.
"""

import json

from trypact._action import check_topic
from trypact._database.running_handler import running_transaction
from trypact._diagnostics.arguments import encode_payload
from trypact._replays import event_id, is_in_external_step
from trypact._shared.protocol.ids import uuid7
from trypact._shared.protocol.text import with_whole_characters
from trypact.errors import InvalidRequest, PayloadError
from trypact.outbox._message import KEY_BYTES_MAX, Event, Message, validate_text

# An object becomes the list of its values, because a dict would drop those of a repeated name.
_JSON_SHAPE = json.JSONDecoder(
    parse_float=lambda _: 0,
    parse_int=lambda _: 0,
    object_pairs_hook=lambda pairs: [value for _, value in pairs],
)


def checked_event(topic: str, key: str, payload: object) -> Event:
    """Return an event that lacks its id. Raises InvalidRequest, LimitExceeded and PayloadError."""
    if is_in_external_step():
        raise InvalidRequest(
            "an external handler runs repeatedly, even after the decision Cancel, so it cannot "
            "publish; publish in a Confirm, a Cancel or a message that follows this step"
        )
    try:
        check_topic(topic)
    except ValueError as error:
        raise InvalidRequest(str(error)) from None
    validate_text("key", key, KEY_BYTES_MAX, required=True)
    encoded = encode_payload(payload, topic)
    if not isinstance(payload, bytes):
        encoded = with_whole_characters(encoded)
    elif payload:
        try:
            # Encoding the value again finds NaN and deep nesting.
            encode_payload(_JSON_SHAPE.decode(payload.decode()), topic)
        except UnicodeError, json.JSONDecodeError, RecursionError:
            raise PayloadError("payload", f"must be JSON in UTF-8 (for {topic})") from None
    # Without an id, the message would use up one that a handler derives for `Outbox.add`.
    return Event(topic, encoded, key=key, id="unassigned")


def next_id(event: Message) -> str:
    """Return an id for an event. Raises BatchPublishes.

    The id is random outside of a fence's local transaction, because an event that commits apart
    from the fence's row may remain from an earlier run of the handler.
    """
    return "event " + (event_id(event.topic, event.key) if running_transaction() else uuid7())
