"""Transaction ids, which are either random or derived from an idempotency key."""

import re
from collections.abc import Sequence
from enum import Enum
from typing import NoReturn
from uuid import UUID

from trypact._diagnostics.arguments import require_text
from trypact._replays import forbid_replay
from trypact._shared.protocol.ids import uuid7
from trypact._shared.protocol.limits import OPERATION_KEY_BYTES_MAX
from trypact.errors import FieldViolation, InvalidRequest

type Key = str | Sequence[str | int | UUID]


def new_xid() -> str:
    """Return a new xid, a version 7 UUID (RFC 9562). These sort roughly by time.

    Store it before the first call, so that a retry after a crash is the same transaction. You do
    not need it if your data already has a suitable id, such as an order number.

    Raises:
        ParticipantError: it is called in a replayed handler. Use `Call.derived_id` in handlers.

    >>> xid = new_xid()
    >>> (await client.execute("order", [tcc("inventory.reserve", {"pieces": 2})], xid=xid)).state
    <State.CONFIRMED: 'confirmed'>
    """
    forbid_replay("draws a random xid")
    return uuid7()


def xid_of(*parts: str | int | UUID) -> str:
    """Return the xid that the parts of an idempotency key name, as in all libraries of trypact.

    Use it for the `xid` of an order that is paid later, and for `cancel`, `extend` and `get`. It is
    also the xid of the first attempt of `execute(key=[...])`.

    The parts are joined with "-". In each part but the last, "~" precedes every "-" and "~".
    Otherwise the order "marie-1" of the buyer "ann" would be the order "1" of "ann-marie".

    Args:
        *parts: from the most general one to the client's own key. Use the same number of parts for
            all keys that have the same first part.

    Returns:
        The xid, which is equal to the part if there is only one.

    Raises:
        InvalidRequest: a part is missing or blank, the xid is not 1 to 120 visible ASCII
            characters, or it ends in ~NUMBER.

    >>> xid_of("order", "ann-marie", 1), xid_of("order", "ann", "marie-1")
    ('order-ann~-marie-1', 'order-ann-marie-1')
    """
    for index, part in enumerate(parts):
        if (
            isinstance(part, bool)
            or not isinstance(part, str | int | UUID)
            or not str(part).strip()
        ):
            _reject(
                f"part {index} must be a non-blank string, an integer or a UUID, got {part!r:.200}"
            )
    texts = [_text_of(part) for part in parts]
    escaped = [text.replace("~", "~~").replace("-", "~-") for text in texts[:-1]]
    return _checked("-".join(escaped + texts[-1:]))


def first_xid(key: Key) -> str:
    """Return the xid of a key's first attempt. Raises InvalidRequest."""
    if isinstance(key, list | tuple):
        return xid_of(*key)
    require_text("key", key)
    return _checked(_text_of(key))


def _text_of(part: object) -> str:
    # An enum's value is used, because `str` would return the name of its member.
    return str(part.value if isinstance(part, Enum) else part)


def _checked(key: str) -> str:
    if re.search(r"~\d+$", key):
        _reject(f"must not end in ~NUMBER, which marks the xid of an attempt, got {key!r}")
    if not re.fullmatch(f"[!-~]{{1,{OPERATION_KEY_BYTES_MAX}}}", key):
        _reject(
            f"must be 1 to {OPERATION_KEY_BYTES_MAX} visible ASCII characters (no spaces, no line "
            f"breaks), got {key!r:.200}"
        )
    return key


def _reject(problem: str) -> NoReturn:
    raise InvalidRequest(f"key {problem}", (FieldViolation("key", problem),))
