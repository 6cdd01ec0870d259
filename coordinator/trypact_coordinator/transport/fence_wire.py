"""Converts the requests to a fence and their answers, for gRPC and for HTTP.

The coordinator replays the operations of a branch that has no row. So an answer that is invalid in
any part becomes Unknown, and never a page with fewer rows.
"""

import secrets
from collections.abc import Callable, Iterable, Sequence
from typing import Annotated, Any, ClassVar, NamedTuple

import msgspec
from google.protobuf.message import DecodeError
from msgspec.structs import asdict
from trypact._shared.protocol import limits
from trypact._shared.protocol.signatures import signed_headers
from trypact._shared.protocol.text import is_database_name
from trypact.v1 import participant_pb2

from trypact_coordinator.core.events import Retry, SkippedRow, Unknown
from trypact_coordinator.core.transaction import Failure, FenceStatus, Kind
from trypact_coordinator.ports import (
    Deletion,
    ExpiredPage,
    ExpiredQuery,
    ExpiredRow,
    FencePage,
    FenceQuery,
    FenceRequest,
    FenceRow,
    Skip,
    SkipAnswer,
)
from trypact_coordinator.transport import http_wire, wire

# The end of the year 9999.
_INSTANT_MAX = 253_402_300_799_999_999
_DELIVERY_STATUSES = (FenceStatus.DELIVER_PENDING, FenceStatus.DELIVERED)
# By their numbers in protobuf, and by their names in JSON.
_KINDS = {key: kind for kind in Kind for key in (kind.value, kind.name.lower())}
_STATUSES = {key: status for status in FenceStatus for key in (status.value, status.name)}
_ROWS_MAX = msgspec.Meta(max_length=limits.INSPECTED_ROWS_MAX)


class _Json(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """A part of an answer over HTTP. Its fields have the same names as in protobuf."""


class _JsonExpiredRow(_Json):
    xid: str
    branch_id: str
    action: str
    kind: str
    status: str


class _JsonRow(_JsonExpiredRow):
    changed_at_us: int


class _JsonPage(_Json):
    rows: Annotated[list[_JsonRow], _ROWS_MAX]
    now_us: int
    cleaned_until_us: int
    next_cursor: str
    # Only an embedded coordinator needs this time, and its participants use gRPC.
    identified_at_us: ClassVar[int] = 0


class _JsonExpiredPage(_Json):
    rows: Annotated[list[_JsonExpiredRow], _ROWS_MAX]
    now_us: int
    expired_until_us: int
    next_cursor: str


class _JsonDeleted(_Json):
    ok: None


class _JsonSkip(_Json):
    closed: bool
    previous_status: str | None
    now_us: int
    cleaned_until_us: int


class _JsonDatabases(msgspec.Struct, gc=False):
    databases: list[str] | None = None


class _Invalid(Exception):
    """An answer violates the protocol."""


# ---------------------------------------------------------------- requests


def path_of(request: FenceRequest[Any]) -> str:
    """Return the path of a request's gRPC method."""
    return f"/{wire.SERVICE}/{_METHODS[type(request)].name}"


def message_of(request: FenceRequest[Any]) -> Any:
    """Return the protobuf message for a request."""
    return getattr(participant_pb2, f"{_METHODS[type(request)].name}Request")(**_fields(request))


def body_of(request: FenceRequest[Any], timeout_ms: int) -> bytes:
    """Return the body for a request over HTTP."""
    fields = _fields(request)
    if isinstance(request, Deletion):
        fields["rows"] = [
            {**asdict(row), "kind": row.kind.name.lower(), "status": row.status.name}
            for row in request.rows
        ]
    elif isinstance(request, Skip):
        # Nested, because the body has an `operation` of its own.
        fields["call"] = {
            **{name: fields.pop(name) for name in ("xid", "branch_id", "action")},
            **{name: fields.pop(name).name.lower() for name in ("kind", "operation")},
        }
    operation = _METHODS[type(request)].operation
    return msgspec.json.encode({"operation": operation, **fields, "timeout_ms": timeout_ms})


def _fields(request: FenceRequest[Any]) -> dict[str, Any]:
    """Return the fields of a request by their names in protobuf."""
    fields = asdict(request)
    for optional in ("database", "fence_id"):
        if not fields[optional]:
            del fields[optional]
    if isinstance(request, FenceQuery):
        fields["branches"] = [{"xid": xid, "branch_id": each} for xid, each in request.branches]
        fields["changed_since_us"] = max(fields.pop("changed_since"), 0)
    elif isinstance(request, Deletion):
        fields["rows"] = list(map(asdict, request.rows))
        fields["before_us"] = fields.pop("before")
    return fields


def headers_of(body: bytes, keys: Iterable[bytes], now_s: float) -> dict[str, str]:
    """Return the headers of a request. Its id is new, so that no gateway answers from a cache."""
    headers = signed_headers(keys, secrets.token_hex(16), int(now_s), body)
    return {**headers, "content-type": http_wire.JSON}


# ---------------------------------------------------------------- answers


def answer_of_message[AnswerT](request: FenceRequest[AnswerT], data: bytes) -> AnswerT | Unknown:
    """Convert an encoded protobuf response."""
    name = f"{_METHODS[type(request)].name}Response"
    try:
        response = getattr(participant_pb2, name).FromString(data)
    except DecodeError:
        return wire.undecodable(data, name)
    if response.HasField("error"):
        return wire.from_error(response.error)
    if not isinstance(request, Deletion) and response.HasField("databases"):
        return _checked(_databases, request, response.databases.names)
    return _checked(_METHODS[type(request)].convert, request, response)


def answer_of_body[AnswerT](request: FenceRequest[AnswerT], body: bytes) -> AnswerT | Unknown:
    """Convert the JSON of an HTTP response with the status 200."""
    if len(body) > limits.INSPECT_ANSWER_BYTES_MAX:
        why = f"the body has more than {limits.INSPECT_ANSWER_BYTES_MAX} bytes"
        return wire.invalid_answer(why)
    method = _METHODS[type(request)]
    try:
        if (names := msgspec.json.decode(body, type=_JsonDatabases).databases) is not None:
            return _checked(_databases, request, names)
        response = msgspec.json.decode(body.decode(), type=method.json_answer)
    except ValueError, RecursionError:
        return wire.invalid_answer(f"HTTP 200: the body is not an answer to {method.name}")
    return _checked(method.convert, request, response)


def answer_of_response[AnswerT](
    request: FenceRequest[AnswerT], response: http_wire.Response, now_s: float
) -> AnswerT | Unknown:
    """Convert an HTTP response."""
    if response.status == 200 and http_wire.is_json_type(response.content_type):
        return answer_of_body(request, response.body)
    return error_of_response(response, now_s)


def error_of_response(response: http_wire.Response, now_s: float) -> Unknown:
    """Convert an HTTP response that lacks the expected answer. Its errors are those of a call."""
    answer = response.answer(now_s)
    if isinstance(answer, Retry):
        return Unknown(answer.reason, Failure.PARTICIPANT_ERROR)
    if isinstance(answer, Unknown):
        return answer
    return wire.invalid_answer("the participant has taken the request for a call of a handler")


def _checked[AnswerT](
    convert: Callable[[Any, Any], Any], request: FenceRequest[AnswerT], response: object
) -> AnswerT | Unknown:
    try:
        answer: AnswerT = convert(request, response)
    except _Invalid as error:
        return wire.invalid_answer(str(error))
    return answer


def _databases(request: FenceRequest[Any], names: Sequence[str]) -> object:
    if request.database:
        raise _Invalid("the participant has ignored the database in the request")
    if not all(map(is_database_name, names)):
        raise _Invalid(wire.BAD_DATABASE)
    databases = tuple(sorted(set(names)))
    match request:
        case FenceQuery():
            return FencePage((), 0, databases=databases)
        case ExpiredQuery():
            return ExpiredPage((), 0, databases=databases)
        case Skip():
            return SkipAnswer(None)
    raise _Invalid("the participant has several databases, but has listed rows without one")


def _page(query: FenceQuery, response: Any) -> FencePage:
    _check_instants(response)
    _check_page(response, query.cursor)
    if response.next_cursor and query.branches:
        raise _Invalid("the answer for given branches has a cursor")
    rows = tuple(
        FenceRow(*_columns(query.participant, row), row.changed_at_us) for row in response.rows
    )
    if query.branches and not {(row.xid, row.branch_id) for row in rows}.issubset(query.branches):
        raise _Invalid("a row is not of a requested branch")
    earliest = 0 if query.branches else max(query.changed_since, 0)
    if not all(earliest <= row.changed_at <= _INSTANT_MAX for row in rows):
        raise _Invalid("changed_at_us of a row is out of the requested range")
    return FencePage(
        rows,
        response.now_us,
        response.cleaned_until_us,
        response.next_cursor,
        identified_at=response.identified_at_us,
    )


def _expired_page(query: ExpiredQuery, response: Any) -> ExpiredPage:
    now, expired_until = response.now_us, response.expired_until_us
    if not (0 < now <= _INSTANT_MAX and 0 <= expired_until <= now):
        raise _Invalid("now_us or expired_until_us is missing or out of range")
    _check_page(response, query.cursor)
    rows = tuple(ExpiredRow(*_columns(query.participant, row)) for row in response.rows)
    return ExpiredPage(rows, now, expired_until, response.next_cursor)


def _skip_answer(_: Skip, response: Any) -> SkipAnswer:
    _check_instants(response)
    previous = _STATUSES.get(response.previous_status)
    if previous is None and (response.closed or response.previous_status):
        raise _Invalid("the skip has an invalid previous_status")
    row = SkippedRow(response.closed, previous)
    return SkipAnswer(row, response.now_us, response.cleaned_until_us)


def _check_instants(response: Any) -> None:
    if not (0 < response.now_us <= _INSTANT_MAX and 0 <= response.cleaned_until_us <= _INSTANT_MAX):
        raise _Invalid("now_us or cleaned_until_us is missing or out of range")


def _check_page(response: Any, cursor: str) -> None:
    if len(response.rows) > limits.INSPECTED_ROWS_MAX:
        raise _Invalid(f"the page has more than {limits.INSPECTED_ROWS_MAX} rows")
    if len({(row.xid, row.branch_id) for row in response.rows}) < len(response.rows):
        raise _Invalid("a branch has two rows")
    if len(response.next_cursor.encode()) > limits.INSPECT_CURSOR_BYTES_MAX:
        raise _Invalid(f"the cursor has more than {limits.INSPECT_CURSOR_BYTES_MAX} bytes")
    if cursor and response.next_cursor == cursor:
        raise _Invalid("the cursor has not advanced")


def _columns(participant: str, row: Any) -> tuple[str, str, str, Kind, FenceStatus]:
    """Check and convert the columns that the rows of all pages have."""
    kind, status = _KINDS.get(row.kind), _STATUSES.get(row.status)
    if kind is None or status is None or status is FenceStatus.MISSING:
        raise _Invalid("a row has an invalid kind or status")
    owner, _, verb = row.action.partition(".")
    if owner != participant or not _is_id(verb, limits.ACTION_HALF_BYTES_MAX):
        raise _Invalid(f"a row has no action of {participant}")
    if not _is_id(row.xid, limits.XID_BYTES_MAX):
        raise _Invalid("a row has an invalid xid")
    if not _is_id(row.branch_id, limits.BRANCH_ID_BYTES_MAX):
        raise _Invalid("a row has an invalid branch id")
    if (kind in (Kind.TCC, Kind.SAGA)) is (status in _DELIVERY_STATUSES):
        raise _Invalid("a row has a status that its kind does not have")
    return row.xid, row.branch_id, row.action, kind, status


def _is_id(text: str, most: int) -> bool:
    return 0 < len(text) <= most and text.isascii() and text.isprintable() and " " not in text


# ---------------------------------------------------------------- methods


class _Method(NamedTuple):
    # In gRPC, where it also begins the names of both messages.
    name: str
    # Its name over HTTP.
    operation: str
    json_answer: type[_Json]
    # Takes the request and the response of either format. Raises _Invalid.
    convert: Callable[[Any, Any], object]


_METHODS: dict[type, _Method] = {
    FenceQuery: _Method("Inspect", "inspect", _JsonPage, _page),
    ExpiredQuery: _Method("ListExpired", "list_expired", _JsonExpiredPage, _expired_page),
    Deletion: _Method("DeleteExpired", "delete_expired", _JsonDeleted, lambda *_: None),
    Skip: _Method("Skip", "skip", _JsonSkip, _skip_answer),
}
