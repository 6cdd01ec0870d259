"""The current transaction, in its block and in the services that are called from there.

Branch ids must be unique across all these processes without coordination. So every outgoing call
has an id, which prefixes the ids of the branches that its receiver adds: `reserve/hold`, or
`reserve/Charge/freeze` one service further on. A repeated call adds the same branches.

The id of a call is the same in every run of a block, whereas the id of the run is random. A call
carries both, so that the coordinator can tell in which run a service has joined it.
"""

import base64
import hashlib
import secrets
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from trypact.client.branches import Branch, with_ids
from trypact.errors import BranchConflict, InvalidRequest, NoTransaction
from trypact.instrumentation import Context, bound, current
from trypact.protocol.call_secrets import derive_secret
from trypact.protocol.ids import free_id

XID_KEY = "trypact-xid"
CALL_ID_KEY = "trypact-call"
RUN_ID_KEY = "trypact-run"
SECRET_KEY = "trypact-secret"  # noqa: S105
KEYS = frozenset({XID_KEY, CALL_ID_KEY, RUN_ID_KEY, SECRET_KEY})
# In a longer call id, a digest replaces the last part, which leaves room for a branch's own id.
_READABLE_BYTES_MAX = 32
_DIGEST_BYTES = 6
_RUN_ID_RANDOM_BYTES = 8
# Allows at least four levels of calls, and leaves room for a shortened verb in a branch id.
CALL_ID_BYTES_MAX = 56


# The metadata of a gRPC call, or the headers of an HTTP request.
Metadata = Iterable[tuple[str, str | bytes]]


@dataclass(eq=False)
class TransactionContext:
    """One run: the part of a transaction that the initiator's block or one incoming call adds.

    Attributes:
        xid: the transaction.
        call_id: the incoming call; empty in the initiator's block.
        secret: of the call, or of the transaction once it is begun; empty without tokens.
        caller_run_id: the run that has sent the incoming call; empty if the call has named none.
        begin: begins the transaction at the coordinator; None if that is done. An awaitable result
            must be awaited.
        branch_ids: the branches that this block or call has added.
        end: ends the incoming call at the coordinator; None if no block has joined it.
        has_failed: a block of the incoming call has failed, so that the call must leave no receipt.
        has_ended: the run makes no more calls. Tasks that it has started still inherit it.
    """

    xid: str
    call_id: str = ""
    secret: str = field(default="", repr=False)
    caller_run_id: str = ""
    begin: Callable[[], Any] | None = None
    branch_ids: list[str] = field(default_factory=list)
    end: Callable[[], Any] | None = None
    has_failed: bool = False
    has_ended: bool = False
    _run_id: str = ""
    _ids: set[str] = field(default_factory=set)
    # The ids that the user has given to calls -> the name of the called method.
    _explicit_calls: dict[str, str] = field(default_factory=dict)
    _successful_calls: set[str] = field(default_factory=set)
    _unsettled: dict[str, str] = field(default_factory=dict)
    # Synchronous calls that were in flight at the last look.
    _pending_calls: list[tuple[str, Any]] = field(default_factory=list)
    # Several threads may add branches to one block.
    _ids_lock: threading.Lock = field(default_factory=threading.Lock)

    @property
    def run_id(self) -> str:
        """The random id of this run. It is drawn at its first use, because few runs need it."""
        with self._ids_lock:
            self._run_id = self._run_id or secrets.token_hex(_RUN_ID_RANDOM_BYTES)
            return self._run_id

    @property
    def unsettled(self) -> dict[str, str]:
        """Branch and call ids without a known result -> the reason. They prevent a commit."""
        calls, self._pending_calls = self._pending_calls, []
        for call_id, call in calls:
            self.track_call(call_id, call)
        return self._unsettled

    @property
    def call_ids(self) -> list[str]:
        """The successful calls, whose ids are the prefixes of the branches that they added."""
        return sorted(self._successful_calls)

    def describe_unsettled(self) -> str:
        """Return the reasons that prevent a commit, with the remedy for a call."""
        unsettled = self.unsettled
        reasons = "; ".join(unsettled.values())
        if set(unsettled).issubset(self.branch_ids):
            return reasons
        return (
            f"{reasons}. A call needs the status of a response. To repeat a call that has had "
            "none, or a status such as 502, make its requests inside one `trypact.call_id(...)`"
        )

    @property
    def _prefix(self) -> str:
        return f"{self.call_id}/" if self.call_id else ""

    def with_id(self, branch: Branch) -> Branch:
        """Return the branch with an id that is unique in the transaction. Raises BranchConflict."""
        if self.call_id:
            after = tuple(f"{self._prefix}{name}" for name in branch.after)
            own = branch.id and f"{self._prefix}{branch.id}"
            branch = replace(branch, id=own, after=after)
        with self._ids_lock:
            (named,) = with_ids([branch], self._ids, self._prefix)
            if named.id in self._ids:
                raise BranchConflict(
                    f"branch id {named.id!r} is used twice in transaction {self.xid}"
                )
            self._ids.add(named.id)
            self.branch_ids.append(named.id)
        return named

    def release_id(self, branch_id: str) -> None:
        """Forget a branch that was not added, so that its repetition gets the same id."""
        with self._ids_lock:
            self._ids.remove(branch_id)
            self.branch_ids.remove(branch_id)

    def register_call(self, method: str, explicit_id: str = "") -> str:
        """Return the id of an outgoing call, which is unsettled until it has a status.

        Calls with the same `explicit_id` are one call and its repetitions. Raises InvalidRequest if
        that id belongs to another call, if the run has ended, or if calls are nested too deeply.
        """
        with self._ids_lock:
            if explicit_id:
                call_id = self._claim_explicit_id(method, explicit_id)
            else:
                call_id = free_id(f"{self._prefix}{method.rpartition('/')[2]}", self._ids)
            self._ids.add(call_id)
        if len(call_id) > _READABLE_BYTES_MAX:
            call_id = self._prefix + _digest(call_id)
        if len(call_id) > CALL_ID_BYTES_MAX:
            raise InvalidRequest(
                f"the call of {method} in transaction {self.xid} is nested too deeply; allowed: a "
                f"call id of at most {CALL_ID_BYTES_MAX} bytes, not {call_id!r}"
            )
        self.start_request(call_id, method)
        return call_id

    def start_request(self, call_id: str, method: str) -> None:
        """Mark a call as unsettled, before its first request or a repetition is sent."""
        if self.has_ended:
            raise InvalidRequest(
                f"transaction {self.xid}: its block has ended; make the call of {method} inside "
                "the block, or inside `trypact.outside()` if it needs no transaction"
            )
        of_method = f" of {method}" if "/" in method else ""
        self.unsettled[call_id] = f"the call {call_id!r}{of_method} has no definite status"

    def _claim_explicit_id(self, method: str, explicit_id: str) -> str:
        call_id = f"{self._prefix}{explicit_id}"
        # The coordinator would take an equal branch of the second call for a repetition.
        if call_id in self._ids and self._explicit_calls.get(call_id) != method:
            raise InvalidRequest(
                f"call_id: {explicit_id!r} is in use in transaction {self.xid}, and the call of "
                f"{method} is no repetition; allowed: an id for each call"
            )
        self._explicit_calls[call_id] = method
        return call_id

    def headers(self, call_id: str) -> dict[str, str]:
        """Return the metadata of an outgoing call. The transaction must be begun."""
        headers = {XID_KEY: self.xid, CALL_ID_KEY: call_id, RUN_ID_KEY: self.run_id}
        if self.secret:
            headers[SECRET_KEY] = derive_secret(self.secret, call_id.removeprefix(self._prefix))
        return headers

    def track_call(self, call_id: str, call: Any) -> None:
        """Record the status of a synchronous call, now or when `unsettled` is read.

        The call's callbacks are too late: gRPC runs them after the caller has its result.
        """
        if call.done():
            self.set_call_status(call_id, call.code().name)
        else:
            self._pending_calls.append((call_id, call))

    def set_call_status(self, call_id: str, status: str | int) -> None:
        """Record the status of a call, a gRPC name or an HTTP number. The last status counts."""
        if _is_ambiguous(status):
            reason = self._unsettled.get(
                call_id, f"a repetition of the call {call_id!r} has no definite status"
            )
            self._unsettled[call_id] = f"{reason} ({status})"
        else:
            self._unsettled.pop(call_id, None)
            if status == "OK" or (isinstance(status, int) and status < 400):
                self._successful_calls.add(call_id)
            else:
                self._successful_calls.discard(call_id)

    def has_succeeded(self, call_id: str) -> bool:
        """Return whether the last request of a call has had a successful response."""
        return call_id not in self.unsettled and call_id in self._successful_calls

    def is_same_call(self, other: "TransactionContext | None") -> bool:
        """Return whether another context belongs to the same incoming call."""
        return other is not None and (other.xid, other.call_id) == (self.xid, self.call_id)


def _digest(call_id: str) -> str:
    digest = hashlib.blake2b(call_id.encode()).digest()
    return base64.b64encode(digest, b"._")[:_DIGEST_BYTES].decode()


def _is_ambiguous(status: str | int) -> bool:
    """Return whether a call with this status may or may not have run."""
    if isinstance(status, str):
        return status in _AMBIGUOUS_STATUSES
    # A proxy may send 408 while the server still works on the request.
    return not 200 <= status < 500 or status == 408


# Statuses that gRPC itself sets for calls that may have run: RESOURCE_EXHAUSTED, for example, if
# the response is too large.
_AMBIGUOUS_STATUSES = frozenset(
    (
        "UNAVAILABLE",
        "DEADLINE_EXCEEDED",
        "CANCELLED",
        "UNKNOWN",
        "INTERNAL",
        "DATA_LOSS",
        "RESOURCE_EXHAUSTED",
    )
)


@dataclass
class ExplicitId:
    """The id that one `call_id` context gives to its calls."""

    value: str
    # The full id, once a call of this context has taken it.
    taken: str = ""


class Scope(NamedTuple):
    """What the calls of the running code carry."""

    transaction: TransactionContext | None = None
    explicit_id: ExplicitId | None = None
    # Inside `outside`, where even a handler may call through a propagating client.
    is_outside: bool = False


_NO_SCOPE = Scope()
_current: ContextVar[Scope] = ContextVar("trypact.scope", default=_NO_SCOPE)


def current_scope() -> Scope:
    """Return the scope of the running code."""
    return _current.get()


def current_transaction() -> TransactionContext | None:
    """Return the transaction of the running code; None outside of any."""
    return _current.get().transaction


@contextmanager
def bind_scope(scope: Scope) -> Iterator[None]:
    """Make a scope the current one."""
    token = _current.set(scope)
    try:
        yield
    finally:
        _current.reset(token)


@contextmanager
def bind_transaction(transaction: TransactionContext | None) -> Iterator[None]:
    """Make a transaction the current one, also for log records."""
    with bind_scope(Scope(transaction)):
        if transaction is None:
            yield
        else:
            with bound(Context(transaction.xid)):
                yield


def reject_nesting() -> None:
    """Raise InvalidRequest if the running code belongs to a run that has not ended."""
    outer = current_transaction()
    if outer is not None and not outer.has_ended:
        raise InvalidRequest(
            f"this code already runs in the transaction {outer.xid}, whose rollback would not undo "
            "a second one; add the branches to it, or pass independent=True"
        )


def extract(metadata: Metadata | None) -> TransactionContext | None:
    """Return the transaction in a call's metadata, or None.

    Raises InvalidRequest for an xid without a call id: branch ids would not be unique.
    """
    # gRPC's keys are in lower case; those of HTTP frameworks may not be.
    found = {key.lower(): value for key, value in metadata or ()}
    xid, call_id = found.get(XID_KEY), found.get(CALL_ID_KEY)
    if not xid:
        return None
    if not call_id:
        raise InvalidRequest(
            f"metadata: {XID_KEY} is {xid!r} without a {CALL_ID_KEY}; allowed: both or none, the "
            "second unique for each call of the transaction"
        )
    secret = str(found.get(SECRET_KEY, ""))
    return TransactionContext(str(xid), str(call_id), secret, str(found.get(RUN_ID_KEY, "")))


def reject_in_handler() -> None:
    """Raise NoTransaction if the running code belongs to the handler of a participant."""
    running = current()
    if running is not None and running.operation is not None:
        raise NoTransaction(
            "a participant's handler cannot add branches to its transaction; add them in the "
            "initiator, or in the service method that joins the transaction. Make a call that "
            "needs no transaction inside `trypact.outside()`"
        )


def require_incoming(metadata: Metadata | None) -> TransactionContext:
    """Return the transaction in the metadata, or the current one if there is no metadata.

    Raises NoTransaction, and InvalidRequest in the initiator's own block.
    """
    outer = current_transaction()
    transaction = outer if metadata is None else extract(metadata)
    if transaction is None:
        reject_in_handler()
        raise NoTransaction
    if not transaction.call_id:
        raise InvalidRequest(
            f"transaction {transaction.xid} was opened by this code, which cannot join it; use its "
            "try_"
        )
    if outer is not None and outer.is_same_call(transaction):
        # All blocks of one call share its ids.
        return outer
    return transaction
