"""A thief with a participant's token, and the participant itself, on real connections."""

import asyncio
import itertools
from collections import Counter
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import grpc
import pytest
import trypact
from msgspec.structs import replace
from sqlalchemy import Connection
from trypact._shared.protocol import metadata
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact.v1 import admin_pb2, initiator_pb2, registry_pb2
from trypact_coordinator.bootstrap import running
from trypact_coordinator.core.events import Ok
from trypact_coordinator.core.transaction import Operation
from trypact_coordinator.ports import Credential, Instance
from trypact_coordinator.server import wire
from trypact_coordinator.settings import Settings

from tests.sdk.direct_calls import call
from tests.support.harness import SETTINGS, Harness, branch, registration, run_harness
from tests.support.scripted_participant import hangs
from tests.support.servers.process import free_address

pytestmark = pytest.mark.long

SCOPES = ["participant:inventory"]
DECIDED = 2


class Scene:
    """A participant of the SDK with a token file. The harness's participant is the thief."""

    def __init__(self, harness: Harness, endpoint: str, token_file: Path) -> None:
        self.harness = harness
        self.tokens = harness.coordinator.tokens
        self.endpoint = endpoint
        self.token_file = token_file
        self._xids = itertools.count()

    async def register_thief(self, token: str) -> str:
        """Return the thief's call key."""
        request = registration(self.harness.participant.endpoint, call_timeout_ms=3_600_000)
        headers = (("authorization", f"Bearer {token}"),)
        return str((await self.harness.registry.Register(request, metadata=headers)).call_key)

    async def accepts(self, key: str) -> bool:
        try:
            await call(self.endpoint, "Cancel", key)
        except grpc.aio.AioRpcError as error:
            return error.code() is not grpc.StatusCode.UNAUTHENTICATED
        return True

    async def execute(self) -> None:
        await self.harness.execute(branch(payload=b"{}"), xid=f"x-{next(self._xids)}")

    async def until(self, condition: Callable[[], bool]) -> None:
        """Check a condition after each exchange of registrations."""
        async with asyncio.timeout(60):
            while not condition():
                await self.harness.coordinator.registry_exchange.next()


class Reserve:
    def __init__(self) -> None:
        self.confirmed: list[str] = []

    def try_(self, call: trypact.Call[dict[str, Any]], connection: Connection) -> None:
        pass

    def confirm(self, call: trypact.Call[dict[str, Any]], connection: Connection) -> None:
        self.confirmed.append(call.xid)

    def cancel(self, call: trypact.Call[dict[str, Any]], connection: Connection) -> None:
        pass


@pytest.fixture
def reserve() -> Reserve:
    return Reserve()


@pytest.fixture
async def scene(
    reserve: Reserve, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Scene]:
    monkeypatch.setattr(metadata, "TOKEN_FILE_SECONDS", 1e-9)
    monkeypatch.setenv("TRYPACT_TOKEN_FILE", str(tmp_path / "token"))
    settings = replace(SETTINGS, heartbeat_interval_ms=50, registry_exchange_interval_ms=1_000)
    engine = sqlite_engine(tmp_path / "inventory.db")
    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    participant = trypact.Participant("inventory", fence=fence)
    participant.tcc("reserve")(reserve)
    async with run_harness(settings=settings, registers=False) as harness:
        _, secret = await harness.coordinator.tokens.create("inventory", SCOPES, "test")
        (tmp_path / "token").write_text(secret)
        async with participant.serve(coordinator=harness.server.address, grace=0.1) as server:
            await server.wait_registered()
            yield Scene(harness, server.endpoint, tmp_path / "token")
    engine.dispose()


async def test_calls_of_a_revoked_instance_go_to_the_others(scene: Scene, reserve: Reserve) -> None:
    thief = scene.harness.participant
    thief.on("b", "Confirm", hangs())
    key = await scene.register_thief((await scene.tokens.create("old", SCOPES, "test"))[1])
    assert not await scene.accepts(key)
    listed = await scene.harness.registry.ListParticipants(registry_pb2.ListParticipantsRequest())
    assert [each.registered_by for each in listed.participants[0].instances] == ["inventory", "old"]
    # The instances take turns, so the thief gets the first Try, and then the second one's Confirm.
    for xid in ("first", "second"):
        await scene.harness.begin(xid)
        await scene.harness.try_(branch(payload=b"{}"), xid)
    # The coordinator forgets which instance has run each Try, as after a restart.
    scene.harness.coordinator.affinity.endpoints.clear()
    commit = initiator_pb2.CommitRequest(xid="second", branch_ids=["b"], wait_until=DECIDED)
    await scene.harness.transactions.Commit(commit)
    await thief.called("b", "Confirm")
    assert reserve.confirmed == []

    await scene.tokens.revoke("old")

    await scene.until(lambda: reserve.confirmed == ["second"])


@pytest.mark.parametrize("journal", ["sqlite", "postgres"])
async def test_revoked_instance_is_removed_from_the_journal(
    journal: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    url = request.getfixturevalue("postgres_url") if journal == "postgres" else ""
    settings = Settings(listen=free_address(), journal=url or f"sqlite:///{tmp_path}/journal.db")
    async with running(settings) as server:
        coordinator = server.coordinator
        token, _ = await coordinator.tokens.create("old", SCOPES, "test")
        instance = wire.instance_of(registration("127.0.0.1:1"), 0)
        await coordinator.registration.register(
            replace(instance, credential=Credential(token.id, token.name))
        )

        await coordinator.tokens.revoke("old")
        await coordinator.registry_exchange.next()

        assert not await coordinator._journal.objects.all(Instance)


async def test_rotation_of_a_stolen_token_ends_its_key_without_a_failed_call(
    scene: Scene, caplog: pytest.LogCaptureFixture
) -> None:
    key = await scene.register_thief(scene.token_file.read_text())
    remove = admin_pb2.RemoveParticipantRequest(participant="inventory", instance="inventory-1")
    await scene.harness.admin.RemoveParticipant(remove)
    assert await scene.accepts(key)

    # The key remains while the file is being written.
    scene.token_file.write_text("incomplete")
    await scene.until(lambda: "UNAUTHENTICATED" in caplog.text)
    await scene.execute()
    scene.token_file.write_text((await scene.tokens.rotate("inventory", 600_000, "test"))[1])
    async with asyncio.timeout(60):
        while await scene.accepts(key):
            await asyncio.gather(*(scene.execute() for _ in range(4)))
    await scene.execute()

    attempts = Counter(scene.harness.coordinator.stats.attempts["inventory"])
    assert set(+attempts) == {(Operation.TRY, Ok), (Operation.CONFIRM, Ok)}


@pytest.mark.parametrize("content", [b"invalid", b"\xff is unreadable"])
async def test_participant_discards_its_key_when_its_token_stays_unusable(
    scene: Scene, content: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("trypact._participant.registration.UNCONFIRMED_KEY_S", 0.0)
    key = await scene.register_thief(scene.token_file.read_text())

    scene.token_file.write_bytes(content)

    async with asyncio.timeout(60):
        while await scene.accepts(key):
            pass


async def test_participant_discards_the_key_of_its_revoked_token(scene: Scene) -> None:
    key = await scene.register_thief(scene.token_file.read_text())
    assert await scene.accepts(key)

    _, secret = await scene.tokens.rotate("inventory", 0, "test")

    async with asyncio.timeout(60):
        while await scene.accepts(key):
            pass
    scene.token_file.write_text(secret)
    registry = scene.harness.coordinator.registry
    await scene.until(
        lambda: [each.address for each in registry.live_endpoints("inventory")] == [scene.endpoint]
    )
    await scene.execute()
    assert not await scene.accepts(key)
