"""The participant of test_shared_results.py in Python, as a WSGI application."""

import logging
import os
import sys
from dataclasses import dataclass
from decimal import Decimal

import trypact
from sqlalchemy import Connection
from trypact.fence import SqlAlchemyFence, postgresql_engine
from werkzeug.serving import make_server


@dataclass
class Booking:
    amount: Decimal
    id: int
    text: str


def read(call: trypact.Call[list[str]], connection: Connection) -> None:
    for step in call.request:
        if call.decision == "cancel" and step not in call.shared_results:
            continue
        booking = call.result_of(step, Booking)
        values = (booking.amount, booking.id, booking.text.encode().hex())
        connection.exec_driver_sql(
            "INSERT INTO received VALUES (%s, %s, %s, %s, %s, %s)",
            (call.xid, str(call.operation), step, *values),
        )


class Step:
    try_ = cancel = staticmethod(read)


class Reservation(Step):
    confirm = staticmethod(read)


def initiate(call: trypact.Call[Booking], connection: Connection) -> None:
    steps = [
        trypact.saga("python.echo", call.request, share_result=True),
        trypact.saga("library.read", ["echo"], after=["echo"]),
    ]
    with trypact.SyncClient(sys.argv[1]) as client:
        client.execute("trip", steps, xid="one-shot")
        with client.transaction("trip", xid="interactive") as tx:
            tx.try_("python.echo", call.request, kind="saga", share_result=True)
            tx.try_("library.read", ["echo"], kind="saga", after=["echo"])


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO)
    fence = SqlAlchemyFence(postgresql_engine(os.environ["DATABASE_URL"]))
    library = trypact.Participant("library", fence=fence)
    library.tcc("read")(Reservation)
    library.saga("read")(Step)
    library.message("read")(read)
    library.message("initiate")(initiate)
    server = make_server("127.0.0.1", int(os.environ["PORT"]), library.wsgi(), threaded=True)
    print("listening on", server.port, flush=True)
    server.serve_forever()
