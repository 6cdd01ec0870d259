"""Calls the coordinator's admin API."""

import asyncio
import copy
import logging
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, TypeVar

import grpc
from trypact.protocol.channels import Connector, connect_timeout
from trypact.protocol.metadata import AUTHORIZATION, BEARER
from trypact.v1 import access_pb2, admin_pb2, registry_pb2, transaction_pb2
from trypact.v1.access_pb2_grpc import AccessServiceStub
from trypact.v1.admin_pb2_grpc import AdminServiceStub
from trypact.v1.registry_pb2_grpc import RegistryServiceStub

from trypact_coordinator.console.failover import FailoverChannel

_TIMEOUT_S = 5.0
_ACTIVITY_MAX_AGE_S = 1.0
_VERIFIED_AUDIT_MAX_AGE_S = 60.0
_LIVE_UPDATE_MAX_AGE_S = 1.0
# The maximum number of shared responses; above it, all are dropped.
_LIVE_UPDATES_MAX = 100
# Enough for 256 branches with results of the maximum size.
_RESPONSE_BYTES_MAX = 64 * 1024 * 1024
METHODS = {
    admin_pb2.COMMAND_KIND_RETRY: ("RetryTransaction", admin_pb2.RetryTransactionRequest),
    admin_pb2.COMMAND_KIND_PAUSE: ("PauseTransaction", admin_pb2.PauseTransactionRequest),
    admin_pb2.COMMAND_KIND_RESUME: ("ResumeTransaction", admin_pb2.ResumeTransactionRequest),
    admin_pb2.COMMAND_KIND_CANCEL: ("DecideTransaction", admin_pb2.DecideTransactionRequest),
    admin_pb2.COMMAND_KIND_SKIP_BRANCH: ("SkipBranch", admin_pb2.SkipBranchRequest),
}

_ResponseT = TypeVar("_ResponseT")


class AdminApiError(Exception):
    """The coordinator rejected a call, or cannot be reached.

    Args:
        status: the name of the gRPC status.
        message: the coordinator's message.
    """

    def __init__(self, status: str, message: str) -> None:
        super().__init__(message)
        self.status = status


async def or_error(call: Awaitable[_ResponseT]) -> _ResponseT | AdminApiError:
    """Return the error of a call whose response a page can omit, unless the caller is at fault."""
    try:
        return await call
    except AdminApiError as error:
        if error.status not in ("UNAVAILABLE", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED"):
            raise
        return error


class _Shared:
    """A response that all requests within a time share.

    Args:
        max_age_s: the time.
    """

    def __init__(self, max_age_s: float) -> None:
        self._max_age_s = max_age_s
        self._call: asyncio.Task[Any] | None = None
        self._expires_at = 0.0

    async def get(self, call: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
        now = asyncio.get_running_loop().time()
        if self._call is None or now >= self._expires_at:
            self._call = asyncio.create_task(call())
            self._expires_at = now + self._max_age_s
        try:
            return await asyncio.shield(self._call)
        except AdminApiError:
            self._expires_at = 0.0
            raise


class AdminApi:
    """A connection to a coordinator. All methods raise AdminApiError.

    Args:
        server: HOST:PORT or another gRPC target; several with commas.
        token: the token for all calls. That of the environment is never used, because every process
            on this machine can open the console.
        channel: an open connection to the server; by default a new one.
    """

    def __init__(self, server: str, token: str = "", channel: Any = None) -> None:
        self.server = server
        self._token = token
        self._channel = channel = channel or _connect(server)
        self._admin: Any = AdminServiceStub(channel)
        self._registry: Any = RegistryServiceStub(channel)
        self._access: Any = AccessServiceStub(channel)
        self._activity = _Shared(_ACTIVITY_MAX_AGE_S)
        self._without_token = _Shared(_ACTIVITY_MAX_AGE_S)
        self._verified_audit = _Shared(_VERIFIED_AUDIT_MAX_AGE_S)
        self.is_live_update = False
        # The responses for live updates, by request.
        self._live_updates: dict[tuple[type, bytes], _Shared] = {}

    def with_token(self, token: str) -> "AdminApi":
        """Return the same connection with another token."""
        return AdminApi(self.server, token, self._channel)

    def for_live_update(self) -> "AdminApi":
        """Return the same connection for the live update of an open page.

        Lists are up to a second old, because open pages share them.
        """
        other = copy.copy(self)
        other.is_live_update = True
        return other

    async def close(self) -> None:
        """Close the connection."""
        await self._channel.close()

    async def _call(self, method: Any, request: Any) -> Any:
        token = ((AUTHORIZATION, BEARER + self._token),) if self._token else ()
        try:
            return await method(request, timeout=_TIMEOUT_S, metadata=token)
        except grpc.aio.AioRpcError as error:
            raise AdminApiError(error.code().name, error.details() or "") from error

    async def _list(self, method: Any, request: Any) -> Any:
        if not self.is_live_update:
            return await self._call(method, request)
        key = type(request), request.SerializeToString()
        if key not in self._live_updates and len(self._live_updates) >= _LIVE_UPDATES_MAX:
            self._live_updates.clear()
        shared = self._live_updates.setdefault(key, _Shared(_LIVE_UPDATE_MAX_AGE_S))
        return await shared.get(lambda: self._call(method, request))

    async def search(
        self,
        filters: Sequence[str],
        page_size: int,
        page_token: str = "",
        *,
        command_kind: Any = None,
        count_remaining: bool = False,
    ) -> admin_pb2.ListTransactionsResponse:
        """List the transactions that match all filters, newest first."""
        request = admin_pb2.ListTransactionsRequest(
            filter=" AND ".join(filter(None, filters)),
            page_size=page_size,
            page_token=page_token,
            command_kind=command_kind,
            count_remaining=count_remaining,
        )
        response: admin_pb2.ListTransactionsResponse = await self._list(
            self._admin.ListTransactions, request
        )
        return response

    async def show(
        self, xid: str, *, with_payloads: bool = False
    ) -> admin_pb2.ShowTransactionResponse:
        """Return one transaction with its timeline, explanation and allowed commands."""
        request = admin_pb2.ShowTransactionRequest(xid=xid, include_payloads=with_payloads)
        response: admin_pb2.ShowTransactionResponse = await self._call(
            self._admin.ShowTransaction, request
        )
        return response

    async def causes(self, limit: int = 0) -> admin_pb2.ListCausesResponse:
        """Count stuck transactions by their cause, and describe the `limit` most frequent ones."""
        response: admin_pb2.ListCausesResponse = await self._list(
            self._admin.ListCauses, admin_pb2.ListCausesRequest(page_size=limit)
        )
        return response

    async def activity(self) -> admin_pb2.GetActivityResponse:
        """Return the number of open and stuck transactions.

        Every page needs it, so all requests within a second share a response.
        """
        response: admin_pb2.GetActivityResponse = await self._activity.get(
            lambda: self._call(self._admin.GetActivity, admin_pb2.GetActivityRequest())
        )
        return response

    async def traffic(self, **fields: Any) -> admin_pb2.GetTrafficResponse:
        """Return the history of the traffic, for the fields of a GetTrafficRequest."""
        response: admin_pb2.GetTrafficResponse = await self._list(
            self._admin.GetTraffic, admin_pb2.GetTrafficRequest(**fields)
        )
        return response

    async def coordinators(self, *, count_open: bool = False) -> admin_pb2.ListCoordinatorsResponse:
        """Return the coordinators and the findings."""
        response: admin_pb2.ListCoordinatorsResponse = await self._list(
            self._admin.ListCoordinators, admin_pb2.ListCoordinatorsRequest(count_open=count_open)
        )
        return response

    async def participants(self) -> registry_pb2.ListParticipantsResponse:
        """Return all participants with their instances."""
        response: registry_pb2.ListParticipantsResponse = await self._list(
            self._registry.ListParticipants, registry_pb2.ListParticipantsRequest()
        )
        return response

    async def sign_in(self) -> access_pb2.SignInResponse:
        """Record a sign-in; return the name and the scopes of the token."""
        response: access_pb2.SignInResponse = await self._call(
            self._access.SignIn, access_pb2.SignInRequest()
        )
        return response

    async def check_without_token(self) -> None:
        """Fail with UNAUTHENTICATED if tokens are required. The audit log has no row for it."""
        await self._without_token.get(self.sign_in)

    async def audit(self, search: access_pb2.ListAuditRequest) -> access_pb2.ListAuditResponse:
        """Return a page of the audit log."""
        response: access_pb2.ListAuditResponse = await self._call(self._access.ListAudit, search)
        return response

    async def verify_audit(self) -> access_pb2.VerifyAuditResponse:
        """Check the hashes of the audit log, at most once a minute."""
        response: access_pb2.VerifyAuditResponse = await self._verified_audit.get(
            lambda: self._call(self._access.VerifyAudit, access_pb2.VerifyAuditRequest())
        )
        return response

    async def run_command(
        self, xid: str, command: admin_pb2.AllowedCommand, actor: str, reason: str
    ) -> None:
        """Run an operator command on a transaction."""
        method, request = command_request(xid, command, actor, reason)
        await self._call(getattr(self._admin, method), request)


def command_request(
    xid: str, command: admin_pb2.AllowedCommand, actor: str, reason: str
) -> tuple[str, Any]:
    """Return the method of AdminService for a command, and its request."""
    method, request_type = METHODS[command.kind]
    request: Any = request_type(xid=xid, actor=actor, reason=reason)
    if command.kind == admin_pb2.COMMAND_KIND_CANCEL:
        request.decision = transaction_pb2.DECISION_CANCEL
    if command.branch_id:
        request.branch_id, request.cause = command.branch_id, command.cause
    return method, request


def _connect(server: str) -> Any:
    options = (
        # The audit log shows which client was used.
        ("grpc.primary_user_agent", "trypact-console"),
        ("grpc.max_receive_message_length", _RESPONSE_BYTES_MAX),
        # Calls are not retried, so a busy coordinator gets most of their timeout.
        connect_timeout(4_000),
    )
    return FailoverChannel(Connector(logging.getLogger("trypact.console"), options), server)
