"""Monthly subscriptions: a recurring job starts one transaction for each period that is due."""

import logging
from dataclasses import asdict, dataclass
from typing import Annotated

import payments
import trypact
from fastapi import APIRouter, Body, HTTPException
from payments import AUTHORIZE, Amount
from service import Buyer, client, engine, shop, sql
from sqlalchemy import Connection
from trypact import Call, Refuse, errors, saga, tcc
from trypact.fence import Effect

MONTHLY_CENTS = 900
# A renewal's timeout is long, because the renewals of one run wait for the rate limit together.
TIME_TO_RENEW_S = 3600
# The periods that have begun, and have no row yet. Each is counted from the first day, so that a
# subscription from January 31 is due on the last day of February, and then on March 31.
DUE = """
    SELECT buyer, number, month, cents, card
    FROM subscriptions
    CROSS JOIN generate_series(0, (least(current_date, ends_on) - starts_on) / 28) AS month
    LEFT JOIN periods USING (buyer, number, month)
    WHERE starts_on + month * interval '1 month' <= least(current_date, ends_on)
    AND periods.state IS NULL"""
OF_PERIOD = "WHERE buyer = :buyer AND number = :number AND month = :month"

logger = logging.getLogger(__name__)
router = APIRouter()


@dataclass
class Period:
    buyer: int
    number: int
    month: int


BILL = trypact.TccAction("shop.bill", request=Period)
COLLECT = trypact.SagaAction("shop.collect", request=Period)


@router.put("/subscriptions/{number}", status_code=204)
def subscribe(
    buyer: Buyer, number: int, card: Annotated[str, Body(embed=True, min_length=1)]
) -> None:
    """Begin a subscription, or change its card."""
    insert = """
        INSERT INTO subscriptions (buyer, number, card, cents)
        VALUES (:buyer, :number, :card, :cents)
        ON CONFLICT (buyer, number) DO UPDATE SET card = :card
        WHERE subscriptions.ends_on IS NULL"""
    with engine.begin() as db:
        stored = sql(db, insert, buyer=buyer, number=number, card=card, cents=MONTHLY_CENTS)
        if stored.rowcount == 0:
            raise HTTPException(409, "ended")  # A new subscription needs a new number.


@router.delete("/subscriptions/{number}", status_code=204)
def unsubscribe(buyer: Buyer, number: int) -> None:
    update = """
        UPDATE subscriptions SET ends_on = least(current_date, ends_on)
        WHERE buyer = :buyer AND number = :number"""
    with engine.begin() as db:
        sql(db, update, buyer=buyer, number=number)


@router.post("/staff/renewals")
def renew() -> dict[str, int]:
    """Start the charge of each due period. Runs may overlap, repeat or be missed."""
    with engine.connect() as db:
        due = sql(db, DUE).all()
    started = 0
    for buyer, number, month, cents, card in due:
        try:
            charge(Period(buyer, number, month), Amount(cents, card))
            started += 1
        except errors.TrypactError as error:
            logger.warning(
                "the next run retries month %d of %d/%d: %s", month, buyer, number, error
            )
    return {"due": len(due), "started": started}


def charge(period: Period, amount: Amount) -> None:
    branches = [
        tcc(BILL, period),
        saga(AUTHORIZE, amount, after=[BILL], share_result=True),
        saga(COLLECT, period, after=[AUTHORIZE], pivot=True),
    ]
    key = trypact.xid_of("renewal", period.buyer, period.number, period.month)
    client.execute("renewal", branches, key=key, timeout=TIME_TO_RENEW_S, wait_until="begun")


@shop.tcc(BILL)
class Bill:
    def try_(self, call: Call[Period], db: Connection) -> None:
        insert = """
            INSERT INTO periods VALUES (:buyer, :number, :month, 'charging')
            ON CONFLICT DO NOTHING"""
        if sql(db, insert, **asdict(call.request)).rowcount == 0:
            raise Refuse("already_billed")

    def confirm(self, call: Call[Period], db: Connection) -> None:
        update = f"UPDATE periods SET state = 'paid', payment = :payment {OF_PERIOD}"
        sql(db, update, payment=call.result_of(AUTHORIZE).id, **asdict(call.request))

    def cancel(self, call: Call[Period], db: Connection) -> None:
        if call.cause in ("failed", "expired"):  # After an outage, the period is due again.
            sql(db, f"DELETE FROM periods {OF_PERIOD}", **asdict(call.request))
        else:
            sql(db, f"UPDATE periods SET state = 'declined' {OF_PERIOD}", **asdict(call.request))


@shop.external().saga(COLLECT, compensation=False, rate_limit=payments.RATE)
def collect(call: Call[Period], effect: Effect) -> None:
    payments.capture(effect, call.result_of(AUTHORIZE).id)
