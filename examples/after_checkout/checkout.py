"""Placing and withdrawing an order. The checkout only authorizes its payment."""

from dataclasses import asdict, dataclass
from typing import Annotated

import changes
import limits
import payments
import trypact
from fastapi import APIRouter, Body
from payments import AUTHORIZE, Amount
from service import Buyer, OwnOrder, client, engine, order_xid, shop, sql
from sqlalchemy import Connection
from status import Status, status
from trypact import Call, Refuse, RetryLater, message, saga, tcc
from trypact.fence import Effect

PRICE_CENTS = 1200
TIME_TO_PAY_S = 1800
AUTHORIZATION_S = 7 * 24 * 3600

router = APIRouter()


@dataclass
class Order:
    buyer: int
    item: str
    pieces: int
    price: int
    # The xid of the unpaid order that this one changes.
    replaces: str | None = None


PLACE = trypact.TccAction("shop.place", request=Order)
LAPSE = trypact.MessageAction("shop.lapse", request=str)
RELEASE = trypact.MessageAction("shop.release", request=str)


@router.put("/orders/{number}")
def place(
    xid: OwnOrder,
    buyer: Buyer,
    item: Annotated[str, Body()],
    pieces: Annotated[int, Body(gt=0, le=1000)],
    replaces: Annotated[int | None, Body()] = None,
) -> Status:
    old_xid = None if replaces is None else order_xid(buyer, replaces)
    order = Order(buyer, item, pieces, PRICE_CENTS, old_xid)
    amount = Amount(pieces * PRICE_CENTS)
    branches = [
        tcc(PLACE, order, retry_for=10),
        saga(AUTHORIZE, amount, after=[PLACE], share_result=True, retry_for=10),
        message(LAPSE, xid, delay=AUTHORIZATION_S),
        message(RELEASE, xid, after=[LAPSE], delay=AUTHORIZATION_S),
    ]
    client.execute("order", branches, xid=xid, timeout=TIME_TO_PAY_S, wait_until="pending")
    if old_xid:
        changes.withdraw_old(old_xid, xid)
    return status(xid)


@router.delete("/orders/{number}")
def withdraw(xid: OwnOrder) -> Status:
    client.cancel(xid, "withdrawn")
    return status(xid)


@shop.tcc(PLACE)
class Place:
    def try_(self, call: Call[Order], db: Connection) -> None:
        order, borrowed = call.request, 0
        if order.pieces <= 0:
            raise Refuse("invalid_amount")
        if order.replaces:
            borrowed = changes.borrow(db, order.replaces, order.item, order.pieces)
        insert = """
            INSERT INTO orders (xid, buyer, item, pieces, price, state, replaces, borrowed)
            VALUES (:xid, :buyer, :item, :pieces, :price, 'unpaid', :replaces, :borrowed)
            ON CONFLICT (xid) DO NOTHING"""
        if sql(db, insert, xid=call.xid, borrowed=borrowed, **asdict(order)).rowcount == 0:
            raise Refuse("number_used")  # The row outlasts the coordinator's outcome.
        limits.take(db, order.buyer, order.item, order.pieces - borrowed)

    def confirm(self, call: Call[Order], db: Connection) -> None:
        update = "UPDATE orders SET state = 'authorized', payment = :payment WHERE xid = :xid"
        sql(db, update, xid=call.xid, payment=call.result_of(AUTHORIZE).id)

    def cancel(self, call: Call[Order], db: Connection) -> None:
        cancel_order(db, call.xid, call.cause)


@shop.message(LAPSE)
def lapse(call: Call[str], db: Connection) -> None:
    """Release the goods of an order that has not shipped while its authorization was valid."""
    select = "SELECT state FROM orders WHERE xid = :xid FOR UPDATE"
    match sql(db, select, xid=call.request).scalar_one():
        case "capturing":
            raise RetryLater(after=60)
        case "authorized":
            cancel_order(db, call.request, "lapsed")


@shop.external().message(RELEASE, rate_limit=payments.RATE)
def release(call: Call[str], effect: Effect) -> None:
    """Close the payment of a lapsed order, which your staff may have captured in the dashboard."""
    select = "SELECT payment FROM orders WHERE xid = :xid AND state = 'cancelled'"
    with engine.connect() as db:
        payment = sql(db, select, xid=call.request).scalar()
    if payment:
        payments.close(effect, payment)


def cancel_order(db: Connection, xid: str, cause: str) -> None:
    update = """
        UPDATE orders SET state = 'cancelled', cause = :cause, replaces = NULL WHERE xid = :xid
        RETURNING buyer, item, pieces - borrowed AS held"""
    order = sql(db, update, xid=xid, cause=cause).one()
    limits.give_back(db, order.buyer, order.item, order.held - changes.hand_over(db, xid))
