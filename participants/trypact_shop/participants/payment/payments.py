"""The states of payments: open, received, accepted or refunded, closed.

The row of `pay_order` is locked by each change, so concurrent callbacks have one effect.
"""

from collections.abc import Iterable, Sequence
from typing import Any

from sqlalchemy import Connection, Row, func, insert, select, update
from trypact import Refuse, RetryLater
from trypact.outbox import Message

from trypact_shop.contracts.errors import PreconditionFailed
from trypact_shop.participants.payment.gateways import EXPIRES_AFTER_S, Receipt
from trypact_shop.participants.payment.tables import Status, outbox, pay_flow, pay_order, refund
from trypact_shop.runtime.persistence.database import BUSY_RETRY_S, insert_numbered
from trypact_shop.v1.order_pb2 import Order


def open_payment(
    connection: Connection, order: Order, gateway: str, now: int, only_trade: str = ""
) -> Row[Any]:
    """Return the open payment of an order at a gateway; create it if there is none.

    `now` is in seconds since 1970. Raises PreconditionFailed if a payment has arrived, because
    the order still counts as unpaid until `order.pay` is confirmed. With the number
    `only_trade`, it also raises that error unless this trade can still pay the order.
    """
    rows = lock_of_order(connection, order.order_id)
    if any(row.status in (Status.RECEIVED, Status.ACCEPTED) for row in rows):
        raise PreconditionFailed(f"a payment of order {order.order_id} has arrived already")
    price = order.pay_amount_cents, order.price_cents
    for row in rows:
        is_open = row.status == Status.OPEN and row.expire_time > now
        has_price = (row.amount_cents, row.cost_cents) == price
        if (
            is_open
            and has_price
            and row.gateway == gateway
            and only_trade in ("", row.out_trade_no)
        ):
            return row
    if only_trade:
        raise PreconditionFailed(f"the trade can no longer pay order {order.order_id}")
    pay_id = insert_numbered(
        connection,
        pay_order,
        order_id=order.order_id,
        gateway=gateway,
        buyer_user_id=order.buyer_user_id,
        cost_cents=order.price_cents,
        amount_cents=order.pay_amount_cents,
        # A closed trade cannot be paid again, so each payment has a trade of its own.
        out_trade_no=f"{order.order_id}_{len(rows) + 1}",
        expire_time=now + EXPIRES_AFTER_S,
    )
    return lock(connection, pay_id)


def receive(connection: Connection, receipt: Receipt) -> bool:
    """Record a payment and request its flow; return whether its gateway has such a trade.

    A duplicate receipt changes nothing.
    """
    query = select(pay_order).where(pay_order.c.out_trade_no == receipt.out_trade_no)
    row = connection.execute(query.with_for_update()).first()
    if row is None or row.gateway != receipt.gateway:
        return False
    if row.status in (Status.OPEN, Status.CLOSED):
        _change(
            connection,
            row.pay_id,
            status=Status.RECEIVED,
            trade_no=receipt.trade_no,
            paid_cents=receipt.amount_cents,
            discount_cents=receipt.discount_cents,
            pay_time=func.now(),
        )
        connection.execute(
            insert(pay_flow).values(pay_id=row.pay_id, amount_cents=receipt.amount_cents)
        )
        outbox.add(connection, Message("order.pay", {"pay_id": row.pay_id}, key=str(row.order_id)))
    return True


def accept(connection: Connection, pay_id: int) -> None:
    """Record that the order is paid with this payment."""
    if lock(connection, pay_id).status == Status.RECEIVED:
        _change(connection, pay_id, status=Status.ACCEPTED)


def give_back(connection: Connection, pay_id: int, reason: str) -> None:
    """Request the refund of a payment that the order did not accept."""
    row = lock(connection, pay_id)
    if row.status != Status.RECEIVED:
        return
    refund_id = _add_refund(connection, row, row.paid_cents, reason)
    request = {"refund_id": refund_id, "pay_id": pay_id}
    outbox.add(connection, Message("payment.refund", request, key=str(row.order_id)))


def refund_accepted(connection: Connection, order_id: int, amount_cents: int, reason: str) -> int:
    """Add a refund of the payment that an order has accepted; return the refund's number.

    Raises Refuse if there is no such payment, and RetryLater while `order.pay` is not recorded
    here.
    """
    rows = {row.status: row for row in lock_of_order(connection, order_id)}
    if Status.ACCEPTED in rows:
        return _add_refund(connection, rows[Status.ACCEPTED], amount_cents, reason)
    if Status.RECEIVED in rows:
        pay_id = rows[Status.RECEIVED].pay_id
        raise RetryLater(BUSY_RETRY_S, f"payment {pay_id} is not accepted yet")
    raise Refuse("unpaid", f"order {order_id} has no accepted payment")


def _add_refund(connection: Connection, payment: Row[Any], amount_cents: int, reason: str) -> int:
    _change(connection, payment.pay_id, status=Status.REFUNDING, reason=reason)
    values = {"pay_id": payment.pay_id, "amount_cents": amount_cents, "reason": reason}
    return insert_numbered(connection, refund, **values)


def record_refund(connection: Connection, refund_id: int) -> None:
    """Record that the gateway has paid a refund.

    After the refund of a part, the order is still paid with the rest.
    """
    this = refund.c.refund_id == refund_id
    connection.execute(update(refund).where(this).values(refund_time=func.now()))
    row = connection.execute(select(refund).where(this)).one()
    values = {"amount_cents": -row.amount_cents, "out_request_no": str(refund_id)}
    connection.execute(insert(pay_flow).values(pay_id=row.pay_id, **values))
    rest = select(func.sum(pay_flow.c.amount_cents)).where(pay_flow.c.pay_id == row.pay_id)
    is_refunded = connection.scalar(rest) == 0
    status = Status.REFUNDED if is_refunded else Status.ACCEPTED
    _change(connection, row.pay_id, status=status)


def refuse_refund(connection: Connection, refund_id: int, refusal: Refuse, status: Status) -> None:
    """Record that the gateway has refused a refund, and the payment's status after that.

    A refund that is paid or refused already stays so.
    """
    this = refund.c.refund_id == refund_id
    row = connection.execute(select(refund).where(this).with_for_update()).one()
    if not row.refusal and row.refund_time is None:
        connection.execute(update(refund).where(this).values(refusal=refusal.reason))
        _change(connection, row.pay_id, status=status, reason=refusal.text)


def close(connection: Connection, pay_id: int) -> None:
    """Record that the trade of an open payment is closed."""
    if lock(connection, pay_id).status == Status.OPEN:
        _change(connection, pay_id, status=Status.CLOSED)


def refuse_received(rows: Iterable[Row[Any]]) -> None:
    """Raise Refuse if the money of a payment has been received, and `order.pay` is not decided."""
    for row in rows:
        if row.status == Status.RECEIVED:
            raise Refuse("paid", f"a payment of order {row.order_id} has been received")


def lock(connection: Connection, pay_id: int) -> Row[Any]:
    """Lock and return a payment."""
    query = select(pay_order).where(pay_order.c.pay_id == pay_id).with_for_update()
    return connection.execute(query).one()


def lock_of_order(connection: Connection, order_id: int) -> Sequence[Row[Any]]:
    """Lock and return the payments of an order, oldest first."""
    query = select(pay_order).where(pay_order.c.order_id == order_id).order_by(pay_order.c.pay_id)
    return connection.execute(query.with_for_update()).all()


def _change(connection: Connection, pay_id: int, **values: Any) -> None:
    connection.execute(update(pay_order).where(pay_order.c.pay_id == pay_id).values(values))
