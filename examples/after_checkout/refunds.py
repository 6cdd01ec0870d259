"""Refunds and partial returns: the shop claims an amount in its rows, and then pays it out."""

from dataclasses import asdict, dataclass
from typing import Annotated
from urllib.parse import quote

import limits
import payments
import trypact
from fastapi import APIRouter, Body
from service import client, engine, shop, sql
from sqlalchemy import Connection
from status import Status, status
from trypact import Call, Refuse, message, saga, xid_of
from trypact.fence import Effect

# After this many failed refunds at the provider, an operator has to find another way to pay.
FAILURES_MAX = 2

router = APIRouter()


@dataclass
class Refund:
    id: str
    order: str
    # The pieces that have come back, whose price is refunded.
    pieces: int
    # A further amount, such as a goodwill refund.
    cents: int


CLAIM = trypact.SagaAction("shop.claim", request=Refund)
# The request is the refund's id.
PAY_OUT = trypact.MessageAction("shop.pay_out", request=str)


@router.put("/staff/orders/{xid}/refunds/{number}")
def refund(
    xid: str,
    number: int,
    pieces: Annotated[int, Body()] = 0,
    cents: Annotated[int, Body()] = 0,
) -> Status:
    wanted = Refund(xid_of("refund", number, xid), xid, pieces, cents)
    branches = [saga(CLAIM, wanted, pivot=True), message(PAY_OUT, wanted.id)]
    client.execute("refund", branches, key=wanted.id)
    return status(xid)


@shop.saga(CLAIM, compensation=False)
def claim(call: Call[Refund], db: Connection) -> None:
    wanted = call.request
    if wanted.pieces < 0 or wanted.cents < 0 or wanted.pieces == wanted.cents == 0:
        raise Refuse("invalid_amount")
    order = sql(db, "SELECT * FROM orders WHERE xid = :xid FOR UPDATE", xid=wanted.order).first()
    if order is None or order.state != "paid":
        raise Refuse("not_paid")
    left = order.pieces * order.price - order.refunded
    if wanted.pieces > order.pieces - order.returned or wanted.cents > left:
        raise Refuse("too_much")
    # After a goodwill refund, less than the price of the last pieces may be left.
    values = asdict(wanted) | {"cents": min(wanted.pieces * order.price + wanted.cents, left)}
    insert = "INSERT INTO refunds VALUES (:id, :order, :cents) ON CONFLICT DO NOTHING"
    if sql(db, insert, **values).rowcount == 0:
        raise Refuse("number_used")  # The row outlasts the coordinator's outcome.
    update = """
        UPDATE orders SET returned = returned + :pieces, refunded = refunded + :cents
        WHERE xid = :order"""
    sql(db, update, **values)
    limits.give_back(db, order.buyer, order.item, wanted.pieces)


@shop.external().message(PAY_OUT, rate_limit=payments.RATE)
def pay_out(call: Call[str], effect: Effect) -> None:
    """Create a refund at the provider, unless an earlier one for this claim has not failed."""
    select = "SELECT cents, payment FROM refunds JOIN orders ON xid = order_xid WHERE id = :id"
    with engine.connect() as db:
        cents, payment = sql(db, select, id=call.request).one()
    path = f"/payments/{payment}/refunds"
    listed = payments.send(effect, "GET", path)
    earlier = [each for each in listed if each["reference"] == call.request]
    if cents == 0 or any(each["status"] != "failed" for each in earlier):
        return
    if len(earlier) >= FAILURES_MAX:
        raise Refuse("refund_keeps_failing")
    # Not `effect.key`, because two transactions can pay out the same claim after a failure.
    key = f"{payment}/{call.request}/{len(earlier)}"
    payments.send(effect, "POST", path, {"cents": cents, "reference": call.request}, key=key)


def pay_out_again(provider_id: str) -> None:
    """Replace a failed refund. It is read first, so that a forged webhook cannot use up the key."""
    failed = (
        payments.provider.get(f"/refunds/{quote(provider_id, safe='')}").raise_for_status().json()
    )
    # A refund from the provider's dashboard has no reference.
    if failed["status"] == "failed" and failed["reference"]:
        again = message(PAY_OUT, failed["reference"])
        client.execute("refund.again", [again], key=["refund.again", failed["id"]])
