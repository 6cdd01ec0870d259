"""A participant with a batch handler that kills itself in a batch, or right after its commit.

`python -m tests.system.crash.batch_participant URL COORDINATOR LISTEN [CRASH_AT]` runs it.
"""

import logging
import os
import signal
import sys
import threading
from collections.abc import Sequence

import sqlalchemy as sa
import trypact
from trypact.fence import SqlAlchemyFence

TOTAL = 100_000
TABLES = (
    "CREATE TABLE account (free INT, held INT, spent INT)",
    f"INSERT INTO account VALUES ({TOTAL}, 0, 0)",
    "CREATE TABLE effect (xid VARCHAR(64), branch_id VARCHAR(64), operation VARCHAR(8))",
)
_CHANGES = {
    "try": "free = free - :amount, held = held + :amount",
    "confirm": "held = held - :amount, spent = spent + :amount",
    "cancel": "held = held - :amount, free = free + :amount",
}
_RECORD = sa.text("INSERT INTO effect VALUES (:xid, :branch_id, :operation)")


def main(url: str, coordinator: str, listen: str, crash_at: str = "") -> None:
    """Serve until the third call of one local transaction is at `crash_at`, as in "after try"."""
    logging.basicConfig(level=logging.INFO)
    engine = sa.create_engine(url, isolation_level="READ COMMITTED")
    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    # The state of this thread's local transaction.
    batch = threading.local()

    @sa.event.listens_for(engine, "checkin")
    def end_transaction(*_: object) -> None:
        if getattr(batch, "crashes", False):
            os.kill(os.getpid(), signal.SIGKILL)
        batch.calls = 0

    def move(call: trypact.Call[int], connection: sa.Connection) -> None:
        operation = str(call.operation)
        effect = {"xid": call.xid, "branch_id": call.branch_id, "operation": operation}
        connection.execute(_RECORD, effect)
        change = sa.text(f"UPDATE account SET {_CHANGES[operation]}")
        connection.execute(change, {"amount": call.request})
        if call.request > TOTAL:
            raise trypact.Refuse("insufficient_balance")
        batch.calls = getattr(batch, "calls", 0) + 1
        if batch.calls == 3 and crash_at == operation:
            os.kill(os.getpid(), signal.SIGKILL)
        if batch.calls == 3 and crash_at == f"after {operation}":
            batch.crashes = True

    @trypact.batch_handler
    def move_all(calls: Sequence[trypact.Call[int]], connection: sa.Connection) -> None:
        for call in calls:
            move(call, connection)

    account = trypact.Participant("account", fence=fence)

    @account.tcc("take")
    class Take:
        try_ = confirm = cancel = staticmethod(move_all)

    account.run(listen, coordinator=coordinator, instance="account-1")


if __name__ == "__main__":
    main(*sys.argv[1:])
