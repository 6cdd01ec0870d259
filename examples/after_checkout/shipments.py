"""A capture at shipment: an order gets its parcel if and only if its payment is captured."""

import payments
import trypact
from checkout import cancel_order
from fastapi import APIRouter
from service import client, shop, sql
from sqlalchemy import Connection
from status import Status, status
from trypact import Call, Refuse, saga, tcc
from trypact.fence import Effect

# The request of these two actions is the order's xid. The result of SHIP is the payment's id.
SHIP = trypact.TccAction("shop.ship", request=str, result=str)
CAPTURE = trypact.SagaAction("shop.capture", request=str)

router = APIRouter()


@router.put("/staff/orders/{xid}/shipment")
def ship(xid: str) -> Status:
    branches = [tcc(SHIP, xid, share_result=True), saga(CAPTURE, xid, after=[SHIP], pivot=True)]
    client.execute("shipment", branches, key=["shipment", xid])
    return status(xid)


@shop.tcc(SHIP)
class Ship:
    def try_(self, call: Call[str], db: Connection) -> str:
        claim = """
            UPDATE orders SET state = 'capturing' WHERE xid = :xid AND state = 'authorized'
            RETURNING payment"""
        payment: str | None = sql(db, claim, xid=call.request).scalar()
        if payment is None:
            raise Refuse("not_authorized")
        return payment

    def confirm(self, call: Call[str], db: Connection) -> None:
        sql(db, "UPDATE orders SET state = 'paid' WHERE xid = :xid", xid=call.request)
        sql(db, "INSERT INTO parcels VALUES (:xid)", xid=call.request)

    def cancel(self, call: Call[str], db: Connection) -> None:
        if call.cause == "refused":  # Only the capture can refuse after this Try.
            cancel_order(db, call.request, "lapsed")
        else:
            sql(db, "UPDATE orders SET state = 'authorized' WHERE xid = :xid", xid=call.request)


@shop.external().saga(CAPTURE, compensation=False, rate_limit=payments.RATE)
def capture(call: Call[str], effect: Effect) -> None:
    payments.capture(effect, call.result_of(SHIP))
