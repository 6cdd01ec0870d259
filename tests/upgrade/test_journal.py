"""A journal of an earlier version: the coordinator reads, shows and completes its transactions."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import grpc
import trypact
from sqlalchemy import Connection
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact.v1 import initiator_pb2, initiator_pb2_grpc
from trypact_coordinator.bootstrap import running
from trypact_coordinator.core.transaction import State
from trypact_coordinator.journal.maintenance import verify
from trypact_coordinator.settings import Settings

from tests.integration.cli.process import run

CENTURY_MS = 100 * 365 * 24 * 3600 * 1000
CLOSED = {"confirmed", "cancelled"}
OPEN = {
    "compensating",
    "confirming",
    "delivering",
    "expired",
    "frozen",
    "interactive",
    "paused",
    "retrying",
    "stuck",
    "trying",
}


def settings(journal_url: str) -> Settings:
    return Settings(
        listen="127.0.0.1:0",
        journal=journal_url,
        retention_ms=CENTURY_MS,
        backoff_base_ms=10,
        backoff_cap_ms=50,
        # The coordinator calls the recorded instance until the participant has registered.
        notice_attempts=1_000,
        # The retry after that registration may also go to the recorded instance.
        stuck_retry_interval_ms=1_000,
        shutdown_grace_ms=1,
        # The recorded instance does not report, and deadlines are held until this timeout.
        heartbeat_interval_ms=100,
        heartbeat_timeout_ms=1_000,
    )


class Shop:
    """The participant of the recorded transactions, on its own recorded database."""

    def __init__(self, path: Path) -> None:
        self.calls: set[tuple[str, str, str]] = set()
        self._changed = asyncio.Condition()
        self._loop = asyncio.get_running_loop()
        fence = SqlAlchemyFence(sqlite_engine(path))
        fence.create_tables()
        self.participant = trypact.Participant("shop", fence=fence, fence_retention=None)
        for verb in ("reserve", "pay"):
            self.participant.tcc(verb)(self)
        for verb in ("ship", "pack"):
            self.participant.saga(verb)(self)
        self.participant.message("mail")(self.try_)
        self.participant.notice("notify")(self.try_)

    def try_(self, call: trypact.Call[Any], connection: Connection) -> None:
        self.calls.add((call.xid, call.branch_id, str(call.operation)))
        asyncio.run_coroutine_threadsafe(self._notify(), self._loop)

    confirm = cancel = try_

    async def _notify(self) -> None:
        async with self._changed:
            self._changed.notify_all()

    async def wait_for(self, condition: Callable[[], bool]) -> None:
        async with self._changed:
            await self._changed.wait_for(condition)


async def test_recorded_journal_is_consistent(journal_url: str) -> None:
    report = await verify(journal_url)
    assert report.problems == ()
    assert report.states == {
        State.TRYING: 6,
        State.CONFIRMING: 2,
        State.CANCELLING: 1,
        State.CONFIRMED: 2,
        State.CANCELLED: 1,
    }
    assert (report.open, report.stuck, report.paused) == (len(OPEN), 2, 1)
    assert report.instances == 1


async def test_recorded_transactions_are_listed_and_shown(journal_url: str) -> None:
    async with running(settings(journal_url)) as server:
        listed = await run("tx", "list", "--output", "ids", server=server.address)
        assert set(listed.out.split()) == OPEN | CLOSED
        listed = await run("tx", "list", "--open", "--output", "ids", server=server.address)
        assert set(listed.out.split()) >= OPEN - {"expired"}
        shown = await run("tx", "show", "confirmed", server=server.address)
        assert "order.submit" in shown.out
        assert "CONFIRMED" in shown.out


async def test_recorded_open_transactions_are_completed(
    journal_url: str, service_path: Path
) -> None:
    shop = Shop(service_path)
    async with (
        running(settings(journal_url)) as server,
        shop.participant.serve(coordinator=server.address, grace=0.1) as serving,
        trypact.Client(server.address) as client,
    ):
        await serving.wait_registered()
        resumed = await run("tx", "resume", "paused", "--reason", "counted", server=server.address)
        assert resumed.code == 0, resumed.err
        async with grpc.aio.insecure_channel(server.address) as channel:
            stub: Any = initiator_pb2_grpc.TransactionServiceStub(channel)
            tried = [branch.id for branch in (await client.get("interactive")).branches]
            await stub.Commit(initiator_pb2.CommitRequest(xid="interactive", branch_ids=tried))
        confirmed = {"confirming", "interactive", "paused", "retrying", "stuck", "trying"}
        for xid in confirmed:
            assert (await client.wait(xid)).state == "confirmed", xid
        for xid in ("compensating", "expired"):
            assert (await client.wait(xid)).state == "cancelled", xid
        deliveries = {("delivering", branch, "deliver") for branch in ("mail", "sms")}
        await shop.wait_for(lambda: deliveries <= shop.calls)
        # A handler records its call before the coordinator has the answer.
        for xid in OPEN - {"frozen"}:
            while not (await client.decision(xid)).closed:
                pass
    # Tries and Confirms whose result was recorded are not repeated.
    assert ("trying", "stock", "try") not in shop.calls
    assert ("trying", "money", "try") in shop.calls
    assert ("stuck", "stock", "confirm") not in shop.calls
    assert ("stuck", "money", "confirm") in shop.calls
    report = await verify(journal_url)
    assert report.problems == ()
    assert (report.open, report.stuck, report.paused) == (1, 1, 0)
