"""The client with which the command line and the console call a coordinator."""

import asyncio
import logging
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import grpc
from google.protobuf.message_factory import GetMessageClass
from trypact._shared.protocol import health
from trypact._shared.protocol.channels import Channel, ConnectionFailed, Connector, connect_timeout
from trypact._shared.protocol.connection_faults import NO_RESPONSE
from trypact._shared.protocol.limits import SKIP_WAIT_MS
from trypact._shared.protocol.metadata import Metadata
from trypact.v1 import access_pb2, admin_pb2, registry_pb2

# The path and the class of the response, by the class of the request.
_METHODS = {
    GetMessageClass(method.input_type): (
        f"/{service.full_name}/{method.name}",
        GetMessageClass(method.output_type),
    )
    for module in (access_pb2, admin_pb2, registry_pb2)
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
    if not method.server_streaming
} | {health.Request: (health.CHECK, health.Response)}
# Enough for 256 branches with results of the maximum size.
_RESPONSE_BYTES_MAX = 64 * 1024 * 1024
_HEALTH_TIMEOUT_S = 2.0
# Further asynchronous calls wait for a thread. The console's overview needs seven.
_THREADS_MAX = 64
# Commands with many requests retry each one after transient errors, as during a failover.
ATTEMPTS_MAX = 10
RETRY_AFTER_S = 1.0


class AdminApiError(Exception):
    """The coordinator rejected a call, or cannot be reached.

    Args:
        status: the name of the gRPC status.
        message: the coordinator's message.
    """

    def __init__(self, status: str, message: str) -> None:
        super().__init__(message)
        self.status = status

    @property
    def is_transient(self) -> bool:
        """Whether the coordinator is unreachable, overloaded or cut off from its journal."""
        return self.status in {*NO_RESPONSE, "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED"}

    @property
    def may_have_run(self) -> bool:
        """Whether the call may have had its effect despite this error."""
        is_unsent = isinstance(self.__cause__, ConnectionFailed) and self.__cause__.is_unsent
        return self.status in {*NO_RESPONSE, "DEADLINE_EXCEEDED"} and not is_unsent


def after_retries(response: Any, errors: Iterable[AdminApiError]) -> Any:
    """Return the response to a retried request, given the errors of its earlier attempts.

    If an earlier attempt may have run, it has probably made the change that the retry has found, so
    the response does not report the command as unchanged.
    """
    if hasattr(response, "is_unchanged") and any(error.may_have_run for error in errors):
        response.is_unchanged = False
    return response


class AdminClient:
    """Calls one of several coordinators, and changes to the next after a transient error.

    It is thread-safe. Raises OSError if the TLS files are invalid.

    Args:
        server: HOST:PORT or unix:PATH; several with commas.
        name: the user agent, from which the audit log shows which client was used.
        timeout_ms: for each call, besides the time for which a skip waits for its participant.
        log: receives the faults of the connection.
    """

    def __init__(self, server: str, name: str, timeout_ms: int, log: logging.Logger | None) -> None:
        self.server = server
        self._timeout_s = timeout_ms / 1_000
        options = (
            ("grpc.primary_user_agent", name),
            ("grpc.max_receive_message_length", _RESPONSE_BYTES_MAX),
            # An address gets each call once, so a busy coordinator gets most of the timeout.
            connect_timeout(min(timeout_ms * 4 // 5 + 100, 4_000)),
        )
        connector = Connector(log, options)
        # The first channel gets the next call. The list is replaced, never changed.
        self._channels = [Channel(connector, each.strip()) for each in server.split(",")]
        self._threads = ThreadPoolExecutor(_THREADS_MAX, name)

    def select_serving(self) -> None:
        """Select the first coordinator that serves requests, or else the last address."""
        timeout_s = min(self._timeout_s, _HEALTH_TIMEOUT_S)
        for channel in self._channels[:-1]:
            with suppress(AdminApiError):
                response = self._send(channel, health.Request(), (), timeout_s)
                if response.value == health.Status.SERVING:
                    return
            self._leave(channel)

    def call(self, request: Any, metadata: Metadata, *, is_idempotent: bool = False) -> Any:
        """Call the method that takes this type of request. Raises AdminApiError.

        A request without a response may have had its effect, such as a new token, so only an
        idempotent request is retried at the other addresses. After a timeout it is not retried
        either, because it has used its time.
        """
        *others, last = self._channels if is_idempotent else self._channels[:1]
        errors: list[AdminApiError] = []
        for channel in others:
            try:
                return after_retries(
                    self._send(channel, request, metadata, self._timeout_s), errors
                )
            except AdminApiError as error:
                if error.status not in NO_RESPONSE:
                    raise
                errors.append(error)
        return after_retries(self._send(last, request, metadata, self._timeout_s), errors)

    async def call_async(self, request: Any, metadata: Metadata) -> Any:
        """Send an idempotent request without blocking the event loop. Raises AdminApiError."""
        running = self._threads.submit(self.call, request, metadata, is_idempotent=True)
        return await asyncio.wrap_future(running)

    def close(self) -> None:
        """Disconnect, and cancel the calls in flight."""
        self._threads.shutdown(wait=False, cancel_futures=True)
        for channel in self._channels:
            channel.close()

    def _send(self, channel: Channel, request: Any, metadata: Metadata, timeout_s: float) -> Any:
        path, response = _METHODS[type(request)]
        method = channel.unary_unary(path, None, response.FromString)
        if isinstance(request, admin_pb2.SkipBranchRequest) and not request.journal_only:
            timeout_s += SKIP_WAIT_MS / 1_000
        try:
            return method(request.SerializeToString(), timeout_s, metadata)
        except grpc.RpcError as cause:
            error = AdminApiError(cause.code().name, cause.details() or "")
            if error.is_transient:
                self._leave(channel)
            raise error from cause

    def _leave(self, channel: Channel) -> None:
        # A name or a load balancer may lead a new connection to another coordinator.
        channel.reconnect()
        self._channels = [*(each for each in self._channels if each is not channel), channel]
