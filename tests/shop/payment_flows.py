"""The participants of a payment, with a coordinator in this process."""

from typing import Any

import httpx
from sqlalchemy import insert
from trypact import tcc
from trypact.outbox import Relay
from trypact.testing import Environment
from trypact_shop.participants.order.api.service import OrderService
from trypact_shop.participants.order.storage.tables import order_submission
from trypact_shop.participants.payment import payments
from trypact_shop.participants.payment.cashier import Cashier
from trypact_shop.participants.payment.jobs import FlowPublisher, GatewayPublisher
from trypact_shop.participants.payment.links import PaymentLinks
from trypact_shop.participants.payment.tables import Status, gateway_request, outbox
from trypact_shop.participants.payment.web import application
from trypact_shop.v1 import order_pb2
from trypact_shop.v1.order_pb2_grpc import add_OrderServiceServicer_to_server

from tests.support.shop import harnesses
from tests.support.shop.in_process_grpc import InProcessServer
from tests.support.shop.participant_harness import ParticipantHarness
from tests.support.shop.payment_sandbox import PaymentSandbox
from tests.support.waiting import SECONDS_MAX

ORDER_ID = 7
CENTS = 500
PARTICIPANTS = (
    harnesses.ORDER,
    harnesses.INVENTORY,
    harnesses.MEMBER,
    harnesses.NOTIFICATION,
    harnesses.PAYMENTS,
    harnesses.DISPATCH,
)


class PaymentServices:
    """The participants, and gateways whose callbacks reach the payment participant."""

    def __init__(self, env: Environment, opened: dict[str, ParticipantHarness]) -> None:
        self.env, self.opened = env, opened
        self.engine = opened["payment"].engine
        self.sandbox = PaymentSandbox(httpx.ASGITransport(self._serve_callback))
        self.gateways, self.trades = self.sandbox.gateways, self.sandbox.gateway.trades
        self._orders: Any = InProcessServer()
        service = OrderService(opened["order"].engine, env, harnesses.FixedPrices())
        add_OrderServiceServicer_to_server(service, self._orders)
        cashier = Cashier(self.engine, self._orders, self.gateways)
        self._web = application(self.engine, cashier, self.gateways, PaymentLinks(b"secret"))

    async def _serve_callback(self, *arguments: Any) -> None:
        await self._web(*arguments)

    def add_submission(self) -> None:
        """Insert the row through which the order service finds the order."""
        row = {"request_id": "r", "order_id": ORDER_ID, "buyer_user_id": 1}
        with self.opened["order"].engine.begin() as connection:
            connection.execute(insert(order_submission).values(**row, request="", priced=""))

    async def place(self) -> None:
        """Create an order with 5.00 to pay, and reserve its stock."""
        self.add_submission()
        lines = {"order_id": ORDER_ID, "lines": [{"sku_id": 1, "quantity": 2}]}
        branches = [tcc("order.create", harnesses.an_order()), tcc("inventory.reserve", lines)]
        await self.env.execute("order.submit", branches)

    def open(self, opened_at: int = 0, gateway: str = "alipay") -> str:
        """Open a payment at a time in seconds; return the number of its trade."""
        order = order_pb2.Order(
            order_id=ORDER_ID, buyer_user_id=1, pay_amount_cents=CENTS, price_cents=1100
        )
        with self.engine.begin() as connection:
            row = payments.open_payment(connection, order, gateway, opened_at)
        return str(row.out_trade_no)

    async def pay(self, opened_at: int = 0, gateway: str = "alipay", **form: str) -> None:
        """Open a payment, and pay it at its gateway."""
        await self.sandbox.pay(gateway, self.open(opened_at, gateway), CENTS, **form)

    async def pay_twice(self, **second_form: str) -> None:
        """Open a payment at each gateway, and then pay both."""
        first, second = self.open(), self.open(gateway="wechat")
        await self.sandbox.pay("alipay", first, CENTS)
        await self.sandbox.pay("wechat", second, CENTS, **second_form)

    def refund_by_hand(self, number: str, cents: int) -> None:
        """Refund a trade without the shop."""
        self.trades.refund(self.trades.get(number, now=0), "by-hand", cents)

    async def run_jobs(self) -> None:
        """Run the flows that the callbacks requested, and the requests to the gateway."""
        completer = self.opened["payment"].participant.completer(self.env)
        # This wait is in real time, so a short one would end a flow early on a busy machine.
        flows = FlowPublisher(self.engine, self.env, self._orders, wait_s=SECONDS_MAX)
        requests = GatewayPublisher(self.engine, completer, self.gateways)
        while (
            await Relay(self.engine, outbox, flows).drain()
            + await Relay(self.engine, gateway_request, requests).drain()
        ):
            await self.env.advance(seconds=1)

    def statuses(self) -> list[Status]:
        """The status of each payment."""
        return [Status(row["status"]) for row in self.opened["payment"].rows()["pay_order"]]

    def flows(self) -> list[int]:
        """The movements of money, in cents."""
        return [row["amount_cents"] for row in self.opened["payment"].rows()["pay_flow"]]
