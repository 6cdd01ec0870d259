"""A participant accepts only the calls of the coordinator with which it is registered."""

from typing import Any

import grpc
import pytest
import trypact
from trypact._participant.grpc import call_key
from trypact.v1 import (
    participant_pb2,
    participant_pb2_grpc,
    registry_pb2,
    registry_pb2_grpc,
    transaction_pb2,
)
from trypact_coordinator.runtime.participants.registry import Registry

from tests.sdk.direct_calls import call
from tests.support.world import World

pytestmark = pytest.mark.long

OPERATIONS = ("Try", "Confirm", "Cancel", "Deliver")
METHODS = tuple(participant_pb2.DESCRIPTOR.services_by_name["ParticipantService"].methods_by_name)
OTHER = "other"


def registry_of(world: World) -> Registry:
    assert world.coordinator is not None
    return world.coordinator.coordinator.registry


def endpoint_of(world: World, participant: str = "bank") -> str:
    (view,) = (view for view in registry_of(world).overview() if view.name == participant)
    return view.instances[0].endpoint


def keys_of(world: World) -> list[tuple[str, ...]]:
    return [row.call_keys for view in registry_of(world).overview() for row in view.instances]


async def register(world: World, participant: str, endpoint: str) -> str:
    """Register a participant without the SDK; return its call key."""
    action = registry_pb2.Action(verb="freeze", kinds=[transaction_pb2.BRANCH_KIND_TCC])
    request = registry_pb2.RegisterRequest(
        participant=participant, instance="one", endpoint=endpoint, actions=[action]
    )
    async with grpc.aio.insecure_channel(world.endpoint) as channel:
        stub: Any = registry_pb2_grpc.RegistryServiceStub(channel)
        return str((await stub.Register(request)).call_key)


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("key", [None, "", "wrong", OTHER])
async def test_participant_rejects_call_without_its_call_key(
    world: World, method: str, key: str | None
) -> None:
    if key == OTHER:
        key = await register(world, "other", "127.0.0.1:1")
        assert key

    with pytest.raises(grpc.aio.AioRpcError) as rejected:
        await call(endpoint_of(world), method, key)

    assert rejected.value.code() is grpc.StatusCode.UNAUTHENTICATED
    assert world.bank.calls == []
    with world.bank.engine.connect() as connection:
        assert not connection.exec_driver_sql("SELECT * FROM trypact_fence WHERE xid <> ''").all()


@pytest.mark.one_case
@pytest.mark.parametrize("method", METHODS)
async def test_participant_checks_the_call_key_before_it_decodes(world: World, method: str) -> None:
    async with grpc.aio.insecure_channel(endpoint_of(world)) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as rejected:
            await channel.unary_unary(f"/trypact.v1.ParticipantService/{method}")(b"\xff")

    assert rejected.value.code() is grpc.StatusCode.UNAUTHENTICATED


async def test_participant_rejects_stream_after_its_first_request(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("trypact._shared.protocol.streams.FIRST_REQUEST_TIMEOUT_S", 600)
    async with grpc.aio.insecure_channel(endpoint_of(world)) as channel:
        stub: Any = participant_pb2_grpc.ParticipantServiceStub(channel)
        stream = stub.CallStream()
        # An immediate rejection would arrive during these calls, and the write would fail.
        for _ in range(3):
            with pytest.raises(grpc.aio.AioRpcError):
                await stub.Try(participant_pb2.TryRequest())

        await stream.write(participant_pb2.CallStreamRequest())

        assert await stream.code() is grpc.StatusCode.UNAUTHENTICATED


async def test_participant_cannot_redirect_its_calls_to_another_one(
    world: World, client: trypact.Client
) -> None:
    await register(world, "thief", endpoint_of(world))

    with pytest.raises(trypact.TransactionFailed, match="UNAUTHENTICATED"):
        branch = trypact.tcc("thief.freeze", {"amount": 1}, attempts=1)
        await client.execute("theft", [branch])

    assert world.bank.calls == []


async def test_call_key_is_the_same_after_a_restart_of_the_coordinator(
    world: World, client: trypact.Client
) -> None:
    before = keys_of(world)
    assert all(before)
    await world.stop()
    await world.start()

    assert keys_of(world) == before
    outcome = await client.execute("order", [trypact.tcc("bank.freeze", {"amount": 1})])
    assert outcome.state is trypact.State.CONFIRMED


async def test_participant_is_unavailable_before_its_registration(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(call_key, "REGISTRATION_TIMEOUT_S", 0.01)
    await world.stop()
    async with world.bank.participant.serve(coordinator=world.endpoint, grace=0.1) as server:
        with pytest.raises(grpc.aio.AioRpcError) as rejected:
            await call(server.endpoint, "Cancel", None)

    assert rejected.value.code() is grpc.StatusCode.UNAVAILABLE
    assert world.bank.calls == []
