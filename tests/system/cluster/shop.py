"""Orders in the sample application: eleven services, each with a database of its own."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
from trypact.v1 import registry_pb2, registry_pb2_grpc
from trypact_shop import seed
from trypact_shop.cli.credentials import write_credentials
from trypact_shop.demo import invariants
from trypact_shop.demo.cluster import TIMEOUT_S, DemoFailed, ShopCluster, wait_for
from trypact_shop.demo.orders import (
    BLOCKED_BUYER,
    ORDER_TIMEOUT_S,
    Answers,
    buyers_of,
    place,
    planned,
    simple,
)
from trypact_shop.demo.processes import Children
from trypact_shop.sandbox import buyer as browser
from trypact_shop.v1 import order_pb2, payment_pb2

from tests.system.cluster.load import Load

# Orders of all kinds, some of which are refused; they are repeated with other ids.
_PLANNED = 240


class ShopOrders(Load):
    """Orders of the shop's demo.

    Args:
        folder: for databases and logs.
        coordinators: their addresses, separated by commas.
        buyers: the number of concurrent orders.
        database_of: returns the URL of a service's database; "" for a file in the folder.
    """

    def __init__(
        self,
        folder: Path,
        coordinators: str,
        buyers: int,
        database_of: Callable[[str], str] = lambda name: "",
    ) -> None:
        super().__init__(buyers)
        self._database_of = database_of
        self._folder = folder
        self._coordinators = coordinators
        self._answers = Answers()
        self._plan = planned(_PLANNED, buyers)
        self._services: Any = None
        # The default pool has too few threads for all buyers and the faults.
        self._threads = ThreadPoolExecutor(buyers, "buyer")

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        with Children(self._folder) as children:
            self._services = ShopCluster(children, self._database_of, server=self._coordinators)
            try:
                await asyncio.to_thread(self._open)
                yield
            finally:
                self._services.close()
                self._threads.shutdown()

    def _open(self) -> None:
        services = self._services
        # Tokens stay optional, because the other clients of these coordinators have none.
        write_credentials(self._coordinators, services.children.credentials)
        services.open()
        for coordinator in self._coordinators.split(","):
            self._wait_for_subscriptions(coordinator)
        seed.stock_goods(services.channels["inventory"])
        for buyer in buyers_of(self.buyers):
            seed.open_account(services.channels["balance"], buyer)
            seed.issue_coupons(services.channels["coupon"], buyer)
            seed.register(services.channels["member"], buyer)
        request = order_pb2.BlockBuyerRequest(user_id=BLOCKED_BUYER, reason="test")
        services.order.BlockBuyer(request)

    def _wait_for_subscriptions(self, coordinator: str) -> None:
        """Wait until a coordinator has loaded the services that have registered with another one.

        Until then, its messages to a topic would miss the new subscribers.
        """
        with grpc.insecure_channel(coordinator) as channel:
            registry = registry_pb2_grpc.RegistryServiceStub(channel)

            def knows_all() -> bool:
                request = registry_pb2.ListParticipantsRequest()
                listed = registry.ListParticipants(request, timeout=TIMEOUT_S).participants
                return {each.name for each in listed} >= set(self._services.participants)

            wait_for(f"{coordinator} knows all services", knows_all)

    async def order(self, buyer: int, number: int) -> None:
        request = order_pb2.SubmitOrderRequest()
        request.CopyFrom(self._plan[(number * self.buyers + buyer) % len(self._plan)])
        request.request_id = f"order-{buyer}-{number}"
        loop = asyncio.get_running_loop()
        while True:
            try:
                answer = await loop.run_in_executor(self._threads, place, self._services, request)
            except DemoFailed:
                # A frozen database outlasts the time for which the demo retries an order.
                self.errors["no answer within a minute"] += 1
            else:
                self._answers.add(request, answer)
                return

    def pay_at_gateway(self, request_id: str) -> None:
        """Place an order that the balance does not pay, and wait until the gateway has paid it."""
        services, request = self._services, simple(request_id, 1, money_paid_cents=0)
        order = place(services, request)
        self._answers.add(request, order)
        opening = payment_pb2.OpenPaymentRequest(order_id=order.order_id)
        browser.pay(services.payment.OpenPayment(opening, timeout=ORDER_TIMEOUT_S).url)
        query = order_pb2.GetOrderRequest(order_id=order.order_id)
        wait_for(
            f"order {order.order_id} is paid",
            lambda: services.order.GetOrder(query).order.status == order_pb2.ORDER_STATUS_PAID,
            ORDER_TIMEOUT_S,
        )

    async def check(self) -> None:
        await asyncio.to_thread(invariants.wait_for_warehouses, self._services)
        sections = await asyncio.to_thread(invariants.sections, self._services, self._answers)
        broken = [
            f"{section.subject}: {check.what}: {check.left} = {check.right}"
            for section in sections
            for check in section.checks
            if not check.holds
        ]
        assert not broken, "\n".join(broken)
