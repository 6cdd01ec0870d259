"""The connection of a `SyncClient`, on which concurrent requests share an ExecuteStream.

A request that is the only one in flight is sent as a unary call, because it has no batch to join.
So a process that sends one request at a time starts no thread. A stream and its threads end soon
after its last request.

The stream uses synchronous gRPC, and so depends on no event loop. `grpc.aio` would wake all loops
of the process for each event, and does not support gevent.
"""

import os
import threading
from collections.abc import Callable
from contextlib import closing
from functools import cache
from itertools import count, islice
from typing import Any

import grpc
from google.protobuf.message import DecodeError, Message

from trypact._client import execute_stream
from trypact._client.execute_stream import Reply
from trypact._client.rpc import (
    CLOSED,
    CLOSED_IN_FLIGHT,
    RpcFailure,
    SendRequest,
    failure_from_error,
)
from trypact._shared.protocol.channels import Channel
from trypact._shared.protocol.metadata import Metadata, token_metadata
from trypact._shared.protocol.send_buffer import BATCH_BYTES_MAX, BATCH_ITEMS_MAX
from trypact.v1 import initiator_pb2

# A stream ends if all its requests have their replies, and none was sent for this time.
STREAM_IDLE_S = 1.0
# How long a fork waits at most for the thread of an idle stream to end.
FORK_WAIT_S = 1.0


class SyncConnection:
    """One channel, with a stream for each token that is in concurrent use. Thread-safe.

    Args:
        channel: to a coordinator.
        on_draining: called when the coordinator is shutting down.
    """

    def __init__(self, channel: Channel, on_draining: Callable[[], None]) -> None:
        self._channel = channel
        self._on_draining = on_draining
        self._process_id = os.getpid()
        self._lock = threading.Lock()
        self._streams: dict[Metadata, _Stream] = {}
        self._is_closed = False
        # The client updates this count under its own lock, so that it never closes a connection
        # that is in use.
        self.calls_in_flight = 0

    def close(self) -> None:
        """Disconnect; the requests in flight fail."""
        self._is_closed = True
        self._channel.close()

    def send(self, send: SendRequest) -> Any:
        """Return the response or an RpcFailure."""
        try:
            token = token_metadata()
            reply = self._send_on_stream(send, token)
            if reply is None or execute_stream.needs_forwarding(reply):
                reply = self._call(send, token)
        except Exception as error:
            reply = failure_from_error(error)
        if self._is_closed and isinstance(reply, RpcFailure) and reply.status == "UNAVAILABLE":
            return CLOSED_IN_FLIGHT
        return reply

    def _call(self, send: SendRequest, token: Metadata) -> Any:
        call = self._channel.unary_unary(
            send.rpc.path, type(send.request).SerializeToString, send.rpc.response.FromString
        )
        try:
            return call(send.request, timeout=send.timeout, metadata=token)
        except ValueError:
            # Another thread has closed the channel.
            return CLOSED

    def _send_on_stream(self, send: SendRequest, token: Metadata) -> Reply | None:
        """Return the reply, or None if the request was not sent."""
        if self.calls_in_flight == 1 or not execute_stream.is_streamed(send):
            return None
        if self._process_id != os.getpid():
            return None  # the threads of the channel's streams have not survived the fork
        with self._lock:
            self._streams = {key: each for key, each in self._streams.items() if each.is_open}
            if token not in self._streams:
                try:
                    self._streams[token] = _Stream(self._channel, token, self._on_draining)
                except RuntimeError:
                    return None  # no thread can start, as at the end of the interpreter
            stream = self._streams[token]
        return stream.send(send.request, send.timeout)


class _PendingRequest:
    """A request whose thread waits for its reply.

    The thread blocks on the lock `replied`, which the stream's thread releases. A lock costs less
    than a future.
    """

    def __init__(self) -> None:
        self.reply: Reply = execute_stream.TIMED_OUT
        self.replied = threading.Lock()
        self.replied.acquire()


class _Stream(threading.Thread):
    """One stream. A thread of gRPC writes its batches, and this thread reads the replies.

    The unsent requests need no limit, because each calling thread has at most one.
    """

    def __init__(self, channel: Channel, token: Metadata, on_draining: Callable[[], None]) -> None:
        super().__init__(name="trypact-stream", daemon=True)
        self._channel = channel
        self._token = token
        self._on_draining = on_draining
        self._ids = count(1)
        self._changed = threading.Condition()
        self._unsent: dict[int, bytes] = {}
        self._pending: dict[int, _PendingRequest] = {}
        # Whether it accepts further requests.
        self.is_open = True
        _end_idle_streams_before_forks()
        self.start()

    def send(self, request: Message, timeout: float) -> Reply | None:
        """Send a request in the next batch, and return its reply; None if the stream has ended."""
        id_ = next(self._ids)
        data = execute_stream.encode_request(id_, request, timeout)
        pending = _PendingRequest()
        try:
            with self._changed:
                if not self.is_open:
                    return None
                self._pending[id_] = pending
                self._unsent[id_] = data
                self._changed.notify()
            pending.replied.acquire(timeout=min(timeout, threading.TIMEOUT_MAX))
            return pending.reply
        finally:
            with self._changed:
                self._pending.pop(id_, None)
                self._unsent.pop(id_, None)

    def end_if_idle(self) -> None:
        """End the stream and wait for its thread, unless a request is in flight."""
        with self._changed:
            if self._pending:
                return
            self._finish()
        self.join(FORK_WAIT_S)

    def _next_batch(self) -> bytes:
        """Wait for requests, and return all that fit into a message; none at the stream's end."""
        with self._changed:
            while self.is_open and not self._unsent:
                if not self._changed.wait(STREAM_IDLE_S) and not self._pending:
                    self.is_open = False
            batch = bytearray()
            for id_ in list(islice(self._unsent, BATCH_ITEMS_MAX)):
                if batch and len(batch) + len(self._unsent[id_]) > BATCH_BYTES_MAX:
                    break
                batch += self._unsent.pop(id_)
            return bytes(batch)

    def run(self) -> None:
        """Read replies until the stream ends, and then fail the pending requests."""
        failure = execute_stream.ENDED
        batches = iter(self._next_batch, b"")
        try:
            with closing(self._channel.stream(execute_stream.PATH, batches, self._token)) as stream:
                for data in stream:
                    self._on_response(initiator_pb2.ExecuteStreamResponse.FromString(data))
        except grpc.RpcError as error:
            failure = execute_stream.stream_failure(error)
        except DecodeError:
            failure = execute_stream.UNREADABLE_BATCH
        except Exception as error:  # the channel is closed, or gRPC cannot start its threads
            failure = RpcFailure("UNAVAILABLE", f"the stream broke: {error}")
        finally:
            with self._changed:
                self._finish()
                for id_ in list(self._pending):
                    self._resolve(id_, failure)

    def _on_response(self, response: initiator_pb2.ExecuteStreamResponse) -> None:
        with self._changed:
            if response.draining:
                self._on_draining()
                self._finish()
            for item in response.items:
                self._resolve(item.id, execute_stream.parse_reply(item))

    def _finish(self) -> None:
        self.is_open = False
        self._changed.notify()

    def _resolve(self, id_: int, reply: Reply) -> None:
        if pending := self._pending.pop(id_, None):
            pending.reply = reply
            pending.replied.release()


@cache
def _end_idle_streams_before_forks() -> None:
    """Register a hook that ends idle streams before a fork.

    gRPC skips its own preparation for a fork while a stream is open.
    """

    def end_idle_streams() -> None:
        for thread in threading.enumerate():
            if isinstance(thread, _Stream) and thread.is_alive():
                thread.end_if_idle()

    if hasattr(os, "register_at_fork"):
        os.register_at_fork(before=end_idle_streams)
