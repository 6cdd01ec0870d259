"""A stand-in for a payment provider, whose test cards select what goes wrong.

    slow      is paid, like all other cards that this list does not name
    early     is paid, and its webhook arrives before the answer to the request
    twice     is paid, and its webhook arrives twice
    declined  is declined
    late      stays "processing" until `POST /approve/KEY`
    lost      is paid, and its webhook is lost

docs/how-to/payment-providers.md shows how to run it.
"""

import asyncio
import os
from contextlib import suppress

import httpx
from fastapi import BackgroundTasks, FastAPI, HTTPException
from pydantic import BaseModel

WEBHOOK = os.environ.get("SHOP_URL", "http://127.0.0.1:8000") + "/webhook"
ANSWER_SECONDS = 1.5
WEBHOOK_ATTEMPTS = 10


class Payment(BaseModel):
    cents: int
    card: str
    metadata: dict[str, str]
    # Later "paid" or "declined", and after "paid" possibly "refunded".
    status: str = "processing"


app = FastAPI()
shop = httpx.AsyncClient(timeout=30.0)
payments: dict[str, Payment] = {}


@app.put("/payments/{key:path}")
async def create(key: str, payment: Payment, later: BackgroundTasks) -> Payment:
    """Create a payment, or return the payment that has this idempotency key."""
    if key in payments:
        return payments[key]
    payments[key] = payment
    accepted = payment.model_copy()
    if payment.card == "early":
        await settle(key)
    elif payment.card != "late":
        later.add_task(settle, key)
    await asyncio.sleep(ANSWER_SECONDS)
    return accepted


@app.get("/payments/{key:path}")
async def read(key: str) -> Payment:
    if key not in payments:
        raise HTTPException(404)
    return payments[key]


@app.post("/refund/{key:path}")
async def refund(key: str) -> Payment:
    """Refund a payment if it is paid. A payment that is still processing cannot be stopped."""
    payment = await read(key)
    if payment.status == "paid":
        payment.status = "refunded"
    return payment


@app.post("/approve/{key:path}")
async def settle(key: str) -> Payment:
    payment = await read(key)
    if payment.status == "processing":
        payment.status = "declined" if payment.card == "declined" else "paid"
        for _ in range({"twice": 2, "lost": 0}.get(payment.card, 1)):
            await notify(key)
    return payment


async def notify(key: str) -> None:
    """Send a webhook until the shop acknowledges it."""
    for attempt in range(WEBHOOK_ATTEMPTS):
        with suppress(httpx.HTTPError):
            (await shop.post(WEBHOOK, json={"key": key})).raise_for_status()
            return
        await asyncio.sleep(2**attempt)
