"""ExecuteStream while the coordinator does not read."""

import asyncio
from typing import Any

import pytest
from grpc.aio import EOF  # type: ignore[attr-defined]
from trypact._client import execute_stream
from trypact._client.execute_stream import ExecuteStream
from trypact._client.rpc import RpcFailure
from trypact.v1 import initiator_pb2

LONG_S = 60.0


class UnreadStream:
    """A gRPC stream whose peer reads nothing until `reading` is set, and never replies."""

    def __init__(self) -> None:
        self.writing = asyncio.Event()
        self.reading = asyncio.Event()
        self.xids: list[str] = []
        self.written = asyncio.Condition()

    async def read(self) -> Any:
        await asyncio.Event().wait()
        return EOF

    async def write(self, data: bytes) -> None:
        self.writing.set()
        await self.reading.wait()
        items = initiator_pb2.ExecuteStreamRequest.FromString(data).items
        async with self.written:
            self.xids.extend(item.execute.begin.xid for item in items)
            self.written.notify_all()

    async def wait_until_read(self, xid: str) -> None:
        async with self.written:
            await self.written.wait_for(lambda: xid in self.xids)

    def cancel(self) -> None:
        pass


async def no_events() -> None:
    """Replace the processing of gRPC's events."""


def request(xid: str) -> initiator_pb2.ExecuteRequest:
    return initiator_pb2.ExecuteRequest(begin=initiator_pb2.Begin(xid=xid))


async def test_execute_stream_does_not_send_cancelled_or_expired_requests() -> None:
    peer = UnreadStream()
    stream = ExecuteStream(lambda: peer, on_end=lambda failure: None, process_events=no_events)
    stream.send(request("being written"), LONG_S)
    await peer.writing.wait()
    late = [stream.send(request(f"late {number}"), 0.001) for number in range(1000)]
    cancelled = stream.send(request("cancelled"), LONG_S)
    cancelled.cancel()
    stream.send(request("awaited"), LONG_S)

    replies = await asyncio.gather(*late)
    peer.reading.set()
    await peer.wait_until_read("awaited")

    assert {reply.status for reply in replies if isinstance(reply, RpcFailure)} == {
        "DEADLINE_EXCEEDED"
    }
    assert peer.xids == ["being written", "awaited"]
    await stream.close()


async def test_execute_stream_rejects_requests_while_its_buffer_is_full(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(execute_stream, "UNSENT_BYTES_MAX", 100)
    peer = UnreadStream()
    stream = ExecuteStream(lambda: peer, on_end=lambda failure: None, process_events=no_events)
    stream.send(request("being written"), LONG_S)
    await peer.writing.wait()
    short = stream.send(request("x" * 200), 0.001)

    refused = await stream.send(request("refused"), LONG_S)
    await short
    stream.send(request("taken"), LONG_S)
    peer.reading.set()
    await peer.wait_until_read("taken")

    assert isinstance(refused, RpcFailure)
    assert refused.status == "UNAVAILABLE"
    assert "refused" not in peer.xids
    await stream.close()
