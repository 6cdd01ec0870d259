"""Converts HTTP requests to calls, and answers to HTTP responses; see docs/reference/http.md.

The functions perform no I/O, so that all web frameworks share them. Names of headers are in lower
case.
"""

import json
import math
import re
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import NamedTuple, TypeVar

from trypact._call import IncomingCall
from trypact._enums import Decision, Kind, Operation
from trypact._participant.calls.inspection import message_of, row_of, status_name
from trypact._protocol.limits import CALL_BYTES_MAX
from trypact._protocol.signatures import InvalidSignature, verify
from trypact.fence._inspection import InspectedRow
from trypact.payload._encoding import JSON_SYNTAX
from trypact.v1 import transaction_pb2
from trypact.v1.participant_pb2 import InspectRequest, InspectResponse

ValueT = TypeVar("ValueT")
_Json = str | int | Sequence["_Json"] | Mapping[str, "_Json"] | None

_JSON = "application/json"
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)
# The punctuation of a JSON object, with the white space around it.
_PUNCTUATION = re.compile(r"[ \t\n\r]*([{:,}]?)[ \t\n\r]*")
_ERROR_CODES = {
    transaction_pb2.FAILURE_HANDLER_FAILED: "handler_failed",
    transaction_pb2.FAILURE_DATABASE_UNAVAILABLE: "database_unavailable",
    transaction_pb2.FAILURE_NO_HANDLER: "no_handler",
    transaction_pb2.FAILURE_TRY_TOO_LATE: "try_too_late",
}


class Response(NamedTuple):
    """An HTTP response."""

    status: int
    body: bytes
    headers: Mapping[str, str] = {"content-type": _JSON}


class Inspection(NamedTuple):
    """A request with the operation "inspect"."""

    request: InspectRequest
    # How long the coordinator waits; 0 for no limit.
    timeout_ms: int


class NotACall(Exception):
    """A request is rejected before it reaches the fence."""

    def __init__(self, status: int, detail: str, **headers: str) -> None:
        super().__init__(detail)
        self.response = _response(status, {"detail": detail}, headers)


def check_head(method: str, headers: Mapping[str, str]) -> None:
    """Raise NotACall for a request whose body need not be read."""
    if method != "POST":
        raise NotACall(405, "this URL accepts only signed calls of trypact, by POST", allow="POST")
    if headers.get("content-type", "").partition(";")[0].strip().lower() != _JSON:
        raise NotACall(415, f"the content type is not {_JSON}")
    # `int` would fail on thousands of digits.
    if (length := headers.get("content-length", "")).isdecimal():
        check_size(float(length))


def check_size(body_bytes: float) -> None:
    """Raise NotACall if a body, or the part that has arrived, is too large."""
    if body_bytes > CALL_BYTES_MAX:
        raise NotACall(413, f"the body has more than {CALL_BYTES_MAX} bytes")


def call_of(
    headers: Mapping[str, str], body: bytes, keys: Iterable[bytes], now_s: float
) -> IncomingCall | Inspection:
    """Return the call in a request. Raises NotACall unless it is signed, recent and complete."""
    check_size(len(body))
    try:
        verify(keys, headers, body, now_s)
    except InvalidSignature as error:
        raise NotACall(401, f"invalid_signature: {error}") from None
    try:
        members = _members(body.decode())
        if json.loads(members.get("operation", "null")) == "inspect":
            return _inspection(members)
        return _call(members, headers.get("traceparent", ""))
    except (ValueError, TypeError, KeyError, RecursionError) as error:
        raise NotACall(400, f"the body is not a call: {error}") from None


def _members(text: str) -> dict[str, str]:
    """Return the values of a JSON object as text, so that the payload keeps its exact bytes."""
    members: dict[str, str] = {}
    mark, position = _punctuation(text, 0, "{")
    while mark != "}":
        name, position = JSON_SYNTAX.raw_decode(text, position)
        _, start = _punctuation(text, position, ":")
        _, end = JSON_SYNTAX.raw_decode(text, start)
        members[str(name)] = text[start:end]
        mark, position = _punctuation(text, end, ",", "}")
    if position < len(text):
        raise json.JSONDecodeError("Extra data", text, position)
    return members


def _punctuation(text: str, position: int, *expected: str) -> tuple[str, int]:
    """Return the expected mark at a position, and the position of the text after it."""
    found = _PUNCTUATION.match(text, position)
    if found is None or found[1] not in expected:
        raise json.JSONDecodeError(f"Expecting {' or '.join(expected)}", text, position)
    return found[1], found.end()


def _field(
    members: Mapping[str, str], name: str, wanted: type[ValueT], default: ValueT | None = None
) -> ValueT:
    value = json.loads(members.get(name, "null"))
    value = default if value in (None, "") else value
    if not isinstance(value, wanted):
        raise ValueError(f"{name} is missing or has another type")
    return value


def _inspection(members: Mapping[str, str]) -> Inspection:
    request = InspectRequest(
        participant=_field(members, "participant", str),
        changed_since_us=_field(members, "changed_since_us", int, 0),
        cursor=_field(members, "cursor", str, ""),
        database=_field(members, "database", str, ""),
        fence_id=_field(members, "fence_id", str, ""),
    )
    for key in _field(members, "branches", list, []):
        match key:
            case {"xid": str(xid), "branch_id": str(branch_id)}:
                request.branches.add(xid=xid, branch_id=branch_id)
            case _:
                raise ValueError("a branch lacks xid or branch_id")
    timeout_ms = max(0, _field(members, "timeout_ms", int, 0))
    if cleanup := _field(members, "cleanup", dict, {}):
        request.cleanup.retention_ms = cleanup["retention_ms"]
        request.cleanup.before_us = cleanup["before_us"]
        for xid, branch_id, kind, status, action in cleanup["rows"]:
            row = InspectedRow(xid, branch_id, action, kind, status, 0)
            request.cleanup.rows.append(message_of(row))
    if action := _field(members, "shared_commits_of", dict, {}):
        request.shared_commits_of.name = action["name"]
        request.shared_commits_of.kind = Kind(action["kind"]).wire
    if skip := _field(members, "skip", dict, {}):
        request.skip.action = skip["action"]
        request.skip.kind = Kind(skip["kind"]).wire
        request.skip.operation = Operation(skip["operation"]).wire
    return Inspection(request, timeout_ms)


def _call(members: Mapping[str, str], trace_parent: str) -> IncomingCall:
    def field(name: str, wanted: type[ValueT], default: ValueT | None = None) -> ValueT:
        return _field(members, name, wanted, default)

    payload = members.get("payload", "null")
    not_after = field("not_after", str, "")
    first_result = field("replay", dict, {}).get("result")
    return IncomingCall(
        field("xid", str),
        field("branch_id", str),
        field("action", str),
        Kind(field("kind", str)),
        Operation(field("operation", str)),
        _microseconds(not_after) if not_after else 0,
        max(0, field("timeout_ms", int, 0)),
        is_replay=members.get("replay", "null") != "null",
        tried=field("tried", bool, default=False),
        no_cancel=field("no_cancel", bool, default=False),
        payload=b"" if payload == "null" else payload.encode(),
        attempt=field("attempt", int, 1),
        decision=Decision(field("decision", str, Decision.UNDECIDED)),
        trace_parent=trace_parent,
        metadata=field("metadata", dict, {}),
        initiator=field("initiator", str, ""),
        needs_json=True,
        accepts_exception_details=field("accepts_exception_details", bool, default=False),
        database=field("database", str, ""),
        fence_id=field("fence_id", str, ""),
        rehearsal=field("rehearsal", bool, default=False),
        slow_commit=field("slow_commit", bool, default=False),
        slow_commit_ms=field("slow_commit_ms", int, default=0),
        first_result=None if first_result is None else str(first_result).encode(),
        shared_results=dict(map(_shared_result, field("shared_results", list, []))),
    )


def _shared_result(item: object) -> tuple[str, bytes]:
    match item:
        case {"branch_id": str(branch_id), "result": str(result)}:
            return branch_id, b"" if result == "null" else result.encode()
    raise ValueError("a shared result lacks branch_id or result")


def _microseconds(instant: str) -> int:
    parsed = datetime.fromisoformat(instant)
    if parsed.tzinfo is None:
        raise ValueError("not_after has no time zone")
    # Zero would mean that the Try is never too late.
    return max(1, (parsed - _EPOCH) // _MICROSECOND)


def response_of(
    answer: transaction_pb2.Answer, result: object = None, *, with_details: bool = False
) -> Response:
    """Return the response for an answer in JSON, which was converted from a call's `result`."""
    match answer.WhichOneof("kind"):
        case "ok":
            body = b'{"ok":' + (answer.ok.result or b"null")
            if answer.ok.expires_at_us:
                body += f',"expires_at":"{_instant(answer.ok.expires_at_us)}"'.encode()
            return Response(200, body + b"}")
        case "refused":
            failed = {"failed": True} if answer.refused.failed else {}
            return _response(200, {"refused": answer.refused.reason, **failed})
        case "database":
            return _response(200, {"database": answer.database})
        case "pending":
            return _response(202, {"pending": True})
        case "retry":
            retry = answer.retry
            return _response(
                429 if retry.overloaded else 503,
                {"retry": retry.reason, "after_ms": retry.after_ms},
                {"retry-after": str(math.ceil(retry.after_ms / 1000))},
            )
    code = _ERROR_CODES.get(answer.error.failure, "participant_error")
    fields: dict[str, _Json] = {"error": code}
    if answer.error.fence_id:
        fields["fence_id"] = answer.error.fence_id
    elif isinstance(result, Exception) and code in ("handler_failed", "participant_error"):
        fields["exception"] = type(result).__name__
    if with_details and answer.error.HasField("exception"):
        names = ("file", "line", "function", "message", "host")
        fields["exception_details"] = {key: getattr(answer.error.exception, key) for key in names}
    return _response(500, fields)


def response_of_inspection(request: InspectRequest, answer: InspectResponse) -> Response:
    """Return the response for the answer to Inspect."""
    if answer.HasField("error"):
        return response_of(transaction_pb2.Answer(error=answer.error))
    if answer.HasField("databases"):
        return _response(200, {"databases": list(answer.databases.names)})
    names = ["now_us", "cleaned_until_us", "next_cursor"]
    if request.HasField("cleanup"):
        names.append("expired_until_us")
    fields: dict[str, _Json] = {"rows": [row_of(row)._asdict() for row in answer.rows]}
    fields.update((name, getattr(answer, name)) for name in names)
    if request.HasField("shared_commits_of"):
        for name in ("batch_operations", "counter_operations"):
            fields[name] = [each for each in Operation if each.number in getattr(answer, name)]
        fields["is_on_sqlite"] = answer.is_on_sqlite
    if answer.HasField("skip"):
        previous = answer.skip.previous_status
        fields["skip"] = {
            "closed": answer.skip.closed,
            "previous_status": status_name(previous) if previous else None,
        }
    return _response(200, fields)


def _instant(instant_us: int) -> str:
    # A reservation may outlast the year 9999.
    since = min(instant_us, (datetime.max.replace(tzinfo=UTC) - _EPOCH) // _MICROSECOND)
    return (_EPOCH + since * _MICROSECOND).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def _response(
    status: int, fields: Mapping[str, _Json], headers: Mapping[str, str] | None = None
) -> Response:
    body = json.dumps(fields, separators=(",", ":")).encode()
    return Response(status, body, {"content-type": _JSON, **(headers or {})})
