"""A coordinator with its gRPC server, one scripted participant, and client stubs."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from typing import Any

import grpc
import pytest
from google.rpc import error_details_pb2, status_pb2
from trypact._shared.protocol.ids import uuid7
from trypact.v1 import (
    admin_pb2_grpc,
    initiator_pb2,
    initiator_pb2_grpc,
    registry_pb2,
    registry_pb2_grpc,
    transaction_pb2,
)
from trypact_coordinator.core.policy import Policy
from trypact_coordinator.journal.memory import MemoryJournal, MemoryStore
from trypact_coordinator.journal.wall_clock import wall_clock_us
from trypact_coordinator.ports import AppendResult, Journal, Write
from trypact_coordinator.runtime.clock import JournalClock
from trypact_coordinator.runtime.coordinator import Coordinator
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.server import wire
from trypact_coordinator.server.grpc_server import Server
from trypact_coordinator.transport.by_scheme import TransportByScheme

from tests.support.scripted_participant import ScriptedParticipant

TCC, SAGA, MESSAGE, NOTICE = 1, 2, 3, 4
ALL_KINDS = (TCC, SAGA, MESSAGE, NOTICE)

# Short retry delays, and long ones where a test must not see a retry.
POLICY = Policy(
    backoff_base_ms=5,
    backoff_cap_ms=20,
    stuck_retry_interval_ms=60_000,
    attempts_until_stuck=3,
    pending_poll_interval_ms=60_000,
)
# The participant sends no heartbeats.
SETTINGS = RuntimeSettings(sweep_every_ms=10, heartbeat_timeout_ms=600_000)
SHORT_CALL_TIMEOUT_MS = 300


class Harness:
    """The coordinator, the participant and the stubs of a test."""

    def __init__(
        self,
        server: Server,
        coordinator: Coordinator,
        participant: ScriptedParticipant,
        admin_socket: str = "off",
    ) -> None:
        self.admin_socket = admin_socket
        self.server = server
        self.coordinator = coordinator
        self.participant = participant
        self.channel = grpc.aio.insecure_channel(
            server.address,
            options=[("grpc.enable_retries", 0), ("grpc.max_receive_message_length", 64 << 20)],
        )
        self.transactions: Any = initiator_pb2_grpc.TransactionServiceStub(self.channel)
        self.registry: Any = registry_pb2_grpc.RegistryServiceStub(self.channel)
        self.admin: Any = admin_pb2_grpc.AdminServiceStub(self.channel)

    async def declare_rate_limit(self, verb: str, name: str, per_second: float) -> None:
        """Register the scripted participant again, with a rate limit for one action."""
        request = registration(self.participant.endpoint)
        (action,) = (each for each in request.actions if each.verb == verb)
        action.rate_limit.name, action.rate_limit.per_second = name, per_second
        await self.registry.Register(request)

    async def register(
        self, endpoint: str, participant: str = "inventory", call_timeout_ms: int = 0
    ) -> None:
        await self.registry.Register(registration(endpoint, participant, call_timeout_ms))
        await assume_responses(self.coordinator)

    async def shorten_call_timeout(self) -> None:
        """Make calls of `inventory.reserve` time out soon. On a busy machine, any of them may."""
        await self.register(self.participant.endpoint, call_timeout_ms=SHORT_CALL_TIMEOUT_MS)

    async def execute(
        self, *branches: transaction_pb2.Branch, xid: str = "x", wait_until: int = 1, **begin: Any
    ) -> transaction_pb2.TransactionOutcome:
        begin.setdefault("name", "test")
        answer = await self.transactions.Execute(
            initiator_pb2.ExecuteRequest(
                begin=initiator_pb2.Begin(xid=xid, **begin),
                branches=branches,
                wait_until=wait_until,
            )
        )
        return answer.outcome

    async def begin(self, xid: str = "x", **begin: Any) -> transaction_pb2.TransactionOutcome:
        begin.setdefault("name", "test")
        request = initiator_pb2.BeginRequest(begin=initiator_pb2.Begin(xid=xid, **begin))
        return (await self.transactions.Begin(request)).outcome

    async def try_(
        self, branch: transaction_pb2.Branch, xid: str = "x"
    ) -> transaction_pb2.BranchOutcome:
        request = initiator_pb2.TransactionServiceTryRequest(xid=xid, branch=branch)
        return (await self.transactions.Try(request)).branch


async def assume_responses(coordinator: Coordinator) -> None:
    """Let each instance count as if it had responded once, so that it gets transactions."""
    for instance, _ in coordinator.registry.awaiting_response().values():
        await coordinator.registry.store.save_unverified(instance, False)


def registration(
    endpoint: str, participant: str = "inventory", call_timeout_ms: int = 0
) -> registry_pb2.RegisterRequest:
    return registry_pb2.RegisterRequest(
        participant=participant,
        instance=f"{participant}-1",
        endpoint=endpoint,
        actions=[
            registry_pb2.Action(verb="reserve", kinds=[TCC, SAGA], call_timeout_ms=call_timeout_ms),
            registry_pb2.Action(verb="tell", kinds=[MESSAGE, NOTICE]),
        ],
    )


def hold_journal(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
    """Block all journal writes until the returned event is set."""
    gate, journal = asyncio.Event(), harness.coordinator.writer._journal
    append = journal.append

    async def held(batch: Sequence[Write]) -> AppendResult:
        await gate.wait()
        return await append(batch)

    monkeypatch.setattr(journal, "append", held)
    # On a busy machine, a test may hold the journal for so long that its requests would fail.
    monkeypatch.setattr(harness.coordinator._lease, "commit_s_max", 3_000)
    return gate


def branch(branch_id: str = "b", kind: int = TCC, **fields: Any) -> transaction_pb2.Branch:
    verb = "reserve" if kind in (TCC, SAGA) else "tell"
    fields.setdefault("action", f"inventory.{verb}")
    return transaction_pb2.Branch(id=branch_id, kind=kind, **fields)


_running: list[Harness] = []


async def flush_journals() -> None:
    """Write the lazy records of all running harnesses, because searches read only the journal."""
    for harness in _running:
        await harness.coordinator.writer.flush()


@contextlib.asynccontextmanager
async def run_harness(
    store: MemoryStore | None = None,
    policy: Policy = POLICY,
    settings: RuntimeSettings = SETTINGS,
    *,
    registers: bool = True,
    admin_socket: str = "off",
    name: str = "test",
    journal: Journal | None = None,
) -> AsyncIterator[Harness]:
    coordinator = Coordinator(
        journal=journal or MemoryJournal(store),
        transport=TransportByScheme(wall_clock_us),
        term_id=uuid7(),
        clock=JournalClock(),
        policy=policy,
        settings=settings,
    )
    server = Server(
        coordinator,
        "127.0.0.1:0",
        insecure=False,
        rpcs_max=1_000,
        admin_socket=admin_socket,
        secret_keys=("password",),
    )
    async with ScriptedParticipant() as participant:
        await server.start()
        await coordinator.start(name, server.address)
        await server.open()
        harness = Harness(server, coordinator, participant, admin_socket)
        _running.append(harness)
        try:
            if registers:
                # With the administrator's rights, so that it remains when tokens become required.
                await coordinator.registration.register(
                    wire.instance_of(registration(participant.endpoint), 0)
                )
            yield harness
        finally:
            _running.remove(harness)
            await coordinator.stop(0)
            await harness.channel.close()
            await server.stop(0)


class Error:
    """A gRPC error with its google.rpc details unpacked."""

    def __init__(self, error: grpc.aio.AioRpcError) -> None:
        self.status = error.code().name
        self.message = error.details() or ""
        self.reason = ""
        self.fields: list[str] = []
        self.retry_after_ms = 0
        self.reference = ""
        for key, value in error.trailing_metadata() or ():
            if key == "grpc-status-details-bin":
                self._read(status_pb2.Status.FromString(value))

    def _read(self, status: status_pb2.Status) -> None:
        assert status.message == self.message
        info = error_details_pb2.ErrorInfo()
        bad = error_details_pb2.BadRequest()
        retry = error_details_pb2.RetryInfo()
        for detail in status.details:
            if detail.Unpack(info):
                assert info.domain == "trypact"
                self.reason = info.reason
                self.reference = info.metadata.get("reference", "")
            elif detail.Unpack(bad):
                self.fields = [violation.field for violation in bad.field_violations]
            elif detail.Unpack(retry):
                self.retry_after_ms = retry.retry_delay.ToMilliseconds()


@contextlib.contextmanager
def refused(status: str, reason: str) -> Any:
    """Expect an error with that status and reason; the yielded list has it after the block."""
    found: list[Error] = []
    try:
        yield found
    except grpc.aio.AioRpcError as raised:
        error = Error(raised)
        assert (error.status, error.reason) == (status, reason), error.message
        found.append(error)
    else:
        raise AssertionError(f"no error was raised; expected {reason}")
