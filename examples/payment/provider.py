"""A stand-in for a payment provider, with the rules that Stripe documents for its API.

* An idempotency key belongs to one endpoint and its parameters. A duplicate request gets the
  first response again, with the header `Idempotent-Replayed`, even if that was an error such as
  a 500, or the payment has changed since.
* A key is forgotten after a day, and the same request then creates another payment.
* A page closes by itself after a day. Closing a page that is not open is an error, and so is
  refunding a payment that is not paid.
* A payment of less than 50 cents is rejected.
* A bank debit cannot be stopped, and can fail days later.
* A refund can fail, even after it was reported as finished. The payment is then paid again, and
  the webhook has the type "refund.failed".

Its test cards select what goes wrong:

    good         is paid, like all other cards that this list does not name
    declined     is declined
    twice        is paid, and its webhook arrives twice
    lost         is paid, and all its webhooks are lost
    transfer     stays "transferring" until `POST /bank/ID`
    debit        stays "processing" until `POST /bank/ID`, and cannot be closed
    slow_refund  is paid, and its refund stays "refunding" until `POST /bank/ID`

`POST /bank/ID?fails=true` lets a transfer, a debit or the latest refund fail. After
`POST /error?xid=XID`, the order's next POST request fails with a 500. `POST /clock?hours=N` lets
time pass. docs/how-to/payment-providers.md shows how to run it.
"""

import asyncio
import json
import os
import secrets
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated, Any, Literal

import httpx
from fastapi import BackgroundTasks, Body, FastAPI, HTTPException, Request
from fastapi.responses import JSONResponse
from pydantic import BaseModel, Field

SHOP = os.environ.get("SHOP_URL", "http://127.0.0.1:8000")
DAY_S = 24 * 3600
CENTS_MIN = 50
WEBHOOK_ATTEMPTS = 300

Status = Literal[
    "open", "transferring", "processing", "closed", "declined", "paid", "refunding", "refunded"
]


class Payment(BaseModel):
    id: str
    cents: int
    metadata: dict[str, str]
    # The payment page. It is null once the payment is no longer open.
    url: str | None
    status: Status = "open"
    card: str = ""
    # The number of refunds that the provider has accepted, including those that have failed since.
    refunds: int = 0
    # The statuses with which the shop has answered the webhooks.
    webhooks: list[int] = []
    created_at: float = Field(exclude=True)

    def change(self, allowed: tuple[Status, ...], status: Status) -> None:
        if self.status not in allowed:
            raise HTTPException(400, f"A payment that is {self.status} cannot become {status}.")
        self.status = status
        self.url = None


@dataclass
class FirstUse:
    """The request that has first used an idempotency key, and its response."""

    path: str
    parameters: object
    used_at: float
    status_code: int
    content: object


app = FastAPI()
shop = httpx.AsyncClient(base_url=SHOP, timeout=30.0)
payments: dict[str, Payment] = {}
first_uses: dict[str, FirstUse] = {}
# The xids whose next POST request fails.
next_errors: set[str] = set()
app.state.skipped_s = 0.0


def now() -> float:
    return time.time() + float(app.state.skipped_s)


async def idempotent(request: Request, execute: Callable[[], Payment]) -> JSONResponse:
    """Execute a request, unless its idempotency key already has a response."""
    path, parameters = request.url.path, json.loads(await request.body() or "{}")
    key = request.headers.get("Idempotency-Key") or secrets.token_hex(16)
    first = first_uses.get(key)
    if first is None or now() > first.used_at + DAY_S:
        try:
            raise_planned_error(request, parameters)
            first = FirstUse(path, parameters, now(), 200, execute().model_dump())
        except HTTPException as error:
            first = FirstUse(path, parameters, now(), error.status_code, {"detail": error.detail})
        first_uses[key] = first
        return JSONResponse(first.content, first.status_code)
    if (first.path, first.parameters) != (path, parameters):
        raise HTTPException(400, f"The key {key} belongs to another request, to {first.path}.")
    return JSONResponse(first.content, first.status_code, {"Idempotent-Replayed": "true"})


def raise_planned_error(request: Request, parameters: dict[str, Any]) -> None:
    payment_id = request.path_params.get("payment_id")
    metadata = find(payment_id).metadata if payment_id else parameters["metadata"]
    if (xid := metadata.get("xid")) in next_errors:
        next_errors.remove(xid)
        raise HTTPException(500, "The provider has failed.")


def find(payment_id: str) -> Payment:
    if payment_id not in payments:
        raise HTTPException(404, f"No payment has the id {payment_id}.")
    payment = payments[payment_id]
    if payment.status == "open" and now() > payment.created_at + DAY_S:
        payment.change(("open",), "closed")
    return payment


def take_card(payment_id: str, card: str, later: BackgroundTasks) -> Payment:
    outcomes: dict[str, Status] = {
        "declined": "declined",
        "transfer": "transferring",
        "debit": "processing",
    }
    payment = find(payment_id)
    payment.change(("open",), outcomes.get(card, "paid"))
    payment.card = card
    later.add_task(notify, payment)
    return payment


async def notify(payment: Payment, **details: str) -> None:
    """Send each webhook until the shop acknowledges it."""
    event = {"id": payment.id, "metadata": payment.metadata, **details}
    for _ in range({"twice": 2, "lost": 0}.get(payment.card, 1)):
        for _ in range(WEBHOOK_ATTEMPTS):
            with suppress(httpx.HTTPError):
                response = await shop.post("/webhook", json=event)
                payment.webhooks.append(response.status_code)
                if response.is_success:
                    break
            await asyncio.sleep(1)


# ---------------------------------------------------------------- the API for shops


@app.post("/payments")
async def create(
    request: Request,
    cents: Annotated[int, Body(gt=0)],
    metadata: Annotated[dict[str, str], Body()],
) -> JSONResponse:
    """Create an unpaid payment with its page."""

    def execute() -> Payment:
        if cents < CENTS_MIN:
            raise HTTPException(400, f"The amount must be at least {CENTS_MIN} cents.")
        payment_id = f"pay_{secrets.token_hex(12)}"
        url = str(request.url_for("pay", payment_id=payment_id))
        payment = Payment(id=payment_id, cents=cents, metadata=metadata, url=url, created_at=now())
        payments[payment_id] = payment
        return payment

    return await idempotent(request, execute)


@app.get("/payments/{payment_id}")
async def read(payment_id: str) -> Payment:
    return find(payment_id)


@app.post("/payments/{payment_id}/charge")
async def charge(
    payment_id: str,
    request: Request,
    later: BackgroundTasks,
    card: Annotated[str, Body(embed=True)],
) -> JSONResponse:
    """Pay an open payment with a saved card."""
    return await idempotent(request, lambda: take_card(payment_id, card, later))


@app.post("/payments/{payment_id}/close")
async def close(payment_id: str, request: Request) -> JSONResponse:
    """Stop a payment that is not paid yet."""

    def execute() -> Payment:
        payment = find(payment_id)
        payment.change(("open", "transferring"), "closed")
        return payment

    return await idempotent(request, execute)


@app.post("/payments/{payment_id}/refund")
async def refund(payment_id: str, request: Request) -> JSONResponse:
    def execute() -> Payment:
        payment = find(payment_id)
        payment.change(("paid",), "refunding" if payment.card == "slow_refund" else "refunded")
        payment.refunds += 1
        return payment

    return await idempotent(request, execute)


# ---------------------------------------------------------------- the buyer, the bank and you


@app.post("/pay/{payment_id}")
async def pay(payment_id: str, later: BackgroundTasks, card: str = "good") -> dict[str, str]:
    """Take the buyer's card, unless the page is no longer open."""
    if find(payment_id).status == "open":
        take_card(payment_id, card, later)
    return {"status": find(payment_id).status}


@app.post("/bank/{payment_id}")
async def finish_at_the_bank(
    payment_id: str, later: BackgroundTasks, fails: bool = False
) -> Payment:
    """Finish a transfer, a debit or a slow refund, or let it fail. A finished refund can fail."""
    payment = find(payment_id)
    details = {}
    if not payment.refunds:
        payment.change(("transferring", "processing"), "declined" if fails else "paid")
    elif fails:
        payment.change(("refunding", "refunded"), "paid")
        details = {"type": "refund.failed", "refund": f"re_{secrets.token_hex(12)}"}
    else:
        payment.change(("refunding",), "refunded")
    later.add_task(notify, payment, **details)
    return payment


@app.post("/error", status_code=204)
async def plan_error(xid: str) -> None:
    next_errors.add(xid)


@app.post("/clock", status_code=204)
async def skip(hours: float) -> None:
    app.state.skipped_s += hours * 3600


@app.get("/dashboard")
async def dashboard(xid: str = "") -> list[Payment]:
    """List the payments of an order, or of all orders, oldest first."""
    return [find(each.id) for each in payments.values() if xid in ("", each.metadata.get("xid"))]
