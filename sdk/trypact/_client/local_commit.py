"""Runs `execute(commit=...)`, in which the initiator's local commit decides the transaction.

The transaction gets one more branch: a pivot of the initiator's own participant. The initiator
writes the fence row of that pivot in its local transaction, so the pivot's Try finds the row if and
only if that transaction has committed. See docs/decisions/0062.

This code blocks. `Client` runs it in a greenlet of SQLAlchemy, as an async fence does.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from inspect import iscoroutinefunction
from typing import Any, Protocol

from trypact import errors
from trypact._client import requests, rpc
from trypact._client.branches import Branch, to_wire, with_ids
from trypact._client.redirection import current_redirection
from trypact._client.rpc import RpcClient, RpcSteps, logger
from trypact._enums import Decision, WaitUntil
from trypact._outcome import Outcome
from trypact.v1 import initiator_pb2

Run = Callable[[RpcSteps[Outcome]], Outcome]

# The default of `commit`. None is rejected, because it is the result of `commit=order.save()`.
NO_COMMIT = object()


class ClaimedTransaction(Protocol):
    """The initiator's open local transaction, which has locked the fence row of the pivot."""

    @property
    def stored_decision(self) -> Decision:
        """The decision that follows from a committed row; UNDECIDED if the row is new.

        UNKNOWN after a deadlock or a serialization failure, as between concurrent duplicates.
        """
        ...

    @property
    def commit(self) -> Callable[[], object]:
        """Commits. After an error, the transaction may have committed or not."""
        ...


class LocalCommits(Protocol):
    """The participant's part of `execute(commit=...)`."""

    def pivot(self, begin: initiator_pb2.Begin, branches: Sequence[Branch]) -> Branch:
        """Return the branch that stands for the local commit. Raises InvalidRequest."""
        ...

    def claim(
        self, commit: object, xid: str, pivot: Branch, timeout_s: float
    ) -> AbstractContextManager[ClaimedTransaction]:
        """Lock the pivot's row, and send the initiator's writes if that row is new.

        Leaving the context without a commit rolls back.
        """
        ...


class OwnParticipant(Protocol):
    """A `trypact.Participant`, which belongs to a higher layer."""

    def local_commits(self) -> LocalCommits:
        """Declare the action of the pivot."""
        ...


def execute(
    run: Run,
    rpc_client: RpcClient,
    commits: LocalCommits | None,
    commit: object,
    branches: Iterable[Branch],
    begin: initiator_pb2.Begin,
    wait_until: WaitUntil | str | None,
    *,
    xid_is_new: bool,
) -> Outcome:
    """Run a one-shot transaction that is confirmed if and only if `commit` commits."""
    if commits is None:
        raise errors.InvalidRequest(
            "commit: this client has no participant; create it with `participant=`, whose fence "
            "is in the database of your rows"
        )
    until = requests.parse_wait_until(wait_until)
    if until == initiator_pb2.WAIT_UNTIL_BEGUN:
        raise errors.InvalidRequest(
            "wait_until: is begun, but `commit` waits for all Tries; allowed: decided, settled"
        )
    listed = with_ids(branches)
    pivot = commits.pivot(begin, listed)
    request = initiator_pb2.ExecuteRequest(
        begin=begin,
        branches=map(to_wire, (*listed, pivot)),
        wait_until=initiator_pb2.WAIT_UNTIL_PIVOT_SENT,
        xid_is_new=xid_is_new,
    )
    coordinator = _CoordinatorRequests(rpc_client, request)
    commit_error = None
    with commits.claim(commit, begin.xid, pivot, rpc_client.request_timeout) as local:
        expected = local.stored_decision
        is_repeated = expected is not Decision.UNDECIDED
        # Even a Confirm forbids the commit: it is that of a request whose row cleanup has deleted.
        if not is_repeated and run(coordinator.start()).decision is Decision.UNDECIDED:
            try:
                local.commit()
                expected = Decision.CONFIRM
            except Exception as error:
                # Only the reply may be lost, so the pivot's Try reads the result from the fence.
                logger.warning("the local commit of %s has raised", begin.xid, exc_info=error)
                commit_error = error
    if is_repeated:
        run(coordinator.repeat(has_row=expected is not Decision.UNKNOWN))
    outcome = run(coordinator.wait(until))
    if expected not in (Decision.UNDECIDED, Decision.UNKNOWN, outcome.decision):
        raise _contradiction(outcome)
    if outcome.cancelled:
        raise requests.cancellation_error(outcome) from commit_error
    return outcome


class _CoordinatorRequests:
    """The requests of one `execute`, which share its request timeout."""

    def __init__(self, rpc_client: RpcClient, request: initiator_pb2.ExecuteRequest) -> None:
        self._rpc_client = rpc_client
        self._request = request
        self._xid = request.begin.xid
        self._deadline = rpc_client.clock() + rpc_client.request_timeout
        self._latest: Outcome | None = None

    def start(self) -> RpcSteps[Outcome]:
        """Return the outcome when the transaction is decided, or only its pivot can decide it."""
        try:
            return (yield from self._call(rpc.EXECUTE, self._request))
        except errors.InvalidRequest as error:
            if any(violation.field == "wait_until" for violation in error.violations):
                raise errors.InvalidRequest(
                    "commit: the coordinator is too old for this argument; upgrade it"
                ) from error
            raise

    def repeat(self, *, has_row: bool) -> RpcSteps[Outcome]:
        """Compare the request with the existing transaction, but start none. Raises XidConflict."""
        try:
            yield from self._call(rpc.GET, initiator_pb2.GetRequest(xid=self._xid))
        except errors.UnknownTransaction as error:
            if not has_row:
                reason = "the local database has aborted your transaction for a concurrent one"
                raise errors.OutcomeUnknown(self._xid, reason) from error
            # The old row would confirm a new transaction, whose writes were just rolled back.
            if redirection := current_redirection():
                redirection.on_reused_xid(self._xid)
            raise errors.XidConflict(
                f"the fence has a row of transaction {self._xid}, but the coordinator does not "
                "have that transaction: its journal is another one, or has lost or removed it"
            ) from error
        return (yield from self.start())

    def wait(self, until: Any) -> RpcSteps[Outcome]:
        """Return the decided outcome. Raises OutcomeUnknown."""
        latest = self._latest
        needs_cancels = until == initiator_pb2.WAIT_UNTIL_SETTLED
        if latest and (latest.settled or (latest.cancelled and not needs_cancels)):
            return latest
        request = initiator_pb2.WaitRequest(xid=self._xid, wait_until=until)
        try:
            return (yield from self._call(rpc.WAIT, request))
        except (errors.RequestRefused, errors.Overloaded) as error:
            # The caller would conclude from these errors that nothing has happened.
            raise errors.OutcomeUnknown(self._xid, str(error)) from error

    def _call(self, method: rpc.Rpc[Any], request: Any) -> RpcSteps[Outcome]:
        client = self._rpc_client
        timeout_s = max(self._deadline - client.clock(), rpc.FINAL_STATUS_TIMEOUT_S)
        outcome = yield from client.call_for_outcome(method, request, self._xid, timeout_s)
        self._latest = outcome
        return outcome


def _contradiction(outcome: Outcome) -> errors.ParticipantError:
    rows = "lacks its commit" if outcome.confirmed else "has committed it"
    return errors.ParticipantError(
        f"transaction {outcome.xid} is decided {outcome.decision}, but the local database {rows}: "
        "a restore or a failover has lost data, or the participant's instances use different "
        "databases; run `trypact reconcile`, and correct the rows by hand"
    )


# ---------------------------------------------------------------- sync and async sessions


@contextmanager
def rolled_back_at_error(commit: Any) -> Iterator[None]:
    """Roll a blocking session back at any error, even at that of an invalid argument.

    A web framework could otherwise commit the session after the view has handled the error.
    """
    try:
        yield
    except BaseException:
        if hasattr(commit, "rollback") and not is_async(commit):
            try:
                commit.rollback()
            except Exception:
                logger.warning("the local transaction could not be rolled back", exc_info=True)
        raise


def is_async(commit: object) -> bool:
    """Whether a value is an async session or connection."""
    return iscoroutinefunction(getattr(commit, "rollback", None))


async def in_greenlet(commit: Any, work: Callable[[Any, Any], Outcome]) -> Outcome:
    """Call `work` with the blocking form of an async session, and a function that awaits."""
    if is_async(commit) and callable(commit):
        commit = commit()  # an `async_scoped_session`
    if not hasattr(commit, "run_sync"):
        with rolled_back_at_error(commit):
            raise errors.InvalidRequest(
                f"commit: is a {type(commit).__name__}; allowed: an AsyncSession or an "
                "AsyncConnection of SQLAlchemy. For a blocking session and for Django, use a "
                "SyncClient in a thread"
            )
    from sqlalchemy.util import await_only

    outcome: Outcome = await commit.run_sync(work, await_only)
    return outcome
