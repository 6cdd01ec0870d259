"""The current transaction, in its block and in the services that are called from there.

In this module, a "call" is a service call: a request to another service, which joins the
transaction. A "run" is one execution of a block.

Branch ids must be unique across all these processes without coordination. So every outgoing call
has an id, which prefixes the ids of the branches that its receiver adds: `reserve/hold`, or
`reserve/Charge/freeze` one service further on. A duplicate of the call adds the same branches.

The id of a call is the same in every run of a block, whereas the id of the run is random. A call
carries both, so that the coordinator can tell in which run a service has joined it.
"""

import base64
import hashlib
import secrets
import threading
from collections.abc import Callable, Iterable, Iterator, MutableMapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple, NoReturn

from trypact._branch import Branch
from trypact._client.branches import with_ids
from trypact._shared.protocol.call_secrets import derive_secret
from trypact._shared.protocol.ids import free_id
from trypact._shared.protocol.text import shorten
from trypact.errors import BranchConflict, InvalidRequest, NoTransaction
from trypact.instrumentation import Context, bound, current

XID_KEY = "trypact-xid"
CALL_ID_KEY = "trypact-call"
RUN_ID_KEY = "trypact-run"
SECRET_KEY = "trypact-secret"  # noqa: S105
KEYS = frozenset({XID_KEY, CALL_ID_KEY, RUN_ID_KEY, SECRET_KEY})
# If a call id is longer than this, its last part is replaced by a digest, so that there is room
# left for the id of a branch.
_READABLE_BYTES_MAX = 32
_DIGEST_BYTES = 6
_RUN_ID_RANDOM_BYTES = 8
# Allows at least four levels of calls, and leaves room for a shortened verb in a branch id.
CALL_ID_BYTES_MAX = 56


# The metadata of a gRPC call, or the headers of an HTTP request.
Metadata = Iterable[tuple[str, str | bytes]]


DECLARATION_REMEDY = (
    "declare the participants that the block needs, as in `client.transaction(name, "
    'requires=["account"])`, or pass `requires=[]` if it needs none'
)


@dataclass(eq=False)
class CallState:
    """An outgoing call, with the result of its last request."""

    id: str
    # For errors: "POST /payments".
    name: str
    is_optional: bool
    # An HTTP number or a gRPC name; None while the last request has no response.
    status: int | str | None = None
    # The future of the last request over a synchronous gRPC channel. Its status is read on demand,
    # because gRPC runs a future's callbacks only after the caller has got the result.
    future: Any = None
    # The method, URL and body of each request of a propagating HTTP client, including redirects.
    targets: list[tuple[str, str, bytes | str | None]] = field(default_factory=list, repr=False)

    @property
    def last_status(self) -> int | str | None:
        """The status that was recorded, or that the future has by now."""
        future = self.future
        return future.code().name if future is not None and future.done() else self.status

    @property
    def has_succeeded(self) -> bool:
        """Whether the last request has had a successful response."""
        return self.last_status == "OK" or self.last_status in range(200, 400)

    @property
    def is_ambiguous(self) -> bool:
        """Whether the service may or may not have done the work."""
        status = self.last_status
        if isinstance(status, str):
            return status in _AMBIGUOUS_STATUSES
        # A proxy may send 408 while the server still works on the request.
        return status not in range(200, 500) or status == 408

    @contextmanager
    def reading_body(self) -> Iterator[None]:
        """Remove the status if the body breaks off, because the caller then sees an error."""
        try:
            yield
        except GeneratorExit:
            # The caller does not need the rest of the body.
            raise
        except BaseException:
            self.status = None
            raise

    def __str__(self) -> str:
        is_error = self.last_status and not self.has_succeeded
        return f"{self.name} ({self.last_status})" if is_error else self.name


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
        requires: the participants and actions that need a branch of this run.
        lacks_declaration: the initiator's block has declared nothing, not even an empty list.
        unsettled: the id of each branch without a result, and of each call that this library has
            rejected -> the reason. They prevent a commit.
        calls: the outgoing calls by their ids.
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
    requires: set[str] = field(default_factory=set)
    lacks_declaration: bool = False
    unsettled: dict[str, str] = field(default_factory=dict)
    calls: dict[str, CallState] = field(default_factory=dict)
    end: Callable[[], Any] | None = None
    has_failed: bool = False
    has_ended: bool = False
    _run_id: str = ""
    _ids: set[str] = field(default_factory=set)
    # The ids that the user has given to calls -> the name of the called method.
    _explicit_calls: dict[str, str] = field(default_factory=dict)
    # Several threads may add branches to one block.
    _ids_lock: threading.Lock = field(default_factory=threading.Lock)

    @property
    def run_id(self) -> str:
        """The random id of this run. It is drawn at its first use, because few runs need it."""
        with self._ids_lock:
            self._run_id = self._run_id or secrets.token_hex(_RUN_ID_RANDOM_BYTES)
            return self._run_id

    def require(self, required: Iterable[str]) -> None:
        """Add to `requires`. Raises InvalidRequest for anything but a collection of strings."""
        names = list(required)
        if isinstance(required, str) or not all(isinstance(name, str) for name in names):
            raise InvalidRequest(
                "requires must list participant or action names, as in "
                f'`requires=["account"]` or `tx.require("account.debit")`, got {required!r}'
            )
        self.requires.update(names)
        self.lacks_declaration = False

    def obstacles(self) -> str:
        """Return the reasons for which the run cannot request a commit; "" if there are none."""
        calls = [call for call in list(self.calls.values()) if call.id not in self.unsettled]
        ambiguous = [call for call in calls if call.is_ambiguous and not call.is_optional]
        reasons = list(self.unsettled.values())
        reasons += [f"the call '{call}' has no definite status" for call in ambiguous]
        remedy = (
            ". Without a response, or after a status such as 503, the service may or may not have "
            "done its work. To retry inside the block, make the requests in one "
            "`trypact.call_id(...)`; use `trypact.optional()` only if the block is complete "
            "without the call"
        )
        return "; ".join(reasons) + (remedy if ambiguous else "")

    def report(self) -> dict[str, Any]:
        """Return the fields with which Commit or EndCall describes this run.

        An optional call that has failed is omitted, so the coordinator rejects any branch of it.
        """
        calls = [c for c in list(self.calls.values()) if c.has_succeeded or not c.is_optional]
        successful = {call.id for call in calls if call.has_succeeded}
        return {
            "branch_ids": self.branch_ids,
            "requires": sorted(self.requires),
            "call_ids": sorted(successful),
            "failed_call_ids": [call.id for call in calls if call.id not in successful],
            "call_names": {call.id: shorten(str(call)) for call in calls},
            "run_id": self.run_id if calls or self.call_id else "",
        }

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
        """Forget a branch that was not added, so that its retry gets the same id."""
        with self._ids_lock:
            self._ids.remove(branch_id)
            self.branch_ids.remove(branch_id)

    def register_call(
        self, method: str, explicit_id: str = "", *, name: str = "", is_optional: bool = False
    ) -> CallState:
        """Return an outgoing call without a status. Errors show its `name`, or else its method.

        Calls with the same `explicit_id` are one call and its retries. Raises InvalidRequest if
        that id belongs to another call, if the block has no declaration or has ended, or if calls
        are nested too deeply.
        """
        name = name or method
        self._require_open(name)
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
                f"the call of {name} in transaction {self.xid} is nested too deeply; its "
                f"call id must be at most {CALL_ID_BYTES_MAX} bytes, got {call_id!r}"
            )
        if self.lacks_declaration:
            self.reject_call(
                call_id,
                f"the call {name!r} cannot propagate transaction {self.xid}; {DECLARATION_REMEDY}",
            )
        call = self.calls.setdefault(call_id, CallState(call_id, name, is_optional))
        call.is_optional &= is_optional
        self.start_request(call)
        return call

    def reject_call(self, call_id: str, reason: str) -> NoReturn:
        """Raise InvalidRequest, and prevent the commit even if a fallback hides that error."""
        self.unsettled[call_id] = reason
        raise InvalidRequest(reason)

    def start_request(self, call: CallState) -> None:
        """Remove the status of a call, before its first request or a retry is sent."""
        self._require_open(call.name)
        call.status = call.future = None

    def _require_open(self, name: str) -> None:
        if self.has_ended:
            raise InvalidRequest(
                f"the block of transaction {self.xid} has ended; make the call of {name} inside "
                "the block, or inside `trypact.outside()` if it needs no transaction"
            )

    def _claim_explicit_id(self, method: str, explicit_id: str) -> str:
        call_id = f"{self._prefix}{explicit_id}"
        # Two different calls must not share an id. If they added equal branches, the coordinator
        # would treat the second branch as a duplicate, and never run it.
        if call_id in self._ids and self._explicit_calls.get(call_id) != method:
            raise InvalidRequest(
                f"call_id {explicit_id!r} is in use in transaction {self.xid}, and the call of "
                f"{method} is not a retry; give each call its own id"
            )
        self._explicit_calls[call_id] = method
        return call_id

    def headers(self, call_id: str) -> dict[str, str]:
        """Return the metadata of an outgoing call. The transaction must be begun."""
        headers = {XID_KEY: self.xid, CALL_ID_KEY: call_id, RUN_ID_KEY: self.run_id}
        if self.secret:
            headers[SECRET_KEY] = derive_secret(self.secret, call_id.removeprefix(self._prefix))
        return headers

    def is_same_call(self, other: TransactionContext | None) -> bool:
        """Return whether another context belongs to the same incoming call."""
        return other is not None and (other.xid, other.call_id) == (self.xid, self.call_id)


def _digest(call_id: str) -> str:
    digest = hashlib.blake2b(call_id.encode()).digest()
    return base64.b64encode(digest, b"._")[:_DIGEST_BYTES].decode()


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
    # The call, once this context has made a request.
    call: CallState | None = None


class Scope(NamedTuple):
    """What the calls of the running code carry."""

    transaction: TransactionContext | None = None
    explicit_id: ExplicitId | None = None
    # Inside `outside`, where even a handler may call through a propagating client.
    is_outside: bool = False
    is_optional: bool = False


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
            f"the metadata has {XID_KEY} {xid!r} but no {CALL_ID_KEY}; send both or neither, with "
            f"a different {CALL_ID_KEY} for each call in the transaction"
        )
    secret = str(found.get(SECRET_KEY, ""))
    return TransactionContext(str(xid), str(call_id), secret, str(found.get(RUN_ID_KEY, "")))


def remove_headers(headers: MutableMapping[str, Any]) -> None:
    """Remove the headers of any transaction from those of an outgoing request."""
    for name in [name for name in headers if name.lower() in KEYS]:
        del headers[name]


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
