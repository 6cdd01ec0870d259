"""The payment participant's actions, which need the gateway: close payments, pay a refund.

A Try writes a request to the gateway into `gateway_request` and returns PENDING. The relay of that
table calls the gateway and completes the Try; see `jobs.py`.
"""

from typing import Any

from sqlalchemy import Connection, insert, select
from trypact import PENDING, Call, Participant, PendingType, Refuse
from trypact.fence import Fence
from trypact.outbox import Message

from trypact_shop.contracts.payment import (
    CLOSE,
    RECORD_SETTLEMENT,
    REFUND,
    REFUND_ORDER,
    CloseRequest,
    RecordSettlementRequest,
    RefundOrderRequest,
    RefundRequest,
)
from trypact_shop.participants.payment import payments
from trypact_shop.participants.payment.tables import (
    Party,
    Status,
    gateway_request,
    ledger,
    pay_flow,
    refund,
)
from trypact_shop.runtime.process.failpoint import failpoint

NAME = "payment"


def participant(fence: Fence) -> Participant:
    """Return the participant with all its actions."""
    payment = Participant(NAME, fence=fence, observer=failpoint())
    payment.saga(CLOSE, handler=Close)
    payment.saga(REFUND, handler=Refund)
    payment.saga(REFUND_ORDER, handler=RefundOrder)
    payment.message(RECORD_SETTLEMENT, handler=record_settlement)
    return payment


class Close:
    """Closes the open payments of an order, so that the buyer can no longer pay them."""

    def try_(self, call: Call[CloseRequest], connection: Connection) -> PendingType | None:
        """Request the closure; refuse if a payment has been received."""
        order_id, is_undeliverable = call.request.order_id, call.request.is_undeliverable
        rows = payments.lock_of_order(connection, order_id)
        if not is_undeliverable:
            payments.refuse_received(rows)
        if not any(row.status == Status.OPEN for row in rows):
            return None
        return _request(
            connection, call, "close", order_id=order_id, is_undeliverable=is_undeliverable
        )

    def cancel(self, call: Call[CloseRequest], connection: Connection) -> None:
        """Change nothing. The next payment of the order gets a new trade."""


class Refund:
    """Pays a refund. It cannot be compensated, so it is the pivot of its flow."""

    def try_(self, call: Call[RefundRequest], connection: Connection) -> PendingType | None:
        """Request the refund."""
        refund_id = call.request.refund_id
        if (
            connection.scalar(select(refund.c.pay_id).where(refund.c.refund_id == refund_id))
            is None
        ):
            raise Refuse("unknown_refund", f"there is no refund {refund_id}")
        paid = select(pay_flow.c.id).where(pay_flow.c.out_request_no == str(refund_id))
        if connection.scalar(paid) is not None:
            return None
        return _refund(connection, call, refund_id, Status.REFUND_REFUSED)

    def cancel(self, call: Call[RefundRequest], connection: Connection) -> None:
        """Change nothing: a refused refund has no effect."""


class RefundOrder:
    """Refunds a part, or all, of the payment that an order has accepted. It is a pivot."""

    def try_(self, call: Call[RefundOrderRequest], connection: Connection) -> PendingType:
        """Request the refund; refuse if no payment is accepted."""
        request = call.request
        refund_id = payments.refund_accepted(
            connection, request.order_id, request.amount_cents, request.reason
        )
        # If the gateway refuses, the order stays paid with this payment.
        return _refund(connection, call, refund_id, Status.ACCEPTED)

    def cancel(self, call: Call[RefundOrderRequest], connection: Connection) -> None:
        """Change nothing: a refused refund has no effect."""


def record_settlement(call: Call[RecordSettlementRequest], connection: Connection) -> None:
    """Add the amounts of buyer, seller and platform to the ledger."""
    request = call.request
    amounts = (
        (Party.BUYER, request.buyer_user_id, request.buyer_cents),
        (Party.SELLER, request.shop_id, request.seller_cents),
        (Party.PLATFORM, 0, request.platform_cents),
    )
    rows = [
        {
            "order_id": request.order_id,
            "shop_order_id": request.shop_order_id,
            "party": party,
            "account_id": account_id,
            "amount_cents": cents,
        }
        for party, account_id, cents in amounts
    ]
    connection.execute(insert(ledger), rows)


def _refund(
    connection: Connection, call: Call[Any], refund_id: int, refused_status: Status
) -> PendingType:
    """Request a refund; `refused_status` is the payment's status if the gateway refuses it."""
    return _request(
        connection, call, "refund", refund_id=refund_id, refused_status=int(refused_status)
    )


def _request(connection: Connection, call: Call[Any], topic: str, **subject: int) -> PendingType:
    """Write a request to the gateway that completes the call."""
    branch = {"xid": call.xid, "branch_id": call.branch_id}
    gateway_request.add(connection, Message(topic, branch | subject))
    return PENDING
