"""Rejects an encoded request with too many fields, before protobuf builds an object for each.

4 MB can hold two million empty branches, which would need 190 MiB. Protobuf has no such limit.
"""

from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import Any, NamedTuple

from trypact._shared.protocol.limits import REQUEST_FIELDS_MAX
from trypact.v1.initiator_pb2 import ExecuteStreamRequest

from trypact_coordinator.core.errors import LimitExceeded

# The wire types of protobuf.
_VARINT, _LENGTH = 0, 2
_FIXED_BYTES = {1: 8, 5: 4}
# A request of up to this size cannot have too many fields, because each takes at least two bytes.
_SMALL_BYTES = 2 * REQUEST_FIELDS_MAX
_Item = ExecuteStreamRequest.Item


class RejectedItem(NamedTuple):
    """Replaces an item of an ExecuteStream that has too many fields."""

    id: int
    error: LimitExceeded


def check_field_count(data: bytes | memoryview, descriptor: Any) -> None:
    """Raise LimitExceeded. A request that is malformed in another way is left to the parser."""
    if len(data) <= _SMALL_BYTES:
        return
    for name in islice(_names(memoryview(data), descriptor), REQUEST_FIELDS_MAX, None):
        raise LimitExceeded(
            name, f"has too many items; a request can have at most {REQUEST_FIELDS_MAX} fields"
        )


def parts_of_batch(data: bytes) -> Iterator[ExecuteStreamRequest | RejectedItem]:
    """Decode a message of an ExecuteStream, a large one in parts.

    The limit applies to the fields of each item, because a client joins the requests of unrelated
    callers. Raises LimitExceeded if the items themselves are too many, and DecodeError.
    """
    if len(data) <= _SMALL_BYTES:
        yield ExecuteStreamRequest.FromString(data)
        return
    view, start = memoryview(data), 0
    if any(islice(_fields(view), REQUEST_FIELDS_MAX, None)):
        raise LimitExceeded("items", f"must be at most {REQUEST_FIELDS_MAX} in one message")
    for _, at, value_at, end in _fields(view):
        if end - start > _SMALL_BYTES:
            yield ExecuteStreamRequest.FromString(data[start:at])
            start = at
            if rejected := _rejection_of(view[value_at:end]):
                yield rejected
                start = end
    yield ExecuteStreamRequest.FromString(data[start:])


def _rejection_of(item: memoryview) -> RejectedItem | None:
    try:
        check_field_count(item, _Item.DESCRIPTOR)
    except LimitExceeded as error:
        first = islice(_fields(item), len(_Item.DESCRIPTOR.fields))
        ids = (item[at:end] for number, at, _, end in first if number == _Item.ID_FIELD_NUMBER)
        # The error's traceback is dropped, because it would keep the batch in memory.
        return RejectedItem(_Item.FromString(b"".join(ids)).id, error.with_traceback(None))
    return None


def _names(data: memoryview, descriptor: Any) -> Iterator[str]:
    """Yield the name of each field of a message, and of the messages in it."""
    known = descriptor.fields_by_number
    for number, _, value_at, end in _fields(data):
        field = known.get(number)
        name = field.name if field else "request"
        yield name
        if end > value_at and field and (inner := field.message_type):
            is_entry = inner.GetOptions().map_entry
            yield from (name,) * 2 if is_entry else _names(data[value_at:end], inner)


def _fields(data: memoryview) -> Iterator[tuple[int, int, int, int]]:
    """Yield the number of each whole field, its start, the start of its value, and its end."""
    end = 0
    with suppress(IndexError):
        while (start := end) < len(data):
            tag, value_at = _varint(data, start)
            if (wire_type := tag & 7) == _LENGTH:
                size, value_at = _varint(data, value_at)
                end = value_at + size
            elif wire_type == _VARINT:
                _, end = _varint(data, value_at)
            else:
                end = value_at + _FIXED_BYTES.get(wire_type, 0)
            if end <= len(data):
                yield tag >> 3, start, value_at, end


def _varint(data: memoryview, at: int) -> tuple[int, int]:
    """Return a number, and the position after it. Raises IndexError."""
    if (value := data[at]) < 0x80:
        return value, at + 1
    value = 0
    for count, byte in enumerate(data[at : at + 10]):
        value |= (byte & 0x7F) << 7 * count
        if byte < 0x80:
            return value, at + count + 1
    raise IndexError
