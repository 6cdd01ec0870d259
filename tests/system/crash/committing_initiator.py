"""An initiator that places one order, and kills itself at a moment of its local commit."""

import os
import signal
import sys

import trypact
from sqlalchemy import Connection, Engine, create_engine, text
from trypact.fence import SqlAlchemyFence, after_transaction, allow_other_connections


def kill() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def place(engine: Engine, coordinator: str, key: str, timeout: float, killed: str = "") -> str:
    """Return the xid that the function has stored."""

    def store(tx: trypact.Outcome, connection: Connection) -> str:
        insert = text("INSERT INTO orders VALUES (:xid)").bindparams(xid=tx.xid)
        connection.execute(insert)
        if killed == "after a write beside the fence":
            with allow_other_connections(), engine.begin() as other:
                other.execute(insert)
        if killed == "after the commit":
            after_transaction(kill)
        elif killed:
            kill()
        return tx.xid

    shop = trypact.Participant("shop", fence=SqlAlchemyFence(engine))
    with trypact.SyncClient(coordinator, participant=shop, request_timeout=60) as client:
        pay = trypact.tcc("bank.freeze", {"amount": 10})
        return client.execute("order", [pay], key=key, timeout=timeout, store=store).value


if __name__ == "__main__":
    url, coordinator, key, timeout, killed = sys.argv[1:]
    place(create_engine(url), coordinator, key, float(timeout), killed)
