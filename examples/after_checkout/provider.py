"""A stand-in for a payment provider that captures later, and refunds parts of a payment.

* A duplicate request with an idempotency key gets the first response, even if that was an error.
  A key is forgotten after a day, and the same request then takes effect again.
* An authorization lapses after seven days. A closed payment can never be captured.
* The refunds of a payment cannot exceed it. A refund can fail after it has succeeded.

The card `declined` is declined. `POST /bank/ID/fail` lets a refund fail, and `POST /clock?days=N`
lets time pass.
"""

import asyncio
import os
import secrets
import time
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Annotated, Literal

import httpx
from fastapi import Body, FastAPI, Header, HTTPException, Request
from fastapi.responses import JSONResponse
from pydantic import BaseModel

DAY_S = 24 * 3600

type Status = Literal["open", "declined", "authorized", "captured", "closed"]
Key = Annotated[str, Header(alias="Idempotency-Key", default_factory=secrets.token_hex)]


class Refund(BaseModel):
    id: str
    cents: int
    reference: str
    status: Literal["succeeded", "failed"] = "succeeded"


class Payment(BaseModel):
    id: str
    cents: int
    xid: str
    url: str
    status: Status = "open"
    changed_at: float = 0
    refunds: list[Refund] = []

    def change(self, allowed: tuple[Status, ...], status: Status) -> Payment:
        if self.status not in allowed:
            raise HTTPException(400, f"A payment that is {self.status} cannot become {status}.")
        self.status, self.changed_at = status, now()
        return self

    def refunded(self) -> int:
        return sum(each.cents for each in self.refunds if each.status != "failed")


payments: dict[str, Payment] = {}
refunds: dict[str, Refund] = {}
# By idempotency key: the time of its first use, and the response.
responses: dict[str, tuple[float, JSONResponse]] = {}
# The events that the shop has not acknowledged yet.
webhooks: deque[dict[str, str]] = deque()


@asynccontextmanager
async def sending_webhooks(app: FastAPI) -> AsyncIterator[None]:
    async def send() -> None:
        while True:
            for event in list(webhooks):
                with suppress(httpx.HTTPError):
                    (await shop.post("/webhook", json=event)).raise_for_status()
                    webhooks.remove(event)
            await asyncio.sleep(0.2)

    url = os.environ.get("SHOP_URL", "http://127.0.0.1:8000")
    async with httpx.AsyncClient(base_url=url) as shop, asyncio.TaskGroup() as tasks:
        sending = tasks.create_task(send())
        yield
        sending.cancel()


app = FastAPI(lifespan=sending_webhooks)
app.state.skipped_s = 0.0


def now() -> float:
    return time.time() + float(app.state.skipped_s)


def idempotent(key: str, execute: Callable[[], BaseModel]) -> JSONResponse:
    if key not in responses or now() > responses[key][0] + DAY_S:
        try:
            response = JSONResponse(execute().model_dump())
        except HTTPException as error:
            response = JSONResponse({"detail": error.detail}, error.status_code)
        responses[key] = now(), response
    return responses[key][1]


def find(payment_id: str) -> Payment:
    if payment_id not in payments:
        raise HTTPException(404, f"No payment has the id {payment_id}.")
    payment = payments[payment_id]
    if payment.status == "authorized" and now() > payment.changed_at + 7 * DAY_S:
        payment.change(("authorized",), "closed")
    return payment


# ---------------------------------------------------------------- the API for shops


@app.post("/payments")
async def create(
    request: Request, key: Key, cents: Annotated[int, Body(gt=0)], xid: Annotated[str, Body()]
) -> JSONResponse:
    def execute() -> Payment:
        payment_id = f"pay_{secrets.token_hex(12)}"
        url = str(request.url_for("pay", payment_id=payment_id))
        payments[payment_id] = Payment(id=payment_id, cents=cents, xid=xid, url=url)
        return payments[payment_id]

    return idempotent(key, execute)


@app.get("/payments/{payment_id}")
async def read(payment_id: str) -> Payment:
    return find(payment_id)


@app.post("/payments/{payment_id}/authorize")
async def authorize(payment_id: str, card: Annotated[str, Body(embed=True)]) -> Payment:
    payment = find(payment_id).change(("open",), "declined" if card == "declined" else "authorized")
    webhooks.append({"event": "payment.changed", "subject": payment.xid})
    return payment


@app.post("/payments/{payment_id}/capture")
async def capture(payment_id: str) -> Payment:
    return find(payment_id).change(("authorized",), "captured")


@app.post("/payments/{payment_id}/close")
async def close(payment_id: str) -> Payment:
    return find(payment_id).change(("open", "authorized"), "closed")


@app.post("/payments/{payment_id}/refunds")
async def refund(
    payment_id: str,
    key: Key,
    cents: Annotated[int, Body(gt=0)],
    reference: Annotated[str, Body()] = "",
) -> JSONResponse:
    def execute() -> Refund:
        payment = find(payment_id)
        if payment.status != "captured" or payment.refunded() + cents > payment.cents:
            raise HTTPException(400, "The refund exceeds what is left of the payment.")
        created = Refund(id=f"re_{secrets.token_hex(12)}", cents=cents, reference=reference)
        refunds[created.id] = created
        payment.refunds.append(created)
        return created

    return idempotent(key, execute)


@app.get("/payments/{payment_id}/refunds")
async def list_refunds(payment_id: str) -> list[Refund]:
    return find(payment_id).refunds


@app.get("/refunds/{refund_id}")
async def read_refund(refund_id: str) -> Refund:
    if refund_id not in refunds:
        raise HTTPException(404, f"No refund has the id {refund_id}.")
    return refunds[refund_id]


# ---------------------------------------------------------------- the buyer, the bank and you


@app.post("/pay/{payment_id}")
async def pay(payment_id: str, card: str = "good") -> dict[str, str]:
    return {"status": (await authorize(payment_id, card)).status}


@app.post("/bank/{refund_id}/fail", status_code=204)
async def fail(refund_id: str) -> None:
    (await read_refund(refund_id)).status = "failed"
    webhooks.append({"event": "refund.failed", "subject": refund_id})


@app.post("/clock", status_code=204)
async def skip(days: float) -> None:
    app.state.skipped_s += days * DAY_S


@app.get("/dashboard")
async def dashboard() -> list[Payment]:
    return [find(payment_id) for payment_id in payments]
