"""The code of docs/how-to/reliable-events.md in Python, for test_events.py.

The arguments are the coordinators' addresses, and the ports of the two participants.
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
from sqlalchemy import Connection, create_engine, text
from trypact.errors import InvalidRequest, XidConflict
from trypact.fence import Effect, SqlAlchemyFence, postgresql_engine
from trypact.outbox import Outbox
from werkzeug import Request, Response
from werkzeug.serving import make_server

coordinators, tracking_port, export_port = sys.argv[1:]
log = logging.getLogger(__name__)
url = os.environ["DATABASE_URL"]
engine = (
    create_engine(url.replace("mysql:", "mysql+pymysql:"))
    if url.startswith("mysql:")
    else postgresql_engine(url)
)
tracking = trypact.Participant("tracking", fence=SqlAlchemyFence(engine))
export = trypact.Participant("export", fence=SqlAlchemyFence(engine))
client = trypact.SyncClient(coordinators, request_timeout=2.0)

SET_STATUS = text("UPDATE orders SET status = :status WHERE id = :order")
ADD_HISTORY = text(
    "INSERT INTO history (subscriber, order_id, status) VALUES ('tracking', :order, :status)"
)

outbox = Outbox()


@dataclass
class Change:
    order: str
    status: str


def change_status(connection: Connection, change: Change) -> None:
    outbox.publish(connection, "order.status", change.order, change)
    connection.execute(SET_STATUS, asdict(change))


@tracking.subscribe("order.status")
def update(call: trypact.Call[Change], connection: Connection) -> None:
    connection.execute(ADD_HISTORY, asdict(call.request))


@tracking.tcc("pay")
class Pay:
    def try_(self, call: trypact.Call[Change], connection: Connection) -> None:
        pass

    def confirm(self, call: trypact.Call[Change], connection: Connection) -> None:
        change_status(connection, call.request)

    cancel = try_


@export.external().subscribe("order.exported")
def forward(call: trypact.Call[Change], effect: Effect) -> None:
    send_to_broker(effect.key, call.request)


def send_to_broker(message_id: str, change: Change) -> None:
    target = f"{os.environ['BROKER_URL']}?{urlencode({'id': message_id})}"
    urllib.request.urlopen(target, json.dumps(asdict(change)).encode()).close()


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
    body = request.get_json()
    if request.path == "/consume":
        return Response(consume(request.args["id"], Change(**body)))
    try:
        with engine.connect() as connection:
            if request.path == "/change":
                change_status(connection, Change(**body))
            else:
                if body["autocommit"]:
                    connection.execution_options(isolation_level="AUTOCOMMIT")
                outbox.publish(connection, body["topic"], body["key"], body["payload"])
            connection.commit()
    except Exception as error:
        return Response(str(error))
    return Response("changed" if request.path == "/change" else "published")


async def main() -> None:
    server = make_server("127.0.0.1", int(os.environ["PORT"]), route, threaded=True)
    async with (
        tracking.serve(f"127.0.0.1:{tracking_port}", coordinator=coordinators) as first,
        export.serve(f"127.0.0.1:{export_port}", coordinator=coordinators) as second,
    ):
        await first.wait_registered()
        await second.wait_registered()
        print("listening on", server.port, flush=True)
        await asyncio.to_thread(server.serve_forever)


asyncio.run(main())
