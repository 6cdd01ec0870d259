"""A payment on a page of Stripe Checkout, as an external step, with its refunds and its webhook.

docs/how-to/payment-providers.md explains the program, and shows how to run it.
"""

import os
from typing import cast

import requests
import stripe
import trypact
from stripe.params.checkout import SessionCreateParams
from stripe_shop import PAY, Order, Page, client, payments
from trypact import Call
from trypact.fence import Effect

STRIPE_URL, STRIPE_KEY = os.environ["STRIPE_URL"], os.environ["STRIPE_KEY"]
WEBHOOK_SECRET = os.environ["STRIPE_WEBHOOK_SECRET"]
SUCCESS_URL = "https://shop.example/thanks"
DEBIT_S = 14 * 24 * 3600
KEYS_MAX = 3
# After this many failed refunds of a payment, an operator must repay it in another way.
REFUNDS_MAX = 2
# The statuses of a PaymentIntent whose bank debit has failed.
DEBIT_FAILED = ("requires_payment_method", "canceled")
REFUND_FAILED = ("failed", "canceled")
# The buyer's bank takes the money back, so another refund could repay it twice.
DISPUTED = "charge_for_pending_refund_disputed"

# Its payload is the id of the failed refund.
REFUND_AGAIN = trypact.MessageAction(f"{PAY.participant}.refund_again", request=str)
# Stripe allows 25 requests a second in a sandbox, and for most endpoints in live mode.
# A creation sends up to three, and so does a Cancel.
RATE = trypact.RateLimit("stripe", per_second=20, requests=3)

connections = requests.Session()


def api(effect: Effect) -> stripe.V1Services:
    """Return a client for one request, because the library sets timeouts only for clients."""
    return stripe.StripeClient(
        STRIPE_KEY,
        base_addresses={"api": STRIPE_URL},
        http_client=stripe.RequestsClient(timeout=effect.timeout(4), session=connections),
        max_network_retries=0,  # The coordinator retries the call.
    ).v1


def create(call: Call[Order], effect: Effect) -> Page:
    """Create the order's page, or find it again if the fence has lost its row."""
    order = call.request
    parameters: SessionCreateParams = {
        "mode": "payment",
        "line_items": [
            {
                "quantity": 1,
                "price_data": {
                    "currency": "eur",
                    "unit_amount": order.cents,
                    "product_data": {"name": order.item},
                },
            }
        ],
        "success_url": SUCCESS_URL,
        "metadata": {"xid": call.xid},
    }
    # Stripe replays a 500 for its key, so each run tries the same series of keys.
    for number in range(1, KEYS_MAX + 1):
        key = f"{effect.branch}/create/{number}"
        try:
            session = api(effect).checkout.sessions.create(parameters, {"idempotency_key": key})
        except stripe.InvalidRequestError as error:
            raise trypact.Refuse("payment_rejected", error.code or "") from error
        except stripe.APIError as error:
            if error.http_status != 500:
                raise
        else:
            return Page(session.id, session.url)
    raise RuntimeError("Stripe has failed for each idempotency key")


def read(effect: Effect, page: Page) -> tuple[stripe.checkout.Session, stripe.PaymentIntent | None]:
    """Return the session of a page, and its payment. A free order has no payment."""
    session = api(effect).checkout.sessions.retrieve(page.id, {"expand": ["payment_intent"]})
    return session, cast("stripe.PaymentIntent | None", session.payment_intent)


@payments.saga(PAY, rate_limit=RATE)
class Pay:
    def try_(self, call: Call[Order], effect: Effect) -> Page | trypact.Pending[Page]:
        page = call.try_result(Page | None)
        if page is None:
            return trypact.Pending(create(call, effect))
        session, payment = read(effect, page)
        if session.status == "expired":
            raise trypact.Refuse("payment_closed")
        if session.status == "complete":
            if session.payment_status in ("paid", "no_payment_required"):
                return page
            # The session is "unpaid" both during a debit and after its failure.
            if payment and payment.status in DEBIT_FAILED:
                raise trypact.Refuse("payment_failed")
            client.extend(call.xid, DEBIT_S)
        return trypact.Pending(page)

    def cancel(self, call: Call[Order], effect: Effect) -> object:
        page = call.try_result(Page | None)
        if page is None:  # No buyer has received its URL.
            return None
        session, payment = read(effect, page)
        if session.status == "open":
            # If the buyer has just paid, this fails, and the retry refunds.
            api(effect).checkout.sessions.expire(page.id)
            return None
        if session.status == "expired" or payment is None or payment.status in DEBIT_FAILED:
            return None
        if payment.status != "succeeded":
            return trypact.PENDING
        return refund(effect, payment, call.xid)


def refund(effect: Effect, payment: stripe.PaymentIntent, xid: str) -> object:
    """Return all money of a payment, and be pending until Stripe has finished that."""
    # The payment stays "succeeded" after a refund, which your staff may have made too.
    refunds = api(effect).refunds.list({"payment_intent": payment.id, "limit": 100}).data
    valid = [each for each in refunds if each.status not in REFUND_FAILED]
    if sum(each.amount for each in valid) < payment.amount_received:
        if any(each.status == "canceled" for each in refunds):
            raise trypact.Refuse("refund_cancelled", f"{payment.id} of {xid}")
        if any(getattr(each, "failure_reason", None) == DISPUTED for each in refunds):
            raise trypact.Refuse("payment_disputed", f"{payment.id} of {xid}")
        if len(refunds) - len(valid) >= REFUNDS_MAX:
            raise trypact.Refuse("refunds_failed", f"{payment.id} of {xid}")
        # Without an amount, Stripe refunds only the remainder, so a duplicate needs no key.
        valid.append(
            api(effect).refunds.create({"payment_intent": payment.id, "metadata": {"xid": xid}})
        )
    return None if all(each.status == "succeeded" for each in valid) else trypact.PENDING


@payments.message(REFUND_AGAIN, rate_limit=RATE)
def refund_again(call: Call[str], effect: Effect) -> object:
    """Replace the shop's failed refund of a whole payment, and leave any other to an operator."""
    failed = api(effect).refunds.retrieve(call.request, {"expand": ["payment_intent"]})
    payment = cast("stripe.PaymentIntent", failed.payment_intent)
    xid = xid_in(failed)
    if not xid or failed.amount != payment.amount_received:
        raise trypact.Refuse("refund_failed", failed.id)
    return refund(effect, payment, xid)


def xid_in(subject: stripe.StripeObject) -> str | None:
    metadata: dict[str, str] = subject.to_dict().get("metadata") or {}
    return metadata.get("xid")


def webhook(body: bytes, signature: str) -> None:
    """Handle an event. Raises stripe.SignatureVerificationError unless Stripe has sent it."""
    event = stripe.Webhook.construct_event(body, signature, WEBHOOK_SECRET)
    subject = event.data.object
    if subject["object"] == "refund" and subject["status"] in REFUND_FAILED:
        # This can come weeks after the order's transaction has ended.
        again = trypact.message(REFUND_AGAIN, subject["id"])
        client.execute("refund", [again], xid=trypact.xid_of("refund", subject["id"]))
    if xid := xid_in(subject):
        client.wake(xid, PAY)
