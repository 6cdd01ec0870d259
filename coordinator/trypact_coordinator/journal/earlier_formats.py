"""Converts the data that releases before 0.10.0 have stored. No other module knows these formats.

The functions take and return encoded values, and address fields by their stored positions and
names, so that a later change of the classes does not affect them. `conversion` runs them on a
journal, and `codec` on a row that it reads before `conversion` has reached it.
"""

import secrets
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any

import msgspec
from msgspec import msgpack

from trypact_coordinator.core.errors import InvalidArgument
from trypact_coordinator.core.policy import SECOND
from trypact_coordinator.core.state_machine import OUTSTANDING_OPERATION
from trypact_coordinator.core.transaction import (
    NEVER,
    AnswerKind,
    BranchSpec,
    BranchState,
    EntryKind,
    HandlerException,
    SkipResult,
)
from trypact_coordinator.core.validation import local_commit_database
from trypact_coordinator.journal.named_queries import Statement
from trypact_coordinator.journal.wall_clock import wall_clock_us

# The last schema version that can have these formats.
LAST_SCHEMA_VERSION = 4
# The format bytes of a transaction's progress. The format of its spec has never changed.
PROGRESS_FORMATS = (b"\x01", b"\x02")

# The stored positions of fields in the progress, in one of its branches, and in a timeline entry.
_CALLS, _DEADLINE_AT, _TIMELINE = 12, -2, -3
_STATE, _ATTEMPT, _REASON, _EXPIRES_AT, _FAILURES, _TRIED, _DATABASE = 0, 1, 6, 8, 9, 12, 15
_KIND, _BRANCH, _OPERATION, _ANSWER, _DETAIL, _ACTOR, _NUMBER = 1, 2, 3, 4, 6, 7, 8


def converted_progress(spec: bytes, progress: bytes) -> bytes:
    """Return a progress blob of `PROGRESS_FORMATS` in format 4.

    Raises a msgspec error, IndexError, TypeError or ValueError if a blob is damaged.
    """
    request = msgpack.decode(spec[1:], type=tuple[list[Any], list[BranchSpec], Any, Any])
    fields = msgpack.decode(progress[1:], type=list[Any])
    for position in (0, _TIMELINE):
        fields[position] = msgspec.convert(fields[position], list[list[Any]])
    if progress[0] == 1:
        _convert_format_1(request[1], fields)
    _convert_format_2(request[0], request[1], fields)
    return b"\x04" + msgpack.encode(fields)


# ---------------------------------------------------------------- format 1, until 0.5.0

_NEVER_STARTED = (BranchState.REGISTERED, BranchState.NOT_NEEDED)
_EXCEPTIONS_PREFIX = "! "


def _convert_format_1(specs: Sequence[BranchSpec], fields: list[Any]) -> None:
    """Change the fields of a progress to format 2."""
    ended_calls, receipts, exceptions = _split_calls(msgspec.convert(fields[_CALLS], list[str]))
    fields[_CALLS : _CALLS + 1] = ended_calls, receipts
    for spec, branch in zip(specs, fields[0], strict=True):
        branch[_DATABASE:] = _database(spec, branch), exceptions.get(spec.id)
    for entry in fields[_TIMELINE]:
        # A skip without a result has changed only the journal.
        if entry[_KIND] == EntryKind.SKIPPED and not entry[_NUMBER]:
            entry[_NUMBER] = SkipResult.JOURNAL_ONLY


def _split_calls(stored: list[str]) -> tuple[list[str], list[Any], dict[str, HandlerException]]:
    """Separate the ids of calls, receipts as "CALL RUN", and exceptions by branch as "! JSON"."""
    ended_calls = []
    receipts = []
    exceptions = {}
    for text in stored:
        call_id, space, rest = text.partition(" ")
        if text.startswith(_EXCEPTIONS_PREFIX):
            for branch_id, fields in msgspec.json.decode(rest, type=dict[str, Any]).items():
                exceptions[branch_id] = HandlerException(**fields)
        elif not space:
            ended_calls.append(call_id)
        elif rest:
            # A receipt without a run is dropped, because it is valid for no run.
            receipts.append((call_id, rest))
    return ended_calls, receipts, exceptions


def _database(spec: BranchSpec, branch: list[Any]) -> object:
    """Return a branch's database, which was its last field, and was omitted if it was empty."""
    if len(branch) > _DATABASE:
        return branch[_DATABASE]
    # A local commit had its database only in its payload until it was called.
    if spec.is_local_commit and branch[_STATE] not in _NEVER_STARTED:
        # An application's own action could have this name before it was reserved.
        with suppress(InvalidArgument):
            return local_commit_database(spec)
    return ""


# ---------------------------------------------------------------- format 2, until 0.9.0

# Special values of a branch's `expires_at`.
_NO_EXPIRY, _WOKEN = -1, -2
_DIVERGED = "its replay has committed another result than its first run"
_FINGERPRINT, _LOST_FINGERPRINT = 3, b"lost"


def _convert_format_2(spec: Sequence[Any], specs: Sequence[BranchSpec], fields: list[Any]) -> None:
    """Change the fields of a progress to format 4."""
    for branch_spec, branch in zip(specs, fields[0], strict=True):
        branch[_EXPIRES_AT], *further = _split_expires_at(branch, fields[_DEADLINE_AT])
        branch += [*further, branch[_REASON] == _DIVERGED]
        # `undelivered_at` stays 0, because these timelines have their latest failures.
        branch += [_first_pending_attempt(branch_spec.id, branch, fields[_TIMELINE]), 0]
        # No call has waited for a rate limit.
        branch.append(False)
        # `handler_may_run_until` and `closed_for`.
        branch += [0, None]
    for entry in fields[_TIMELINE]:
        # Only the request that stood for a grace period had a number, which was its length.
        if entry[_KIND] == EntryKind.RETRY_REQUESTED and entry[_NUMBER]:
            entry[_KIND], entry[_DETAIL], entry[_ACTOR] = EntryKind.GRACE_GRANTED, "", ""
    # `closed_at` stays 0, because fence cleanup has not waited for it in these releases.
    closed_at, is_lost, required_fields = 0, spec[_FINGERPRINT] == _LOST_FINGERPRINT, ()
    fields += [closed_at, is_lost, required_fields]


def _first_pending_attempt(branch_id: str, branch: Sequence[Any], timeline: list[Any]) -> int:
    """Count the answers to the outstanding operation up to its first PENDING; 0 without one."""
    operation = OUTSTANDING_OPERATION.get(branch[_STATE])
    if operation is None:
        return 0
    answers = [
        e[_ANSWER] for e in timeline if (e[_BRANCH], e[_OPERATION]) == (branch_id, operation)
    ]
    return answers.index(AnswerKind.PENDING) + 1 if AnswerKind.PENDING in answers else 0


def _split_expires_at(branch: Sequence[Any], deadline_at: int) -> tuple[int, int, int]:
    """Return the `budget_ends_at`, the `woken_attempt` and the `reserved_until` of a branch."""
    expires_at = branch[_EXPIRES_AT]
    if expires_at == _WOKEN:
        return 0, branch[_ATTEMPT] + 1, NEVER
    if expires_at == _NO_EXPIRY:
        return 0, 0, NEVER
    if branch[_STATE] != BranchState.TRIED:
        # After a successful Try, the field can still have the end of a past reservation.
        return 0 if branch[_TRIED] else expires_at, 0, NEVER
    if expires_at and not branch[_FAILURES]:
        return 0, 0, expires_at
    # Releases before 0.9.0 did not store the end of a reservation. It lasts at least until the
    # deadline, which they had shortened otherwise.
    return 0, 0, deadline_at


# ---------------------------------------------------------------- objects and attachments

_INHERITED = "inherited "
# Longer than a heartbeat timeout and the difference between two clocks.
_LAPSED_FOR_US = 3_600 * SECOND


def object_changes(schema_version: int, rows: Sequence[Sequence[Any]]) -> Iterator[Statement]:
    """Yield the statements that convert the rows of the query `all_objects`."""
    now = wall_clock_us()
    if all(kind != "installation" for kind, _, _ in rows):
        # A coordinator would create it with a salt, which would change the keys of open branches.
        unsalted = msgpack.encode({"id": secrets.token_hex(8)})
        yield "save_object", {"kind": "installation", "key": "id", "content": unsalted}
    for kind, key, content in rows:
        if kind == "converted":
            yield "delete_object", {"kind": kind, "key": key}
        elif kind in ("instance", "fence"):
            fields = msgpack.decode(content)
            if kind == "fence":
                fields["source"] = fields.get("source") or "an unknown instance"
            else:
                if schema_version == 1:
                    _convert_instance_of_schema_1(fields, now)
                _convert_instance(fields)
            yield "save_object", {"kind": kind, "key": key, "content": msgpack.encode(fields)}


def _convert_instance_of_schema_1(fields: dict[str, Any], now: int) -> None:
    if fields["instance"] == "http" and fields["endpoint"].startswith(("https://", "http://")):
        if headers := fields.pop("process_id", ""):
            fields["header_lines"] = headers
        return
    # The library of this process has an earlier protocol. It lapses, so that it gets no call but
    # keeps its subscriptions. All heartbeats move back by the same time, because their distances
    # decide which instances define the participant. A live instance's row lacks its last heartbeat.
    has_ended = fields.get("draining") or fields.get("has_lapsed")
    fields["renewed_at"] = (fields["renewed_at"] if has_ended else now) - _LAPSED_FOR_US
    fields["has_lapsed"] = True


def _convert_instance(fields: dict[str, Any]) -> None:
    fields["topics"], fields["inherited_topics"], stored = [], [], fields.get("topics", ())
    for topic, verb in stored:
        name = "inherited_topics" if topic.startswith(_INHERITED) else "topics"
        fields[name].append((topic.removeprefix(_INHERITED), verb))
    fields["is_from_settings"] = fields.get("credential", {}).get("name") == "settings file"


def leftover_attachments(rows: Iterable[Sequence[Any]]) -> Iterator[Statement]:
    """Yield the statements that delete the attachments of transactions which 0.8.0 has pruned.

    Args:
        rows: those of the query `last_attachments`. A new transaction can have such an xid.
    """
    for xid, last_number, progress in rows:
        # The attachments of a damaged row are kept.
        with suppress(msgspec.MsgspecError):
            count = 0
            if progress and progress[0] == 3:
                count = msgpack.decode(progress[1:], type=tuple[int, Any, Any, Any])[0]
            if last_number >= count:
                yield "delete_attachments_from", {"xid": xid, "number": count}
