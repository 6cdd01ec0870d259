"""A participant in JavaScript without an SDK, together with one in Python."""

import asyncio
import json
from pathlib import Path
from typing import Any

import grpc
import pytest
import trypact
from trypact.v1 import participant_pb2, participant_pb2_grpc, registry_pb2, registry_pb2_grpc

from tests.integration.node.conftest import HERE, REGISTERED, Setup, start_stalls
from tests.integration.server.metrics_client import scrape
from tests.repo_rules.repository import ROOT


async def test_node_participant_is_confirmed_together_with_a_python_one(setup: Setup) -> None:
    outcome = await setup.execute("play", seats=2, cents=50)

    assert outcome.state is trypact.State.CONFIRMED
    assert outcome.branch("stalls").result == b'{"seats":2}'
    assert await setup.wait_for_output(r"Confirm play stalls: ok, (\d+) free") == "8"
    assert setup.purse.ran == ["Try", "Confirm"]


async def test_node_participant_refusal_cancels_the_python_one(setup: Setup) -> None:
    with pytest.raises(trypact.TransactionCancelled, match="sold_out: 10 left"):
        await setup.execute("crowd", seats=11, cents=50)

    assert await setup.wait_for_output(r"Try crowd stalls: (\w+), 10 free") == "refused"
    await setup.client.wait("crowd")
    assert setup.purse.ran in (["Try", "Cancel"], [])


@pytest.mark.parametrize(
    "payload",
    [
        {},
        {"seats": 0},
        {"seats": -1},
        {"seats": 1.5},
        {"seats": "2"},
        {"seats": None},
        [2],
        2,
        None,
        b"two seats",
        b"",
    ],
    ids=repr,
)
async def test_node_participant_refuses_invalid_payloads(setup: Setup, payload: object) -> None:
    with pytest.raises(trypact.TransactionCancelled, match="bad_request: send"):
        await setup.execute_payload("odd", payload, cents=50)

    assert await setup.wait_for_output(r"Try odd stalls: refused, (.+) free") == "10"
    assert (await setup.execute("play", seats=2, cents=50)).state is trypact.State.CONFIRMED


async def test_node_participant_is_cancelled_when_the_python_one_refuses(setup: Setup) -> None:
    setup.purse.may_try.clear()
    refused = asyncio.create_task(setup.execute("dear", seats=2, cents=100))
    assert await setup.wait_for_output(r"Try dear stalls: ok, (\d+) free") == "8"
    setup.purse.may_try.set()

    with pytest.raises(trypact.TransactionCancelled, match="too_much"):
        await refused
    assert await setup.wait_for_output(r"Cancel dear stalls: ok, (\d+) free") == "10"


async def test_node_participant_killed_after_try_is_confirmed_after_restart(
    setup: Setup,
) -> None:
    setup.purse.may_try.clear()
    outcome = asyncio.create_task(setup.execute("play", seats=2, cents=50))
    await setup.wait_for_output(r"Try play stalls: (ok)")
    setup.stalls.kill()
    setup.purse.may_try.set()
    setup.stalls = setup.start_stalls()

    assert await setup.wait_for_output(REGISTERED) == "8"
    assert (await outcome).state is trypact.State.CONFIRMED
    assert await setup.wait_for_output(r"Confirm play stalls: ok, (\d+) free") == "8"


class DelayedRegistry(registry_pb2_grpc.RegistryServiceServicer):
    """Responds to a registration when `respond` is set."""

    def __init__(self) -> None:
        self.endpoints = asyncio.Queue[str]()
        self.respond = asyncio.Event()

    async def Register(self, request: Any, context: Any) -> Any:  # noqa: N802
        self.endpoints.put_nowait(request.endpoint)
        await self.respond.wait()
        return registry_pb2.RegisterResponse(call_key="key", heartbeat_interval_ms=600_000)


@pytest.mark.node
async def test_node_participant_accepts_a_call_that_arrives_before_its_key(tmp_path: Path) -> None:
    registry, server = DelayedRegistry(), grpc.aio.server()
    registry_pb2_grpc.add_RegistryServiceServicer_to_server(registry, server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    stalls = start_stalls(tmp_path, f"127.0.0.1:{port}")
    try:
        async with grpc.aio.insecure_channel(await registry.endpoints.get()) as channel:
            stub = participant_pb2_grpc.ParticipantServiceStub(channel)
            request = participant_pb2.CancelRequest(call={"xid": "play", "branch_id": "stalls"})
            cancel = stub.Cancel(request, metadata=(("trypact-call-key", "key"),))
            # The Cancel arrives during these calls of a method that is not implemented.
            for _ in range(3):
                await stub.Deliver(participant_pb2.DeliverRequest()).code()
            registry.respond.set()
            assert (await cancel).answer.HasField("ok")
    finally:
        stalls.kill()
        await server.stop(None)


async def test_participant_without_call_stream_gets_unary_calls_only(
    setup: Setup,
) -> None:
    for number in range(5):
        await setup.execute(f"play{number}", seats=1, cents=1)

    attempts = (await scrape(setup.url)).series("branch_attempts_total")

    # No attempt was wasted on CallStream.
    assert {key: count for key, count in attempts.items() if key[2] == "stalls"} == {
        ("try", "ok", "stalls"): 5,
        ("confirm", "ok", "stalls"): 5,
    }


def test_other_language_page_shows_the_tested_program() -> None:
    program = (HERE / "stalls.js").read_text()

    assert f"```js\n{program}```\n" in (ROOT / "docs/how-to/another-language.md").read_text()


def test_node_packages_are_pinned_by_hash() -> None:
    packages = json.loads((HERE / "package-lock.json").read_text())["packages"]
    installed = {name: package for name, package in packages.items() if name}

    assert installed
    assert all("integrity" in package for package in installed.values())
    assert not any("resolved" in package for package in installed.values())
