"""A whole shop: stock, orders, a payment at a provider, and an event that sends a mail.

Each release is correct alone, but keeps its reservations under another name. The provider is a
database of its own, with one payment for each idempotency key.
"""

import os
import re
import signal
import time
from collections import Counter
from dataclasses import dataclass
from typing import Any

import trypact
from sqlalchemy import Connection, Engine, create_engine, text
from trypact import errors, saga, tcc
from trypact.fence import ExternalFence, SqlAlchemyFence, postgresql_engine, sqlite_engine
from trypact.outbox import Outbox

LOG = "CREATE TABLE log (xid varchar(99), account varchar(99), amount int)"
ORDERS = "CREATE TABLE orders (xid varchar(99) PRIMARY KEY, state varchar(99))"
PAYMENTS = "CREATE TABLE payments (id varchar(200) PRIMARY KEY, xid text, status text)"
# The times at which a provider with a rate limit has received its requests.
REQUESTS = "CREATE TABLE requests (at double precision)"
BOOK = "INSERT INTO log VALUES (:xid, :account, :amount)"


@dataclass
class Order:
    # With a saved card, the provider charges at once. Otherwise the buyer pays on its page.
    has_card: bool


def engine_of(url: str) -> Engine:
    if url.startswith("sqlite:"):
        return sqlite_engine(url.removeprefix("sqlite:///"))
    if url.startswith("postgresql:"):
        return postgresql_engine(url)
    return create_engine(re.sub(r"^\w+:", "mysql+pymysql:", url))


def run(db: Any, sql: str, **values: object) -> None:
    """Execute a statement on a connection of SQLAlchemy or Django."""
    if isinstance(db, Connection):
        db.execute(text(sql), values)
    else:
        with db.cursor() as cursor:
            cursor.execute(re.sub(r":(\w+)", r"%(\1)s", sql), values)


def participants(
    fence: Any, outbox: Outbox, provider: Engine, release: str = "1", rate: float = 0
) -> list[trypact.Participant]:
    shop = trypact.Participant("shop", fence=fence)
    payments = trypact.Participant("payments", fence=ExternalFence(fence))
    held = f"held {release}"

    @shop.tcc("sell", request=Order)
    class Sell:
        def try_(self, call, db):
            run(db, BOOK, xid=call.xid, account=held, amount=1)
            run(db, "INSERT INTO orders VALUES (:xid, 'unpaid')", xid=call.xid)

        def confirm(self, call, db):
            self.end(call, db, "paid")
            outbox.publish(db, "shop.sold", call.xid, {"xid": call.xid})

        def cancel(self, call, db):
            self.end(call, db, "cancelled")

        def end(self, call, db, state):
            run(db, BOOK, xid=call.xid, account=held, amount=-1)
            run(db, "UPDATE orders SET state = :state WHERE xid = :xid", xid=call.xid, state=state)

    @shop.subscribe("shop.sold", request=dict)
    def mail(call, db):
        run(db, BOOK, xid=call.request["xid"], account="mail", amount=1)

    limit = trypact.RateLimit("provider", per_second=rate) if rate else None

    @payments.saga("pay", request=Order, rate_limit=limit)
    class Pay:
        def try_(self, call, effect):
            first = "paid" if call.request.has_card else "open"
            with provider.begin() as db:
                if limit:
                    run(db, "INSERT INTO requests VALUES (:at)", at=time.monotonic())
                insert = "INSERT INTO payments VALUES (:id, :xid, :first) ON CONFLICT DO NOTHING"
                run(db, insert, id=effect.branch, xid=call.xid, first=first)
                query = text("SELECT status FROM payments WHERE id = :id")
                return (
                    None if db.scalar(query, {"id": effect.branch}) == "paid" else trypact.Pending()
                )

        def cancel(self, call, effect):
            with provider.begin() as db:
                run(db, "UPDATE payments SET status = 'closed' WHERE id = :id", id=effect.branch)

    return [shop, payments]


def branches(*, has_card: bool) -> list[Any]:
    order = Order(has_card)
    return [
        tcc("shop.sell", order, id="sell"),
        saga("payments.pay", order, id="pay", after=["sell"]),
    ]


def serve(client: trypact.SyncClient, verb: str, xid: str) -> str:
    """The views: buy with a card, open a payment page, with a short deadline, and the webhook."""
    if verb == "webhook":
        client.wake(xid, "pay")
        return "woken"
    if verb == "fork":
        return _fork_idle_child()
    try:
        outcome = client.execute(
            "order",
            branches(has_card=verb == "buy"),
            xid=xid,
            timeout=3 if verb == "expire" else 600,
            wait_until="pending",
        )
    except errors.TransactionCancelled:
        return "cancelled"
    return "paid" if outcome.confirmed else "unpaid"


def _fork_idle_child() -> str:
    """Start a process that outlives its parent, as one of `multiprocessing` can."""
    if not (child := os.fork()):
        while True:
            signal.pause()
    return str(child)


class Books:
    """The databases of a shop and of its provider, as an auditor sees them."""

    def __init__(self, url: str, provider_url: str) -> None:
        self.url, self.provider_url = url, provider_url
        self.engine, self.provider = engine_of(url), engine_of(provider_url)
        SqlAlchemyFence(self.engine).create_tables()
        with self.engine.begin() as db:
            run(db, LOG)
            run(db, ORDERS)
            Outbox().create_tables(db)
        with self.provider.begin() as db:
            run(db, PAYMENTS)
            run(db, REQUESTS)

    def close(self) -> None:
        self.engine.dispose()
        self.provider.dispose()

    def pay(self, xid: str) -> None:
        with self.provider.begin() as db:
            run(
                db,
                "UPDATE payments SET status = 'paid' WHERE xid = :xid AND status = 'open'",
                xid=xid,
            )

    def orders(self) -> dict[str, str]:
        return dict(_rows(self.engine, "SELECT xid, state FROM orders"))

    def request_times(self) -> list[float]:
        return [at for (at,) in _rows(self.provider, "SELECT at FROM requests ORDER BY at")]

    def releases_of(self, xid: str) -> set[str]:
        rows = _rows(self.engine, "SELECT xid, account FROM log WHERE account LIKE 'held%'")
        return {account.removeprefix("held ") for each, account in rows if each == xid}

    def differences(self, *, mixes_releases: bool = False) -> list[str]:
        """Describe each order whose stock, money or mail does not fit its state."""
        orders, sums = self.orders(), Counter()
        for xid, account, amount in _rows(self.engine, "SELECT * FROM log"):
            sums[xid, "held" if mixes_releases and account != "mail" else account] += amount
        for (xid,) in _rows(self.provider, "SELECT xid FROM payments WHERE status = 'paid'"):
            sums[xid, "money"] += 1
        expected = {"paid": {"mail": 1, "money": 1}, "unpaid": {"held": 1}}
        found: dict[str, Counter[str]] = {xid: Counter() for xid in orders}
        for (xid, account), amount in sums.items():
            found.setdefault(xid, Counter())[account.split()[0]] += abs(amount)
        return [
            f"{xid} is {orders.get(xid)} with {dict(+each)}"
            for xid, each in found.items()
            if +each != expected.get(orders.get(xid), {})
        ]


def _rows(engine: Engine, sql: str) -> list[Any]:
    with engine.connect() as db:
        return list(map(tuple, db.execute(text(sql))))
