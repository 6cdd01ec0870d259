"""A stand-in for a payment provider with a payment page, whose test cards select what goes wrong.

    good         is paid, like all other cards that this list does not name
    declined     is declined
    twice        is paid, and its webhook arrives twice
    lost         is paid, and its webhook is lost
    slow_refund  is paid, and its refund stays "refunding" until `POST /refunds/KEY`

docs/how-to/payment-providers.md shows how to run it.
"""

import asyncio
import os
import secrets
from contextlib import suppress
from typing import Literal

import httpx
from fastapi import BackgroundTasks, Body, FastAPI, HTTPException, Request
from pydantic import BaseModel

SHOP = os.environ.get("SHOP_URL", "http://127.0.0.1:8000")
WEBHOOK_ATTEMPTS = 300


class Payment(BaseModel):
    cents: int
    # The payment page. Its address cannot be guessed from the key.
    url: str
    status: Literal["open", "closed", "declined", "paid", "refunding", "refunded"] = "open"
    card: str = ""
    # The statuses with which the shop has answered the webhooks.
    webhooks: list[int] = []


app = FastAPI()
shop = httpx.AsyncClient(base_url=SHOP, timeout=30.0)
payments: dict[str, Payment] = {}
keys_by_page: dict[str, str] = {}


@app.put("/payments/{key}")
async def create(key: str, request: Request, cents: int = Body(embed=True, gt=0)) -> Payment:
    """Open a payment page, or return the payment that has this idempotency key."""
    if key not in payments:
        page = secrets.token_hex(16)
        keys_by_page[page] = key
        payments[key] = Payment(cents=cents, url=str(request.url_for("pay", page=page)))
    return payments[key]


@app.get("/payments/{key}")
async def read(key: str) -> Payment:
    if key not in payments:
        raise HTTPException(404)
    return payments[key]


@app.delete("/payments/{key}")
async def close_or_refund(key: str) -> Payment:
    """Close the page if it is open, or refund the payment if it is paid."""
    payment = await read(key)
    if payment.status == "open":
        payment.status = "closed"
    elif payment.status == "paid":
        payment.status = "refunding" if payment.card == "slow_refund" else "refunded"
    return payment


@app.post("/refunds/{key}")
async def finish_refund(key: str) -> Payment:
    payment = await read(key)
    if payment.status == "refunding":
        payment.status = "refunded"
    return payment


@app.post("/pay/{page}")
async def pay(page: str, later: BackgroundTasks, card: str = "good") -> dict[str, str]:
    """Take the buyer's card, unless the page is no longer open."""
    key = keys_by_page.get(page, "")
    payment = await read(key)
    if payment.status == "open":
        payment.card = card
        payment.status = "declined" if card == "declined" else "paid"
        for _ in range({"twice": 2, "lost": 0}.get(card, 1)):
            later.add_task(notify, key)
    return {"status": payment.status}


async def notify(key: str) -> None:
    """Send a webhook until the shop acknowledges it."""
    for _ in range(WEBHOOK_ATTEMPTS):
        with suppress(httpx.HTTPError):
            answer = await shop.post(f"/webhook/{key}")
            payments[key].webhooks.append(answer.status_code)
            answer.raise_for_status()
            return
        await asyncio.sleep(1)
