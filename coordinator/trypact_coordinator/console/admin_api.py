"""The console's calls to the coordinator, and the responses that its pages share."""

import asyncio
import copy
import logging
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any

from trypact._shared.protocol.metadata import metadata_of
from trypact.v1 import access_pb2, admin_pb2

from trypact_coordinator.admin_client import AdminApiError, AdminClient

_TIMEOUT_MS = 5_000
_ACTIVITY_MAX_AGE_S = 1.0
_VERIFIED_AUDIT_MAX_AGE_S = 60.0
_LIVE_UPDATE_MAX_AGE_S = 1.0
# The maximum number of shared responses; above it, all are dropped.
_LIVE_UPDATES_MAX = 100


async def or_error[ResponseT](
    call: Awaitable[ResponseT],
) -> ResponseT | AdminApiError:
    """Return the error of a call whose response a page can omit, unless the caller is at fault."""
    try:
        return await call
    except AdminApiError as error:
        if not error.is_transient:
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
    """The calls of one session. All methods raise AdminApiError.

    Args:
        server: HOST:PORT or another gRPC target; several with commas.
        token: the token for all calls. That of the environment is never used, because every process
            on this machine can open the console.
        client: the client of another session; by default a new client.
    """

    def __init__(self, server: str, token: str = "", client: AdminClient | None = None) -> None:
        self.server = server
        self._metadata = metadata_of(token)
        log = logging.getLogger("trypact.console")
        self._client = client or AdminClient(server, "trypact-console", _TIMEOUT_MS, log)
        self._activity = _Shared(_ACTIVITY_MAX_AGE_S)
        self._without_token = _Shared(_ACTIVITY_MAX_AGE_S)
        self._verified_audit = _Shared(_VERIFIED_AUDIT_MAX_AGE_S)
        self.is_live_update = False
        # The responses for live updates, by request.
        self._live_updates: dict[tuple[type, bytes], _Shared] = {}

    def with_token(self, token: str) -> AdminApi:
        """Return the same connection with another token."""
        return AdminApi(self.server, token, self._client)

    def for_live_update(self) -> AdminApi:
        """Return the same connection for the live update of an open page.

        Lists are up to a second old, because open pages share them.
        """
        other = copy.copy(self)
        other.is_live_update = True
        return other

    async def close(self) -> None:
        """Close the connection."""
        await asyncio.to_thread(self._client.close)

    async def call(self, request: Any) -> Any:
        """Send an idempotent request with the session's token."""
        return await self._client.call_async(request, self._metadata)

    async def read(self, request: Any) -> Any:
        """Send the request for a list, whose response the live updates share."""
        if not self.is_live_update:
            return await self.call(request)
        key = type(request), request.SerializeToString()
        if key not in self._live_updates and len(self._live_updates) >= _LIVE_UPDATES_MAX:
            self._live_updates.clear()
        shared = self._live_updates.setdefault(key, _Shared(_LIVE_UPDATE_MAX_AGE_S))
        return await shared.get(lambda: self.call(request))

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
        response: admin_pb2.ListTransactionsResponse = await self.read(request)
        return response

    async def activity(self) -> Any:
        """Return the number of open and stuck transactions.

        Every page needs it, so all requests within a second share a response.
        """
        return await self._activity.get(lambda: self.call(admin_pb2.GetActivityRequest()))

    async def check_without_token(self) -> None:
        """Fail with UNAUTHENTICATED if tokens are required. The audit log has no row for it."""
        await self._without_token.get(lambda: self.call(access_pb2.SignInRequest()))

    async def verify_audit(self) -> Any:
        """Check the hashes of the audit log, at most once a minute."""
        return await self._verified_audit.get(lambda: self.call(access_pb2.VerifyAuditRequest()))
