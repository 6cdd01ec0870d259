"""The background jobs of payments: flows, requests to the gateways, and bills."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any

import grpc.aio
import trypact
from sqlalchemy import Connection, Engine, select
from trypact import AsyncPendingCompleter
from trypact.errors import NotPending, ParticipantError
from trypact.outbox import Delivered, PublishResult, Sent, Unknown

from trypact_shop.flows.refund_payment import RefundPayment
from trypact_shop.participants.payment import payments
from trypact_shop.participants.payment.gateways import Gateways, RefundPending, RefundRefused
from trypact_shop.participants.payment.reconciliation import reconcile
from trypact_shop.participants.payment.tables import Status, pay_order, refund
from trypact_shop.runtime.messaging.topic_publisher import TopicPublisher
from trypact_shop.runtime.persistence.database import in_thread
from trypact_shop.runtime.process.jobs import logging_errors
from trypact_shop.v1 import order_pb2, order_pb2_grpc

logger = logging.getLogger(__name__)

# The time of the comparison with the bills, in seconds after midnight UTC: 3:00 in China.
RECONCILE_AT_S = 68_400
_DAY_S = 86_400


class FlowPublisher(TopicPublisher):
    """Runs the flows that the outbox requests.

    Args:
        engine: of the payment participant's database.
        client: of the coordinator.
        orders: the order service.
        wait_s: how long the relay waits for a flow. Then it continues with other payments, and
            attaches to the flow again later.
    """

    def __init__(
        self, engine: Engine, client: trypact.Client, orders: grpc.aio.Channel, wait_s: float = 2.0
    ) -> None:
        self._engine = engine
        self._client = client
        self._orders = order_pb2_grpc.OrderServiceStub(orders)
        self._wait_s = wait_s
        self.topics = {"order.pay": self._pay, "payment.refund": self._refund}

    async def _pay(self, pay_id: int) -> PublishResult:
        """Report a payment to its order; refund the payment if it is refused."""
        row = await in_thread(self._engine, payments.lock, pay_id)
        paid = order_pb2.PayOrderRequest(
            order_id=row.order_id,
            pay_id=row.pay_id,
            amount_cents=row.paid_cents,
            price_cents=row.cost_cents,
        )
        try:
            async with asyncio.timeout(self._wait_s):
                answer = await self._orders.PayOrder(paid)
        except TimeoutError:
            return Sent("order.pay is not decided")
        if answer.HasField("refusal"):
            text = answer.refusal.text or answer.refusal.reason
            await in_thread(self._engine, payments.give_back, row.pay_id, text)
        else:
            await in_thread(self._engine, payments.accept, row.pay_id)
        return Delivered()

    async def _refund(self, pay_id: int, refund_id: int) -> None:
        """Start `payment.refund`. The coordinator completes it, however long the gateway takes."""
        row = await in_thread(self._engine, payments.lock, pay_id)
        await RefundPayment(row.order_id, row.buyer_user_id, refund_id).begin(self._client)


class GatewayPublisher(TopicPublisher):
    """Sends the requests of pending branches to the gateways, and completes the branches.

    Args:
        engine: of the payment participant's database.
        completer: of the participant.
        gateways: receive the requests.
    """

    def __init__(
        self, engine: Engine, completer: AsyncPendingCompleter, gateways: Gateways
    ) -> None:
        self._engine = engine
        self._completer = completer
        self._gateways = gateways
        self.topics = {"close": self._close, "refund": self._refund}

    async def _close(
        self, order_id: int, is_undeliverable: bool = False, **branch: str
    ) -> PublishResult:
        """Close the open payments of an order."""
        for row in await in_thread(self._engine, payments.lock_of_order, order_id):
            if row.status == Status.OPEN:
                receipt = await self._gateways[row.gateway].close(row.out_trade_no)
                # Recorded even if the transaction was cancelled meanwhile, so that the next payment
                # gets a new trade.
                if receipt is None:
                    await in_thread(self._engine, payments.close, row.pay_id)
                else:
                    await in_thread(self._engine, payments.receive, receipt)

        def refuse_received(connection: Connection) -> None:
            if not is_undeliverable:
                payments.refuse_received(payments.lock_of_order(connection, order_id))

        return await self._complete(branch, refuse_received)

    async def _refund(self, refund_id: int, refused_status: int, **branch: str) -> PublishResult:
        """Pay a refund."""
        row = await in_thread(self._engine, _refund_of, refund_id)
        if row.refusal:
            # The gateway could pay a retry of the request, although its transaction is cancelled.
            return await self._refuse_refund(branch, row.refusal)
        gateway, number = self._gateways[row.gateway], str(refund_id)
        try:
            await gateway.refund(row.out_trade_no, number, row.amount_cents, row.paid_cents)
        except RefundPending as pending:
            # This is `Sent` and no error, because an outage would also delay the other refunds.
            return Sent(str(pending))
        except RefundRefused as error:
            text = f"The payment gateway refused the refund (code {error}). No money was refunded"
            refusal = trypact.Refuse("refund_refused", text)
            status = Status(refused_status)
            await in_thread(self._engine, payments.refuse_refund, refund_id, refusal, status)
            return await self._refuse_refund(branch, refusal.reason)
        return await self._complete(
            branch, lambda connection: payments.record_refund(connection, refund_id)
        )

    async def _complete(
        self, branch: dict[str, str], effect: Callable[[Connection], None]
    ) -> PublishResult:
        return await self._published(
            self._completer.run(branch["xid"], branch["branch_id"], "try", effect)
        )

    async def _refuse_refund(self, branch: dict[str, str], reason: str) -> PublishResult:
        # A refund is a pivot and gets no Cancel. `payments.refuse_refund` has already undone it.
        return await self._published(
            self._completer.refuse(
                branch["xid"], branch["branch_id"], "try", reason, undo=lambda connection: None
            )
        )

    async def _published(self, completion: Awaitable[object]) -> PublishResult:
        try:
            await completion
        except NotPending as error:
            # A duplicate request, or its transaction was cancelled meanwhile.
            logger.info("%s", error)
        except ParticipantError as error:
            return Unknown(str(error))
        return Delivered()


async def compare_bills(engine: Engine, gateways: Gateways, now: Callable[[], float]) -> None:
    """Compare the movements of money with the gateways' bills each night, and log differences.

    `now` returns seconds since 1970.
    """
    while True:
        await asyncio.sleep((RECONCILE_AT_S - now()) % _DAY_S or _DAY_S)
        with logging_errors("the bill reconciliation"):
            for difference in await reconcile(engine, gateways):
                logger.warning("the bill differs from the records: %s", difference)


def _refund_of(connection: Connection, refund_id: int) -> Any:
    query = select(refund, pay_order.c.out_trade_no, pay_order.c.gateway, pay_order.c.paid_cents)
    query = query.join(pay_order)
    return connection.execute(query.where(refund.c.refund_id == refund_id)).one()
