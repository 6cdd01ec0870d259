"""The pivot that stands for an initiator's local commit; see `_client/local_commit.py`."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, NoReturn, cast

from trypact._call import IncomingCall
from trypact._client.branches import Branch, saga
from trypact._client.local_commit import ClaimedTransaction
from trypact._database.running_handler import running_transaction
from trypact._enums import Kind, Operation
from trypact._participant.calls.databases import Databases
from trypact._participant.handlers.actions import LOCAL_COMMIT, Actions
from trypact._participant.handlers.bound import BoundHandler
from trypact.errors import InvalidRequest, Refuse
from trypact.payload import decode
from trypact.v1 import initiator_pb2

if TYPE_CHECKING:
    from trypact.fence._sql.local_commit import CommittingFence

# The fence whose whole database the current initiator has locked, as it does on SQLite. The testing
# kit runs one call at a time, and must not make the initiator wait for a call of this fence.
locked_fence: ContextVar[object] = ContextVar("locked_fence", default=None)


def can_commit(fence: object) -> bool:
    """Return whether a fence supports `execute(commit=...)`."""
    return hasattr(type(fence), "claim_for_initiator")


def _refuse(call: object, connection: object) -> NoReturn:
    """Answer a Try that has found no row. The stored refusal excludes any later commit."""
    raise Refuse(
        "NOT_COMMITTED", "the initiator has not committed its local transaction", failed=True
    )


_TRY = BoundHandler(str, _refuse, no_cancel=True)


class LocalCommitAction:
    """Declares the action of a participant, and implements `LocalCommits`.

    The payload is the name of the database, so that the Try cannot choose another one.
    """

    def __init__(self, actions: Actions, databases: Databases) -> None:
        if not can_commit(databases.first):
            raise InvalidRequest(
                f"participant: {actions.participant} has a {type(databases.first).__name__}; "
                "allowed: a SqlAlchemyFence, an AsyncSqlAlchemyFence or a DjangoFence"
            )
        self._databases = databases
        self._prefix = f"{actions.participant}."
        self._action = actions.local_commit
        actions.handlers[LOCAL_COMMIT, Kind.SAGA] = {
            Operation.TRY: _TRY,
            Operation.CANCEL: BoundHandler(bytes, lambda call, connection: None),
        }

    def pivot(self, begin: initiator_pb2.Begin, branches: Sequence[Branch]) -> Branch:
        """Return the pivot that follows all Tries. Raises InvalidRequest."""
        if running_transaction():
            raise InvalidRequest(
                "commit: is given in a handler, whose fence commits its writes; start the "
                "transaction through the outbox instead"
            )
        for branch in branches:
            if problem := self._problem(branch):
                raise InvalidRequest(f"commit: the branch {branch.id!r} {problem}")
        tried = [branch for branch in branches if not branch.is_delivery]
        # Only the last steps are named, because the number of their shared results is limited.
        earlier = {each for branch in tried for each in branch.after}
        last = [branch.id for branch in tried if branch.id not in earlier]
        return saga(self._action, self._database(begin), id=LOCAL_COMMIT, after=last, pivot=True)

    @contextmanager
    def claim(
        self, commit: object, xid: str, pivot: Branch, timeout_s: float
    ) -> Iterator[ClaimedTransaction]:
        """Lock the pivot's row in the initiator's local transaction."""
        fence = cast("CommittingFence", self._databases.fence(decode(pivot.payload, str)))
        call = self._try(xid)._replace(timeout_ms=round(timeout_s * 1_000))
        with fence.claim_for_initiator(commit, call) as claimed:
            token = locked_fence.set(fence if self._databases.first.dialect == "sqlite" else None)
            try:
                yield claimed
            finally:
                locked_fence.reset(token)

    def _problem(self, branch: Branch) -> str:
        if branch.pivot:
            return "is a pivot, but the local commit is the only pivot of its transaction"
        if branch.id == LOCAL_COMMIT:
            return "has the id of the local commit; give it another id"
        has_one_lock = self._databases.first.dialect == "sqlite" and not self._databases.are_named
        if has_one_lock and not branch.is_delivery and branch.action.startswith(self._prefix):
            return (
                "would wait for SQLite's write lock, which the local transaction holds; write its "
                "rows in that transaction instead"
            )
        return ""

    def _database(self, begin: initiator_pb2.Begin) -> str:
        if not self._databases.are_named:
            return ""
        call = self._try(begin.xid)._replace(metadata=dict(begin.metadata))
        try:
            return self._databases.choose(BoundHandler(None, None).argument(call)).name
        except (Refuse, TypeError, AttributeError) as error:
            raise InvalidRequest(
                "commit: the participant's function `database` has chosen no database for "
                f"{self._action}, whose call has the xid and the metadata, but no request: {error}"
            ) from error

    def _try(self, xid: str) -> IncomingCall:
        return IncomingCall(xid, LOCAL_COMMIT, self._action, Kind.SAGA, Operation.TRY)
