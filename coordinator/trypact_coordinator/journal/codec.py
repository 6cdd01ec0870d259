"""Encodes a transaction as two msgpack blobs, each with a leading format byte.

`spec` is the initiator's request. It is written only when branches are added, so payloads are
written once. `progress` is everything that changes, including the timeline, and is written with
every record. This is a hot path: it encodes tuples instead of maps and does not copy the
transaction.

Migrations do not rewrite rows, so a release that writes a new format must still read this one.

Coordinators of two successive releases can use the same journal. A new field at the end of a struct
is therefore read by one release, and written by the next one. A decoder rejects fields that it does
not know, because it would drop them from the next record.
"""

import msgspec
from msgspec.structs import asdict, astuple

from trypact_coordinator.core.dependencies import roles_of
from trypact_coordinator.core.errors import UnreadableRow
from trypact_coordinator.core.transaction import (
    AnswerKind,
    Branch,
    BranchSpec,
    BranchState,
    Cancellation,
    Doubt,
    Entry,
    Failure,
    FenceStatus,
    HandlerException,
    Receipt,
    Spec,
    State,
    Transaction,
)


class _SpecBlob(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    spec: Spec
    branches: tuple[BranchSpec, ...]
    created_at: int
    former_participants: tuple[str, ...]


class _BranchProgress(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The fields of `Branch` from its state to its database, in the same order."""

    state: BranchState
    attempt: int
    in_flight: bool
    due_at: int
    try_may_run_until: int
    result: bytes
    reason: str
    stuck: bool
    retry_until: int
    failures: int
    last_answer: AnswerKind | None
    failure: Failure | None
    tried: bool
    retry_after_at: int
    fence: FenceStatus | None
    # Written only if it is set.
    database: str = ""


class _ProgressBlob(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    branches: tuple[_BranchProgress, ...]
    state: State
    version: int
    epoch: int
    auto_commit: bool
    recovered: bool
    paused: bool
    frozen: str
    due_at: int | None
    decided_at: int
    settled_at: int
    cancellation: Cancellation | None
    # With the exceptions and the receipts; see `_stored_calls`.
    ended_calls: tuple[str, ...]
    timeline: tuple[Entry, ...]
    deadline_at: int
    doubt: Doubt | None


_FORMAT = b"\x01"
_encode = msgspec.msgpack.Encoder().encode
_EXCEPTIONS_PREFIX = "! "
_decode_exceptions = msgspec.json.Decoder(dict[str, HandlerException]).decode
_decode_spec = msgspec.msgpack.Decoder(_SpecBlob).decode
_decode_progress = msgspec.msgpack.Decoder(_ProgressBlob).decode


def encode_spec(tx: Transaction) -> bytes:
    """Encode the initiator's request: the specs and the creation time."""
    branches = [branch.spec.stored_fields() for branch in tx.branches]
    return _FORMAT + _encode((tx.spec, branches, tx.created_at, tx.former_participants))


def encode_progress(tx: Transaction) -> bytes:
    """Encode the fields that change."""
    branches = [
        (
            b.state,
            b.attempt,
            b.in_flight,
            b.due_at,
            b.try_may_run_until,
            b.result,
            b.reason,
            b.stuck,
            b.retry_until,
            b.failures,
            b.last_answer,
            b.failure,
            b.tried,
            b.retry_after_at,
            b.fence,
        )
        + ((b.database,) if b.database else ())
        for b in tx.branches
    ]
    exceptions = {b.spec.id: b.last_exception for b in tx.branches if b.last_exception}
    return _FORMAT + _encode(
        (
            branches,
            tx.state,
            tx.version,
            tx.epoch,
            tx.auto_commit,
            tx.recovered,
            tx.paused,
            tx.frozen,
            tx.due_at,
            tx.decided_at,
            tx.settled_at,
            tx.cancellation,
            _stored_calls(tx, exceptions) if exceptions or tx.receipts else tx.ended_calls,
            tx.timeline,
            tx.deadline_at,
            tx.doubt,
        )
    )


def _stored_calls(tx: Transaction, exceptions: dict[str, HandlerException]) -> list[str]:
    """Return the ids of the ended calls, the exceptions as "! JSON", and receipts as "CALL RUN".

    The stored format has no field for exceptions or receipts. The space and the "!" mark them,
    because an id has neither. A coordinator of release 0.4 reads the exceptions as a receipt that
    matches no call, so it keeps them, never shows them, and deletes them with the payloads.
    """
    stored = list(tx.ended_calls)
    if exceptions:
        stored.append(_EXCEPTIONS_PREFIX + msgspec.json.encode(exceptions).decode())
    return stored + [f"{each.call_id} {each.run_id}" for each in tx.receipts]


def decode(xid: str, spec: bytes, progress: bytes) -> Transaction:
    """Decode a transaction from its two blobs. Raises UnreadableRow."""
    try:
        if unknown := {spec[0], progress[0]} - {_FORMAT[0]}:
            raise UnreadableRow(
                f"transaction {xid} is written in format {max(unknown)}, and this trypact reads "
                f"{_FORMAT[0]}. Use the version that wrote it."
            )
        return _join(_decode_spec(memoryview(spec)[1:]), _decode_progress(memoryview(progress)[1:]))
    except (msgspec.MsgspecError, IndexError, ValueError) as error:
        raise UnreadableRow(f"the row of transaction {xid} is damaged: {error}") from error


def _join(request: _SpecBlob, progress: _ProgressBlob) -> Transaction:
    fields = asdict(request) | asdict(progress)
    exceptions: dict[str, HandlerException] = {}
    calls: list[str] = []
    receipts: list[Receipt] = []
    for each in progress.ended_calls:
        if each.startswith(_EXCEPTIONS_PREFIX):
            exceptions = _decode_exceptions(each.removeprefix(_EXCEPTIONS_PREFIX))
        elif " " in each:
            receipts.append(Receipt(*each.split(" ", 1)))
        else:
            calls.append(each)
    fields["ended_calls"] = tuple(calls)
    fields["receipts"] = tuple(receipts)
    fields["branches"] = tuple(
        Branch(spec, role, *(*astuple(branch), exceptions.get(spec.id)))
        for spec, role, branch in zip(
            request.branches, roles_of(request.branches), progress.branches, strict=True
        )
    )
    return Transaction(**fields)
