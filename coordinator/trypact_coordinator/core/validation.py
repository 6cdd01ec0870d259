"""Validation of a transaction and its branches, before anything is written.

Every error names the field, the reason and the allowed values. The registry checks whether the
participant and the action exist.
"""

import hashlib
import re
from collections.abc import Sequence, Sized
from contextlib import suppress
from functools import lru_cache
from itertools import accumulate

import msgspec
from trypact._shared.protocol import limits
from trypact._shared.protocol.signatures import SECRET_PREFIX, key_of
from trypact._shared.protocol.text import is_database_name

from trypact_coordinator.core.comparison import is_json
from trypact_coordinator.core.dependencies import ancestors, descendants, find_cycle
from trypact_coordinator.core.errors import InvalidArgument, LimitExceeded
from trypact_coordinator.core.transaction import BranchSpec, DeliverOn, Kind, Spec

_ACTION = re.compile(r"[a-z][a-z0-9_]*\.[a-z][a-z0-9_]*")
_TOPIC = re.compile(r"[a-z][a-z0-9_]*(\.[a-z][a-z0-9_]*)*")
_PARTICIPANT = re.compile(r"[a-z][a-z0-9_]*")
_encode = msgspec.msgpack.Encoder().encode
# How many of a branch's leading fields a fingerprint covers: always, and for a shared result.
_ALWAYS_HASHED = BranchSpec.__struct_fields__.index("share_result")
_HASHED_IF_SHARED = BranchSpec.__struct_fields__.index("id_prefix") + 1
_ESCAPE = re.compile(rb"\\.")
_DEPTH_CHANGES = dict(zip(b"[{]}", (1, 1, -1, -1), strict=True))
_NO_BRACKETS = bytes(byte for byte in range(256) if byte not in _DEPTH_CHANGES)
_VISIBLE_CHARACTERS = "visible ASCII characters (no spaces or line breaks)"


def check_size(field: str, value: str | bytes, most: int) -> None:
    """Raise LimitExceeded when a value is longer than `most` bytes."""
    if 4 * len(value) <= most:
        return  # a character has at most 4 bytes in UTF-8
    size = len(value.encode()) if isinstance(value, str) else len(value)
    if size > most:
        raise LimitExceeded(field, f"must be at most {most} bytes, got {size}")


def check_count(field: str, items: Sized, most: int) -> None:
    """Raise LimitExceeded when a list or a map has more than `most` items."""
    if len(items) > most:
        raise LimitExceeded(field, f"must have at most {most} items, got {len(items)}")


def check_range(field: str, value: int, least: int, most: int) -> None:
    """Raise InvalidArgument for a number outside of these bounds."""
    if not least <= value <= most:
        raise InvalidArgument(field, f"must be between {least} and {most}, got {value}")


def check_id(field: str, value: str, most: int) -> None:
    """Check that an identifier has 1 to `most` visible ASCII characters."""
    visible = value.isascii() and value.isprintable() and " " not in value
    if visible and 0 < len(value) <= most:
        return
    if not value:
        raise InvalidArgument(field, f"must not be empty; use 1 to {most} {_VISIBLE_CHARACTERS}")
    check_size(field, value, most)
    raise InvalidArgument(field, f"must contain only {_VISIBLE_CHARACTERS}")


def check_xid(xid: str) -> None:
    """Check a transaction's id."""
    check_id("xid", xid, limits.XID_BYTES_MAX)


def check_participant(name: str) -> None:
    """Check a participant's name."""
    check_size("participant", name, limits.ACTION_HALF_BYTES_MAX)
    if not _PARTICIPANT.fullmatch(name):
        raise InvalidArgument("participant", f"must be a lower-case word, got {name!r}")


def check_requirement(name: str) -> None:
    """Check an entry of `requires`, which names a participant or an action."""
    for half in name.split(".", 1):
        check_size("requires", half, limits.ACTION_HALF_BYTES_MAX)
    if not (_PARTICIPANT.fullmatch(name) or _ACTION.fullmatch(name)):
        raise InvalidArgument(
            "requires",
            "must name a participant or an action in lower case, such as account or "
            f"account.debit, got {name!r}",
        )


def check_topic(field: str, topic: str) -> None:
    """Check the name of a topic."""
    check_size(field, topic, limits.TOPIC_BYTES_MAX)
    if not _TOPIC.fullmatch(topic):
        raise InvalidArgument(
            field, f"must consist of lower-case words and dots, such as order.paid, got {topic!r}"
        )


def check_spec(spec: Spec) -> None:
    """Check the description of a transaction, except its branches."""
    check_xid(spec.xid)
    if not spec.name:
        raise InvalidArgument(
            "name", f"is required; use 1 to {limits.NAME_BYTES_MAX} bytes, such as order.submit"
        )
    check_size("name", spec.name, limits.NAME_BYTES_MAX)
    if not spec.name.isprintable():
        raise InvalidArgument("name", "must contain only printable characters")
    check_range("timeout_ms", spec.timeout_ms, limits.TIMEOUT_MS_MIN, limits.TIMEOUT_MS_MAX)
    check_count("labels", spec.labels, limits.LABELS_MAX)
    for key, value in spec.labels:
        check_id("labels", key, limits.LABEL_KEY_BYTES_MAX)
        check_size(f"labels[{key}]", value, limits.LABEL_VALUE_BYTES_MAX)
    for key, _ in spec.metadata:
        check_id("metadata", key, limits.METADATA_KEY_BYTES_MAX)
    check_size("metadata", "".join(map("".join, spec.metadata)), limits.METADATA_BYTES_MAX)
    check_size("trace_parent", spec.trace_parent, limits.TRACE_PARENT_BYTES_MAX)


def check_branches(
    new: Sequence[BranchSpec], known: Sequence[BranchSpec] = (), *, interactive: bool = False
) -> None:
    """Check the branches that are added to a transaction.

    Args:
        new: the added branches.
        known: the branches that the transaction has already.
        interactive: whether the transaction is interactive. It cannot have a pivot then.

    Raises InvalidArgument or LimitExceeded with a field such as `branches[0].id`, where 0 is the
    index in `new`.
    """
    if len(new) + len(known) > limits.BRANCHES_MAX:
        raise LimitExceeded(
            "branches",
            f"must have at most {limits.BRANCHES_MAX} items, got {len(new) + len(known)} in total",
        )
    by_id: dict[str, BranchSpec] = {}
    total = 0
    for spec in known:
        by_id[spec.id] = spec
        total += len(spec.payload)
    ordered = False
    pivot: BranchSpec | None = None
    for index, spec in enumerate(new):
        try:
            _check_branch(spec)
            if spec.id in by_id:
                raise InvalidArgument(
                    "id", f"must be unique, but another branch has the id {spec.id!r}"
                )
            if spec.pivot:
                _check_sole_pivot(pivot, interactive=interactive)
                pivot = spec
        except InvalidArgument as error:
            raise error.within(f"branches[{index}]") from None
        by_id[spec.id] = spec
        total += len(spec.payload)
        if spec.after:
            ordered = True
    if ordered:
        for index, spec in enumerate(new):
            _check_after(f"branches[{index}].after", spec, by_id)
        if cycle := find_cycle(by_id.values()):
            raise InvalidArgument("branches.after", f"has a cycle: {' -> '.join(cycle)}")
    if pivot is not None:
        _check_around_pivot(pivot, new)
    if total > limits.TRANSACTION_BYTES_MAX:
        raise LimitExceeded(
            "branches.payload",
            f"must total at most {limits.TRANSACTION_BYTES_MAX} bytes for all branches, got "
            f"{total}",
        )


def check_deliveries(specs: Sequence[BranchSpec]) -> None:
    """Check that branches added by Commit or Rollback are messages or notices."""
    for index, spec in enumerate(specs):
        if not spec.is_delivery:
            kind = spec.kind.name.lower()
            raise InvalidArgument(
                f"deliveries[{index}].kind", f"must be message or notice, got {kind}"
            )


def _check_branch(spec: BranchSpec) -> None:
    check_id("id", spec.id, limits.BRANCH_ID_BYTES_MAX)
    check_action(spec.action)
    check_size("payload", spec.payload, limits.PAYLOAD_BYTES_MAX)
    if spec.delay_ms or spec.on is not DeliverOn.CONFIRM:
        _check_delivery(spec)
    if spec.attempts_max or spec.retry_for_ms or spec.pivot:
        _check_pivot_and_budget(spec)
    if spec.share_result and spec.is_delivery:
        raise InvalidArgument("share_result", "applies only to tcc and saga branches")


@lru_cache(4096)
def check_action(action: str) -> None:
    """Check an action. Cached, because every transaction uses the same few actions."""
    check_size("action", action, 2 * limits.ACTION_HALF_BYTES_MAX + 1)
    if not _ACTION.fullmatch(action):
        raise InvalidArgument(
            "action",
            f"must be participant.verb in lower case, such as inventory.reserve, got {action!r}",
        )


def _check_delivery(spec: BranchSpec) -> None:
    """Check the fields that only messages and notices have."""
    if not spec.is_delivery:
        field = "on" if spec.on is not DeliverOn.CONFIRM else "delay_ms"
        raise InvalidArgument(field, "applies only to messages and notices")
    check_range("delay_ms", spec.delay_ms, 0, limits.DELAY_MS_MAX)


def _check_pivot_and_budget(spec: BranchSpec) -> None:
    if spec.pivot and spec.kind is not Kind.SAGA:
        raise InvalidArgument("pivot", "applies only to saga steps")
    if spec.is_local_commit:
        local_commit_database(spec)
    budget = _budget_field(spec)
    if spec.pivot and budget:
        raise InvalidArgument(
            budget, "does not apply to a pivot, which is retried until it is answered"
        )
    if spec.kind is Kind.MESSAGE:
        raise InvalidArgument(
            budget, "does not apply to a message, which is retried until it is delivered"
        )
    check_range("attempts_max", spec.attempts_max, 0, limits.ATTEMPTS_MAX)
    check_range("retry_for_ms", spec.retry_for_ms, 0, limits.TIMEOUT_MS_MAX)


def local_commit_database(spec: BranchSpec) -> str:
    """Return the database that a local commit names in its payload. Raises InvalidArgument."""
    with suppress(ValueError):
        name = msgspec.json.decode(spec.payload, type=str)
        if not name or is_database_name(name):
            return name
    raise InvalidArgument(
        "payload", 'of a local commit must be the name of its database as a JSON string, or ""'
    )


def _budget_field(spec: BranchSpec) -> str:
    """Return the name of the field that sets a retry budget; empty if none does."""
    return "attempts_max" if spec.attempts_max else "retry_for_ms" if spec.retry_for_ms else ""


def _check_sole_pivot(other: BranchSpec | None, *, interactive: bool) -> None:
    if interactive:
        raise InvalidArgument(
            "pivot", "is not allowed in an interactive transaction, because its initiator decides"
        )
    if other is not None:
        raise InvalidArgument(
            "pivot", f"must be set on only one branch, and {other.id!r} is already the pivot"
        )


def _check_around_pivot(pivot: BranchSpec, specs: Sequence[BranchSpec]) -> None:
    """Check that every tcc and saga branch is ordered before or after the pivot."""
    preceding = ancestors(pivot.id, specs)
    following = descendants(pivot.id, specs)
    for index, spec in enumerate(specs):
        if spec.is_delivery or spec is pivot or spec.id in preceding:
            continue
        where = f"branches[{index}]"
        if spec.id not in following:
            raise InvalidArgument(
                f"{where}.after",
                f"puts {spec.id!r} neither before nor after the pivot {pivot.id!r}; add it to the "
                "pivot's `after`, or add the pivot to this branch's `after`",
            )
        if spec.kind is not Kind.SAGA:
            raise InvalidArgument(
                f"{where}.after",
                f"puts a tcc branch after the pivot {pivot.id!r}, where nothing can be cancelled; "
                "only saga steps, messages and notices can follow a pivot",
            )
        if budget := _budget_field(spec):
            raise InvalidArgument(
                f"{where}.{budget}",
                f"does not apply to a step after the pivot {pivot.id!r}, which is retried until it "
                "succeeds",
            )


def _check_after(field: str, spec: BranchSpec, by_id: dict[str, BranchSpec]) -> None:
    if len(set(spec.after)) != len(spec.after):
        raise InvalidArgument(field, "names a branch twice")
    for named in spec.after:
        if named not in by_id:
            raise InvalidArgument(
                field, f"names {named!r}, which is not a branch of the transaction"
            )
        if by_id[named].is_delivery and not spec.is_delivery:
            raise InvalidArgument(
                field,
                f"names the {by_id[named].kind.name.lower()} {named!r}, which is sent after the "
                f"decision; a {spec.kind.name.lower()} branch can only follow tcc and saga "
                "branches",
            )
    shared = sum(by_id[named].share_result for named in spec.after)
    if shared > limits.SHARED_RESULTS_MAX:
        raise LimitExceeded(
            field,
            f"must name at most {limits.SHARED_RESULTS_MAX} branches with share_result, so that "
            f"their results fit into one call, got {shared}",
        )


def fingerprint(
    name: str,
    timeout_ms: int,
    branches: Sequence[BranchSpec],
    metadata: Sequence[tuple[str, str]] = (),
) -> bytes:
    """Return a hash of a transaction's content: 16 bytes of BLAKE2b over its msgpack encoding.

    It covers the name, the timeout, the metadata and every field of every branch, but not labels
    and trace context. It is stored, so a field that a later release adds must not change the
    fingerprints of transactions that leave the field unset.
    """
    whole = (name, timeout_ms, [_hashed_fields(spec) for spec in branches], metadata)
    return hashlib.blake2b(_encode(whole), digest_size=16).digest()


def _hashed_fields(spec: BranchSpec) -> tuple[object, ...]:
    """Return a branch's fields, with `share_result` and `id_prefix` only for a shared result."""
    if spec.is_event_copy:
        # A copy that a relay of 0.9.0 has sent lacks its topic, and its duplicates must match.
        spec = msgspec.structs.replace(spec, topic="")
    fields = msgspec.structs.astuple(spec)
    return fields[: _HASHED_IF_SHARED if spec.share_result else _ALWAYS_HASHED]


def check_lifetime(field: str, duration_ms: int) -> None:
    """Check the time for which a token or a secret stays valid."""
    check_range(field, duration_ms, 0, limits.TOKEN_LIFETIME_MS_MAX)


def check_signing_secret(secret: str) -> None:
    """Check that all libraries of Standard Webhooks accept a secret; the error omits it."""
    least = limits.SIGNING_KEY_BYTES_MIN
    most = limits.SIGNING_KEY_BYTES_MAX
    with suppress(ValueError):
        if secret.startswith(SECRET_PREFIX) and least <= len(key_of(secret)) <= most:
            return
    raise InvalidArgument(
        "secret",
        f"must be {SECRET_PREFIX} followed by {least} to {most} random bytes in base64; generate "
        f"it with `echo {SECRET_PREFIX}$(openssl rand -base64 32)`",
    )


def check_http_payload(spec: BranchSpec) -> None:
    """Raise InvalidArgument for a payload that an HTTP participant might not be able to read.

    The payload is part of each call, so the participant could not read the Cancel either.
    """
    if not is_json(spec.payload):
        rule = "empty or one JSON value in UTF-8"
    elif is_too_deep(spec.payload):
        rule = f"nested at most {limits.PAYLOAD_DEPTH_MAX} levels deep"
    else:
        return
    raise InvalidArgument(
        "payload",
        f"of branch {spec.id!r} must be {rule}, because {spec.action} is called over HTTP",
    )


def is_too_deep(payload: bytes) -> bool:
    """Return whether valid JSON has more than PAYLOAD_DEPTH_MAX levels within its outermost one."""
    most = limits.PAYLOAD_DEPTH_MAX + 1
    if payload.count(b"[") + payload.count(b"{") <= most:
        return False
    without_strings = b"".join(_ESCAPE.sub(b"", payload).split(b'"')[::2])
    changes = map(_DEPTH_CHANGES.__getitem__, without_strings.translate(None, _NO_BRACKETS))
    return max(accumulate(changes), default=0) > most
