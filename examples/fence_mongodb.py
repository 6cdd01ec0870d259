"""Reserve in MongoDB: a handler's operations share a transaction with the fence row.

With `trypact dev` in another terminal, and a replica set:

    $ python fence_mongodb.py mongodb://127.0.0.1:27017/shop 3
    confirmed: 7 free, 0 held
    $ python fence_mongodb.py mongodb://127.0.0.1:27017/shop 11
    cancelled, out_of_stock: 10 free, 0 held
"""

import asyncio
import os
import sys
from dataclasses import dataclass
from typing import Any

import trypact
from pymongo import MongoClient
from pymongo.client_session import ClientSession
from trypact import Call, tcc
from trypact.fence import MongoFence

COORDINATOR = os.environ.get("TRYPACT_SERVER", "127.0.0.1:7000")
TEA = {"_id": "tea"}

shop = MongoClient[dict[str, Any]](sys.argv[1], socketTimeoutMS=30_000).get_default_database()


@dataclass
class Reserve:
    quantity: int


class Stock:
    """Its handlers need not pass their session to the operations."""

    def try_(self, call: Call[Reserve], session: ClientSession) -> None:
        n = call.request.quantity
        if n <= 0:
            raise trypact.Refuse("invalid_amount")
        enough = {**TEA, "free": {"$gte": n}}
        if not shop.stock.update_one(enough, {"$inc": {"free": -n, "held": n}}).matched_count:
            raise trypact.Refuse("out_of_stock")

    def confirm(self, call: Call[Reserve], session: ClientSession) -> None:
        shop.stock.update_one(TEA, {"$inc": {"held": -call.request.quantity}})

    def cancel(self, call: Call[Reserve], session: ClientSession) -> None:
        n = call.request.quantity
        shop.stock.update_one(TEA, {"$inc": {"free": n, "held": -n}})


async def main(quantity: int) -> None:
    shop.stock.replace_one(TEA, {"free": 10, "held": 0}, upsert=True)
    fence = MongoFence(shop)
    fence.create_tables()
    stock = trypact.Participant("stock", fence=fence)
    stock.tcc("reserve", handler=Stock)
    async with (
        stock.serve(coordinator=COORDINATOR) as server,
        trypact.Client(COORDINATOR) as client,
    ):
        await server.wait_registered()
        try:
            outcome = await client.execute("order", [tcc("stock.reserve", Reserve(quantity))])
            ended = str(outcome.state)
        except trypact.TransactionCancelled as error:
            ended = f"{error.outcome.state}, {error.reason}"
    (tea,) = shop.stock.find(TEA)
    print(f"{ended}: {tea['free']} free, {tea['held']} held")


asyncio.run(main(int(sys.argv[2])))
