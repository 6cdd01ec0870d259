"""Converts the queries and answers of Inspect, for gRPC and for HTTP.

The coordinator repeats the operations of a branch that has no row. So an answer that is invalid in
any part becomes Unknown, and never a page with fewer rows.
"""

import secrets
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Annotated, Any

import msgspec
from google.protobuf.message import DecodeError
from msgspec.structs import asdict, astuple, replace
from trypact._protocol import limits
from trypact._protocol.signatures import signed_headers
from trypact._protocol.text import is_database_name
from trypact.v1 import participant_pb2

from trypact_coordinator.core.events import Retry, SkippedRow, Unknown
from trypact_coordinator.core.transaction import Failure, FenceStatus, Kind
from trypact_coordinator.ports import FencePage, FenceQuery, FenceRow
from trypact_coordinator.transport import http_wire, wire

PATH = f"/{wire.SERVICE}/Inspect"

# The end of the year 9999.
_INSTANT_MAX = 253_402_300_799_999_999
_KINDS = {kind.name.lower(): kind for kind in Kind}
_STATUSES: dict[str, FenceStatus] = {
    status.name: status for status in FenceStatus if status is not FenceStatus.MISSING
}
_DELIVERY_STATUSES = (FenceStatus.DELIVER_PENDING, FenceStatus.DELIVERED)
_NO_CLEANUP = "the answer to an Inspect with `cleanup` lacks `expired_until_us`"
_NO_SKIP = "its library or its SQL routines are too old to close a fence row"


class _JsonRow(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    xid: str
    branch_id: str
    action: str
    kind: str
    status: str
    changed_at_us: int


class _JsonSkip(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    closed: bool
    previous_status: str | None


class _JsonPage(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    rows: Annotated[list[_JsonRow], msgspec.Meta(max_length=limits.INSPECTED_ROWS_MAX)]
    now_us: int
    cleaned_until_us: int
    next_cursor: str
    expired_until_us: int | None = None
    skip: _JsonSkip | None = None


class _JsonDatabases(msgspec.Struct, gc=False):
    databases: list[str] | None = None


_decode_page = msgspec.json.Decoder(_JsonPage).decode
_decode_databases = msgspec.json.Decoder(_JsonDatabases).decode


def request_of(query: FenceQuery) -> participant_pb2.InspectRequest:
    """Return the message for a query."""
    key = participant_pb2.InspectRequest.Key
    request = participant_pb2.InspectRequest(
        participant=query.participant,
        branches=[key(xid=xid, branch_id=branch_id) for xid, branch_id in query.branches],
        changed_since_us=max(query.changed_since, 0),
        cursor=query.cursor,
        database=query.database,
        fence_id=query.fence_id,
    )
    if query.cleanup:
        request.cleanup.retention_ms = query.cleanup.retention_ms
        request.cleanup.before_us = query.cleanup.before
        add: Callable[..., object] = request.cleanup.rows.add
        for xid, branch_id, action, kind, status, _ in map(astuple, query.cleanup.rows):
            add(xid=xid, branch_id=branch_id, action=action, kind=kind, status=status)
    if query.skip:
        skip: Callable[..., Any] = participant_pb2.InspectRequest.Skip
        request.skip.CopyFrom(skip(**asdict(query.skip)))
    return request


def body_of(query: FenceQuery, timeout_ms: int) -> bytes:
    """Return the body of the HTTP request for a query."""
    cleanup = query.cleanup and {
        "retention_ms": query.cleanup.retention_ms,
        "before_us": query.cleanup.before,
        "rows": [
            [row.xid, row.branch_id, row.kind.name.lower(), row.status.name, row.action]
            for row in query.cleanup.rows
        ],
    }
    skip = query.skip and {
        "action": query.skip.action,
        "kind": query.skip.kind.name.lower(),
        "operation": query.skip.operation.name.lower(),
    }
    return msgspec.json.encode(
        {
            "operation": "inspect",
            "participant": query.participant,
            "branches": [{"xid": xid, "branch_id": each} for xid, each in query.branches],
            "changed_since_us": max(query.changed_since, 0),
            "cursor": query.cursor,
            "timeout_ms": timeout_ms,
            **({"database": query.database} if query.database else {}),
            **({"fence_id": query.fence_id} if query.fence_id else {}),
            **({"cleanup": cleanup} if cleanup else {}),
            **({"skip": skip} if skip else {}),
            # A service without Inspect parses the body as a call, and then finds no handler.
            "payload": None,
        }
    )


def headers_of(body: bytes, keys: Iterable[bytes], now_s: float) -> dict[str, str]:
    """Return the headers of a request. Its id is new, so that no gateway repeats an old answer."""
    headers = signed_headers(keys, secrets.token_hex(16), int(now_s), body)
    return {**headers, "content-type": http_wire.JSON}


def page_of_message(query: FenceQuery, data: bytes) -> FencePage | Unknown:
    """Convert an encoded InspectResponse."""
    try:
        response = participant_pb2.InspectResponse.FromString(data)
    except DecodeError:
        return wire.undecodable(data, "InspectResponse")
    if response.HasField("error"):
        return wire.from_error(response.error)
    if response.HasField("databases"):
        return _databases(query, response.databases.names)
    if len(response.rows) > limits.INSPECTED_ROWS_MAX:
        return wire.invalid_answer(f"the page has more than {limits.INSPECTED_ROWS_MAX} rows")
    kinds = {kind.value: kind for kind in Kind}
    page = _page(query, response, kinds, {status.value: status for status in _STATUSES.values()})
    skip = response.skip if response.HasField("skip") else None
    return _with_skip(query, page, skip, {status.value: status for status in FenceStatus})


def page_of_body(query: FenceQuery, body: bytes) -> FencePage | Unknown:
    """Convert the JSON of an HTTP response with the status 200."""
    if len(body) > limits.INSPECT_ANSWER_BYTES_MAX:
        why = f"the body has more than {limits.INSPECT_ANSWER_BYTES_MAX} bytes"
        return wire.invalid_answer(why)
    try:
        if (names := _decode_databases(body).databases) is not None:
            return _databases(query, names)
        answer = _decode_page(body.decode())
        page = _page(query, answer, _KINDS, _STATUSES)
        return _with_skip(query, page, answer.skip, FenceStatus.__members__)
    except (ValueError, RecursionError):
        return wire.invalid_answer("HTTP 200: the body is not a page of fence rows")


def page_of_response(
    query: FenceQuery, response: http_wire.Response, now_s: float
) -> FencePage | Unknown:
    """Convert an HTTP response. Its errors are those of a call."""
    if response.status == 200 and http_wire.is_json_type(response.content_type):
        return page_of_body(query, response.body)
    answer = http_wire.answer_of(*response, now_s)
    if isinstance(answer, Retry):
        return Unknown(answer.reason, Failure.PARTICIPANT_ERROR)
    if isinstance(answer, Unknown):
        return answer
    return wire.invalid_answer("the answer is not a page of fence rows")


def _databases(query: FenceQuery, names: Sequence[str]) -> FencePage | Unknown:
    if query.database:
        return wire.invalid_answer("the participant has ignored the database in the request")
    if not all(map(is_database_name, names)):
        return wire.invalid_answer(wire.BAD_DATABASE)
    return FencePage((), 0, databases=tuple(sorted(set(names))))


def _page(
    query: FenceQuery, answer: Any, kinds: dict[Any, Kind], statuses: dict[Any, FenceStatus]
) -> FencePage | Unknown:
    """Convert and check an answer. Both formats have the same names for their fields."""
    if query.cleanup and answer.expired_until_us is None:
        return Unknown(_NO_CLEANUP, Failure.PARTICIPANT_ERROR)
    if query.cleanup and not answer.expired_until_us:
        # A participant that ignores `cleanup` has listed all its rows, and not the expired ones.
        return FencePage((), answer.now_us)
    if not all(row.kind in kinds and row.status in statuses for row in answer.rows):
        return wire.invalid_answer("a row has an invalid kind or status")
    rows = tuple(
        FenceRow(
            row.xid,
            row.branch_id,
            row.action,
            kinds[row.kind],
            statuses[row.status],
            row.changed_at_us,
        )
        for row in answer.rows
    )
    page = FencePage(rows, answer.now_us, answer.cleaned_until_us, answer.next_cursor)
    if query.cleanup:
        page = replace(page, expired_until=answer.expired_until_us)
    problem = _page_problem(query, page) or _rows_problem(query, rows)
    return wire.invalid_answer(problem) if problem else page


def _with_skip(
    query: FenceQuery, page: FencePage | Unknown, skip: Any, statuses: Mapping[Any, FenceStatus]
) -> FencePage | Unknown:
    """Add the answer to a query's skip. A participant that ignores it has only read the row."""
    if query.skip is None or isinstance(page, Unknown):
        return page
    if skip is None:
        return Unknown(_NO_SKIP, Failure.NO_HANDLER)
    previous = statuses.get(skip.previous_status)
    if previous is None and (skip.closed or skip.previous_status):
        return wire.invalid_answer("the skip has an invalid previous_status")
    return replace(page, skip=SkippedRow(skip.closed, previous))


def _page_problem(query: FenceQuery, page: FencePage) -> str:
    if not (0 < page.now <= _INSTANT_MAX and 0 <= page.cleaned_until <= _INSTANT_MAX):
        return "now_us or cleaned_until_us is missing or out of range"
    if not 0 <= page.expired_until <= page.now:
        return "expired_until_us is out of range"
    if len(page.next_cursor.encode()) > limits.INSPECT_CURSOR_BYTES_MAX:
        return f"the cursor has more than {limits.INSPECT_CURSOR_BYTES_MAX} bytes"
    if page.next_cursor and query.branches:
        return "the answer for given branches has a cursor"
    if page.next_cursor and page.next_cursor == query.cursor:
        return "the cursor has not advanced"
    return ""


def _rows_problem(query: FenceQuery, rows: Sequence[FenceRow]) -> str:
    keys = {(row.xid, row.branch_id) for row in rows}
    if len(keys) < len(rows):
        return "a branch has two rows"
    if query.branches and not keys.issubset(query.branches):
        return "a row is not of a requested branch"
    for row in rows:
        participant, _, verb = row.action.partition(".")
        if participant != query.participant or not _is_id(verb, limits.ACTION_HALF_BYTES_MAX):
            return f"a row has no action of {query.participant}"
        if not _is_id(row.xid, limits.XID_BYTES_MAX):
            return "a row has an invalid xid"
        if not _is_id(row.branch_id, limits.BRANCH_ID_BYTES_MAX):
            return "a row has an invalid branch id"
        if (row.kind in (Kind.TCC, Kind.SAGA)) is (row.status in _DELIVERY_STATUSES):
            return "a row has a status that its kind does not have"
        earliest = 0 if query.branches else max(query.changed_since, 0)
        if not earliest <= row.changed_at <= _INSTANT_MAX:
            return "changed_at_us of a row is out of the requested range"
    return ""


def _is_id(text: str, most: int) -> bool:
    return 0 < len(text) <= most and text.isascii() and text.isprintable() and " " not in text
