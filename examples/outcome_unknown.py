"""An unknown outcome after a timeout: retry with the same xid.

With `trypact dev` in another terminal:

    $ python outcome_unknown.py
    the outcome is unknown
    retried with the same xid: confirmed
    never sent: unknown, then cancel
"""

import asyncio
import os
import threading

import trypact
from sqlalchemy import Connection
from trypact import Call, tcc
from trypact.fence import SqlAlchemyFence, sqlite_engine

COORDINATOR = os.environ.get("TRYPACT_SERVER", "127.0.0.1:7000")

fence = SqlAlchemyFence(sqlite_engine("outcome_unknown.db"))
bank = trypact.Participant("slow_bank", fence=fence)
awake = threading.Event()


@bank.tcc("pay")
class Pay:
    def try_(self, call: Call[int], connection: Connection) -> None:
        awake.wait()

    def confirm(self, call: Call[int], connection: Connection) -> None: ...

    def cancel(self, call: Call[int], connection: Connection) -> None: ...


async def main() -> None:
    fence.create_tables()
    async with (
        bank.serve(coordinator=COORDINATOR) as server,
        trypact.Client(COORDINATOR, request_timeout=2.0) as client,
    ):
        await server.wait_registered()
        # Chosen, and in a real service stored, before the first call.
        xid = trypact.new_xid()
        try:
            await client.execute("payment", [tcc("slow_bank.pay", 30)], xid=xid)
        except trypact.OutcomeUnknown:
            print("the outcome is unknown")
        awake.set()
        outcome = await client.wait(xid, request_timeout=30.0)
        print("retried with the same xid:", outcome.state)

        lost = trypact.new_xid()
        before = await client.decision(lost)
        after = await client.decision(lost, cancel_if_unknown=True)
        print(f"never sent: {before.decision}, then {after.decision}")


asyncio.run(main())
