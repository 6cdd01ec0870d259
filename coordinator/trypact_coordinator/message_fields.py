"""Reads the fields of protobuf messages, for the command line and the console."""

from collections.abc import Mapping, MutableSequence
from functools import partial
from typing import Any

from google.protobuf.timestamp_pb2 import Timestamp
from trypact._shared.protocol.limits import REMAINING_COUNT_MAX
from trypact.v1 import admin_pb2, participant_pb2, transaction_pb2


def as_json(message: Any) -> dict[str, Any]:
    """Return all fields of a message for `-o json`, as docs/reference/commands.md describes.

    Protobuf's own JSON would omit unset fields, quote 64-bit numbers and print payloads in base64.
    """
    fields: dict[str, Any] = {}
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if field.has_presence and not message.HasField(field.name):
            fields[field.name] = None
        elif isinstance(value, Mapping):
            of_values = field.message_type.fields_by_name["value"]
            fields[field.name] = {key: _json_value(of_values, value[key]) for key in sorted(value)}
        elif isinstance(value, MutableSequence):
            fields[field.name] = [_json_value(field, each) for each in value]
        else:
            fields[field.name] = _json_value(field, value)
    return fields


def _json_value(field: Any, value: Any) -> Any:
    if isinstance(value, Timestamp):
        return value.ToDatetime().isoformat(timespec="microseconds") + "Z"
    if field.message_type:
        return as_json(value)
    if field.enum_type:
        return enum_name(field.enum_type, value) if value else None
    return value.decode(errors="backslashreplace") if isinstance(value, bytes) else value


def micros(message: Any, field: str) -> int:
    """Return a timestamp field in microseconds; 0 when it is unset."""
    if not message.HasField(field):
        return 0
    at = getattr(message, field)
    return int(at.seconds) * 1_000_000 + int(at.nanos) // 1_000


def enum_name(enum: Any, number: int) -> str:
    """Return the short name of a value, given its enum's descriptor; its number if it is newer."""
    # The value 0 of each enum is PREFIX_UNSPECIFIED.
    prefix = enum.values[0].name.removesuffix("UNSPECIFIED")
    known = enum.values_by_number.get(number)
    return str(known.name.removeprefix(prefix) if known else number)


answer_name = partial(enum_name, admin_pb2.AnswerKind.DESCRIPTOR)
branch_state_name = partial(enum_name, transaction_pb2.BranchState.DESCRIPTOR)
entry_kind_name = partial(enum_name, admin_pb2.EntryKind.DESCRIPTOR)
fence_name = partial(enum_name, participant_pb2.FenceStatus.DESCRIPTOR)
mark_name = partial(enum_name, admin_pb2.TransactionMark.DESCRIPTOR)
operation_name = partial(enum_name, transaction_pb2.Operation.DESCRIPTOR)
state_name = partial(enum_name, transaction_pb2.TransactionState.DESCRIPTOR)


def kind_name(number: int) -> str:
    """Return the name of a branch kind, in lower case."""
    return enum_name(transaction_pb2.BranchKind.DESCRIPTOR, number).lower()


def skip_advice(tx: Any, branch_id: str) -> str:
    """Return what a skip has left to correct, from the transaction in its response."""
    (branch,) = (each for each in tx.branches if each.id == branch_id)
    return str(branch.skip_advice)


def data_parts(branch: Any) -> dict[str, bytes]:
    """Return the payload and the result of a branch by their names, unless they are empty."""
    result_name = "provisional result" if branch.has_provisional_result else "result"
    parts = {"payload": branch.payload, result_name: branch.result}
    return {name: data for name, data in parts.items() if data}


def exception_fields(branch: Any) -> dict[str, str]:
    """Return the known facts of a branch's exception by their labels."""
    exception = branch.exception
    line = f"{exception.file}:{exception.line}" if exception.line else exception.file
    fields = {
        "Exception": exception.type,
        "Place": " in ".join(filter(None, (line, exception.function))),
        "Instance": " on ".join(filter(None, (branch.instance, exception.host))),
        "Message": exception.message,
    }
    return {label: value for label, value in fields.items() if value}


def audit_row_name(row: Any) -> str:
    """Return the position of a row or a problem of the audit log, such as `3.17`."""
    return f"{row.chain}.{row.number}"


_ANSWER_TEXTS = {
    "OK": "succeeded",
    "REFUSED": "refused",
    "FAILED": "rejected",
    "RETRY": "postponed",
    "PENDING": "accepted",
}


def event_text(entry: Any) -> str:
    """Return the event of a timeline entry for a reader: "Try failed" for "try unknown"."""
    if not (entry.operation and entry.answer):
        return str(entry.event)
    result = _ANSWER_TEXTS.get(answer_name(entry.answer), "failed")
    return f"{operation_name(entry.operation).capitalize()} {result}"


def remaining_text(remaining: int) -> str:
    """Return the field `remaining` of a page in words: "230 more", "at least 10,000 more"."""
    return f"{'at least ' if remaining >= REMAINING_COUNT_MAX else ''}{remaining:,} more"
