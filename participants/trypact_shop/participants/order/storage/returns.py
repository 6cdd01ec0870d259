"""Returns of shipped goods: the answers of buyer, seller and platform.

    APPLIED -- agree --> AGREED -- send back --> SENT_BACK -- receive --> IN_REVIEW
       |                                             |                     |     | agree
       +-------- reject ------> REJECTED <-- reject -+---------------------+     v
                                   | appeal                                  REFUNDING --> REFUNDED
                                APPEALED -- agree --> the first missing step; reject --> ENDED

The receipt of the goods writes their return-stock document, which the platform reviews. If no goods
are returned, an agreement leads to REFUNDING at once. A buyer can withdraw a return until the goods
are sent back. These steps are local changes; money and stock move only in the global transaction
`order.refund`. Each answer has a time limit, after which the return continues by itself.

A rejected return stays open until its buyer withdraws it or the time for an appeal ends. So neither
the settlement nor another return can prevent the appeal.
"""

import json
from collections.abc import Mapping
from enum import IntEnum
from typing import Any

from sqlalchemy import Connection, Row, func, insert, select, update
from trypact.outbox import Message

from trypact_shop.contracts import validation as checks
from trypact_shop.contracts.errors import Forbidden, Invalid, NotFound, PreconditionFailed
from trypact_shop.flows.return_timer import ReturnTimer
from trypact_shop.participants.order.storage import timers
from trypact_shop.participants.order.storage.marks import lock, with_version
from trypact_shop.participants.order.storage.queries import return_of
from trypact_shop.participants.order.storage.shards import by_order
from trypact_shop.participants.order.storage.tables import (
    ReturnReason,
    ReturnState,
    Reverse,
    Status,
    order_return,
    order_return_log,
    order_ship,
    orders,
    outbox,
    return_stock_document,
)
from trypact_shop.runtime.calls import callers
from trypact_shop.runtime.calls.callers import Role
from trypact_shop.runtime.persistence.database import insert_numbered


class Step(IntEnum):
    """An answer of the buyer, the seller or the platform."""

    AGREE = 1
    REJECT = 2
    SEND_BACK = 3
    APPEAL = 4
    WITHDRAW = 5
    RECEIVE = 6


_NEXT = {
    (ReturnState.APPLIED, Step.AGREE): ReturnState.AGREED,
    (ReturnState.APPLIED, Step.REJECT): ReturnState.REJECTED,
    (ReturnState.APPLIED, Step.WITHDRAW): ReturnState.ENDED,
    (ReturnState.AGREED, Step.SEND_BACK): ReturnState.SENT_BACK,
    (ReturnState.AGREED, Step.WITHDRAW): ReturnState.ENDED,
    (ReturnState.SENT_BACK, Step.RECEIVE): ReturnState.IN_REVIEW,
    (ReturnState.SENT_BACK, Step.REJECT): ReturnState.REJECTED,
    (ReturnState.IN_REVIEW, Step.AGREE): ReturnState.REFUNDING,
    (ReturnState.IN_REVIEW, Step.REJECT): ReturnState.REJECTED,
    (ReturnState.REJECTED, Step.APPEAL): ReturnState.APPEALED,
    (ReturnState.REJECTED, Step.WITHDRAW): ReturnState.ENDED,
    (ReturnState.APPEALED, Step.AGREE): ReturnState.AGREED,
    (ReturnState.APPEALED, Step.REJECT): ReturnState.ENDED,
    (ReturnState.APPEALED, Step.WITHDRAW): ReturnState.ENDED,
}
# The step that follows without an answer in time.
_OVERDUE = {
    ReturnState.APPLIED: Step.AGREE,
    ReturnState.AGREED: Step.WITHDRAW,
    ReturnState.SENT_BACK: Step.RECEIVE,
    ReturnState.IN_REVIEW: Step.AGREE,
    ReturnState.REJECTED: Step.WITHDRAW,
}
_REVERSE = {
    ReturnState.ENDED: Reverse.ENDED,
    ReturnState.REFUNDING: Reverse.REFUNDING,
    ReturnState.REFUNDED: Reverse.ENDED_REFUNDED,
}
_RETURNABLE = (Status.SHIPPED, Status.RECEIVED)
_OF_PLATFORM = (ReturnState.IN_REVIEW, ReturnState.APPEALED)


def apply(
    connection: Connection,
    shop_order_id: int,
    pieces: Mapping[int, int],
    reason: ReturnReason,
    note: str,
    *,
    keeps_goods: bool,
) -> int:
    """Create a return of a shipped order; return its id.

    Args:
        connection: of the order participant's database.
        shop_order_id: the order of one shop.
        pieces: by the order of the sku (level 3); empty for all that are left.
        reason: the buyer's reason.
        note: the buyer's explanation; it can be empty.
        keeps_goods: whether the buyer keeps the goods and gets only the money.

    Raises Invalid, NotFound or PreconditionFailed, and RetryLater while a transaction changes the
    order.
    """
    checks.text("note", note, least=0)
    order = _lock_returnable(connection, shop_order_id)
    items = _check_pieces(connection, shop_order_id, pieces)
    parcel = connection.execute(
        select(order_ship).where(by_order(order_ship.c.order_id, shop_order_id))
    ).first()
    if parcel is None or not parcel.parcel_number:
        raise PreconditionFailed(f"order {shop_order_id} had no parcel; request a refund instead")
    # The carrier already returns a refused parcel.
    is_refused = reason == ReturnReason.REFUSED
    if is_refused and order.status != Status.SHIPPED:
        raise PreconditionFailed(f"order {shop_order_id} was received; choose another reason")
    if is_refused and keeps_goods:
        raise Invalid(
            "keeps_goods",
            "needs another reason, because the carrier returns a refused parcel",
            for_user="To keep the goods, choose another reason. A refused parcel goes back",
        )
    return_id = insert_numbered(
        connection,
        order_return,
        order_id=order.payment_order_id,
        shop_order_id=shop_order_id,
        seller_shop_id=order.seller_shop_id,
        buyer_user_id=order.buyer_user_id,
        items=json.dumps({str(order_id): count for order_id, count in items.items()}),
        reason=reason,
        note=note,
        keeps_goods=keeps_goods,
        state=ReturnState.APPLIED,
        express_company=parcel.express_company if is_refused else "",
        parcel_number=parcel.parcel_number if is_refused else "",
    )
    _log(connection, return_id, 0, ReturnState.APPLIED)
    _set_reverse(connection, order.payment_order_id, shop_order_id, Reverse.OPEN)
    _start_timer(connection, return_id, 0, ReturnState.APPLIED)
    return return_id


def _lock_returnable(connection: Connection, shop_order_id: int) -> Row[Any]:
    """Lock the payment order of a shipped order without an open return; return the shop's order."""
    query = select(orders).where(by_order(orders.c.order_id, shop_order_id), orders.c.level == 2)
    order = connection.execute(query).first()
    if order is None:
        raise NotFound(f"there is no shop order {shop_order_id}")
    lock(connection, order.payment_order_id)
    order = connection.execute(query).one()
    if order.status not in _RETURNABLE:
        status = Status(order.status).name
        raise PreconditionFailed.in_status(
            "order", shop_order_id, status, "it must be SHIPPED or RECEIVED"
        )
    if order.reverse_status in (Reverse.OPEN, Reverse.REFUNDING):
        raise PreconditionFailed(f"order {shop_order_id} has an open return")
    return order


def _check_pieces(
    connection: Connection, shop_order_id: int, pieces: Mapping[int, int]
) -> dict[int, int]:
    """Return the pieces, by default all that are not refunded.

    Raises Invalid unless they are of the shop's order and not refunded.
    """
    query = select(orders).where(by_order(orders.c.parent_order_id, shop_order_id))
    left = {row.order_id: row.quantity - row.refunded_quantity for row in connection.execute(query)}
    for order_id, count in pieces.items():
        if order_id not in left:
            raise Invalid(
                "items.order_id", f"must be an item of order {shop_order_id}, got {order_id}"
            )
        checks.pieces_left(f"items.quantity of {order_id}", count, left[order_id])
    return dict(pieces) or {order_id: count for order_id, count in left.items() if count}


def change(
    connection: Connection,
    return_id: int,
    step: Step,
    *,
    remark: str = "",
    express_company: str = "",
    parcel_number: str = "",
    is_unsellable: bool = False,
    expected_state: ReturnState | None = None,
) -> None:
    """Continue a return with an answer; with `expected_state`, only in this state.

    `is_unsellable` is for the step that writes the return-stock document.

    Raises Invalid, NotFound, Forbidden or PreconditionFailed, and RetryLater while a transaction
    changes the order.
    """
    row = _lock_return(connection, return_id)
    state = ReturnState(row.state)
    _check_caller(row, step)
    if expected_state not in (None, state):
        raise PreconditionFailed(
            f"return {return_id} has changed; read it again before you answer",
            for_user=f"Return {return_id} has changed since you opened this page, "
            "so your answer was not recorded",
        )
    target = _NEXT.get((state, step))
    if target is None:
        steps = " or ".join(each.name for start, each in _NEXT if start == state)
        fix = f"the next step must be {steps}" if steps else "no further step is possible"
        raise PreconditionFailed.in_status("return", return_id, state.name, fix)
    checks.text("remark", remark, least=0)
    values: dict[str, Any] = {"actor": callers.current().actor}
    if step == Step.SEND_BACK:
        checks.text("express_company", express_company)
        checks.text("parcel_number", parcel_number)
        values |= {"express_company": express_company, "parcel_number": parcel_number}
    if target == ReturnState.AGREED:
        target = _after_agreement(row)
    if target == ReturnState.IN_REVIEW:
        document = {"return_id": return_id, "is_unsellable": is_unsellable}
        connection.execute(insert(return_stock_document).values(document))
    elif is_unsellable:
        raise Invalid(
            "is_unsellable", "needs the step RECEIVE, because this step writes no document"
        )
    if target == ReturnState.REFUNDING:
        values["state_before_refund"] = state
    _move(connection, row, target, values, step, remark)


def _check_caller(row: Row[Any], step: Step) -> None:
    """Raise Forbidden if the caller is a seller or the platform, and may not take this step.

    The platform reviews documents and decides appeals. The seller of the goods answers otherwise.
    """
    caller = callers.current()
    if caller.role is None:
        return
    caller.check_shop(row.seller_shop_id, f"return {row.return_id}")
    decides = Role.PLATFORM if row.state in _OF_PLATFORM else Role.SELLER
    if step not in (Step.AGREE, Step.RECEIVE, Step.REJECT):
        raise Forbidden(
            f"only the buyer can take the step {step.name}; use AGREE, RECEIVE or REJECT"
        )
    if caller.role is not decides:
        state = ReturnState(row.state).name
        raise Forbidden.in_status(
            "return", row.return_id, state, f"only the {decides} can answer it"
        )


def _after_agreement(row: Row[Any]) -> ReturnState:
    """Return the state after an agreement to an application or an appeal."""
    if row.keeps_goods or row.reason == ReturnReason.LOST or row.document_id:
        return ReturnState.REFUNDING
    if not row.parcel_number:
        return ReturnState.AGREED
    # An appeal replaces the seller's receipt, so that the seller cannot reject the goods again.
    return ReturnState.IN_REVIEW if row.state == ReturnState.APPEALED else ReturnState.SENT_BACK


def continue_overdue(connection: Connection, return_id: int, version: int) -> None:
    """Continue a return without an answer, if it has not changed since `version`."""
    row = _lock_return(connection, return_id)
    step = _OVERDUE.get(ReturnState(row.state))
    if row.version == version and step is not None:
        change(connection, return_id, step, remark="no answer in time")


def end_refunded(connection: Connection, return_id: int) -> None:
    """Record that the refund of a return is paid."""
    row = return_of(connection, return_id)
    _move(connection, row, ReturnState.REFUNDED, {})


def refuse_refund(connection: Connection, return_id: int, version: int, reason: str) -> None:
    """Record that the refund was refused, and restore the state before the agreement.

    An empty reason retries the refund for the order's new version.
    """
    row = _lock_return(connection, return_id)
    if row.version != version or row.state != ReturnState.REFUNDING:
        return
    before = ReturnState(row.state_before_refund)
    _move(connection, row, before if reason else ReturnState.REFUNDING, {}, remark=reason)


def request_settlement(connection: Connection, shop_order_id: int) -> None:
    """Request the flow `order.settle`."""
    settle = {"shop_order_id": shop_order_id}
    outbox.add(connection, Message("order.settle", settle, key=str(shop_order_id)))


def _lock_return(connection: Connection, return_id: int) -> Row[Any]:
    """Lock the payment order of a return, and return the return. Raises NotFound, RetryLater.

    The lock of the order protects its returns. Locking the return first would deadlock with the
    Confirm of its refund.
    """
    lock(connection, return_of(connection, return_id).order_id)
    return return_of(connection, return_id)


def _move(
    connection: Connection,
    row: Row[Any],
    target: ReturnState,
    values: dict[str, Any],
    step: int = 0,
    remark: str = "",
) -> None:
    """Change the state, and request what follows from it."""
    version = row.version + 1
    connection.execute(
        update(order_return)
        .where(order_return.c.return_id == row.return_id)
        .values(values | {"state": target, "version": version, "update_time": func.now()})
    )
    if row.state in _OVERDUE:
        xid = ReturnTimer.first_xid(f"{row.return_id}-{row.version}")
        timers.cancel(connection, xid, key=str(row.return_id))
    if target != row.state:
        _log(connection, row.return_id, version, target, step=step, remark=remark)
    reverse = _REVERSE.get(target, Reverse.OPEN)
    _set_reverse(connection, row.order_id, row.shop_order_id, reverse)
    if target == ReturnState.REFUNDING:
        refund = {"return_id": row.return_id}
        outbox.add(connection, Message("order.refund", refund, key=str(row.order_id)))
    elif target in _OVERDUE:
        _start_timer(connection, row.return_id, version, target)
    elif target in _REVERSE:
        _settle_if_due(connection, row.shop_order_id)


def _log(
    connection: Connection, return_id: int, version: int, state: ReturnState, **answer: Any
) -> None:
    entry = {"return_id": return_id, "version": version, "state": state}
    connection.execute(insert(order_return_log).values(entry | answer))


def _start_timer(connection: Connection, return_id: int, version: int, state: ReturnState) -> None:
    timer = {"return_id": return_id, "version": version, "state": state.name.lower()}
    outbox.add(connection, Message("order.return_due", timer, key=str(return_id)))


def _settle_if_due(connection: Connection, shop_order_id: int) -> None:
    """Request the settlement that the return has delayed.

    The order stays due, since a new return can delay the requested settlement again.
    """
    is_due = orders.c.is_settle_due & (orders.c.status == Status.RECEIVED)
    query = select(orders.c.order_id).where(by_order(orders.c.order_id, shop_order_id), is_due)
    if connection.execute(query).first() is not None:
        request_settlement(connection, shop_order_id)


def _set_reverse(
    connection: Connection, order_id: int, shop_order_id: int, reverse: Reverse
) -> None:
    """Set the reverse status of a shop's order, and the next version of its payment order.

    The version identifies the transaction `order.settle`. One that an open return has refused would
    otherwise be found again after the end of the return.
    """
    this = by_order(orders.c.order_id, shop_order_id)
    connection.execute(update(orders).where(this).values(reverse_status=reverse))
    payment_order = by_order(orders.c.order_id, order_id)
    connection.execute(update(orders).where(payment_order).values(with_version({})))
