"""A shop whose orders are paid later, on the page of a payment provider.

docs/how-to/payment-providers.md explains the program, and shows how to run it.
"""

import os
from dataclasses import dataclass
from typing import Annotated
from urllib.parse import quote

import httpx
import trypact
from fastapi import Body, Depends, FastAPI, Header, HTTPException
from sqlalchemy import Connection, text
from trypact import Call, errors, saga, tcc
from trypact.contrib.fastapi import Trypact
from trypact.fence import Effect, ExternalFence, SqlAlchemyFence, postgresql_engine

DATABASE = os.environ["DATABASE_URL"]
PROVIDER = os.environ.get("PROVIDER_URL", "http://127.0.0.1:8001")
PRICE_CENTS = 1200


@dataclass
class Order:
    item: str
    cents: int


# ---------------------------------------------------------------- the stock and the order's row

shop = trypact.Participant("shop", fence=SqlAlchemyFence(postgresql_engine(DATABASE)))


@shop.tcc("hold")
class Hold:
    def try_(self, call: Call[Order], db: Connection) -> None:
        take = "UPDATE stock SET free = free - 1, held = held + 1 WHERE item = :item AND free > 0"
        if db.execute(text(take), {"item": call.request.item}).rowcount == 0:
            raise trypact.Refuse("sold_out")

    confirm = trypact.statement("UPDATE stock SET held = held - 1 WHERE item = :item")
    cancel = trypact.statement(
        "UPDATE stock SET free = free + 1, held = held - 1 WHERE item = :item"
    )


@shop.tcc("place")
class Place:
    def try_(self, call: Call[Order], db: Connection) -> None:
        insert = text("INSERT INTO orders VALUES (:xid, :item, 'unpaid')")
        db.execute(insert, {"xid": call.xid, "item": call.request.item})

    confirm = trypact.statement("UPDATE orders SET state = 'paid' WHERE xid = :xid")
    cancel = trypact.statement("UPDATE orders SET state = 'cancelled' WHERE xid = :xid")


# ---------------------------------------------------------------- the payment

intents = SqlAlchemyFence(postgresql_engine(DATABASE))
payments = trypact.Participant("payments", fence=ExternalFence(intents), workers=16)
# The timeout is below the 5 s for which the coordinator waits for a handler.
provider = httpx.Client(base_url=f"{PROVIDER}/payments/", timeout=4.0)


@payments.saga("open")
class Open:
    def try_(self, call: Call[Order], effect: Effect) -> str:
        answer = provider.put(call.xid, json={"cents": call.request.cents})
        return str(answer.raise_for_status().json()["url"])

    def cancel(self, call: Call[Order], effect: Effect) -> object:
        answer = provider.delete(call.xid)  # closes the page, or refunds
        if answer.status_code == 404:  # The Try has not reached the provider.
            return None
        is_refunding = answer.raise_for_status().json()["status"] == "refunding"
        return trypact.PENDING if is_refunding else None


@payments.saga("paid")
class Paid:
    def try_(self, call: Call[Order], effect: Effect) -> object:
        status = provider.get(call.xid).raise_for_status().json()["status"]
        if status == "declined":
            raise trypact.Refuse("card_declined")
        return None if status == "paid" else trypact.PENDING

    def cancel(self, call: Call[Order], effect: Effect) -> None:
        pass


# ---------------------------------------------------------------- the routes

app = FastAPI()
client = Trypact(app, participants=[shop, payments]).sync_client


def own_xid(number: int, buyer: Annotated[int, Header()]) -> str:
    """Name an order of this buyer only. A real shop takes the buyer from the session."""
    return f"order-{buyer}-{number}"


OwnXid = Annotated[str, Depends(own_xid)]


@app.put("/orders/{number}")
def place(xid: OwnXid, item: Annotated[str, Body(embed=True)]) -> dict[str, object]:
    order = Order(item, PRICE_CENTS)
    branches = [
        tcc("shop.hold", order, retry_for=10),
        tcc("shop.place", order, after=["hold"], retry_for=10),
        saga("payments.open", order, after=["place"], retry_for=10),
        saga("payments.paid", order, after=["open"]),
    ]
    try:
        outcome = client.execute("order", branches, xid=xid, timeout=1800, wait_until="pending")
    except errors.TransactionFailed:  # It is final, so a retry needs another number.
        raise HTTPException(409, "cancelled") from None
    return {"paid": True} if outcome.confirmed else {"pay_at": outcome.result("open")}


@app.delete("/orders/{number}", status_code=204)
def withdraw(xid: OwnXid) -> None:
    try:
        client.cancel(xid, "withdrawn")
    except errors.AlreadyConfirmed:
        raise HTTPException(409, "already_paid") from None


@app.post("/webhook/{xid}", status_code=204)
def webhook(xid: str) -> None:
    # Anyone can call this route, so only the provider's own answer counts.
    status = provider.get(quote(xid, safe="")).raise_for_status().json()["status"]
    try:
        if status == "paid":
            payments.completer(client).complete(xid, "paid", "try")
        elif status == "declined":
            payments.completer(client).refuse(xid, "paid", "try", "card_declined")
    except errors.CompletionTooEarly:
        raise HTTPException(503, "retry") from None
    except errors.NotPending:
        pass  # It is a duplicate, or the Cancel of `open` refunds the payment.
