"""The stored form of a fence row, which is the same in every store and in the SQL routines.

`reason` is only the text of a refusal. All other facts that refine a status are in `details`, which
is a JSON object as text, or NULL if the row has none of them:

    failed               the refusal has a technical reason
    declined             a completer has refused the pending Try, and its Cancel is due
    no_cancel            no Cancel will follow the pending Try
    repeated             an external Try has begun a second run
    run_number           the run of a Confirm, Cancel or Deliver, from the second run on
    running              the handler is running; committed only if that handler has committed early
    connection_id        the MySQL connection in which the routines run that handler
    counter_checksum     of the keys and amounts that a counter's Try has changed
    counter_declaration  the declaration with which it has changed them
    expires_at           the end of a reservation, in microseconds since 1970-01-01T00:00Z
    coordinator_clock    that instant is one of the coordinator's clock
    skipped_from         the status before an operator's skip
    generated            the values that decoding the payload has generated, as a JSON text
    key_prefix           precedes the idempotency keys of an external step
    identified_at        only in the row with the fence's id: the instant of that id's creation
    required             the names of the details that a reader must know

A reader keeps the details that it does not know, and writes them back. If `required` names one of
them, it refuses the row. So a later release can add details while this release is still running.
"""

import json
from typing import Any, NamedTuple

from trypact._call import CounterRecord, Expiry, Refused
from trypact.errors import ParticipantError
from trypact.fence._rules import FINISHED, PENDING_STATUS, Key, Row, Status

# The details of a usual call while its handler runs.
RUNNING = '{"running":true}'
# Each of these fields of `Row` is a text, and is stored under its own name unless it is empty.
_TEXTS = ("skipped_from", "generated", "key_prefix")
_KNOWN = frozenset(
    {
        *("failed", "declined", "no_cancel", "repeated", "run_number", "running", "connection_id"),
        *("counter_checksum", "counter_declaration", "expires_at", "coordinator_clock", *_TEXTS),
    }
)
# The fields after `result` in the two rows of a usual call, which need no encoding.
_WITHOUT_DETAILS = Row("", "", Status.TRIED)[4:]
_ONLY_RUNNING = Row("", "", Status.TRY_PENDING, is_running=True)[4:]
_to_json = json.JSONEncoder(separators=(",", ":")).encode


class FenceRow(NamedTuple):
    """A complete fence row, in the order of the table's columns. Times are in microseconds."""

    xid: str
    branch_id: str
    action: str
    branch_kind: str
    status: str
    result: bytes
    reason: str
    created_at: int
    updated_at: int
    # The `not_after_us` of the Try that has inserted the row; 0 after another operation.
    not_after: int
    details: str | None = None


class RowColumns(NamedTuple):
    """The columns that store a `Row`."""

    action: str
    branch_kind: str
    status: str
    result: bytes
    reason: str
    details: str | None


def to_fence_row(key: Key, row: Row, now_us: int, not_after_us: int = 0) -> FenceRow:
    """Return all columns of a row that is written now."""
    xid, branch_id = key
    action, kind, status, result, reason, details = encode_row(row)
    times = now_us, now_us, not_after_us
    return FenceRow(xid, branch_id, action, kind, status, result, reason, *times, details)


def encode_row(row: Row) -> RowColumns:
    """Return the columns that store a row."""
    refusal = row.refusal or row.declined
    reason = refusal.reason if refusal else ""
    if row[4:] == _WITHOUT_DETAILS:
        details = None
    else:
        details = RUNNING if row[4:] == _ONLY_RUNNING else _encode_details(row, refusal)
    return RowColumns(row.action, row.kind, str(row.status), row.result, reason, details)


def _encode_details(row: Row, refusal: Refused | None) -> str | None:
    """Join the members as text, so that a counter's Try need not parse its declaration."""
    flags = {
        "coordinator_clock": row.expiry and row.expiry.is_coordinator_time,
        "declined": row.declined,
        "failed": refusal and refusal.failed,
        "no_cancel": row.no_cancel,
        "repeated": row.is_repeated,
        "running": row.is_running,
    }
    members = [f'"{name}":true' for name, is_set in flags.items() if is_set]
    if row.run_number > 1:
        members.append(f'"run_number":{row.run_number}')
    if row.expiry:
        members.append(f'"expires_at":{row.expiry.at_us}')
    if row.effect:
        members.append(f'"counter_checksum":"{row.effect.checksum}"')
        members.append(f'"counter_declaration":{row.effect.declaration}')
    members += [f'"{name}":{_to_json(text)}' for name in _TEXTS if (text := getattr(row, name))]
    if row.unknown_details:
        members.append(row.unknown_details)
    return f"{{{','.join(members)}}}" if members else None


def decode_row(
    action: str, kind: str, status: str, result: bytes, reason: str, details: str | None
) -> Row:
    """Return the row that these columns store. Raises ParticipantError if it must be refused.

    The claim of a Confirm or Cancel changes only the status, so that a usual call writes its row
    once. The details of the earlier status are therefore ignored.
    """
    state = Status(status)
    if details is None:
        return Row(
            action, kind, state, result, Refused(reason) if state is Status.REFUSED else None
        )
    if details == RUNNING:
        return Row(action, kind, state, result, is_running=state in PENDING_STATUS.values())
    found: dict[str, Any] = json.loads(details)
    refusal = Refused(reason, found.get("failed", False))
    is_try_pending = state is Status.TRY_PENDING
    is_open = state not in FINISHED
    return Row(
        action,
        kind,
        state,
        result,
        refusal=refusal if state is Status.REFUSED else None,
        declined=refusal if is_try_pending and found.get("declined") else None,
        no_cancel=is_try_pending and found.get("no_cancel", False),
        is_repeated=is_try_pending and found.get("repeated", False),
        run_number=found.get("run_number", 1) if is_open else 1,
        effect=_counter_record(found) if state is Status.TRIED else None,
        expiry=_expiry(found) if state is Status.TRIED else None,
        skipped_from=found.get("skipped_from", ""),
        is_running=found.get("running", False) and state in PENDING_STATUS.values(),
        generated=found.get("generated", "") if is_open else "",
        key_prefix=found.get("key_prefix", ""),
        unknown_details="" if _KNOWN.issuperset(found) else _unknown_details(found),
    )


def id_details(now_us: int) -> str:
    """Return the details of the row in which a new fence id is stored now."""
    return _to_json({"identified_at": now_us})


def identified_at(details: str | None) -> int:
    """Return the instant of `id_details`; 0 for an id of 0.9.0 or earlier."""
    return int(json.loads(details or "{}").get("identified_at", 0))


def _counter_record(found: dict[str, Any]) -> CounterRecord | None:
    if "counter_checksum" not in found:
        return None
    return CounterRecord(found["counter_checksum"], _to_json(found["counter_declaration"]))


def _expiry(found: dict[str, Any]) -> Expiry | None:
    if "expires_at" not in found:
        return None
    return Expiry(found["expires_at"], found.get("coordinator_clock", False))


def _unknown_details(found: dict[str, Any]) -> str:
    if missed := sorted(set(found.get("required", ())) - _KNOWN):
        raise ParticipantError(
            f"a later version of trypact has written this branch's fence row, which requires the "
            f"details {', '.join(missed)}; upgrade this service"
        )
    return _to_json({name: value for name, value in found.items() if name not in _KNOWN})[1:-1]
