"""Forwards requests to the coordinator that drives their transaction.

Each open transaction is driven by one coordinator, and clients send requests to any of them. So a
request can arrive at the wrong one, for example after the initiator has changed its coordinator.
"""

import hmac
from typing import Any

import grpc
from google.rpc import status_pb2
from trypact._shared.protocol.channels import (
    AsyncChannel,
    ConnectionFailed,
    Connector,
    connect_timeout,
    ping_options,
)
from trypact._shared.protocol.metadata import AUTHORIZATION, REVISION_KEY
from trypact._shared.protocol.revision import OLDEST_REVISION

from trypact_coordinator.core.errors import HeldElsewhere
from trypact_coordinator.logs import Logger
from trypact_coordinator.server.access import FORWARDED
from trypact_coordinator.server.errors import DETAILS_KEY, RelayedError

# The metadata key of a request that has arrived over HTTP. It selects the form of the fingerprint.
OVER_HTTP = "trypact-over-http"

_OPTIONS = (
    ("grpc.primary_user_agent", "trypact-coordinator"),
    ("grpc.max_receive_message_length", -1),
    # Detects within seconds that the other coordinator is stopped or cut off.
    *ping_options(interval_ms=2_000, timeout_ms=2_000),
    connect_timeout(1_000),
)
# Above this number, the oldest channel is closed. Coordinators may change their addresses.
_CHANNELS_MAX = 256

log = Logger(__name__)


class Forwarder:
    """The connections to other coordinators.

    They use TLS if `TRYPACT_CA` is set, like those of clients.
    """

    def __init__(self) -> None:
        self._connector = Connector(log, _OPTIONS)
        self._channels: dict[str, AsyncChannel] = {}
        self._secret = ""

    def open(self, installation: str, secret: str) -> None:
        """Let only the coordinators of this installation process the calls.

        Args:
            installation: its id.
            secret: signs the addresses of the senders. Only the coordinators have it.
        """
        self._connector.installation = installation
        self._secret = secret

    async def forward(self, method: str, request: Any, held: HeldElsewhere, context: Any) -> bytes:
        """Return the response of the coordinator that drives the transaction.

        Args:
            method: the full name of a unary method.
            request: its message.
            held: has the address of that coordinator.
            context: of the incoming call. Its token and its deadline apply to the forwarded call.

        Raises RelayedError with the status of the other coordinator, and HeldElsewhere if it cannot
        be reached.
        """
        if not held.address or FORWARDED in dict(context.invocation_metadata() or ()):
            raise held
        try:
            return await self.call(held.address, method, request, context, context.time_remaining())
        except ConnectionFailed:
            raise held from None
        except grpc.aio.AioRpcError as error:
            raise RelayedError(_status_of(error)) from None

    async def call(
        self, address: str, method: str, request: Any, context: Any, timeout_s: float | None
    ) -> bytes:
        """Call another coordinator with the token of an incoming call. Raises AioRpcError."""
        received = dict(context.invocation_metadata() or ()) if context else {}
        metadata = [(FORWARDED, _signed(context.peer() if context else "-", self._secret))]
        metadata += [(key, received[key]) for key in (AUTHORIZATION, OVER_HTTP) if key in received]
        # The other coordinator may be older, and must serve each request that it understands.
        metadata.append((REVISION_KEY, received.get(REVISION_KEY, str(OLDEST_REVISION))))
        if len(self._channels) > _CHANNELS_MAX:
            await self._channels.pop(next(iter(self._channels))).close()
        call: Any = self._channel(address).unary_unary(method, None, None)
        response: bytes = await call(
            request.SerializeToString(), timeout=timeout_s, metadata=metadata
        )
        return response

    async def close(self) -> None:
        """Close all connections."""
        for channel in self._channels.values():
            await channel.close()

    def _channel(self, address: str) -> AsyncChannel:
        channel = self._channels.get(address)
        if channel is None:
            channel = self._channels[address] = AsyncChannel(self._connector, address)
        return channel


def forwarded_for(context: Any, secret: str) -> str:
    """Return the address of the sender of a call that a coordinator has forwarded, or else ""."""
    value = dict(context.invocation_metadata() or ()).get(FORWARDED, "")
    peer: str = value.partition(" ")[2]
    return peer if hmac.compare_digest(value.encode(), _signed(peer, secret).encode()) else ""


def _signed(peer: str, secret: str) -> str:
    return f"{hmac.digest(secret.encode(), f'forwarded {peer}'.encode(), 'sha256').hex()} {peer}"


def _status_of(error: grpc.aio.AioRpcError) -> status_pb2.Status:
    """Return the google.rpc.Status of an error."""
    trailer: Any = error.trailing_metadata()
    for key, value in trailer or ():
        if key == DETAILS_KEY and isinstance(value, bytes):
            return status_pb2.Status.FromString(value)
    return status_pb2.Status(code=error.code().value[0], message=error.details() or "")
