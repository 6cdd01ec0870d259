"""The service of participants.py in Python. The arguments begin with "grpc" or "http"."""

import asyncio
import ipaddress
import json
import logging
import os
import secrets
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from types import SimpleNamespace
from typing import Any

import sqlalchemy as sa
import trypact
from trypact import Call
from trypact._concurrency.clock import now_us
from trypact.fence import SqlAlchemyFence
from werkzeug import Request, Response
from werkzeug.middleware.dispatcher import DispatcherMiddleware
from werkzeug.serving import make_server

from tests.sdk.languages.values import TYPES, dataclass_of, engine_of
from tests.support.waiting import block_for


@dataclass
class Work:
    cents: int
    sql: str = ""
    on: str = "try"
    then: str = ""
    times: int = 0


@dataclass
class Added:
    cents: int
    tip: int = 0
    fee: int = 1


@dataclass
class Ticket:
    seats: dict[str, int] = field(default_factory=lambda: {str(secrets.randbits(30)): 1})


@dataclass
class Generated:
    pend: str
    id: int = field(default_factory=lambda: secrets.randbits(40))
    second: int = field(default_factory=lambda: now_us() // 1_000_000)
    stays: list[dict[str, str]] = field(default_factory=list)
    tickets: list[Ticket] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.arrivals = [{"arrival": stay["from"]} for stay in self.stays]


@dataclass
class Renamed:
    amount: int


@dataclass
class Booking:
    amount: Decimal
    id: int
    text: str


def insert(connection: sa.Connection, table: str, *row: object) -> None:
    connection.exec_driver_sql(f"INSERT INTO {table} VALUES ({', '.join(['%s'] * len(row))})", row)


def write(call: Call[Any], connection: sa.Connection, cents: int) -> None:
    insert(connection, "effects", call.xid, str(call.operation), call.database, cents)


def work(call: Call[Work], connection: sa.Connection) -> object:
    order = call.request
    write(call, connection, order.cents)
    context = [call.metadata.get("note"), call.trace_parent]
    result = {"cents": order.cents, "context": context} if call.operation == "try" else None
    if call.operation != order.on or 0 < order.times < call.attempt:
        return result
    if order.sql:
        connection.exec_driver_sql(order.sql)
    match order.then:
        case "refuse":
            raise trypact.Refuse("DECLINED")
        case "raise":
            raise ArithmeticError("a private text")
        case "misuse":
            ipaddress.ip_address("a private text")
        case "later":
            raise trypact.RetryLater(1)
        case "pend with its run":
            write(call, connection, call.run_number)
            return trypact.PENDING
        case "sleep":
            block_for(0.6)
    endings = {
        "false": False,
        "pend": trypact.PENDING,
        "expire": trypact.Reserved(result, expires_in=1),
    }
    return endings.get(order.then, result)


def store(call: Call[Any], connection: sa.Connection) -> object:
    table, field = call.request.table, call.request
    if call.operation != "try":
        field = call.try_result(type(field))
    value = field.value
    if isinstance(value, datetime) and value.tzinfo:
        value = value.astimezone(UTC)  # PyMySQL drops the offset.
    insert(connection, table, call.xid, str(call.operation), value)
    read = connection.scalar(sa.text(f"SELECT value FROM {table} WHERE xid = '{call.xid}'"))
    return {"table": table, "value": bool(read) if isinstance(value, bool) else read}


def store_result(call: Call[Any], connection: sa.Connection) -> object:
    if call.operation == "try":
        return call.request.value
    result = json.dumps(call.try_result())
    insert(connection, call.request.table, call.xid, str(call.operation), result)
    return None


def read(call: Call[list[str]], connection: sa.Connection) -> None:
    if (call.branch_id, call.operation) == ("order", "try"):
        return
    for step in call.request:
        if call.decision == "cancel" and not call.has_result_of(step):
            continue
        booking = call.result_of(step, Booking)
        values = (booking.amount, booking.id, booking.text.encode().hex())
        insert(connection, "received", call.xid, str(call.operation), step, *values)


def generated(call: Call[Generated], connection: sa.Connection) -> object:
    seats = sum(int(seat) for ticket in call.request.tickets for seat in ticket.seats)
    write(call, connection, call.request.id + call.request.second + seats)
    return trypact.PENDING if call.request.pend == call.operation else None


def added(call: Call[Added], connection: sa.Connection) -> None:
    write(call, connection, call.request.cents + call.request.tip + call.request.fee)


def renamed(call: Call[Renamed], connection: sa.Connection) -> None:
    write(call, connection, call.request.amount)


def renamed_result(call: Call[Work], connection: sa.Connection) -> None:
    write(call, connection, call.try_result(Renamed).amount)


def serve(participant: trypact.Participant, verb: str, handler: Callable[..., object]) -> None:
    step = dict.fromkeys(("try_", "cancel"), staticmethod(handler))
    timeout = {"hurried": 0.3, "locking": 1.0, "read": 2.0}.get(verb)
    participant.saga(verb, call_timeout=timeout)(type("Step", (), step))
    reservation: Any = type("Reservation", (), step | {"confirm": staticmethod(handler)})
    participant.tcc(verb, call_timeout=timeout)(reservation)
    participant.message(verb, call_timeout=timeout)(handler)
    participant.notice(verb, call_timeout=timeout)(handler)


@Request.application
def control(request: Request) -> Response:
    query, answer = request.args, None
    if request.path == "/add":
        fences[query["name"]] = SqlAlchemyFence(engine_of(query["url"]))
    elif request.path == "/move":
        moved[query["tenant"]] = query["name"]
    else:
        completer, key = library.completer(client), (query["xid"], "work", query["operation"])
        run = int(query["run"]) if "run" in query else None
        try:
            if "sql" in query:
                completer.run(
                    *key, lambda connection: connection.exec_driver_sql(query["sql"]).close()
                )
            elif "refuse" in query:
                undo = (lambda connection: None) if "undo" in query else None
                completer.refuse(*key, query["refuse"], undo=undo, run_number=run)
            else:
                completer.complete(*key, run_number=run)
        except trypact.TrypactError as error:
            answer = repr(error)
    return Response(json.dumps(answer))


def tenant_of(call: Call[Any]) -> str:
    return moved.get(tenant := call.metadata["tenant"], tenant)


async def serve_grpc() -> None:
    async with (
        library.serve(f"127.0.0.1:{grpc_ports[0]}", coordinator=coordinator) as first,
        bank.serve(f"127.0.0.1:{grpc_ports[1]}", coordinator=coordinator) as second,
        # For the conformance suite, because a registered server accepts only its coordinator.
        library.serve(f"127.0.0.1:{grpc_ports[2]}"),
    ):
        await first.wait_registered()
        await second.wait_registered()
        print("listening on", server.port, flush=True)
        await asyncio.to_thread(server.serve_forever)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO)
    transport, *grpc_ports, coordinator, release = sys.argv[1:]
    client = trypact.SyncClient(coordinator)
    fence = SqlAlchemyFence(engine_of(os.environ["DATABASE_URL"]))
    library = trypact.Participant("library", fence=fence)
    handlers: dict[str, Callable[..., object]] = {"read": read, "generated": generated}
    handlers |= dict.fromkeys(("work", "hurried", "locking", "added", "renamed", "result"), work)
    if release == "2":
        handlers |= {"added": added, "renamed": renamed, "result": renamed_result}
    for verb, handler in handlers.items():
        serve(library, verb, handler)
    for type_ in TYPES:
        handler = store_result if type_ == "result" else store
        action = SimpleNamespace(try_=handler, confirm=handler, cancel=handler)
        library.tcc(f"store_{type_}", request=dataclass_of(type_))(action)
    fences, moved = {"first": fence}, dict[str, str]()
    bank = trypact.Participant("bank", fence=fences, database=tenant_of)
    fences.clear()
    serve(bank, "debit", work)
    routes = {"/library": library.wsgi(), "/trypact": bank.wsgi()} if transport == "http" else {}
    application = DispatcherMiddleware(control, routes)
    server = make_server("127.0.0.1", int(os.environ["PORT"]), application, threaded=True)
    if transport == "grpc":
        asyncio.run(serve_grpc())
    else:
        print("listening on", server.port, flush=True)
        server.serve_forever()
