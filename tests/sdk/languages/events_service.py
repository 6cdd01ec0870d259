"""The recipes of docs/how-to/reliable-events.md in Python, for test_events.py.

The arguments are the coordinator's address, and the ports of the two participants.
"""

import asyncio
import json
import logging
import os
import sys
import urllib.request
from dataclasses import asdict, dataclass
from urllib.parse import urlencode

import trypact
from sqlalchemy import Connection, text
from trypact.errors import InvalidRequest, XidConflict
from trypact.fence import SqlAlchemyFence, postgresql_engine
from werkzeug import Request, Response
from werkzeug.serving import make_server

coordinator, orders_port, tracking_port = sys.argv[1:]
log = logging.getLogger(__name__)
fence = SqlAlchemyFence(postgresql_engine(os.environ["DATABASE_URL"]))
orders = trypact.Participant("orders", fence=fence)
tracking = trypact.Participant("tracking", fence=fence)
client = trypact.SyncClient(coordinator, participant=orders, request_timeout=2.0)


@dataclass
class Change:
    order: str
    status: str
    version: int


def change_status(change: Change, receiver: str) -> None:
    def store(tx: trypact.Outcome, connection: Connection) -> None:
        update = text(
            "UPDATE orders SET status = :status, version = version + 1"
            " WHERE id = :order AND version = :version - 1"
        )
        if not connection.execute(update, asdict(change)).rowcount:
            raise trypact.Refuse("STALE_VERSION")

    key = f"{change.order}-{change.status}-{change.version}"
    client.execute("status", [trypact.message(receiver, change)], key=key, store=store)


@tracking.message("update")
def track(call: trypact.Call[Change], connection: Connection) -> None:
    change = asdict(call.request)
    query = "SELECT coalesce(max(version), 0) FROM history WHERE order_id = :order"
    if call.request.version > connection.scalar(text(query), change) + 1:
        raise trypact.RetryLater(5.0)
    insert = "INSERT INTO history (order_id, status, version) VALUES (:order, :status, :version)"
    connection.execute(text(insert), change)


@orders.message("publish")
def publish(call: trypact.Call[Change], connection: Connection) -> None:
    change = call.request
    query = urlencode({"id": f"orders:{change.order}:{change.version}"})
    body = json.dumps(asdict(change)).encode()
    urllib.request.urlopen(f"{os.environ['BROKER_URL']}?{query}", body).close()


def consume(message_id: str, change: Change) -> str:
    try:
        update = trypact.message("tracking.update", change)
        client.execute("track", [update], xid=f"tracking:{message_id}")
    except trypact.TrypactError as error:
        log.warning("cannot consume %s: %s", message_id, error)
        return "dead_letter" if isinstance(error, InvalidRequest | XidConflict) else "requeue"
    return "acknowledge"


@Request.application
def route(request: Request) -> Response:
    change = Change(**request.get_json())
    if request.path == "/consume":
        return Response(consume(request.args["id"], change))
    try:
        change_status(change, request.args["receiver"])
    except trypact.TrypactError as error:
        return Response(str(error))
    return Response("changed")


async def main() -> None:
    server = make_server("127.0.0.1", int(os.environ["PORT"]), route, threaded=True)
    async with (
        orders.serve(f"127.0.0.1:{orders_port}", coordinator=coordinator) as first,
        tracking.serve(f"127.0.0.1:{tracking_port}", coordinator=coordinator) as second,
    ):
        await first.wait_registered()
        await second.wait_registered()
        print("listening on", server.port, flush=True)
        await asyncio.to_thread(server.serve_forever)


asyncio.run(main())
