"""The three services of the README, with all defaults. The wallet serves both kinds of branch.

python -m tests.bench.checkout.with_trypact stock|wallet DATABASE_URL COORDINATOR
python -m tests.bench.checkout.with_trypact orders DATABASE_URL PORT VIEW COORDINATOR [URLS]

URLS are those of the journal, the stock and the wallet. With them, one process is the whole shop.
"""

import logging
import sys
from dataclasses import asdict
from typing import Any

from fastapi import FastAPI
from sqlalchemy import Connection, text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session
from trypact import Branch, Call, Client, Participant, Refuse, SyncClient, counter, saga, tcc
from trypact.contrib.fastapi import Trypact
from trypact.fence import AsyncSqlAlchemyFence, SqlAlchemyFence

from tests.bench.checkout.shop import GIVE_BACK, PRICE_CENTS, TAKE, Amount, Order, engine_of, serve


class Charge:
    def try_(self, call: Call[Amount], db: Connection) -> None:
        if call.request.n <= 0:
            raise Refuse("invalid_amount")
        if db.execute(text(TAKE), asdict(call.request)).rowcount == 0:
            raise Refuse("insufficient_funds")

    def cancel(self, call: Call[Amount], db: Connection) -> None:
        db.execute(text(GIVE_BACK), asdict(call.request))


class Pay(Charge):
    def confirm(self, call: Call[Amount], db: Connection) -> None:
        pass


def participant_of(name: str, url: str) -> Participant[Any]:
    participant = Participant(name, fence=SqlAlchemyFence(engine_of(url)))
    if name == "stock":
        take = counter.take(
            "account", key="id", free="free", reserved="held", amount="n", refuse="out_of_stock"
        )
        participant.tcc("reserve", request=Amount, handler=take)
    else:
        participant.tcc("pay", request=Amount)(Pay)
        participant.saga("charge", request=Amount)(Charge)
    return participant


def run_participant(name: str, url: str, coordinator: str) -> None:
    # The benchmark waits for the log record of the registration.
    logging.basicConfig(level=logging.INFO)
    participant_of(name, url).run("127.0.0.1:0", coordinator=coordinator)


def branches(buyer: int, item: int, pieces: int, scarce: bool, wallet: str) -> list[Branch]:
    """Return the branches of an order. A scarce item is paid only after its reservation."""
    reserve = tcc("stock.reserve", {"id": item, "n": pieces})
    bill = {"id": buyer, "n": pieces * PRICE_CENTS}
    after = ["reserve"] if scarce else []
    if wallet == "saga":
        return [reserve, saga("wallet.charge", bill, after=after)]
    return [reserve, tcc("wallet.pay", bill, after=after)]


def run_orders(
    url: str, port: str, view: str, coordinator: str, journal: str = "", *urls: str
) -> None:
    app = FastAPI()
    fence = (SqlAlchemyFence if view == "def" else AsyncSqlAlchemyFence)(engine_of(url, view))
    orders = Participant(f"orders_{view}", fence=fence)
    participants = [orders, *map(participant_of, ("stock", "wallet"), urls, strict=False)]
    # This module also runs with 0.9.0, which lacks the argument.
    embedded: dict[str, Any] = {"journal": journal} if journal else {}
    Trypact(app, participants=participants, coordinator=coordinator, **embedded)
    # In 0.9.0, the application's own clients cannot choose among three fences for `store`.
    sync_client = SyncClient(coordinator, participant=orders)
    client = Client(coordinator, participant=orders)

    def place_order(key: int, buyer: int, item: int, pieces: int, scarce: bool, wallet: str) -> Any:
        def store(tx: Any, session: Session) -> int:
            order = Order(key=key, buyer=buyer, pieces=pieces)
            session.add(order)
            session.flush()
            return order.id

        steps = branches(buyer, item, pieces, scarce, wallet)
        outcome = sync_client.execute("order", steps, key=f"order-{key}", store=store)
        return {"order": outcome.value}

    async def place_order_async(
        key: int, buyer: int, item: int, pieces: int, scarce: bool, wallet: str
    ) -> Any:
        async def store(tx: Any, session: AsyncSession) -> int:
            order = Order(key=key, buyer=buyer, pieces=pieces)
            session.add(order)
            await session.flush()
            return order.id

        steps = branches(buyer, item, pieces, scarce, wallet)
        outcome = await client.execute("order", steps, key=f"order-{key}", store=store)
        return {"order": outcome.value}

    app.put("/orders/{key}", response_model=None)(
        place_order if view == "def" else place_order_async
    )
    serve(app, port)


if __name__ == "__main__":
    if sys.argv[1] == "orders":
        run_orders(*sys.argv[2:])
    else:
        run_participant(*sys.argv[1:])
