"""Calls the participant under test over HTTP."""

import asyncio
import contextlib
import json
import ssl
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import aiohttp
from trypact._shared.protocol.certificate import without_strict_checks
from trypact._shared.protocol.limits import INSPECT_ANSWER_BYTES_MAX
from trypact.v1 import participant_pb2
from yarl import URL

from trypact_coordinator.core.events import Answer, Unknown
from trypact_coordinator.core.shared_results import SharedResult
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import BranchSpec, Decision, Failure, Kind, Operation
from trypact_coordinator.journal.wall_clock import wall_clock_us
from trypact_coordinator.ports import FenceRequest
from trypact_coordinator.testing.conformance.target import (
    CALL_TIMEOUT_S,
    Description,
    Unreachable,
    missing_description,
)
from trypact_coordinator.transport import fence_wire, http_wire

_PING_INTERVAL_S = 0.05
_GATEWAY_ERRORS = (502, 503, 504)
_OPERATIONS = {operation.name.lower(): operation for operation in Operation}


class Signing(NamedTuple):
    """How calls are signed. Only the participant's key with the defaults is correct."""

    keys: list[bytes]
    # Is signed as the end of the body, but not sent.
    suffix: bytes = b""
    age_s: float = 0.0


class HttpTarget:
    """A participant in any language at a URL, called with requests that `key` signs."""

    def __init__(self, url: str, key: bytes) -> None:
        self._url = URL(url)
        self.key = key
        self._signing = Signing([key])
        # The HTTP status of the response to the latest `call`; None without a response.
        self.last_status: int | None = None
        # The action, kind and operation of each response with the header `trypact-batch`.
        self._batch_handlers: set[tuple[str, int, Operation]] = set()
        tls = self._url.scheme != "https" or without_strict_checks(ssl.create_default_context())
        self._session = aiohttp.ClientSession(
            # A connection from before a restart would fail the first call after it.
            connector=aiohttp.TCPConnector(force_close=True, ssl=tls),
            cookie_jar=aiohttp.DummyCookieJar(),
            timeout=aiohttp.ClientTimeout(CALL_TIMEOUT_S),
            auto_decompress=False,
            skip_auto_headers=["accept-encoding"],
        )

    @contextlib.contextmanager
    def signing_with(self, signing: Signing) -> Iterator[None]:
        """Sign the calls of the block in another way."""
        self._signing = signing
        try:
            yield
        finally:
            self._signing = Signing([self.key])

    async def call(self, operation: Operation, body: participant_pb2.BranchCall) -> Answer:
        """Send one call. Never raises: errors become Unknown."""
        call = _call_of(operation, body)
        data = http_wire.body_of(call)
        if body.rehearsal:
            # The coordinator's encoder lacks this field, so that no transaction can set it.
            data = b'{"rehearsal":true,' + data.removeprefix(b"{")
        if body.slow_commit:
            fields = b'{"slow_commit":true,"slow_commit_ms":%d,' % body.slow_commit_ms
            data = fields + data.removeprefix(b"{")
        keys, suffix, age_s = self._signing
        headers = http_wire.headers_of(call, data + suffix, keys, wall_clock_us() / 1e6 - age_s)
        response = await self._post(data, headers, http_wire.ANSWER_BYTES_MAX)
        if isinstance(response, Unknown):
            self.last_status = None
            return response
        self.last_status = response.status
        if response.accepts_batches:
            self._batch_handlers.add((body.action, body.kind, operation))
        return http_wire.reject_false(call, response.answer(wall_clock_us() / 1e6))

    def has_announced_batches(self, action: str, kind: Kind, operation: Operation) -> bool:
        """Whether the response to an earlier call has shown that its handler accepts batches."""
        return (action, kind, operation) in self._batch_handlers

    async def call_batch(
        self, operation: Operation, bodies: Sequence[participant_pb2.BranchCall]
    ) -> list[Answer | None]:
        """Send a batch. Never raises: a call without a success or a refusal gets None."""
        calls = [_call_of(operation, body) for body in bodies]
        data = b"".join(http_wire.batch_record_of(call, call.timeout_ms) for call in calls)
        headers = http_wire.batch_headers_of(data, [self.key], wall_clock_us() / 1e6)
        response = await self._post(data, headers, http_wire.ANSWER_BYTES_MAX)
        if isinstance(response, Unknown):
            return [None] * len(calls)
        return http_wire.batch_answers_of(calls, response)

    async def call_fence[AnswerT](self, request: FenceRequest[AnswerT]) -> AnswerT | Unknown:
        """Send a request to the fence. Never raises: errors become Unknown."""
        data = fence_wire.body_of(request, round(CALL_TIMEOUT_S * 1000))
        headers = fence_wire.headers_of(data, [self.key], wall_clock_us() / 1e6)
        response = await self._post(data, headers, INSPECT_ANSWER_BYTES_MAX)
        if isinstance(response, Unknown):
            return response
        return fence_wire.answer_of_response(request, response, wall_clock_us() / 1e6)

    async def describe(self, action: str, kind: Kind) -> Description:
        """Return the participant's description of an action. Never raises."""
        request = {"operation": "describe", "action": action, "kind": kind.name.lower()}
        data = json.dumps(request).encode()
        headers = fence_wire.headers_of(data, [self.key], wall_clock_us() / 1e6)
        response = await self._post(data, headers, INSPECT_ANSWER_BYTES_MAX)
        if isinstance(response, Unknown):
            return missing_description(response)
        try:
            described = json.loads(response.body)
            return Description(
                [_OPERATIONS[name] for name in described["batch_operations"]],
                [_OPERATIONS[name] for name in described["counter_operations"]],
                described["is_on_sqlite"],
            )
        except ValueError, TypeError, KeyError:
            return missing_description(
                fence_wire.error_of_response(response, wall_clock_us() / 1e6)
            )

    async def _post(
        self, data: bytes, headers: dict[str, str], body_bytes_max: int
    ) -> http_wire.Response | Unknown:
        try:
            request = self._session.post(
                self._url, data=data, headers=headers, allow_redirects=False
            )
            async with request as response:
                try:
                    content = await response.content.readexactly(body_bytes_max + 1)
                except asyncio.IncompleteReadError as complete:
                    content = complete.partial
        except TimeoutError:
            return Unknown(f"no response within {CALL_TIMEOUT_S:g} s", Failure.TIMED_OUT)
        except aiohttp.ClientError as error:
            return Unknown(f"{type(error).__name__}: {error}", Failure.UNREACHABLE)
        return http_wire.Response.of(response.status, response.headers, content)

    async def wait_ready(self, seconds: float) -> None:
        """Wait until the participant responds. Raises Unreachable.

        An open port proves nothing, because it may belong to a proxy or to a process that ends.
        """
        problem = "no response"
        try:
            async with asyncio.timeout(seconds):
                while problem := await self._ping():  # noqa: ASYNC110 - there is no event for it
                    await asyncio.sleep(_PING_INTERVAL_S)
        except TimeoutError:
            raise Unreachable(
                f"no participant responds at {self._url.host}:{self._url.port} within "
                f"{seconds:g} s ({problem}); start the participant, or pass the URL that it serves"
            ) from None

    async def _ping(self) -> str:
        """Send a request without a signature, as the coordinator does; return its problem or ""."""
        headers = {"content-type": http_wire.JSON}
        response = await self._post(b"{}", headers, http_wire.ANSWER_BYTES_MAX)
        if isinstance(response, Unknown):
            return response.error
        return f"HTTP {response.status}" if response.status in _GATEWAY_ERRORS else ""

    async def close(self) -> None:
        """Close the connections."""
        await self._session.close()


def _call_of(operation: Operation, body: participant_pb2.BranchCall) -> Call:
    is_cancellable = operation is Operation.TRY and not body.no_cancel
    return Call(
        body.xid,
        BranchSpec(body.branch_id, Kind(body.kind), body.action, body.payload),
        operation,
        body.attempt,
        Decision.UNDECIDED if is_cancellable else Decision.CONFIRM,
        timeout_ms=round(CALL_TIMEOUT_S * 1000),
        not_after=body.not_after_us,
        metadata=tuple(body.metadata.items()),
        database=body.database,
        key_prefix=body.key_prefix,
        shared_results=tuple(
            SharedResult(id_, "", result) for id_, result in body.shared_results.items()
        ),
    )
