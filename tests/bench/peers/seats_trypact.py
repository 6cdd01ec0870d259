"""The checkout of seats_dbos.py with trypact. test_open_orders.py runs a copy of it."""

from dataclasses import dataclass

from fastapi import FastAPI
from sqlalchemy import Connection, text
from trypact import PENDING, Call, Participant, saga, statement, tcc
from trypact.contrib.fastapi import Trypact
from trypact.fence import Effect, SqlAlchemyFence, sqlite_engine

fence = SqlAlchemyFence(sqlite_engine("seats.db"))
fence.create_tables()
shop = Participant("shop", fence=fence)
# Stands in for the records of a payment provider.
paid_seats: set[int] = set()


@dataclass
class Order:
    seat: int
    buyer: str


@shop.tcc("hold", request=Order)
class Hold:
    try_ = statement("UPDATE seats SET state = 'held' WHERE seat = :seat")
    confirm = statement("UPDATE seats SET state = 'sold' WHERE seat = :seat")
    cancel = statement("UPDATE seats SET state = 'free' WHERE seat = :seat")


@shop.saga("store", request=Order)
class Store:
    def try_(self, call: Call[Order], db: Connection) -> None:
        values = {**vars(call.request), "note": "Thank you"}
        db.execute(text("INSERT INTO orders VALUES (:seat, :buyer, :note)"), values)

    cancel = statement("DELETE FROM orders WHERE seat = :seat")


@shop.external().saga("pay", request=Order)
class Pay:
    def try_(self, call: Call[Order], effect: Effect) -> object:
        return None if call.request.seat in paid_seats else PENDING

    def cancel(self, call: Call[Order], effect: Effect) -> None:
        paid_seats.discard(call.request.seat)


app = FastAPI()
client = Trypact(app, participants=[shop], journal="sqlite:///trypact.db").sync_client


@app.put("/orders/{seat}")
def place(seat: int, buyer: str) -> None:
    order = Order(seat, buyer)
    branches = [
        tcc("shop.hold", order),
        saga("shop.store", order, after=["hold"]),
        saga("shop.pay", order, after=["store"]),
    ]
    client.execute("order", branches, xid=f"order-{seat}", timeout=1800, wait_until="begun")


@app.post("/orders/{seat}/payment")
def pay(seat: int) -> None:
    paid_seats.add(seat)
    client.wake(f"order-{seat}", "pay")


@app.get("/orders/{seat}")
def has_ended(seat: int) -> bool:
    return client.get(f"order-{seat}").settled
