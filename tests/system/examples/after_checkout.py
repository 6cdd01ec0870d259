"""Runs the shop of examples/after_checkout as processes, with buyers who race in each job."""

import itertools
import random
import runpy
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import httpx
import psycopg
import uvicorn
from fastapi import Request, Response

from tests.support.language_services import connect, execute, install_fence, run_tool
from tests.support.repository import ROOT
from tests.support.servers.postgres import PostgresServer
from tests.support.servers.process import (
    BIN,
    MAY_BECOME_STUCK,
    ServerProcess,
    free_address,
    free_port,
    start_coordinator,
)
from tests.support.waiting import SECONDS_MAX, block_for, wait_until

EXAMPLE = ROOT / "examples/after_checkout"
PARTS = ("shop", "coordinator", "database", "provider")
PIECES_PER_BUYER = 4
MONTHS = 3
# A request may have to outlast several restarts.
_patiently = partial(wait_until, seconds_max=4 * SECONDS_MAX, period_s=0.2)


class Provider:
    """The example's provider in a thread. It keeps its money during an outage."""

    def __init__(self, stack: ExitStack, shop_url: str) -> None:
        self.names = runpy.run_path(str(EXAMPLE / "provider.py"))
        self.is_down = False
        # The share of the shop's POST requests whose first reply is lost.
        self.lost_share = 0.0
        self._answered: set[tuple[str, str]] = set()
        self._random = random.Random(0)
        self.names["app"].middleware("http")(self._with_faults)
        port = free_port()
        self.url = f"http://127.0.0.1:{port}"
        stack.enter_context(mock.patch.dict("os.environ", SHOP_URL=shop_url))
        config = uvicorn.Config(self.names["app"], port=port, ws="none", log_config=None)
        server = uvicorn.Server(config)
        thread = threading.Thread(target=server.run)
        thread.start()
        stack.callback(thread.join)
        stack.callback(setattr, server, "should_exit", True)
        wait_until(lambda: server.started)

    async def _with_faults(self, request: Request, call_next: Any) -> Any:
        """Fail the shop's requests in an outage, and lose replies after their effect."""
        if not request.url.path.startswith(("/payments", "/refunds")):
            return await call_next(request)
        if self.is_down:
            return Response(status_code=503)
        response = await call_next(request)
        sent = request.url.path, request.headers.get("Idempotency-Key", "")
        if request.method == "POST" and sent not in self._answered:
            self._answered.add(sent)
            if self._random.random() < self.lost_share:
                return Response(status_code=504)
        return response

    def payments(self) -> list[Any]:
        return list(self.names["payments"].values())


class Shop(ExitStack):
    """The shop's process, its coordinator, its database server and its provider."""

    def __init__(self, code: Path, folder: Path) -> None:
        super().__init__()
        self._code = code
        self._journal = f"sqlite:///{folder}/journal.db"
        self._server = free_address()
        self._port = free_port()
        self.url = f"http://127.0.0.1:{self._port}"
        self._processes: dict[str, ServerProcess] = {}

    def open(self) -> None:
        self._database = PostgresServer()
        self.callback(self._database.remove)
        self._database_url = self._database.create_database()
        install_fence(self._database_url)
        execute(self._database_url, (EXAMPLE / "schema.sql").read_text())
        limits = httpx.Limits(max_keepalive_connections=0)
        self.http = self.enter_context(httpx.Client(timeout=SECONDS_MAX, limits=limits))
        self.provider = Provider(self, self.url)
        self.start("coordinator")
        self.start("shop")

    def start(self, part: str) -> None:
        match part:
            case "provider":
                self.provider.is_down = False
            case "database":
                self._database.start()
            case "coordinator":
                options = ("--backoff-cap", "500ms", "--stuck-retry-interval", "1s")
                process, _ = start_coordinator(
                    self._journal, self._server, MAY_BECOME_STUCK, options
                )
                self._processes[part] = process
                self.callback(process.kill)
            case "shop":
                variables = {
                    "DATABASE_URL": self._database_url,
                    "PROVIDER_URL": self.provider.url,
                    "TRYPACT_SERVER": self._server,
                }
                command = [BIN / "uvicorn", "app:app", "--port", str(self._port)]
                self._processes[part] = process = ServerProcess(command, variables, self._code)
                self.callback(process.kill)
                process.wait_for("Uvicorn running")

    def kill(self, part: str) -> None:
        match part:
            case "provider":
                self.provider.is_down = True
                block_for(3)
            case "database":
                self._database.kill()
            case _:
                self._processes[part].kill()

    def request(self, method: str, path: str, buyer: int = 0, **body: object) -> dict[str, Any]:
        """Retry a request until its response is final. A failure has its reason as `detail`."""

        def final() -> list[dict[str, Any]]:
            headers = {"Buyer": str(buyer)}
            reply = self.http.request(method, self.url + path, headers=headers, json=body)
            return [] if reply.is_server_error else [reply.json() if reply.content else {}]

        return _patiently(final, ignoring=(httpx.TransportError,))[0]

    def sql(self, statement: str) -> list[Any]:
        def run() -> list[list[Any]]:
            with connect(self._database_url) as sql:
                return [list(sql(statement))]

        return _patiently(run, ignoring=(psycopg.OperationalError,))[0]

    def trypact(self, *arguments: str) -> str:
        return run_tool([BIN / "trypact", *arguments], self._code, {"TRYPACT_SERVER": self._server})

    def wait_until_idle(self) -> None:
        """Wait until all periods are billed, all webhooks delivered and all transactions closed."""
        _patiently(
            lambda: (
                not self.provider.names["webhooks"]
                and not self.trypact("tx", "list", "--open", "-o", "ids").strip()
                and self.request("POST", "/staff/renewals")["due"] == 0
            )
        )

    def differences(self) -> list[str]:
        books = runpy.run_path(str(EXAMPLE / "tests/books.py"))
        return books["differences"](self.sql, self.provider.payments(), PIECES_PER_BUYER)


def together(*steps: Callable[[], Any]) -> list[Any]:
    with ThreadPoolExecutor(len(steps)) as threads:
        return list(threads.map(lambda step: step(), steps))


class Buyer:
    """Goes through all jobs, and checks what only the responses show."""

    def __init__(self, shop: Shop, number: int) -> None:
        self.shop = shop
        self.number = number
        self.request = partial(shop.request, buyer=number)
        self._random = random.Random(number)

    def run(self) -> None:
        self.subscribe()
        placed = together(*(partial(self.place, number, 2) for number in (1, 2, 3)))
        unpaid = [number for number, reply in enumerate(placed, 1) if "pay_at" in reply]
        if unpaid and (number := self.change_while_paying(unpaid[0])) and self.ship(number):
            self.refund(number)
        for number in (1, 2, 3, 4):
            self.request("DELETE", f"/orders/{number}")

    def subscribe(self) -> None:
        card = "declined" if self.number % 4 == 0 else "good"
        self.request("PUT", "/subscriptions/1", card=card)
        start = f"current_date - {31 * (MONTHS - 1)}"
        self.shop.sql(f"UPDATE subscriptions SET starts_on = {start} WHERE buyer = {self.number}")
        self.request("POST", "/staff/renewals")

    def place(self, number: int, pieces: int, replaces: int | None = None) -> dict[str, Any]:
        path = f"/orders/{number}"
        return self.request("PUT", path, item="tea", pieces=pieces, replaces=replaces)

    def pay(self, number: int) -> str:
        """Pay if the order shows a page, and return its state when it is no longer unpaid."""

        def state() -> str | None:
            status = self.request("GET", f"/orders/{number}")
            if "pay_at" in status:
                self.shop.http.post(status["pay_at"])
            found = status.get("state", "missing")
            return None if found in ("unpaid", "processing") else found

        return _patiently(state)

    def change_while_paying(self, old: int) -> int | None:
        """Return the number of the order that is authorized afterwards."""
        pieces = self._random.choice((1, 2, 2, 5))
        # The webhook of a new order takes about a second to confirm it, so either side can win.
        delay_s = self._random.uniform(0, 2)

        def change() -> None:
            block_for(delay_s)
            self.place(4, pieces, replaces=old)

        together(change, change, partial(self.pay, old))
        states = {old: self.pay(old), 4: self.pay(4)}
        authorized = [number for number, state in states.items() if state == "authorized"]
        # The change may have failed, but an order with a page is lost only to its successor.
        assert len(authorized) == 1, (self.number, states)
        return authorized[0]

    def payment(self, number: int) -> Any:
        select = f"SELECT payment FROM orders WHERE xid = 'order-{self.number}-{number}'"
        return self.shop.provider.names["payments"][self.shop.sql(select)[0][0]]

    def ship(self, number: int) -> bool:
        if self.number % 5 == 0:
            self.payment(number).changed_at -= 8 * 24 * 3600
        ship = partial(self.request, "PUT", f"/staff/orders/order-{self.number}-{number}/shipment")

        def state() -> str | None:
            together(ship, ship)
            found = self.request("GET", f"/orders/{number}")["state"]
            return None if found == "authorized" else found

        return _patiently(state) == "paid"

    def refund(self, number: int) -> None:
        def refund(key: int, **body: int) -> dict[str, Any]:
            path = f"/staff/orders/order-{self.number}-{number}/refunds/{key}"
            return self.request("PUT", path, **body)

        replies = together(
            *(partial(refund, key, cents=900) for key in (1, 1, 2, 3)), partial(refund, 4, pieces=1)
        )
        assert {"detail": "not_paid"} not in replies, self.number
        if self.number % 2 and any("refunded" in reply for reply in replies):
            refunds = _patiently(lambda: self.payment(number).refunds)
            self.shop.http.post(f"{self.shop.provider.url}/bank/{refunds[0].id}/fail")


def buy_during_kills(shop: Shop, kills: list[str], buyers: int = 4) -> int:
    """Kill and restart one part after each few orders; return the number of buyers."""
    numbers, has_ended = itertools.count(1), threading.Event()

    def buy() -> None:
        while not has_ended.is_set():
            Buyer(shop, next(numbers)).run()

    def has_orders(count: int) -> bool:
        for each in running:
            if each.done():
                each.result()
        return len(shop.sql("TABLE orders")) >= count

    with ThreadPoolExecutor(buyers) as threads:
        running = [threads.submit(buy) for _ in range(buyers)]
        try:
            for part in kills:
                _patiently(partial(has_orders, len(shop.sql("TABLE orders")) + 3 * buyers))
                shop.kill(part)
                shop.start(part)
        finally:
            has_ended.set()
    for each in running:
        each.result()
    shop.wait_until_idle()
    return next(numbers) - 1
