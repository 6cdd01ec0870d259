"""The client for code without an event loop: the same RPC steps over synchronous gRPC."""

import asyncio
import sys
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Self, TypeVar, cast

import grpc

from trypact._branch import Branch, ResultT_co
from trypact._client import local_commit, requests
from trypact._client.execution import NO_STORE, Execution, Io, result_of
from trypact._client.open_transaction import reject_open_transaction
from trypact._client.outcome import Attempt, DecisionStatus, ReportResult
from trypact._client.propagation import Metadata, reject_nesting, require_incoming
from trypact._client.redirection import RedirectableClient
from trypact._client.routes import Route
from trypact._client.rpc import (
    CHANNEL_OPTIONS,
    CLOSED,
    REQUEST_TIMEOUT_S,
    RpcClient,
    RpcSteps,
    SendRequest,
    Sleep,
    connect,
    logger,
)
from trypact._client.sync_connection import SyncConnection
from trypact._client.sync_transaction import SyncJoinedTransaction, SyncTransaction
from trypact._enums import Kind, Operation, WaitUntil
from trypact._outcome import Outcome
from trypact._private_names import private_attribute
from trypact._protocol.channels import Channel, Connector
from trypact.errors import InvalidRequest
from trypact.instrumentation import TransactionObserver

ResultT = TypeVar("ResultT")


class SyncClient(RedirectableClient):
    """A client of one or several coordinators, for code without an event loop.

    It has the same methods, arguments and errors as `Client`, without `await`. Any number of
    threads can share a client. In a thread with a running event loop it raises InvalidRequest. With
    gevent, call `grpc.experimental.gevent.init_gevent()` after `gevent.monkey.patch_all()`.

        >>> with SyncClient("127.0.0.1:7000") as mine:
        ...     outcome = mine.execute("order", [tcc("inventory.reserve", {"pieces": 2})])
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
        self._lock = threading.Lock()
        self._connections: dict[Route, SyncConnection] = {}
        self._closed = threading.Event()

    @property
    def coordinator(self) -> str:
        """The coordinators' addresses, as given."""
        return self._own_rpc_client.endpoint

    @property
    def installation(self) -> str:
        """The id of the installation; "" before the first response, and for a journal in memory."""
        return self._connector.installation

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Disconnect. Calls in other threads fail with CoordinatorUnavailable."""
        self._closed.set()
        with self._lock:
            connections, self._connections = self._connections, {}
        for connection in connections.values():
            connection.close()

    def execute(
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
    ) -> Outcome[ResultT_co]:
        """Run a one-shot transaction; see `Client.execute`."""
        if not independent:
            reject_nesting()
            reject_open_transaction(name)
        begin = requests.build_begin(name, xid, timeout, labels, trace_parent, metadata)
        _require_no_loop()
        io = Io.blocking(self._rpc_client, self._run)
        execution = Execution(io, self._observer, begin, branches, wait_until, xid, key)
        if store is NO_STORE:
            return result_of(execution.run())
        with self._paused():
            return result_of(execution.run_and_store(self._local_commits, store))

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
    ) -> SyncTransaction:
        """Open an interactive transaction: `with client.transaction(...) as tx`."""
        begin = requests.build_begin(name, xid, timeout, labels, trace_parent, metadata)
        return SyncTransaction(
            self._rpc_client,
            begin,
            xid is None,
            wait_until,
            self._observer,
            independent,
            requires,
            run=self._run,
        )

    def joined(
        self, metadata: Metadata | None = None, *, requires: Iterable[str] = ()
    ) -> SyncJoinedTransaction:
        """Join the transaction of an incoming call; see `Client.joined`."""
        return SyncJoinedTransaction(
            self._rpc_client, require_incoming(metadata), requires, run=self._run
        )

    def get(self, xid: str) -> Outcome:
        """Return the current state of a transaction; see `Client.get`."""
        return self._run(requests.get(self._rpc_client, xid))

    def wait(
        self,
        xid: str,
        wait_until: WaitUntil | str = WaitUntil.SETTLED,
        *,
        request_timeout: float | None = None,
    ) -> Outcome:
        """Wait until a transaction is settled, and return its outcome; see `Client.wait`."""
        return self._run(requests.wait_for(self._rpc_client, xid, wait_until, request_timeout))

    def decision(self, xid: str, *, cancel_if_unknown: bool = False) -> DecisionStatus:
        """Return the decision for an xid; see `Client.decision`."""
        return self._run(requests.decision(self._rpc_client, xid, cancel_if_unknown))

    def decisions(self, xids: Sequence[str]) -> list[DecisionStatus]:
        """Return the decision for each xid, in the same order; see `Client.decisions`."""
        return self._run(requests.decisions(self._rpc_client, xids))

    def cancel_delivery(self, xid: str, branch_id: str) -> bool:
        """Cancel a message or notice with a `delay`; see `Client.cancel_delivery`."""
        return self._run(requests.cancel_delivery(self._rpc_client, xid, branch_id))

    def attempt(self, key: str) -> Attempt:
        """Return the xid for an operation that may be tried again after it was cancelled.

        It waits for the Cancels of the previous attempt; see `Client.attempt`.
        """
        return self._run(requests.attempt(self._rpc_client, key))

    def last_xid(self, key: str) -> str:
        """Return the xid of a key's last started attempt without waiting; "" if there is none."""
        return self._run(requests.last_xid(self._rpc_client, key))

    def report(
        self,
        xid: str,
        branch_id: str,
        operation: Operation | str,
        *,
        ok: Any = None,
        refused: str | None = None,
        failed: bool = False,
    ) -> ReportResult:
        """Report the stored result of a pending operation; see `Client.report`."""
        return self._run(
            requests.report(self._rpc_client, xid, branch_id, operation, ok, refused, failed=failed)
        )

    def actions(self) -> dict[str, set[Kind]]:
        """Return the kinds of branches that each registered action serves; see `Client.actions`."""
        return self._run(requests.actions(self._rpc_client))

    def ping(self) -> float:
        """Return the seconds of one round trip; see `Client.ping`."""
        return self._run(requests.ping(self._rpc_client))

    # ------------------------------------------------------------ I/O

    def _run(self, steps: RpcSteps[ResultT]) -> ResultT:
        _require_no_loop()
        if (redirection := self._redirection()) and not self._closed.is_set():
            return redirection.run_blocking(steps)
        try:
            step = next(steps)
            while True:
                if isinstance(step, Sleep):
                    self._closed.wait(step.seconds)
                    step = next(steps)
                else:
                    step = steps.send(self._send(step))
        except StopIteration as done:
            return cast("ResultT", done.value)

    def _send(self, send: SendRequest) -> Any:
        connection = self._connection(send.route)
        if connection is None:
            return CLOSED
        try:
            return connection.send(send)
        finally:
            with self._lock:
                connection.calls_in_flight -= 1

    def _connection(self, route: Route) -> SyncConnection | None:
        """Return the connection for one call; None if the client is closed."""
        if route not in self._connections:
            self._close_retired()
        with self._lock:
            if self._closed.is_set():
                return None
            connection = self._connections.get(route)
            if connection is None:
                _require_gevent_support()
                channel = connect(Channel, self._connector, route.address)
                connection = SyncConnection(channel, partial(self._own_rpc_client.leave, route))
                self._connections[route] = connection
            connection.calls_in_flight += 1
            return connection

    def _close_retired(self) -> None:
        with self._lock:
            retired = [
                self._connections.pop(route)
                for route, connection in list(self._connections.items())
                if route.retired and connection.calls_in_flight == 0
            ]
        # Outside the lock, because closing waits for the threads of a stream.
        for connection in retired:
            connection.close()


def _require_no_loop() -> None:
    """Raise InvalidRequest if this thread runs an event loop, which the call would block."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return
    raise InvalidRequest(
        "a SyncClient would block the running event loop; use trypact.Client in coroutines, or "
        "call the SyncClient in a thread (asyncio.to_thread)"
    )


def _require_gevent_support() -> None:
    """Raise InvalidRequest if gevent has patched this process but not gRPC.

    Each call would block all greenlets of the process, because gRPC does not use Python's sockets.
    """
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None or not monkey.is_module_patched("socket"):
        return
    # gRPC has no public flag for this.
    core = sys.modules.get("grpc._cython.cygrpc", grpc)
    if private_attribute(core, "g_gevent_activated", "init_gevent() is not checked") is False:
        raise InvalidRequest(
            "gevent has patched this process, so a call would block all greenlets; call "
            "grpc.experimental.gevent.init_gevent() after gevent.monkey.patch_all()"
        )
