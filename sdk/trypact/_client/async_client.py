"""The asyncio client."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, Self, TypeVar, cast, overload

from trypact._branch import Branch, ResultT_co
from trypact._client import local_commit
from trypact._client import requests as _requests
from trypact._client.connection import Connections
from trypact._client.execution import NO_STORE, Execution, Io
from trypact._client.open_transaction import reject_open_transaction_async
from trypact._client.outcome import Attempt, DecisionStatus, ReportResult
from trypact._client.propagation import Metadata, reject_nesting, require_incoming
from trypact._client.redirection import RedirectableClient
from trypact._client.rpc import (
    CHANNEL_OPTIONS,
    CLOSED,
    REQUEST_TIMEOUT_S,
    RpcClient,
    RpcSteps,
    SendRequest,
    Sleep,
    logger,
)
from trypact._client.transaction import JoinedTransaction, Transaction
from trypact._enums import Kind, Operation, WaitUntil
from trypact._outcome import Outcome
from trypact._protocol.channels import Connector
from trypact._threads import in_own_thread
from trypact.instrumentation import TransactionObserver

ResultT = TypeVar("ResultT")


class Client(RedirectableClient):
    """A client of one or several coordinators, for asyncio.

    Args:
        coordinator: the coordinator's address, HOST:PORT, or another gRPC target
            ("unix:/run/trypact.sock", "dns:///coordinator:7000"). For several coordinators of one
            journal, give all their addresses ("a:7000,b:7000"), or a name with several IP
            addresses. The client picks an address at random, and moves to the next address if it
            gets no response.
        request_timeout: the seconds that each method may take, including its retries. The default
            of 20 s ends before a web server's usual limit of 30 s. It does not cancel the
            transaction, which has its own `timeout`. A request that starts a transaction fails
            within 10 s if there is no connection. It covers neither the function of `store`, nor
            that function's wait for a thread or a database connection.
        observer: wraps each transaction, for example `trypact.contrib.otel.ClientSpans()`.
        installation: the id of the only installation whose coordinators may process the requests.
            The default is that of the first coordinator that responds. Other coordinators reject
            them with OtherInstallation.
        participant: your service's own `Participant`, for `execute(store=...)`. It gets the action
            `local_commit`, so create the client before the participant is served.

    Any number of tasks can share a client, even in different event loops, because it connects once
    for each loop. A client can therefore be a global variable that every `asyncio.run` uses. All
    methods raise subclasses of TrypactError. If no coordinator answers in time, they raise
    CoordinatorUnavailable, or OutcomeUnknown if the transaction may have been decided.

        >>> async with Client("127.0.0.1:7000") as mine:
        ...     outcome = await mine.execute("order", [tcc("inventory.reserve", {"pieces": 2})])
        >>> str(outcome.state)
        'confirmed'
    """

    def __init__(
        self,
        coordinator: str,
        *,
        request_timeout: float = REQUEST_TIMEOUT_S,
        observer: TransactionObserver | None = None,
        installation: str = "",
        participant: local_commit.OwnParticipant | None = None,
    ) -> None:
        self._own_rpc_client = RpcClient(coordinator, request_timeout)
        self._connector = Connector(logger, CHANNEL_OPTIONS, installation=installation)
        self._observer = observer
        self._local_commits = participant.local_commits() if participant else None
        self._connections: dict[asyncio.AbstractEventLoop, Connections] = {}
        self._closed = False

    @property
    def coordinator(self) -> str:
        """The coordinators' addresses, as given."""
        return self._own_rpc_client.endpoint

    @property
    def installation(self) -> str:
        """The id of the installation; "" before the first response, and for a journal in memory."""
        return self._connector.installation

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Wait for the commits and rollbacks in progress on this event loop, then disconnect."""
        self._closed = True
        connections = self._connections.get(asyncio.get_running_loop())
        if connections is not None:
            await connections.close()
        self._connections = {}

    @overload
    async def execute(
        self,
        name: str,
        branches: Sequence[Branch],
        *,
        key: str | None = None,
        xid: str | None = None,
        store: Callable[[Outcome, Any], Awaitable[ResultT_co]],
        timeout: float | None = None,
        labels: Mapping[str, str] | None = None,
        metadata: Mapping[str, str] | None = None,
        wait_until: WaitUntil | str | None = None,
        trace_parent: str = "",
        independent: bool = False,
    ) -> Outcome[ResultT_co]: ...
    @overload
    async def execute(
        self,
        name: str,
        branches: Sequence[Branch],
        *,
        key: str | None = None,
        xid: str | None = None,
        store: Callable[[Outcome, Any], ResultT_co] = NO_STORE,
        timeout: float | None = None,
        labels: Mapping[str, str] | None = None,
        metadata: Mapping[str, str] | None = None,
        wait_until: WaitUntil | str | None = None,
        trace_parent: str = "",
        independent: bool = False,
    ) -> Outcome[ResultT_co]: ...
    async def execute(
        self,
        name: str,
        branches: Sequence[Branch],
        *,
        key: str | None = None,
        xid: str | None = None,
        store: Callable[[Outcome, Any], object] = NO_STORE,
        timeout: float | None = None,
        labels: Mapping[str, str] | None = None,
        metadata: Mapping[str, str] | None = None,
        wait_until: WaitUntil | str | None = None,
        trace_parent: str = "",
        independent: bool = False,
    ) -> Outcome:
        """Run a one-shot transaction and return its outcome.

        Args:
            name: the kind of transaction, for operators: "order.submit".
            branches: the values returned by `tcc`, `saga`, `message` and `notice`.
            key: the operation's idempotency key: "order-17". A duplicate call returns the first
                outcome, but starts a new attempt once a Cancel has settled; see `attempt`.
            xid: instead of `key`, the transaction's id; generated without either. Calls with the
                same xid and content run one transaction and return its outcome, even a Cancel.
            store: a function of (tx, session) that writes your own rows, which are committed if and
                only if the transaction is confirmed. The fence of the client's `participant` runs
                it after all Tries, and at most once per call; a blocking fence does so on a thread.
                `tx` is an `Outcome` with the xid and the results of the Tries. The function's
                result becomes `Outcome.value`, so it must raise to cancel the transaction. See the
                guide "Your own rows".
            timeout: seconds until an undecided transaction is cancelled; the coordinator's default
                if not given.
            labels: keys and values by which operators can search; not part of the identity.
            metadata: values for all participants, for example the tenant, which handlers read in
                `call.metadata`. They are limited to 2 KiB, and are part of the transaction's
                identity.
            wait_until: if not given, the method returns when all tcc and saga branches are
                confirmed, and raises TransactionCancelled as soon as a Cancel is durable. "settled"
                also waits for the Cancels, "decided" waits only for the decision, and "begun" waits
                only until the transaction is durable.
            trace_parent: the caller's W3C traceparent; by default, the observer provides it.
            independent: permits this transaction inside the block of another one, even a joined
                block, or inside Django's `atomic()`. Their rollback will not undo this transaction.

        If a Confirm is decided, but is stuck or not settled within the request timeout, the outcome
        is returned with `confirmed` true and `settled` false. Raises TransactionCancelled with the
        refusing branch and its reason, OutcomeUnknown, Overloaded, CoordinatorUnavailable,
        ParticipantUnavailable, or another RequestRefused for an invalid request. An exception of
        `store` or of its COMMIT, even a deadlock, is raised once it has cancelled the transaction.
        """
        if not independent:
            reject_nesting()
            await reject_open_transaction_async(name)
        begin = _requests.build_begin(name, xid, timeout, labels, trace_parent, metadata)
        io = Io(self._rpc_client, self._run, self._run_in_fence, is_blocking=False)
        execution = Execution(io, self._observer, begin, branches, wait_until, xid, key)
        if store is NO_STORE:
            return await execution.run()
        with self._paused():
            return await execution.run_and_store(self._local_commits, store)

    def transaction(
        self,
        name: str,
        *,
        requires: Iterable[str] | None = None,
        xid: str | None = None,
        timeout: float | None = None,
        labels: Mapping[str, str] | None = None,
        metadata: Mapping[str, str] | None = None,
        wait_until: WaitUntil | str | None = None,
        trace_parent: str = "",
        independent: bool = False,
    ) -> Transaction:
        """Open an interactive transaction: `async with client.transaction(...) as tx`.

        The end of the block commits it. An exception in the block, or the task's cancellation,
        rolls it back. Nothing is sent before the first Try, propagating call or message for a
        Cancel. The other arguments have the same meaning as in `execute`.

        `requires` names the participants, such as "account", or the actions, such as
        "account.debit", that must each get a tcc or saga branch in this run, from the block or from
        a service that it calls. Otherwise the transaction is cancelled, and the block raises
        ParticipantMissing. A block that propagates a call, or may end without a branch, raises
        InvalidRequest without this declaration. The list may be empty.

        A block with the same xid and the same Tries can run again, in any process and even at the
        same time. It gets the stored results, continues an undecided transaction, and ends with the
        same outcome. A run with different Tries raises XidConflict. A run that has called a service
        raises CallNotJoined unless that service has joined and finished the call.
        """
        begin = _requests.build_begin(name, xid, timeout, labels, trace_parent, metadata)
        return Transaction(
            self._rpc_client,
            begin,
            xid is None,
            wait_until,
            self._observer,
            independent,
            requires,
            run=self._run,
            run_shielded=self._run_shielded,
        )

    def joined(
        self, metadata: Metadata | None = None, *, requires: Iterable[str] = ()
    ) -> JoinedTransaction:
        """Join the transaction of an incoming call: `async with client.joined() as tx`.

        `tx.try_` adds branches. The end of the block does not commit, because only the initiator
        decides. It reports that the call has finished, without which the caller cannot commit. So
        a service that only calls further services joins too. An exception cancels the transaction
        if the block has added a branch. Use one block for each call, unless the server has an
        interceptor.

        Args:
            metadata: the call's metadata, `context.invocation_metadata()`. Not needed in a handler
                behind `trypact.contrib.interceptors.ServerInterceptor` or `trypact.joins`.
            requires: the participants or actions that need a branch within this call.

        Raises NoTransaction if the call has no transaction. A repeated call raises XidConflict
        unless it adds the same branches as the first call.
        """
        context = require_incoming(metadata)
        return JoinedTransaction(
            self._rpc_client, context, requires, run=self._run, run_shielded=self._run_shielded
        )

    async def get(self, xid: str) -> Outcome:
        """Return the current state of a transaction. Raises UnknownTransaction."""
        return await self._run(_requests.get(self._rpc_client, xid))

    async def wait(
        self,
        xid: str,
        wait_until: WaitUntil | str = WaitUntil.SETTLED,
        *,
        request_timeout: float | None = None,
    ) -> Outcome:
        """Wait until a transaction is settled, or "decided", and return its outcome.

        A cancelled transaction is returned, not raised. A decided transaction is returned with
        `settled` false after one second if a tcc or saga branch is stuck.
        The same happens after `request_timeout` seconds (the client's if not given), when an
        undecided transaction raises OutcomeUnknown. Raises UnknownTransaction.
        """
        return await self._run(
            _requests.wait_for(self._rpc_client, xid, wait_until, request_timeout)
        )

    async def cancel_delivery(self, xid: str, branch_id: str) -> bool:
        """Cancel a message or notice with a `delay`. It is safe to repeat.

        Returns True if it was not sent and never will be, unless the journal loses history. Returns
        False if it is due, may have been sent, or its transaction's retention has ended.

        A message to a topic is cancelled for all subscribers or for none. Raises NotDecided,
        UnknownTransaction, UnknownBranch, and NotAllowed unless the token is that of the initiator.
        """
        return await self._run(_requests.cancel_delivery(self._rpc_client, xid, branch_id))

    async def decision(self, xid: str, *, cancel_if_unknown: bool = False) -> DecisionStatus:
        """Return the decision for an xid.

        The decision is UNKNOWN for an xid that the coordinator has not received. That does not mean
        Cancel, because a delayed request may still start the transaction. With `cancel_if_unknown`
        the coordinator durably cancels the xid first, and rejects such a request later. Raises
        NotAllowed unless the token is that of the initiator or of a participant.
        """
        return await self._run(_requests.decision(self._rpc_client, xid, cancel_if_unknown))

    async def decisions(self, xids: Sequence[str]) -> list[DecisionStatus]:
        """Return the decision for each xid, in the same order, with one request for 1,000 xids.

        The decision is UNKNOWN for an xid that the journal does not contain. It is WITHHELD if the
        token is neither that of the initiator nor that of a participant of the transaction.
        """
        return await self._run(_requests.decisions(self._rpc_client, xids))

    async def attempt(self, key: str) -> Attempt:
        """Return the xid for an operation that may be tried again after it was cancelled.

        The attempts have the xids `key`, `key~2`, `key~3` and so on. The result is the first
        attempt that is not cancelled, so at most one attempt is confirmed, even with concurrent
        callers. It is for blocks, because `execute(key=...)` chooses its attempt itself.

        Before it returns the xid of a new attempt, it waits for the Cancels of the previous one.

        Args:
            key: the operation's idempotency key, for example "pay-17" for the payment of an order.

        Raises:
            ParticipantUnavailable: a Cancel of the previous attempt is stuck, or has not finished
                within the request timeout. Retry later.
        """
        return await self._run(_requests.attempt(self._rpc_client, key))

    async def last_xid(self, key: str) -> str:
        """Return the xid of the last started attempt of an idempotency key; "" if there is none.

        Unlike `attempt`, it never waits for a Cancel, so it is suitable for a status page.
        """
        return await self._run(_requests.last_xid(self._rpc_client, key))

    async def report(
        self,
        xid: str,
        branch_id: str,
        operation: Operation | str,
        *,
        ok: Any = None,
        refused: str | None = None,
        failed: bool = False,
    ) -> ReportResult:
        """Report the result of a pending operation, after its fence has stored that result.

        This changes no row of the participant. Use `Participant.completer`, which does both steps,
        because a refusal that is only reported leaves the writes of a pivot in place.

        Args:
            xid: the transaction.
            branch_id: the branch.
            operation: "try", "confirm", "cancel" or "deliver".
            ok: the result of a success; for the Try of a tcc branch it may be Reserved.
            refused: the reason of a refusal.
            failed: the reason is a technical one; see `Refuse`.
        """
        return await self._run(
            _requests.report(
                self._rpc_client, xid, branch_id, operation, ok, refused, failed=failed
            )
        )

    async def actions(self) -> dict[str, set[Kind]]:
        """Return the kinds of branches that each registered action serves, by PARTICIPANT.ACTION.

        The result includes the actions of stopped participants. Without the scope `viewer`, it has
        only the actions that the token may name.
        """
        return await self._run(_requests.actions(self._rpc_client))

    async def ping(self) -> float:
        """Return the seconds of one round trip. Raises CoordinatorUnavailable."""
        return await self._run(_requests.ping(self._rpc_client))

    # ------------------------------------------------------------ I/O

    async def _run(self, steps: RpcSteps[ResultT]) -> ResultT:
        if (redirection := self._redirection()) and not self._has_ended():
            return await redirection.run(steps)
        try:
            step = next(steps)
            while True:
                if isinstance(step, Sleep):
                    await asyncio.sleep(step.seconds)
                    step = next(steps)
                else:
                    step = steps.send(await self._send(step))
        except StopIteration as done:
            return cast("ResultT", done.value)

    async def _run_in_fence(self, work: Callable[[], ResultT], is_async: bool) -> ResultT:
        if not is_async:
            return await in_own_thread(work)
        from sqlalchemy.util import greenlet_spawn

        return await greenlet_spawn(work)

    async def _run_shielded(self, steps: RpcSteps[None]) -> None:
        """Run the steps to their end even if the calling task is cancelled."""
        shielded = self._connections_of_loop().shielded
        task = asyncio.ensure_future(self._run(steps))
        shielded.add(task)
        task.add_done_callback(shielded.discard)
        # Marks the exception as retrieved, for the case that the caller was cancelled.
        task.add_done_callback(lambda task: task.cancelled() or task.exception())
        await asyncio.shield(task)

    async def _send(self, send: SendRequest) -> Any:
        return CLOSED if self._has_ended() else await self._connections_of_loop().send(send)

    def _has_ended(self) -> bool:
        """Whether the client is closed, and no commit or rollback is in progress on this loop."""
        if not self._closed:
            return False
        connections = self._connections.get(asyncio.get_running_loop())
        return connections is None or not connections.shielded

    def _connections_of_loop(self) -> Connections:
        """Return the connections of the running event loop."""
        loop = asyncio.get_running_loop()
        connections = self._connections.get(loop)
        if connections is None:
            connections = Connections(self._connector, self._own_rpc_client.leave)
            self._connections = {
                loop: connections,
                **{each: old for each, old in self._connections.items() if not each.is_closed()},
            }
        return connections
