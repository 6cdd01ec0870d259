"""The routes of the shop that is paid through Stripe Checkout."""

from typing import Annotated

import stripe
import stripe_step
import trypact
from fastapi import Body, Depends, FastAPI, Header, HTTPException, Request
from fastapi.concurrency import run_in_threadpool
from stripe_shop import PAY, PLACE, Order, client, pact
from trypact import saga, tcc

PRICE_CENTS = 1200

app = FastAPI()
pact.init_app(app)


def own_xid(number: int, buyer: Annotated[int, Header()]) -> str:
    """Name an order of this buyer only. A real shop takes the buyer from the session."""
    return trypact.xid_of("order", buyer, number)


OwnXid = Annotated[str, Depends(own_xid)]
# Stripe's library raises TypeError for a signature that is not ASCII.
Signature = Annotated[str, Header(pattern="^[ -~]*$")]


@app.put("/orders/{number}")
def place(xid: OwnXid, item: Annotated[str, Body(embed=True)]) -> dict[str, object]:
    order = Order(item, PRICE_CENTS)
    branches = [tcc(PLACE, order, retry_for=10), saga(PAY, order, after=[PLACE], retry_for=10)]
    outcome = client.execute("order", branches, xid=xid, timeout=1800, wait_until="pending")
    return {"paid": True} if outcome.confirmed else {"pay_at": outcome.provisional(PAY).url}


@app.delete("/orders/{number}", status_code=204)
def withdraw(xid: OwnXid) -> None:
    client.cancel(xid, "withdrawn")


@app.post("/webhook", status_code=204)
async def webhook(request: Request, stripe_signature: Signature = "") -> None:
    try:
        # The signature covers the exact bytes of the body.
        await run_in_threadpool(stripe_step.webhook, await request.body(), stripe_signature)
    except stripe.SignatureVerificationError, UnicodeDecodeError:
        raise HTTPException(400, "invalid_signature") from None
