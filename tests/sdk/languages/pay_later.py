"""Runs a shop whose orders are paid later, and compares its rows, payments and responses."""

import asyncio
import json
import random
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import httpx

from tests.sdk.languages import builds, wallet
from tests.sdk.languages.provider import Provider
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
from tests.support.waiting import SECONDS_MAX, last_for, until

PAGE = "docs/how-to/payment-providers.md"
EXAMPLE = ROOT / "examples" / "payment"
CENTS = 1200
STOCK = {"tea": 1000, "cup": 0, "vase": 1}
COORDINATORS = ("first", "second")
# With the first interval, no poll happens during a test, so only a wake can find a payment.
NO_POLLS, QUICK_POLLS = "10m", "500ms"
# The status, and the body of a success or the reason of a failure.
Response = tuple[int, Any]
DONE: Response = (204, None)
ALREADY_PAID: Response = (409, "too_late")
# The shops that do not use their library's mapping of errors.
_REASONS = {"already_paid": "too_late", "unknown_order": "not_found"}
CANCELLED: Response = (409, "cancelled")
# The state of an order's row, or the cause if it is cancelled, and the status of its payment.
# None means that there is no row or no payment.
Ending = tuple[str | None, str | None]
PAID: Ending = ("paid", "paid")


@dataclass
class Order:
    """An order, with all the responses that its buyer has seen."""

    buyer: int
    item: str = "tea"
    saved_card: str = ""
    number: int = 1
    placings: list[Response] = field(default_factory=list)
    withdrawals: list[Response] = field(default_factory=list)

    @property
    def xid(self) -> str:
        return f"order-{self.buyer}-{self.number}"

    @property
    def content(self) -> dict[str, str]:
        return {"item": self.item} | ({"card": self.saved_card} if self.saved_card else {})

    @property
    def pages(self) -> set[str]:
        return {
            body["pay_at"] for status, body in self.placings if status == 200 and "pay_at" in body
        }


def shop_command(language: str, port: int, python_folder: Path = EXAMPLE) -> list[str | Path]:
    """Build a shop, and return its command."""
    if language == "python":
        return [BIN / "uvicorn", "shop:app", "--app-dir", python_folder, "--port", str(port)]
    if language == "go":
        return builds.go_payment_command()
    if language == "typescript":
        return builds.typescript_payment_command()
    return wallet.payment_command()


class Shop(AsyncExitStack):
    """The process `shop`, its provider, and the coordinators `first` and `second`.

    The shop reaches the coordinators' HTTP API through nginx. The process `spare` is a second
    instance of the shop, which only serves the coordinators.
    """

    def __init__(self, language: str, database_url: str, journal_url: str) -> None:
        super().__init__()
        self.language = language
        self.python_folder = EXAMPLE
        self._poll_interval = NO_POLLS
        self.orders: list[Order] = []
        self.processes: dict[str, ServerProcess] = {}
        self._ports = {"shop": free_port(), "spare": free_port()}
        self.url = f"http://127.0.0.1:{self._ports['shop']}"
        self.provider = Provider(self.url)
        self._database_url = database_url
        self._server = "postgres" if database_url.startswith("postgresql") else "mysql"
        self._journal_url = journal_url
        self._grpc = {name: free_address() for name in COORDINATORS}
        self._http = {name: free_address() for name in COORDINATORS}
        self.servers = ",".join(self._grpc.values())

    # ------------------------------------------------------------ processes

    async def open(self) -> None:
        """Create the tables, start all processes, and wait until an order succeeds."""
        install_fence(self._database_url)
        self.connect()
        self.sql((EXAMPLE / "schema.sql").read_text())
        self.sql(f"INSERT INTO stock VALUES ('vase', {STOCK['vase']}, 0)")
        self.coordinator_url = self.enter_context(load_balancer(self._http.values()))
        self.http = httpx.AsyncClient(
            timeout=4 * SECONDS_MAX,
            limits=httpx.Limits(max_keepalive_connections=0),
            trust_env=False,
        )
        await self.enter_async_context(self.http)
        await self.enter_async_context(self.provider.serve())
        await self.start(*COORDINATORS)
        await self.start("shop")
        await self.until_selling()

    def connect(self) -> None:
        """Open the test's own connection to the shop's database."""
        self.sql = self.enter_context(connect(self._database_url))

    async def restart_coordinators(self, poll_interval: str) -> None:
        for name in COORDINATORS:
            await asyncio.to_thread(self.processes[name].stop)
        self._poll_interval = poll_interval
        await self.start(*COORDINATORS)
        await self.until_selling()

    async def until_selling(self) -> None:
        async def is_registered() -> bool:
            for address in self._grpc.values():
                listing = await cli.run("participant", "list", "-o", "json", server=address)
                if sum(bool(each["instances"]) for each in json.loads(listing.out)) != 1:
                    return False
            return True

        async def sells() -> bool:
            order = self.order()
            status, _ = await self.place(order)
            await self.withdraw(order)
            return status == 200

        await until(is_registered, period_s=0.1)
        await until(sells, period_s=0.1)

    async def start(self, *names: str) -> None:
        """Start processes, on the same ports as before."""
        await asyncio.gather(*map(self._start, names))

    async def _start(self, name: str) -> None:
        if name in COORDINATORS:
            arguments = (
                *(
                    "--http-listen",
                    self._http[name],
                    "--pending-poll-interval",
                    self._poll_interval,
                ),
                *("--backoff-base", "20ms", "--backoff-cap", "500ms"),
            )
            process, _ = await asyncio.to_thread(
                start_coordinator, self._journal_url, self._grpc[name], arguments=arguments
            )
        else:
            # The guide shows this form of the URL, because all four drivers accept it.
            database_url = wallet.jdbc_url(self._server, self._database_url).removeprefix("jdbc:")
            variables = {
                "DATABASE_URL": database_url,
                "PORT": str(self._ports[name]),
                "PROVIDER_URL": self.provider.url,
                "TRYPACT_SERVER": self.servers,
                "TRYPACT_URL": self.coordinator_url,
            }
            command = shop_command(self.language, self._ports[name], self.python_folder)
            process = ServerProcess(command, variables)
        self.processes[name] = process
        self.callback(process.kill)
        await asyncio.to_thread(process.wait_for, "listening on|Started Shop|Uvicorn running")

    def kill(self, *names: str) -> None:
        for name in names:
            self.processes[name].kill()

    # ------------------------------------------------------------ the buyer

    def order(self, item: str = "tea", saved_card: str = "") -> Order:
        """Add a buyer, who has not sent a request yet."""
        self.orders.append(Order(len(self.orders) + 1, item, saved_card))
        return self.orders[-1]

    async def _send(
        self, method: str, order: Order, seen: list[Response], path: str = "", body: Any = None
    ) -> Response:
        """Retry a request until its response is final, and record each response."""

        async def is_final() -> bool:
            nonlocal response
            url, headers = f"{self.url}/orders/{order.number}{path}", {"Buyer": str(order.buyer)}
            try:
                reply = await self.http.request(method, url, headers=headers, json=body)
            except httpx.TransportError:
                return False
            assert reply.status_code in {200, 204, 404, 409, 422, 503}, reply.text
            content = reply.json() if reply.content else None
            if not reply.is_success:
                content = _REASONS.get(content["detail"], content["detail"])
            response = reply.status_code, content
            seen.append(response)
            return reply.status_code != 503

        response: Response = 503, None
        await until(is_final, period_s=0.2, seconds_max=4 * SECONDS_MAX)
        return response

    async def place(self, order: Order) -> Response:
        return await self._send("PUT", order, order.placings, body=order.content)

    async def withdraw(self, order: Order) -> Response:
        return await self._send("DELETE", order, order.withdrawals)

    async def extend(self, order: Order) -> Response:
        return await self._send("POST", order, [], "/extend")

    async def unpaid_order(self, item: str = "tea") -> Order:
        """Place an order, and check that its buyer gets a payment page."""
        order = self.order(item)
        response = await self.place(order)
        assert response == (200, {"pay_at": self.payment(order).url})
        return order

    async def begin(
        self,
        order: Order,
        timeout_s: int = 1800,
        retry_for_s: int = 600,
        until: str = "begun",
        *,
        is_pivot: bool = False,
    ) -> bool:
        """Send the route's branches with other time limits; return whether the order is open."""
        pay = {"action": "shop.pay", "kind": "saga", "share_result": True}
        branches: list[dict[str, object]] = [{"action": "shop.hold"}]
        if is_pivot:
            # It has no row, whose Confirm would need a result that an operator cannot give.
            branches.append(pay | {"after": ["hold"], "pivot": True})
        else:
            branches.append({"action": "shop.place", "after": ["hold"]})
            branches.append(pay | {"after": ["place"], "retry_for_ms": retry_for_s * 1000})
        payload = {"payload": order.content | {"cents": CENTS}}
        body = {
            "name": "order",
            "branches": [branch | payload for branch in branches],
            "timeout_ms": timeout_s * 1000,
        }
        url = f"{self.coordinator_url}/v1/transactions/{order.xid}?until={until}"
        return (await self.http.put(url, json=body)).is_success

    async def short_order(
        self, then: Callable[[Order], Awaitable[bool]] | None = None, **limits_s: int
    ) -> Order:
        """Place orders with short time limits, until one gets its page and `then` succeeds."""

        async def is_in_time() -> bool:
            nonlocal order
            order = self.order()
            is_open = await self.begin(order, until="pending", **limits_s)
            return is_open and (then is None or await then(order))

        order = Order(0)
        await until(is_in_time, seconds_max=2 * SECONDS_MAX)
        return order

    async def roll_back(self, order: Order) -> None:
        """Withdraw an order without the shop."""

        async def succeeds() -> bool:
            url = f"{self.coordinator_url}/v1/transactions/{order.xid}/rollback?until=decided"
            return (await self.http.post(url, json={})).is_success

        await until(succeeds, period_s=0.2)

    # ------------------------------------------------------------ the provider

    def payment(self, order: Order) -> Any:
        """Return the latest payment of an order, or None."""
        return next(reversed(self.provider.payments(order.xid)), None)

    async def pay(self, order: Order, card: str = "good") -> str:
        """Use a card on the order's payment page; return the status of the payment."""
        url = f"{self.provider.url}/pay/{self.payment(order).id}"
        reply = await self.http.post(url, params={"card": card})
        return str(reply.raise_for_status().json()["status"])

    async def finish_at_the_bank(self, order: Order, *, fails: bool = False) -> None:
        url = f"{self.provider.url}/bank/{self.payment(order).id}"
        (await self.http.post(url, params={"fails": fails})).raise_for_status()

    async def plan_error(self, order: Order) -> None:
        """Let the order's next POST request fail with a 500, which the provider replays."""
        (await self.http.post(f"{self.provider.url}/error?xid={order.xid}")).raise_for_status()

    async def call_webhook(self, xid: str, **fields: str) -> int:
        """Call the webhook's route as any stranger can, and return the status."""
        event = {"id": "pay_forged", "metadata": {"xid": xid}, **fields}
        return (await self.http.post(f"{self.url}/webhook", json=event)).status_code

    async def until_webhooks(self, order: Order, count: int = 1) -> None:
        """Wait until the shop has acknowledged this many of the provider's webhooks."""
        await until(lambda: self.payment(order).webhooks.count(204) >= count)

    def reads(self, order: Order) -> int:
        return self.provider.calls[order.xid, "read"]

    # ------------------------------------------------------------ the results

    def ending(self, order: Order) -> Ending:
        rows = self.sql(f"SELECT COALESCE(cause, state) FROM orders WHERE xid = '{order.xid}'")
        payment = self.payment(order)
        return rows[0][0] if rows else None, payment and payment.status

    async def until_ending(self, order: Order, *expected: str | None) -> None:
        try:
            await until(
                lambda: self.ending(order) == expected, period_s=0.1, seconds_max=2 * SECONDS_MAX
            )
        except TimeoutError:
            assert self.ending(order) == expected, order

    async def state(self, order: Order) -> str | None:
        """Return the state of the transaction, or None if no coordinator has answered."""
        reply = await self.http.get(f"{self.coordinator_url}/v1/transactions/{order.xid}")
        return None if reply.is_server_error else reply.json().get("state")

    async def until_settled(self, order: Order) -> None:
        async def is_settled() -> bool:
            return await self.state(order) in ("confirmed", "cancelled")

        try:
            await until(is_settled, period_s=0.1, seconds_max=2 * SECONDS_MAX)
        except TimeoutError:
            shown = await cli.run("tx", "show", order.xid, server=self.servers)
            assert await is_settled(), shown.out

    async def time_to_pay(self, order: Order) -> timedelta:
        """Return the timeout of the transaction, rounded to minutes."""
        result = await cli.run("tx", "show", order.xid, "-o", "json", server=self.servers)
        shown = json.loads(result.out)
        begun = datetime.fromisoformat(shown["summary"]["created_at"])
        timeout = datetime.fromisoformat(shown["deadline_at"]) - begun
        return timedelta(minutes=round(timeout / timedelta(minutes=1)))

    def local_transactions(self) -> int:
        """Return the number of open transactions in the shop's database."""
        query = {
            "postgres": "pg_stat_activity WHERE datname = current_database()"
            " AND state = 'idle in transaction'",
            "mysql": "information_schema.innodb_trx JOIN information_schema.processlist"
            " ON id = trx_mysql_thread_id WHERE db = DATABASE() AND id <> CONNECTION_ID()",
        }[self._server]
        return int(self.sql(f"SELECT COUNT(*) FROM {query}")[0][0])

    async def is_idle(self) -> bool:
        listing = await cli.run("tx", "list", "--open", "-o", "ids", server=self.servers)
        return listing.code == 0 and not listing.out.split()

    async def check(self) -> None:
        """Wait until all transactions are closed; compare the rows, payments and responses."""
        await until(self.is_idle, period_s=0.1, seconds_max=4 * SECONDS_MAX)
        faults = [(fault, order) for order in self.orders if (fault := self._fault_of(order))]
        assert not faults, f"{len(faults)} orders are wrong, such as {faults[:3]}"
        sold = dict(self.sql("SELECT item, COUNT(*) FROM orders WHERE state = 'paid' GROUP BY 1"))
        left = {(item, pieces - sold.get(item, 0), 0) for item, pieces in STOCK.items()}
        assert set(self.sql("SELECT * FROM stock")) == left
        assert self.sql("SELECT COUNT(*) FROM trypact_outbox")[0][0] == sum(sold.values())

    def _fault_of(self, order: Order) -> str:
        state, status = self.ending(order)
        is_paid = state == "paid"
        payments = self.provider.payments(order.xid)
        kept = [each.cents for each in payments if each.status in ("paid", "refunding")]
        failures = [reason for status, reason in order.placings if status == 409]
        successes = [body for status, body in order.placings if status == 200 and "paid" in body]
        stored = self.sql(f"SELECT payment FROM orders WHERE xid = '{order.xid}'")
        paid_ids = [each.id for each in payments if each.status == "paid"]
        faults = {
            "the payment's id is not stored": is_paid and [each for (each,) in stored] != paid_ids,
            "the order is still unpaid": state == "unpaid",
            "the cause is missing": state == "cancelled",
            "the money differs from the order": kept != [CENTS] * is_paid,
            "the buyer can still pay": status in ("open", "transferring", "processing"),
            "several pages": len(order.pages) > 1,
            "failure of a paid order": is_paid and (failures or DONE in order.withdrawals),
            "success without payment": not is_paid
            and (successes or ALREADY_PAID in order.withdrawals),
        }
        found = "; ".join(name for name, is_found in faults.items() if is_found)
        return found and f"{found} ({state}, {status})"


async def race(shop: Shop, rng: random.Random) -> None:
    """A buyer clicks twice, and then pays, withdraws, or does both at about the same time."""
    order = shop.order(rng.choice(["tea"] * 9 + ["cup"]))
    card = rng.choice(["good", "good", "twice", "declined"])
    withdraws, lag_s = rng.random() < 0.75, rng.uniform(-0.05, 0.2)

    async def pay() -> None:
        await last_for(-lag_s)
        await shop.pay(order, card)

    async def withdraw() -> None:
        await last_for(lag_s)
        await shop.withdraw(order)

    await asyncio.gather(shop.place(order), shop.place(order))
    if order.pages and withdraws:
        await asyncio.gather(pay(), withdraw(), shop.place(order))
    elif order.pages:
        await pay()
        await shop.until_ending(order, *(("refused", card) if card == "declined" else PAID))
