"""The actions, the participant and the client of a shop that is paid through Stripe Checkout."""

import os
from dataclasses import dataclass

import trypact
from sqlalchemy import Connection, text
from trypact import Call
from trypact.contrib.fastapi import Trypact
from trypact.fence import SqlAlchemyFence, sqlite_engine


@dataclass
class Order:
    item: str
    cents: int


@dataclass
class Page:
    """A Checkout Session."""

    id: str
    url: str | None


PLACE = trypact.TccAction("shop.place", request=Order)
PAY = trypact.SagaAction("shop.pay", request=Order, result=Page)

engine = sqlite_engine(os.environ.get("SHOP_DATABASE", "sqlite:///stripe_shop.db"))
fence = SqlAlchemyFence(engine)
fence.create_tables()
with engine.begin() as connection:
    columns = "xid TEXT PRIMARY KEY, item TEXT NOT NULL, state TEXT NOT NULL"
    connection.execute(text(f"CREATE TABLE IF NOT EXISTS orders ({columns})"))

shop = trypact.Participant("shop", fence=fence)
payments = shop.external()
pact = Trypact(participants=[shop])
client = pact.sync_client


@shop.tcc(PLACE)
class Place:
    def try_(self, call: Call[Order], db: Connection) -> None:
        insert = text("INSERT INTO orders VALUES (:xid, :item, 'unpaid')")
        db.execute(insert, {"xid": call.xid, "item": call.request.item})

    confirm = trypact.statement("UPDATE orders SET state = 'paid' WHERE xid = :xid")
    cancel = trypact.statement("UPDATE orders SET state = 'cancelled' WHERE xid = :xid")
