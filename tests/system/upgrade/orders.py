"""Two order services and their bank, which run with the SDK of either version.

As a program, this module interrupts an order of each service at each stage, commits those of
`Stage.COMMITTED` at SIGUSR1, and leaves two reminders with their timers.
"""

import asyncio
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import AsyncExitStack
from enum import StrEnum
from typing import Any, NamedTuple

import sqlalchemy as sa
import trypact
from sqlalchemy.orm import Session
from trypact.fence import SqlAlchemyFence

# `shop` has one database, and `mall` has a database for each tenant.
TENANTS = ("other", "acme")
DATABASES = ("bank", "shop", *TENANTS)
_INSERT_ORDER = sa.text("INSERT INTO orders (xid) VALUES (:xid) RETURNING id")
_INSERT_ENTRY = sa.text("INSERT INTO entries VALUES (:xid, :branch, :operation)")
_REQUEST_TIMEOUT_S = 120


class Stage(StrEnum):
    """The progress of an order when its processes are killed."""

    SETTLED = "settled"
    # Its rows are committed, but the transaction is undecided.
    COMMITTED = "committed"
    # Its pivot is sent, but its rows are not committed.
    UNCOMMITTED = "uncommitted"
    # The second of its Tries is running.
    TRYING = "trying"


class Order(NamedTuple):
    service: str
    stage: Stage

    @property
    def key(self) -> str:
        return f"{self.service}-{self.stage}"

    @property
    def database(self) -> str:
        return "shop" if self.service == "shop" else "acme"


ORDERS = [Order(service, stage) for stage in Stage for service in ("shop", "mall")]


class Services(AsyncExitStack):
    """The participants and their clients.

    Args:
        coordinator: its address.
        urls: those of `DATABASES`, on PostgreSQL.
        timeout_s: the timeout of each transaction.
        in_handler: runs in each handler of the bank, before its commit.
    """

    def __init__(
        self,
        coordinator: str,
        urls: list[str],
        timeout_s: float,
        in_handler: Callable[[trypact.Call[Any]], None] = lambda call: None,
    ) -> None:
        super().__init__()
        self._coordinator = coordinator
        self._timeout_s = timeout_s
        self.engines = {
            name: sa.create_engine(url.replace("postgresql:", "postgresql+psycopg:"))
            for name, url in zip(DATABASES, urls, strict=True)
        }
        fences = {name: SqlAlchemyFence(engine) for name, engine in self.engines.items()}
        for name in DATABASES:
            self.callback(self.engines[name].dispose)
            fences[name].create_tables()
        self._participants = {
            "bank": _bank_on(fences["bank"], in_handler),
            "shop": trypact.Participant("shop", fence=fences["shop"]),
            "mall": trypact.Participant(
                "mall",
                fence={name: fences[name] for name in TENANTS},
                database=lambda call: call.metadata["tenant"],
            ),
        }
        self.clients = {name: self._client_of(name) for name in ("shop", "mall")}

    def _client_of(self, name: str) -> trypact.SyncClient:
        client = trypact.SyncClient(
            self._coordinator,
            participant=self._participants[name],
            request_timeout=_REQUEST_TIMEOUT_S,
        )
        return self.enter_context(client)

    async def serve(self, *names: str) -> None:
        for name in names:
            serving = self._participants[name].serve(coordinator=self._coordinator)
            server = await self.enter_async_context(serving)
            await server.wait_registered()

    def place(self, order: Order, in_store: Callable[[], None] = lambda: None) -> Any:
        """Execute an order, and return its outcome. `in_store` runs before its commit."""

        def store(tx: trypact.Outcome[Any], session: Session) -> int:
            order_id: int = session.execute(_INSERT_ORDER, {"xid": tx.xid}).scalar_one()
            in_store()
            return order_id

        fee = trypact.tcc("bank.pay", {"cents": 1}, id="fee")
        price = trypact.tcc("bank.pay", {"cents": 10}, id="price", after=["fee"])
        return self.clients[order.service].execute(
            "order",
            [fee, price],
            metadata={"tenant": order.database},
            timeout=self._timeout_s,
            key=order.key,
            store=store,
        )


def _bank_on(
    fence: SqlAlchemyFence, in_handler: Callable[[trypact.Call[Any]], None]
) -> trypact.Participant:
    bank = trypact.Participant("bank", fence=fence)

    @bank.tcc("pay")
    class Pay:
        def try_(self, call: trypact.Call[Any], connection: sa.Connection) -> None:
            entry = {"xid": call.xid, "branch": call.branch_id, "operation": str(call.operation)}
            connection.execute(_INSERT_ENTRY, entry)
            in_handler(call)

        confirm = cancel = try_

    return bank


async def interrupt_orders(coordinator: str, timeout_s: str, *urls: str) -> None:
    """Place the orders one by one, so that no call shares its batch with a blocked call."""
    has_reached_stage = {order.key: threading.Event() for order in ORDERS}
    may_commit, never = threading.Event(), threading.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, may_commit.set)

    def block_second_try(call: trypact.Call[Any]) -> None:
        if call.xid.endswith(Stage.TRYING) and call.branch_id == "price":
            has_reached_stage[call.xid].set()
            never.wait()

    def place(order: Order) -> None:
        def block_commit() -> None:
            has_reached_stage[order.key].set()
            (may_commit if order.stage is Stage.COMMITTED else never).wait()

        services.place(order, block_commit)

    async with Services(coordinator, list(urls), float(timeout_s), block_second_try) as services:
        await services.serve("bank", "shop", "mall")
        for order in ORDERS:
            if order.stage is Stage.SETTLED:
                await asyncio.to_thread(services.place, order)
            else:
                threading.Thread(target=place, args=[order]).start()
                await asyncio.to_thread(has_reached_stage[order.key].wait)
        for xid, delay_s in (("due-reminder", 0.1), ("late-reminder", 3600)):
            reminder = trypact.message("mail.remind", {}, id="remind", delay=delay_s)
            await asyncio.to_thread(services.clients["shop"].execute, "remind", [reminder], xid=xid)
        print("all orders are interrupted")
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(interrupt_orders(*sys.argv[1:]))
