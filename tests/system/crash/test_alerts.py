"""A coordinator is killed (SIGKILL) after it has notified a webhook; the next one does not resend
the notification."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
from trypact.v1 import (
    admin_pb2,
    admin_pb2_grpc,
    initiator_pb2,
    initiator_pb2_grpc,
    registry_pb2,
    registry_pb2_grpc,
    transaction_pb2,
)

from tests.support.scripted_participant import ScriptedParticipant, refuses
from tests.support.servers.process import ServerProcess, start_coordinator
from tests.support.servers.webhook import webhook_receiver

pytestmark = pytest.mark.processes

TCC = transaction_pb2.BRANCH_KIND_TCC


async def execute_until_stuck(address: str, endpoint: str, reason: str) -> None:
    """Execute a transaction whose Confirm is refused, with the reason as its xid."""
    async with grpc.aio.insecure_channel(address) as channel:
        registry: Any = registry_pb2_grpc.RegistryServiceStub(channel)
        transactions: Any = initiator_pb2_grpc.TransactionServiceStub(channel)
        admin: Any = admin_pb2_grpc.AdminServiceStub(channel)
        action = registry_pb2.Action(verb="reserve", kinds=[TCC])
        await registry.Register(
            registry_pb2.RegisterRequest(
                participant="inventory", instance="1", endpoint=endpoint, actions=[action]
            )
        )
        await transactions.Execute(
            initiator_pb2.ExecuteRequest(
                begin=initiator_pb2.Begin(xid=reason, name="order"),
                branches=[transaction_pb2.Branch(id=reason, kind=TCC, action="inventory.reserve")],
                wait_until=initiator_pb2.WAIT_UNTIL_DECIDED,
            )
        )
        stuck = admin_pb2.ListTransactionsRequest(filter=f'stuck=true AND text="{reason}"')
        while not (await admin.ListTransactions(stuck)).transactions:
            pass


@pytest.mark.soak
@pytest.mark.processes
async def test_restart_after_a_crash_repeats_no_notification(tmp_path: Path) -> None:
    journal = f"sqlite:///{tmp_path}/journal.db"

    @asynccontextmanager
    async def coordinator(**environment: str) -> AsyncIterator[tuple[ServerProcess, str]]:
        process, address = await asyncio.to_thread(
            start_coordinator, journal, "127.0.0.1:0", environment
        )
        yield process, address
        await asyncio.to_thread(process.kill)

    with webhook_receiver() as receiver:
        async with ScriptedParticipant() as participant:
            for reason in ("damaged", "lost"):
                participant.on(reason, "Confirm", refuses(reason))
            async with coordinator() as (_, address):
                await execute_until_stuck(address, participant.endpoint, "damaged")
            # A coordinator checks the causes when it starts, and then every 5 seconds.
            async with coordinator(TRYPACT_ALERT_URL=receiver.url) as (process, address):
                await asyncio.to_thread(process.wait_for, "alert sent")
                await execute_until_stuck(address, participant.endpoint, "lost")
            async with coordinator(TRYPACT_ALERT_URL=receiver.url) as (process, _):
                await asyncio.to_thread(process.wait_for, "alert sent")

        assert [sent.json["xids"] for sent in receiver.take_all()] == [["damaged"], ["lost"]]
