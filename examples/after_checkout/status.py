"""The buyer's status page. Its state comes from the order's row, which a return checks too."""

from contextlib import suppress

from fastapi import APIRouter, HTTPException
from payments import AUTHORIZE
from service import OwnOrder, client, engine, sql
from trypact import errors

type Status = dict[str, object]

router = APIRouter()


@router.get("/orders/{number}")
def status(xid: OwnOrder) -> Status:
    with engine.connect() as db:
        order = sql(db, "SELECT * FROM orders WHERE xid = :xid", xid=xid).first()
    if order is None:
        raise HTTPException(404, "unknown_order")
    match order.state:
        case "unpaid":
            if not order.replaces:
                outcome = client.get(xid)
                with suppress(errors.UnknownBranch):  # It has no page yet, or is already decided.
                    page = outcome.provisional(AUTHORIZE)
                    return {"state": "unpaid", "pay_at": page.url, "until": outcome.deadline}
            return {"state": "processing"}
        case "paid":
            return {"state": "paid", "returned": order.returned, "refunded": order.refunded}
        case "cancelled":
            return {"state": "cancelled", "cause": order.cause}
        case _:
            return {"state": "authorized"}
