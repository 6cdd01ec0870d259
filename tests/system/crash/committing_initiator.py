"""An initiator that places one order, and kills itself at an event of its session."""

import os
import signal
import sys

import trypact
from sqlalchemy import Engine, create_engine, event, text
from sqlalchemy.orm import Session
from trypact.fence import SqlAlchemyFence
from trypact.fence._sql import local_commit


def place(engine: Engine, coordinator: str, xid: str, killed_at: str = "") -> None:
    shop = trypact.Participant("shop", fence=SqlAlchemyFence(engine))
    client = trypact.SyncClient(coordinator, participant=shop, request_timeout=60)
    with client, Session(engine) as session:
        if killed_at:
            event.listen(session, killed_at, lambda _: os.kill(os.getpid(), signal.SIGKILL))
        session.execute(text("INSERT INTO orders VALUES (:xid)"), {"xid": xid})
        pay = trypact.tcc("bank.freeze", {"amount": 10})
        client.execute("order", [pay], xid=xid, commit=session)


if __name__ == "__main__":
    url, coordinator, xid, killed_at = sys.argv[1:]
    if xid == "planted-bug":
        local_commit.claim_pivot = lambda fence, rows, call: trypact.Decision.UNDECIDED
    place(create_engine(url), coordinator, xid, killed_at)
