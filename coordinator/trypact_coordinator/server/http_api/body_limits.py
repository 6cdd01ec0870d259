"""Rejects a body that is past a limit, before the parser builds an object for each of its values.

4 MB of decimals would take two seconds and 200 MiB. msgspec finds the payloads in a hundredth of
that time. The service checks the exact sizes of all bodies that pass.
"""

import codecs
from collections.abc import Iterator
from contextlib import suppress

import msgspec
from trypact._shared.protocol import limits

from trypact_coordinator.core.errors import InvalidArgument, LimitExceeded
from trypact_coordinator.core.transaction import Spec
from trypact_coordinator.core.validation import (
    check_action,
    check_range,
    check_size,
    check_spec,
    is_too_deep,
)
from trypact_coordinator.server.http_api.canonical_json import TOO_DEEP

_ABSENT = msgspec.Raw(b"")


class _Parts(msgspec.Struct):
    """The fields of a request or of a branch that have limits."""

    payload: msgspec.Raw = _ABSENT
    ok: msgspec.Raw = _ABSENT
    branches: msgspec.Raw = _ABSENT
    deliveries: msgspec.Raw = _ABSENT


class _BranchDescription(msgspec.Struct):
    """The fields of a branch that have limits, except its payload."""

    id: str | None = None
    action: str | None = None
    topic: str | None = None
    delay_ms: int | None = None
    attempts_max: int | None = None
    retry_for_ms: int | None = None


class _Description(msgspec.Struct):
    """The fields of a request that starts a transaction, except its payloads."""

    name: str
    timeout_ms: int | None = None
    labels: dict[str, str] | None = None
    metadata: dict[str, str] | None = None
    branches: list[_BranchDescription] | None = None


# Unlike a list, this type ends the decoding at the first item that is too many.
_Branches = msgspec.defstruct(
    "Branches",
    [(f"item_{index}", msgspec.Raw, _ABSENT) for index in range(limits.BRANCHES_MAX)],
    array_like=True,
    forbid_unknown_fields=True,
)


def check_limits(body: bytes, xid: str) -> None:
    """Raise LimitExceeded, or InvalidArgument for a body that is not JSON or has an invalid field.

    `xid` is checked only if the body starts a transaction.
    """
    body = body.removeprefix(codecs.BOM_UTF8)
    try:
        payloads = list(_payloads(_parts_of(body)))
    except (msgspec.DecodeError, UnicodeError) as error:
        raise InvalidArgument("body", f"is not valid JSON: {error}") from None
    except RecursionError:
        raise LimitExceeded("body", TOO_DEEP) from None
    values, total_bytes = _values_at_most(body), 0
    for path, raw, bytes_max in payloads:
        text = bytes(raw)
        size = _canonical_bytes_at_least(text)
        if size > bytes_max:
            raise LimitExceeded(path, f"must be at most {bytes_max} bytes, got {size} or more")
        values -= _values_at_most(text)
        total_bytes += size
    if total_bytes > limits.TRANSACTION_BYTES_MAX:
        raise LimitExceeded(
            "branches.payload",
            f"must total at most {limits.TRANSACTION_BYTES_MAX} bytes for all branches, got "
            f"{total_bytes} or more",
        )
    if values > limits.REQUEST_FIELDS_MAX:
        raise LimitExceeded(
            "body",
            f"must have at most {limits.REQUEST_FIELDS_MAX} fields beside its payloads, such as "
            f"labels and metadata, got {values}",
        )
    for path, raw, _ in payloads:
        if is_too_deep(bytes(raw)):
            raise LimitExceeded(path, TOO_DEEP)
    # A field of a wrong type is left to the parser, whose error names that field.
    with suppress(msgspec.DecodeError, UnicodeError):
        _check_description(xid, msgspec.json.decode(body, type=_Description))


def _check_description(xid: str, sent: _Description) -> None:
    spec = Spec(
        xid=xid,
        name=sent.name,
        timeout_ms=sent.timeout_ms or limits.TIMEOUT_MS_MAX,
        fingerprint=b"",
        labels=tuple((sent.labels or {}).items()),
        metadata=tuple((sent.metadata or {}).items()),
    )
    check_spec(spec)
    for index, branch in enumerate(sent.branches or ()):
        try:
            _check_branch(branch)
        except InvalidArgument as error:
            raise error.within(f"branches[{index}]") from None


def _check_branch(sent: _BranchDescription) -> None:
    check_size("id", sent.id or "", limits.BRANCH_ID_BYTES_MAX)
    if sent.action:
        check_action(sent.action)
    check_size("topic", sent.topic or "", limits.TOPIC_BYTES_MAX)
    check_range("delay_ms", sent.delay_ms or 0, 0, limits.DELAY_MS_MAX)
    check_range("attempts_max", sent.attempts_max or 0, 0, limits.ATTEMPTS_MAX)
    check_range("retry_for_ms", sent.retry_for_ms or 0, 0, limits.TIMEOUT_MS_MAX)


def _parts_of(text: bytes | msgspec.Raw) -> _Parts:
    try:
        return msgspec.json.decode(text, type=_Parts)
    except msgspec.ValidationError:
        return _Parts()  # The JSON is not an object.


def _payloads(request: _Parts) -> Iterator[tuple[str, msgspec.Raw, int]]:
    """Yield each payload or result with its path and its limit."""
    yield "payload", request.payload, limits.PAYLOAD_BYTES_MAX
    yield "ok", request.ok, limits.PAYLOAD_BYTES_MAX
    for field, array in (("branches", request.branches), ("deliveries", request.deliveries)):
        if bytes(memoryview(array)[:1]) != b"[":
            continue
        try:
            items = msgspec.structs.astuple(msgspec.json.decode(array, type=_Branches))
        except msgspec.ValidationError:
            raise LimitExceeded(field, f"must have at most {limits.BRANCHES_MAX} items") from None
        for index, item in enumerate(filter(len, items)):
            yield f"{field}[{index}].payload", _parts_of(item).payload, limits.PAYLOAD_BYTES_MAX


def _values_at_most(text: bytes) -> int:
    return len(text) - len(text.translate(None, b",[{"))


def _canonical_bytes_at_least(text: bytes) -> int:
    """Return the size without white space, and without the bytes that an escape may have added."""
    compact = text.translate(None, b" \t\r\n")
    return len(compact) - 5 * compact.count(b"\\u") - compact.count(b"\\/")
