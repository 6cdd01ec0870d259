"""Refunds and partial returns: the shop claims an amount in its rows, and then pays it out."""

from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Annotated, Any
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
# Longer than the time in which your provider can report a refund as failed.
REVIEW_AFTER_S = 45 * 24 * 3600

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
# The request of these two actions is the refund's id.
PAY_OUT = trypact.MessageAction("shop.pay_out", request=str)
REVIEW = trypact.MessageAction("shop.review", request=str)


@router.put("/staff/orders/{xid}/refunds/{number}")
def refund(
    xid: str,
    number: int,
    pieces: Annotated[int, Body()] = 0,
    cents: Annotated[int, Body()] = 0,
) -> Status:
    wanted = Refund(xid_of("refund", number, xid), xid, pieces, cents)
    branches = [saga(CLAIM, wanted, pivot=True), *payout(wanted.id)]
    client.execute("refund", branches, key=wanted.id)
    return status(xid)


def payout(refund_id: str) -> list[trypact.Branch]:
    review = message(REVIEW, refund_id, after=[PAY_OUT], delay=REVIEW_AFTER_S)
    return [message(PAY_OUT, refund_id), review]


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


def look_up(effect: Effect, refund_id: str) -> tuple[int, str, list[Any]]:
    """Return a claim's amount, its payment, and the refunds that the provider has for it."""
    select = "SELECT cents, payment FROM refunds JOIN orders ON xid = order_xid WHERE id = :id"
    with engine.connect() as db:
        claimed = sql(db, select, id=refund_id).first()
    if claimed is None:
        raise Refuse("not_claimed", "a refund that this shop has not made has failed")
    listed = payments.send(effect, "GET", f"/payments/{claimed.payment}/refunds")
    earlier = [each for each in listed if each["reference"] == refund_id]
    return claimed.cents, claimed.payment, earlier


@shop.external().message(PAY_OUT, rate_limit=payments.RATE)
def pay_out(call: Call[str], effect: Effect) -> None:
    """Create a refund at the provider, unless an earlier one for this claim has not failed."""
    cents, payment, earlier = look_up(effect, call.request)
    if cents == 0 or any(each["status"] != "failed" for each in earlier):
        return
    if len(earlier) >= FAILURES_MAX:
        raise Refuse("refund_keeps_failing")
    # Not `effect.key`, because two transactions can pay out the same claim after a failure.
    key = f"{payment}/{call.request}/{len(earlier)}"
    body = {"cents": cents, "reference": call.request}
    payments.send(effect, "POST", f"/payments/{payment}/refunds", body, key=key)


@shop.external().message(REVIEW, rate_limit=payments.RATE)
def review(call: Call[str], effect: Effect) -> None:
    """Do what the webhook of a failed refund does, in case that has never arrived."""
    with suppress(Refuse):  # PAY_OUT has already called an operator.
        *_, earlier = look_up(effect, call.request)
        if all(each["status"] == "failed" for each in earlier):
            for failed in earlier:
                pay_out_again(failed)


def on_failed_refund(provider_id: str) -> None:
    """Read the refund first, so that a forged webhook cannot use up the key of its replacement."""
    response = payments.provider.get(f"/refunds/{quote(provider_id, safe='')}")
    if response.status_code != 404 and response.raise_for_status().json()["status"] == "failed":
        pay_out_again(response.json())


def pay_out_again(failed: Any) -> None:
    """Start one transaction for a failed refund, so that none follows an operator's skip."""
    branches = payout(failed["reference"] or "")
    client.execute("refund.again", branches, key=["refund.again", failed["id"]])
