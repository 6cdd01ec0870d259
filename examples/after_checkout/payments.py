"""The calls to the provider with which orders and subscriptions authorize and capture a payment."""

import os
from dataclasses import dataclass
from typing import Any

import httpx
import trypact
from service import shop
from trypact import Call, Pending, Refuse
from trypact.fence import Effect

provider = httpx.Client(base_url=os.environ.get("PROVIDER_URL", "http://127.0.0.1:8001"))
# A fifth below the provider's limit of 100 requests a second. Each call sends at most two.
RATE = trypact.RateLimit("provider", per_second=80, requests=2)


@dataclass
class Amount:
    cents: int
    # A saved card. Without it, the buyer pays on the provider's page.
    card: str = ""


@dataclass
class Payment:
    id: str
    url: str


AUTHORIZE = trypact.SagaAction("shop.authorize", request=Amount, result=Payment)


def send(effect: Effect, method: str, path: str, body: object = None, key: str = "") -> Any:
    headers = {"Idempotency-Key": key} if key else {}
    response = provider.request(method, path, json=body, headers=headers, timeout=effect.timeout(2))
    return response.raise_for_status().json()


@shop.external().saga(AUTHORIZE, rate_limit=RATE)
class Authorize:
    def try_(self, call: Call[Amount], effect: Effect) -> Payment | Pending[Payment]:
        payment = call.try_result(AUTHORIZE)
        if payment is None:
            body = {"cents": call.request.cents, "xid": call.xid}
            created = send(effect, "POST", "/payments", body, key=f"{effect.branch}/create")
            return Pending(Payment(created["id"], created["url"]))
        path, card = f"/payments/{payment.id}", call.request.card
        status = send(effect, "GET", path)["status"]
        if status == "open" and card:
            status = send(effect, "POST", f"{path}/authorize", {"card": card})["status"]
        if status not in ("open", "authorized"):
            raise Refuse(f"payment_{status}")
        return payment if status == "authorized" else Pending(payment)

    def cancel(self, call: Call[Amount], effect: Effect) -> None:
        # The Try stores the payment's id before it shows the page or uses a card. So a payment
        # whose id is not stored can never be authorized, and need not be found.
        if payment := call.try_result(AUTHORIZE):
            close(effect, payment.id)


def close(effect: Effect, payment_id: str) -> None:
    """Release an authorization. For captured money this keeps failing, which calls an operator."""
    if send(effect, "GET", f"/payments/{payment_id}")["status"] not in ("closed", "declined"):
        send(effect, "POST", f"/payments/{payment_id}/close")


def capture(effect: Effect, payment_id: str) -> None:
    """Take the money of an authorized payment, as the pivot of a transaction.

    No Cancel follows a pivot's refusal, so this refuses only a closed payment, which an earlier
    request that is still on its way cannot capture either. After any error, the retry reads the
    payment again. It needs no idempotency key, because a payment can be captured only once.
    """
    status = send(effect, "GET", f"/payments/{payment_id}")["status"]
    if status == "closed":
        raise Refuse("authorization_lapsed")
    if status != "captured":
        send(effect, "POST", f"/payments/{payment_id}/capture")
