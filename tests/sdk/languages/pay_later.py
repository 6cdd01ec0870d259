"""Runs a shop whose orders are paid later, and compares its rows, payments and responses."""

import asyncio
import json
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import httpx

from tests.sdk.languages import builds, wallet
from tests.support import cli
from tests.support.language_services import connect, install_fence
from tests.support.repository import ROOT
from tests.support.servers.nginx import load_balancer
from tests.support.servers.process import (
    BIN,
    ServerProcess,
    free_address,
    free_port,
    start_coordinator,
)
from tests.support.servers.proxy import Proxy
from tests.support.waiting import SECONDS_MAX, until

PAGE = "docs/how-to/payment-providers.md"
EXAMPLE = ROOT / "examples" / "payment"
TEA, CENTS = 1000, 1200
QUICK = ("--backoff-base", "20ms", "--backoff-cap", "500ms", "--pending-poll-interval", "500ms")
# The status, and the body of a success or the reason of a failure.
Response = tuple[int, Any]
# The state of an order's row, and the status of its payment. None means that there is none.
Ending = tuple[str | None, str | None]
WITHDRAWN: Response = (204, None)
ALREADY_PAID: Response = (409, "already_paid")
CANCELLED: Response = (409, "cancelled")


@dataclass
class Order:
    """An order of its own buyer, with all the responses that the buyer has seen."""

    buyer: int
    item: str = "tea"
    placings: list[Response] = field(default_factory=list)
    withdrawals: list[Response] = field(default_factory=list)

    @property
    def xid(self) -> str:
        return f"order-{self.buyer}-1"

    @property
    def pages(self) -> set[str]:
        return {
            body["pay_at"] for status, body in self.placings if status == 200 and "pay_at" in body
        }


def _uvicorn(module: str, port: int) -> list[str | Path]:
    return [BIN / "uvicorn", f"{module}:app", "--app-dir", EXAMPLE, "--port", str(port)]


def _shop_command(language: str, port: int) -> list[str | Path]:
    """Build a shop, and return its command."""
    if language == "python":
        return _uvicorn("shop", port)
    if language == "go":
        return builds.go_payment_command()
    if language == "typescript":
        return builds.typescript_payment_command()
    return wallet.payment_command()


class Shop(AsyncExitStack):
    """The processes `shop` and `provider`, and the coordinators `first` and `second`.

    The shop reaches the provider through a proxy, and the coordinators' HTTP API through nginx.
    """

    def __init__(self, language: str, database_url: str, journal_url: str) -> None:
        super().__init__()
        self.language = language
        self.orders: list[Order] = []
        self.processes: dict[str, ServerProcess] = {}
        self.to_provider = Proxy(free_port(), own_port=free_port())
        self.provider_url = f"http://127.0.0.1:{self.to_provider.target}"
        self._port = free_port()
        self.url = f"http://127.0.0.1:{self._port}"
        self._database_url = database_url
        self._journal_url = journal_url
        self._grpc = {"first": free_address(), "second": free_address()}
        self._http = {name: free_address() for name in self._grpc}
        self._servers = ",".join(self._grpc.values())

    async def open(self) -> None:
        """Create the tables, start all processes, and wait until an order succeeds."""
        install_fence(self._database_url)
        self.sql = self.enter_context(connect(self._database_url))
        self.sql((EXAMPLE / "schema.sql").read_text())
        self.coordinator_url = self.enter_context(load_balancer(self._http.values()))
        self.http = httpx.AsyncClient(
            timeout=4 * SECONDS_MAX,
            limits=httpx.Limits(max_keepalive_connections=0),
            trust_env=False,
        )
        await self.enter_async_context(self.http)
        await self.enter_async_context(self.to_provider)
        await asyncio.gather(*map(self.start, ("first", "second", "provider")))
        await self.start("shop")
        await until(self._is_registered, period_s=0.1)
        await until(self._sells, period_s=0.1)

    async def _is_registered(self) -> bool:
        expected = 2 if self.language == "python" else 1
        for address in self._grpc.values():
            listing = await cli.run("participant", "list", "-o", "json", server=address)
            if sum(bool(each["instances"]) for each in json.loads(listing.out)) != expected:
                return False
        return True

    async def _sells(self) -> bool:
        order = self.order()
        status, _ = await self.place(order)
        await self.withdraw(order)
        return status == 200

    async def start(self, name: str) -> None:
        """Start a process, on the same port as before."""
        if name in self._grpc:
            arguments = ("--http-listen", self._http[name], *QUICK)
            process, _ = await asyncio.to_thread(
                start_coordinator, self._journal_url, self._grpc[name], arguments=arguments
            )
        elif name == "provider":
            command = _uvicorn("provider", self.to_provider.target)
            process = ServerProcess(command, {"SHOP_URL": self.url})
        else:
            # The guide shows this form of the URL, because all four drivers accept it.
            database_url = wallet.jdbc_url("postgres", self._database_url).removeprefix("jdbc:")
            variables = {
                "DATABASE_URL": database_url,
                "PORT": str(self._port),
                "PROVIDER_URL": self.to_provider.url(self.provider_url),
                "TRYPACT_SERVER": self._servers,
                "TRYPACT_URL": self.coordinator_url,
            }
            process = ServerProcess(_shop_command(self.language, self._port), variables)
        self.processes[name] = process
        self.callback(process.kill)
        await asyncio.to_thread(process.wait_for, "listening on|Started Shop|Uvicorn running")

    def order(self, item: str = "tea") -> Order:
        """Add a buyer, who has not sent a request yet."""
        self.orders.append(Order(len(self.orders) + 1, item))
        return self.orders[-1]

    async def _send(self, method: str, order: Order, seen: list[Response], body: Any) -> Response:
        """Retry a request until its response is final, and record each response."""

        async def is_final() -> bool:
            nonlocal response
            url, headers = f"{self.url}/orders/1", {"Buyer": str(order.buyer)}
            try:
                reply = await self.http.request(method, url, headers=headers, json=body)
            except httpx.TransportError:
                return False
            assert reply.status_code in {200, 204, 409, 422, 503}, reply.text
            content = reply.json() if reply.content else None
            response = reply.status_code, content if reply.is_success else content["detail"]
            seen.append(response)
            return reply.status_code != 503

        response: Response = 503, None
        await until(is_final, period_s=0.2, seconds_max=4 * SECONDS_MAX)
        return response

    async def place(self, order: Order) -> Response:
        return await self._send("PUT", order, order.placings, {"item": order.item})

    async def withdraw(self, order: Order) -> Response:
        return await self._send("DELETE", order, order.withdrawals, None)

    async def unpaid_order(self) -> Order:
        """Place an order, and check that its buyer gets a payment page."""
        order = self.order()
        status, body = await self.place(order)
        assert (status, body) == (
            200,
            {"pay_at": (await self.payment(order))["url"]},
        )
        return order

    async def pay(self, order: Order, card: str = "good") -> str:
        """Use a card on the order's payment page; return the status of the payment."""
        # The buyer does not go through the shop's proxy.
        path = httpx.URL((await self.payment(order))["url"]).path
        reply = await self.http.post(self.provider_url + path, params={"card": card})
        return str(reply.raise_for_status().json()["status"])

    async def payment(self, order: Order) -> dict[str, Any]:
        """Return the provider's record, which is empty if it has none."""
        reply = await self.http.get(f"{self.provider_url}/payments/{order.xid}")
        return {} if reply.status_code == 404 else dict(reply.raise_for_status().json())

    async def call_webhook(self, order: Order) -> None:
        """Call the webhook's route until it succeeds, as a stranger or a job of the shop can."""

        async def succeeds() -> bool:
            return (await self.http.post(f"{self.url}/webhook/{order.xid}")).is_success

        await until(succeeds, period_s=0.2)

    async def ending(self, order: Order) -> Ending:
        rows = self.sql(f"SELECT state FROM orders WHERE xid = '{order.xid}'")
        return rows[0][0] if rows else None, (await self.payment(order)).get("status")

    async def until_ending(self, order: Order, *expected: str | None) -> None:
        async def is_reached() -> bool:
            return await self.ending(order) == expected

        try:
            await until(is_reached, period_s=0.1, seconds_max=2 * SECONDS_MAX)
        except TimeoutError:
            assert await self.ending(order) == expected, order

    async def until_webhooks(self, order: Order, status: int, count: int = 1) -> None:
        """Wait until the shop has answered this many of the provider's webhooks with a status."""

        async def is_reached() -> bool:
            return bool((await self.payment(order))["webhooks"].count(status) >= count)

        await until(is_reached, period_s=0.1)

    async def transaction(self, order: Order) -> Any:
        shown = await cli.run("tx", "show", order.xid, "-o", "json", server=self._servers)
        return json.loads(shown.out)

    async def check(self) -> None:
        """Wait until all transactions are closed; compare the rows, payments and responses."""

        async def is_idle() -> bool:
            listing = await cli.run("tx", "list", "--open", "-o", "ids", server=self._servers)
            return listing.code == 0 and not listing.out.split()

        await until(is_idle, period_s=0.1, seconds_max=4 * SECONDS_MAX)
        faults = [(fault, order) for order in self.orders if (fault := await self._fault_of(order))]
        assert not faults, f"{len(faults)} orders are wrong, such as {faults[:3]}"
        [(sold,)] = self.sql("SELECT COUNT(*) FROM orders WHERE state = 'paid'")
        assert set(self.sql("SELECT * FROM stock")) == {("tea", TEA - sold, 0), ("cup", 0, 0)}

    async def _fault_of(self, order: Order) -> str:
        state, status = await self.ending(order)
        is_paid = state == "paid"
        failures = [reason for status, reason in order.placings if status == 409]
        successes = [body for status, body in order.placings if status == 200 and "paid" in body]
        faults = {
            "the order is still unpaid": state == "unpaid",
            "the payment differs from the order": is_paid != (status in ("paid", "refunding")),
            "wrong amount": (await self.payment(order)).get("cents", CENTS) != CENTS,
            "the buyer can still pay": status == "open" and order.pages,
            "several pages": len(order.pages) > 1,
            "failure of a paid order": is_paid and (failures or WITHDRAWN in order.withdrawals),
            "success without payment": not is_paid
            and (successes or ALREADY_PAID in order.withdrawals),
        }
        found = "; ".join(name for name, is_found in faults.items() if is_found)
        return found and f"{found} ({state}, {status})"
