"""Converts what release 0.5 has stored. No other module knows its encoding.

Transactions and outcomes are converted when they are read, so that the migration takes no longer
for a large journal. The migration rewrites only the objects, which are few, because
`SqlObjects.compare_and_set` compares their encodings.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import msgspec
from msgspec import msgpack
from msgspec.structs import replace

from trypact_coordinator.core.errors import InvalidArgument
from trypact_coordinator.core.policy import SECOND
from trypact_coordinator.core.transaction import (
    BranchSpec,
    BranchState,
    Entry,
    EntryKind,
    HandlerException,
    Receipt,
    SkipResult,
)
from trypact_coordinator.core.validation import local_commit_database
from trypact_coordinator.ports import Instance, KnownFence

SCHEMA_VERSION = 1
PROGRESS_FORMAT = b"\x01"

# The positions of a branch's fields. The database is the last field, and was omitted if empty.
_STATE = 0
_DATABASE = 15
_NEVER_STARTED = (BranchState.REGISTERED, BranchState.NOT_NEEDED)
_EXCEPTIONS_PREFIX = "! "
# Longer than a heartbeat timeout and the difference between two clocks.
_LAPSED_FOR_US = 3_600 * SECOND


def convert_progress(encoded: memoryview, specs: Sequence[BranchSpec]) -> bytes:
    """Return a transaction's progress in the current format, both without their format byte.

    Raises IndexError, TypeError, ValueError or a msgspec error for a damaged row.
    """
    branches, *unchanged, calls, timeline, deadline_at, doubt = msgpack.decode(encoded)
    ended_calls, receipts, exceptions = _split_calls(msgspec.convert(calls, list[str]))
    branches = [
        (*fields[:_DATABASE], _database(spec, fields), exceptions.get(spec.id))
        for spec, fields in zip(specs, msgspec.convert(branches, list[list[Any]]), strict=True)
    ]
    timeline = [_with_skip_result(entry) for entry in msgspec.convert(timeline, list[Entry])]
    return msgpack.encode(
        (branches, *unchanged, ended_calls, receipts, timeline, deadline_at, doubt)
    )


def _split_calls(stored: list[str]) -> tuple[list[str], list[Receipt], dict[str, HandlerException]]:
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
            receipts.append(Receipt(call_id, rest))
    return ended_calls, receipts, exceptions


def _database(spec: BranchSpec, fields: list[Any]) -> object:
    """Return a branch's database. A local commit had it only in its payload until it was called."""
    if len(fields) > _DATABASE:
        return fields[_DATABASE]
    if spec.is_local_commit and fields[_STATE] not in _NEVER_STARTED:
        # Before 0.5, an application's own action could have this name.
        with suppress(InvalidArgument):
            return local_commit_database(spec)
    return ""


def _with_skip_result(entry: Entry) -> Entry:
    """Complete a skip from before 0.5, which changed only the journal and stored no result."""
    if entry.kind is EntryKind.SKIPPED and not entry.number:
        return replace(entry, number=SkipResult.JOURNAL_ONLY)
    return entry


def convert_object(kind: str, content: bytes, now: int) -> bytes:
    """Return the content of a row of the table `objects` in the current encoding."""
    if kind == "instance":
        instance = msgpack.decode(content, type=Instance)
        if not instance.is_fixed_url:
            instance = _lapsed(instance, now)
        elif instance.process_id:
            instance = replace(instance, process_id="", header_lines=instance.process_id)
        return msgpack.encode(instance)
    if kind == "fence":
        fields = msgpack.decode(content)
        fields["source"] = fields.get("source") or "an unknown instance"
        return msgpack.encode(msgspec.convert(fields, KnownFence))
    return content


def _lapsed(instance: Instance, now: int) -> Instance:
    """Return a process of 0.5 as lapsed, so that it gets no call but keeps its subscriptions.

    All heartbeats move back by the same time, because their distances decide which instances define
    the participant. The row of a live instance lacks its last heartbeat.
    """
    renewed_at = instance.renewed_at if instance.draining or instance.has_lapsed else now
    return replace(instance, has_lapsed=True, renewed_at=renewed_at - _LAPSED_FOR_US)
