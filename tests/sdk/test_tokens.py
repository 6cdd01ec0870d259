"""The SDK sends the token of its environment with every call to the coordinator."""

import asyncio
from pathlib import Path

import pytest
import trypact
from trypact._shared.protocol import metadata
from trypact._shared.protocol.channels import Channel
from trypact.errors import InvalidRequest, NotAllowed, Unauthenticated

from tests.support.world import World

FREEZE = trypact.tcc("bank.freeze", {"amount": 1})


async def create_token(world: World, name: str, *scopes: str) -> str:
    assert world.coordinator is not None
    _, secret = await world.coordinator.coordinator.tokens.create(name, scopes, "test")
    return secret


async def test_client_and_participant_send_the_token_of_their_environment(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    await create_token(world, "root", "admin")
    token = await create_token(world, "shop", "initiator", "participant:bank")
    monkeypatch.setenv("TRYPACT_TOKEN", token)

    async with (
        world.bank.participant.serve(coordinator=world.endpoint, grace=0.1) as server,
        trypact.Client(world.endpoint) as client,
    ):
        await server.wait_registered()
        outcome = await client.execute("order", [FREEZE])
        assert (await client.get(outcome.xid)).state is trypact.State.CONFIRMED


async def test_client_without_a_valid_token_raises_unauthenticated(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    await create_token(world, "root", "admin")
    async with trypact.Client(world.endpoint) as client:
        with pytest.raises(Unauthenticated, match="TRYPACT_TOKEN"):
            await client.execute("order", [FREEZE])
        with pytest.raises(Unauthenticated):
            await client.get("x")
        monkeypatch.setenv("TRYPACT_TOKEN", await create_token(world, "ada", "viewer"))
        with pytest.raises(NotAllowed, match="initiator"):
            await client.execute("order", [FREEZE])

    assert world.bank.calls == []


async def test_client_reads_a_replaced_token_file(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(metadata, "TOKEN_FILE_SECONDS", 1e-9)
    file = tmp_path / "token"
    monkeypatch.setenv("TRYPACT_TOKEN_FILE", str(file))
    async with trypact.Client(world.endpoint) as client:
        with pytest.raises(
            InvalidRequest, match=r"TRYPACT_TOKEN_FILE must name a readable file: .*No such file"
        ):
            await client.execute("order", [FREEZE])
        file.write_text("replaced")
        with pytest.raises(Unauthenticated):
            await client.execute("order", [FREEZE])
        file.write_text(await create_token(world, "shop", "initiator") + "\n")

        assert (await client.execute("order", [FREEZE])).state is trypact.State.CONFIRMED


async def test_client_reports_a_late_timeout_as_an_unknown_outcome(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A TimeoutError is an OSError, but not one of the token file."""

    def time_out(*arguments: object, **more: object) -> object:
        raise TimeoutError

    def execute() -> None:
        with trypact.SyncClient(world.endpoint) as client:
            monkeypatch.setattr(Channel, "unary_unary", lambda *_: time_out)
            client.execute("order", [FREEZE])

    with pytest.raises(trypact.OutcomeUnknown):
        await asyncio.to_thread(execute)
