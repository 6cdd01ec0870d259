"""A coordinator is killed (SIGKILL) during operator commands. The journal then has the change and
the audit entry of each command, or neither."""

import asyncio
from collections import Counter
from itertools import cycle
from typing import Any

import grpc.aio
import pytest
from trypact.v1 import admin_pb2, admin_pb2_grpc, initiator_pb2, initiator_pb2_grpc
from trypact_coordinator.audit import AuditQuery
from trypact_coordinator.core.transaction import EntryKind
from trypact_coordinator.journal import open_journal
from trypact_coordinator.journal_conformance.audit import verified
from trypact_coordinator.ports import Query

from tests.system.crash.coordinators import Coordinators

pytestmark = pytest.mark.processes

XIDS = [f"order-{number}" for number in range(20)]
COMMANDS_BEFORE_CRASH = 200
END = (1 << 63) - 1


async def test_crash_keeps_each_command_with_its_audit_entry_or_neither(
    coordinators: Coordinators,
) -> None:
    process = await coordinators.start()
    answered: Counter[str] = Counter()
    enough = asyncio.Event()

    async def send_commands(channel: grpc.aio.Channel, xid: str) -> None:
        transactions: Any = initiator_pb2_grpc.TransactionServiceStub(channel)
        admin: Any = admin_pb2_grpc.AdminServiceStub(channel)
        begin = initiator_pb2.Begin(xid=xid, name="order", timeout_ms=60_000)
        await transactions.Begin(initiator_pb2.BeginRequest(begin=begin))
        pause = admin_pb2.PauseTransactionRequest(xid=xid, reason="test")
        resume = admin_pb2.ResumeTransactionRequest(xid=xid, reason="test")
        for command in cycle((pause, resume)):
            method = admin.PauseTransaction if command is pause else admin.ResumeTransaction
            await method(command)
            answered[xid] += 1
            if answered.total() >= COMMANDS_BEFORE_CRASH:
                enough.set()

    async with grpc.aio.insecure_channel(coordinators.address) as channel:
        running = [asyncio.create_task(send_commands(channel, xid)) for xid in XIDS]
        await enough.wait()
        process.kill()
        failed = await asyncio.gather(*running, return_exceptions=True)
    assert all(isinstance(error, grpc.aio.AioRpcError) for error in failed), failed

    journal = open_journal(coordinators.journal)
    await journal.open("test")
    rows = await journal.audit.find(AuditQuery(), (END, 0, 0), 10_000)
    audited = Counter(row.entry.target for row in rows)
    # `load` would need the lease of the crashed coordinator.
    transactions = (await journal.find(Query(), "", 100)).transactions
    assert {transaction.xid for transaction in transactions} == set(XIDS)
    for transaction in transactions:
        xid = transaction.xid
        events = [entry.kind for entry in transaction.timeline]
        assert audited[xid] == events.count(EntryKind.PAUSED) + events.count(EntryKind.RESUMED)
        assert audited[xid] - answered[xid] in (0, 1)
    assert await verified(journal) == len(rows)
    await journal.close()
