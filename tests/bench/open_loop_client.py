"""Open-loop load: a minimal ExecuteStream client that sends transactions at a fixed rate.

The SDK's client uses almost as much CPU for a rejected request as for a served one. At twice the
capacity, the client would be the bottleneck. This client encodes requests from a template and sends
each one once. It measures latency from the scheduled time, not from the time of sending, which
avoids coordinated omission.
"""

import asyncio
import itertools
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

import grpc
import grpc.aio
from google.rpc import code_pb2, status_pb2
from grpc.aio import EOF  # type: ignore[attr-defined]
from trypact import new_xid
from trypact.v1 import initiator_pb2, transaction_pb2

from tests.bench.closed_loop_client import PARTICIPANTS

PATH = "/trypact.v1.TransactionService/ExecuteStream"
# The interval at which due requests are sent.
TICK_SECONDS = 0.002
CONFIRMED = transaction_pb2.TRANSACTION_STATE_CONFIRMED
# How long a load without a confirmed transaction continues after its measured time.
EXTENSION_SECONDS_MAX = 100


@dataclass
class LoadStats:
    """The results of the requests that were due within the measured time."""

    seconds: float
    # Of confirmed transactions, from the scheduled time.
    latencies_ms: list[float] = field(default_factory=list)
    rejected: int = 0
    slowest_rejection_ms: float = 0.0
    # Cancelled transactions, and all errors but Overloaded.
    failed: int = 0
    # The time of each confirmation, in seconds since the start of the measured time.
    answered_at: list[float] = field(default_factory=list)

    @property
    def rate(self) -> float:
        """Transactions per second that were confirmed within the measured time."""
        return sum(0 <= at < self.seconds for at in self.answered_at) / self.seconds

    def quantile(self, share: float) -> float:
        """Return a quantile of the latency, in milliseconds."""
        ordered = sorted(self.latencies_ms)
        if not ordered:
            return float("nan")
        return ordered[min(int(len(ordered) * share), len(ordered) - 1)]


class StreamInitiator:
    """One ExecuteStream with a closed-loop or an open-loop load.

    The measured time is extended until one of its transactions is confirmed.

    Args:
        coordinator: the address of the coordinator.
        participants: each transaction has a tcc branch for each participant.
        name: the name of the transactions.
    """

    def __init__(
        self, coordinator: str, participants: tuple[str, ...], name: str = "bench"
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._channel = grpc.aio.insecure_channel(coordinator)
        method: Any = self._channel.stream_stream(
            PATH,
            request_serializer=None,
            response_deserializer=initiator_pb2.ExecuteStreamResponse.FromString,
        )
        self._stream = method()
        self._requests = encode_requests(participants, name)
        # Id -> scheduled time of each request without a response.
        self._due_at: dict[int, float] = {}
        self._due: list[float] = []
        self._wake = asyncio.Event()
        self._closed_loop = self._done = False
        self._stats = LoadStats(0.0)
        self._window_start = float("inf")
        self._tasks: list[asyncio.Task[None]] = []

    async def run_closed_loop(
        self, clients: int, warm_up_seconds: float, seconds: float
    ) -> LoadStats:
        """Send the next request for each response, from a number of concurrent clients."""
        self._closed_loop = True
        self._set_window(warm_up_seconds, seconds)
        self._enqueue([time.perf_counter()] * clients)
        self._start()
        await self._wait_until(self._window_start + seconds)
        while self._is_measuring(now := time.perf_counter()):
            await self._wait_until(now + TICK_SECONDS)
        return await self._end()

    async def run_open_loop(self, rate: float, warm_up_seconds: float, seconds: float) -> LoadStats:
        """Send a fixed number of requests per second, independently of the responses."""
        self._set_window(warm_up_seconds, seconds)
        self._start()
        began, sent = time.perf_counter(), 0
        while self._is_measuring(now := time.perf_counter()):
            due = int((now - began) * rate)
            self._enqueue([began + number / rate for number in range(sent, due)])
            sent = due
            await self._wait_until(now + TICK_SECONDS)
        return await self._end()

    async def close(self) -> None:
        """Close the connection without waiting for pending responses."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._channel.close(None)

    def _set_window(self, warm_up_seconds: float, seconds: float) -> None:
        self._stats = LoadStats(seconds)
        self._window_start = time.perf_counter() + warm_up_seconds

    def _is_measuring(self, now: float) -> bool:
        """Return whether the load continues. It ends early if the stream fails."""
        if any(task.done() for task in self._tasks):
            return False
        extension = now - self._window_start - self._stats.seconds
        if extension > EXTENSION_SECONDS_MAX and not self._stats.latencies_ms:
            raise TimeoutError(f"no transaction was confirmed within {EXTENSION_SECONDS_MAX} s")
        return extension < 0 or not self._stats.latencies_ms

    def _start(self) -> None:
        self._tasks = [
            self._loop.create_task(self._read()),
            self._loop.create_task(self._write()),
        ]

    def _enqueue(self, due: list[float]) -> None:
        if due:
            self._due += due
            self._wake.set()

    async def _write(self) -> None:
        # This task is never cancelled: that would end the call with its pending requests.
        while not self._done:
            await self._wake.wait()
            self._wake.clear()
            due, self._due = self._due, []
            for first in range(0, len(due), 256):
                batch = []
                for at, (id_, data) in zip(due[first : first + 256], self._requests, strict=False):
                    self._due_at[id_] = at
                    batch.append(data)
                # Concatenated protobuf messages decode as one message with all items.
                await self._stream.write(b"".join(batch))

    async def _read(self) -> None:
        while (response := await self._stream.read()) is not EOF:
            now = time.perf_counter()
            for item in response.items:
                self._record(item, now)
            if self._closed_loop:
                self._enqueue([now] * len(response.items))

    def _record(self, item: initiator_pb2.ExecuteStreamResponse.Item, now: float) -> None:
        asked_at = self._due_at.pop(item.id)
        if asked_at < self._window_start:
            if now >= self._window_start and item.HasField("execute"):
                self._stats.answered_at.append(now - self._window_start)
            return
        if item.HasField("execute") and item.execute.outcome.state == CONFIRMED:
            self._stats.latencies_ms.append((now - asked_at) * 1000)
            self._stats.answered_at.append(now - self._window_start)
        elif is_rejection(item.status):
            self._stats.rejected += 1
            slowest_ms = max(self._stats.slowest_rejection_ms, (now - asked_at) * 1000)
            self._stats.slowest_rejection_ms = slowest_ms
        else:
            if not self._stats.failed:
                print(item)
            self._stats.failed += 1

    async def _end(self) -> LoadStats:
        """End the measured time, wait for pending responses and close the stream."""
        self._stats.seconds = time.perf_counter() - self._window_start
        self._closed_loop, self._done = False, True
        self._wake.set()
        reading, writing = self._tasks
        await writing
        await self._stream.done_writing()
        await reading
        await self._channel.close(None)
        return self._stats

    async def _wait_until(self, until: float) -> None:
        over = self._loop.create_future()
        self._loop.call_later(until - time.perf_counter(), _set, over)
        await over


async def capacity_of(address: str, clients: int, warm_up_seconds: float, seconds: float) -> float:
    """Return the transactions per second of closed-loop clients on the no-op participants."""
    initiator = StreamInitiator(address, PARTICIPANTS)
    return (await initiator.run_closed_loop(clients, warm_up_seconds, seconds)).rate


def _set(over: asyncio.Future[None]) -> None:
    if not over.done():
        over.set_result(None)


@lru_cache
def is_rejection(status: bytes) -> bool:
    """Return whether a status is Overloaded. There are few different ones, so they are cached."""
    code: int = status_pb2.Status.FromString(status).code
    return code == code_pb2.RESOURCE_EXHAUSTED


def encode_requests(participants: tuple[str, ...], name: str) -> Iterator[tuple[int, bytes]]:
    """Yield the id and the encoded ExecuteStreamRequest of one transaction after the other.

    The message is encoded once. For each request, only the digits of the id and the xid change.
    """
    id_, digits = 1 << 34, 12
    xid = f"{new_xid()}-{'#' * digits}"
    template = initiator_pb2.ExecuteStreamRequest()
    item = template.items.add(id=id_, timeout_ms=90_000)
    item.execute.xid_is_new = True
    item.execute.begin.name, item.execute.begin.xid = name, xid
    for one in participants:
        tcc = transaction_pb2.BRANCH_KIND_TCC
        item.execute.branches.add(id=one, kind=tcc, action=f"{one}.run")
    before, between, after = _cut(template.SerializeToString(), _varint(id_), b"#" * digits)
    for number in itertools.count():
        xid_digits = f"{number:0{digits}}".encode()
        yield id_ + number, b"".join((before, _varint(id_ + number), between, xid_digits, after))


def _cut(data: bytes, *gaps: bytes) -> tuple[bytes, ...]:
    """Return the parts of `data` around the gaps. Each gap must occur once."""
    parts = []
    for gap in gaps:
        part, found, data = data.partition(gap)
        assert found
        assert gap not in data
        parts.append(part)
    return (*parts, data)


def _varint(number: int) -> bytes:
    """Return a number as a protobuf varint; it has five bytes from 2**28 to 2**35."""
    parts = []
    while number > 0x7F:
        parts.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes((*parts, number))
