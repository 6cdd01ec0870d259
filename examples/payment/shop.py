"""A shop that pays through a slow provider, whose webhook can be early, duplicated, late or lost.

docs/how-to/payment-providers.md explains the program, and shows how to run it.
"""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import httpx
import trypact
from fastapi import Body, FastAPI, HTTPException, Query, Request
from fastapi.responses import JSONResponse
from pydantic import BaseModel, Field
from sqlalchemy import Connection, text
from trypact import Call, errors, saga, tcc
from trypact.contrib.http import status_of
from trypact.fence import Effect, ExternalFence, SqlAlchemyFence, sqlite_engine

COORDINATOR = os.environ.get("TRYPACT_SERVER", "127.0.0.1:7000")
PROVIDER = os.environ.get("PROVIDER_URL", "http://127.0.0.1:8001")


class Order(BaseModel):
    cents: int = Field(gt=0, strict=True)
    card: str


# ---------------------------------------------------------------- the order's row

engine = sqlite_engine("payment_orders.db")
order_fence = SqlAlchemyFence(engine)
orders = trypact.Participant("orders", fence=order_fence)


@orders.tcc("place")
class Place:
    def try_(self, call: Call[Order], connection: Connection) -> None:
        connection.execute(text("INSERT INTO orders VALUES (:xid, 'unpaid')"), {"xid": call.xid})

    def confirm(self, call: Call[Order], connection: Connection) -> None:
        set_state(connection, call.xid, "paid")

    def cancel(self, call: Call[Order], connection: Connection) -> None:
        set_state(connection, call.xid, "cancelled")


def set_state(connection: Connection, xid: str, state: str) -> None:
    update = text("UPDATE orders SET state = :state WHERE xid = :xid")
    connection.execute(update, {"xid": xid, "state": state})


# ---------------------------------------------------------------- the payment

intents = SqlAlchemyFence(sqlite_engine("payment_intents.db"))
payments = trypact.Participant("payments", fence=ExternalFence(intents), workers=64)
provider = httpx.Client(base_url=PROVIDER, timeout=8.0)


@payments.saga("charge", call_timeout=10)
class Charge:
    def try_(self, call: Call[Order], effect: Effect) -> object:
        request = call.request.model_dump() | {"metadata": {"xid": call.xid}}
        answer = provider.put(f"/payments/{effect.branch}", json=request)
        return result_of(answer.raise_for_status().json())

    def cancel(self, call: Call[Order], effect: Effect) -> object:
        return trypact.PENDING if refund(effect.branch) == "processing" else None


def result_of(payment: dict[str, Any]) -> object:
    if payment["status"] == "processing":
        return trypact.PENDING
    if payment["status"] != "paid":
        raise trypact.Refuse("card_declined")
    return {"cents": payment["cents"]}


def refund(key: str) -> str:
    answer = provider.post(f"/refund/{key}")
    return "unknown" if answer.status_code == 404 else answer.raise_for_status().json()["status"]


# ---------------------------------------------------------------- the web application


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    order_fence.create_tables()
    intents.create_tables()
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE IF NOT EXISTS orders (xid TEXT UNIQUE, state TEXT)"))
    async with (
        orders.serve(coordinator=COORDINATOR) as order_server,
        payments.serve(coordinator=COORDINATOR) as payment_server,
    ):
        await asyncio.gather(order_server.wait_registered(), payment_server.wait_registered())
        yield
    client.close()


app = FastAPI(lifespan=lifespan)
client = trypact.SyncClient(COORDINATOR)


@app.put("/orders/{number}", status_code=202)
def place(number: int, order: Order, pay_within: float = Query(900.0, ge=1, le=3600)) -> None:
    branches = [tcc("orders.place", order), saga("payments.charge", order, after=["place"])]
    client.execute("order", branches, xid=f"order-{number}", timeout=pay_within, wait_until="begun")


@app.get("/orders")
def list_orders() -> dict[str, str]:
    with engine.connect() as connection:
        rows = connection.execute(text("SELECT xid, state FROM orders ORDER BY xid"))
        return {row.xid: row.state for row in rows}


@app.post("/webhook")
def webhook(key: str = Body(embed=True, pattern=r"^order-\d+/charge$")) -> None:
    # Anyone can call this route, so only the provider's own answer counts.
    answer = provider.get(f"/payments/{key}")
    if answer.status_code == 404:
        raise HTTPException(404, "the provider has no such payment")
    payment = answer.raise_for_status().json()
    if payment["status"] == "processing":
        return
    xid = payment["metadata"]["xid"]
    try:
        payments.completer(client).run(xid, "charge", "try", lambda _: result_of(payment))
    except errors.CompletionTooEarly:
        raise HTTPException(503, "retry this webhook") from None
    except (errors.AlreadyCompleted, errors.SkippedBeforeCompletion):
        pass
    except errors.CancelledBeforeCompletion:
        refund(key)


@app.exception_handler(trypact.TrypactError)
def on_trypact_error(request: Request, error: trypact.TrypactError) -> JSONResponse:
    answer = status_of(error)
    return JSONResponse({"detail": answer.detail}, answer.status, answer.headers)
