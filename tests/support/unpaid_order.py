"""An order of the scripted participant that waits for its payment."""

from trypact.v1 import admin_pb2, initiator_pb2
from trypact.v1.transaction_pb2 import Answer
from trypact_coordinator.journal.wall_clock import wall_clock_us

from tests.support.harness import SAGA, Harness, branch
from tests.support.scripted_participant import ok, pends, says

PAGE = b'{"url": "https://pay.example/17", "password": "hunter2"}'
HOUR_US = 3_600_000_000


async def place_unpaid_order(harness: Harness, xid: str = "x") -> None:
    """Reserve stock for two hours, and return when the step `pay` has answered with its page."""
    reserved = Answer.Ok(expires_at_us=wall_clock_us() + 2 * HOUR_US + 30_000_000)
    harness.participant.on("stock", "Try", says(Answer(ok=reserved)))
    harness.participant.on("pay", "Try", pends(PAGE))
    await harness.execute(
        branch("stock"),
        branch("pay", SAGA, after=["stock"]),
        xid=xid,
        timeout_ms=30 * 60_000,
        wait_until=initiator_pb2.WAIT_UNTIL_PENDING,
    )


async def pay(harness: Harness, xid: str = "x") -> None:
    """Let the step `pay` succeed, and return when the order is settled."""
    harness.participant.on("pay", "Try", ok())
    await harness.admin.WakeTransaction(admin_pb2.WakeTransactionRequest(xid=xid, reason="paid"))
    await harness.coordinator._driver.wait(xid, lambda tx: tx.settled)
