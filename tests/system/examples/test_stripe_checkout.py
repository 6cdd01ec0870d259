"""The example for Stripe Checkout keeps the money of only its paid orders, or calls an operator.

It runs on virtual time, with Stripe's library against a stand-in on loopback.
"""

import importlib
import json
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import mkdtemp

import httpx
import pytest
import stripe
from fastapi.testclient import TestClient
from sqlalchemy import text
from trypact.testing import Environment, SyncEnvironment

from tests.support.pages import sections
from tests.support.repository import ROOT
from tests.support.servers.process import ServerProcess, free_address
from tests.support.servers.programs import require
from tests.system.examples.stripe_stand_in import (
    REFUNDS,
    SESSIONS,
    Object,
    Request,
    Stripe,
    serving,
)

pytestmark = pytest.mark.long

EXAMPLE = ROOT / "examples" / "stripe_checkout"
MODULES = ("stripe_shop", "stripe_step", "stripe_app")
KEY, SECRET = "sk_test_1", "whsec_1"
FORM = "application/x-www-form-urlencoded"
XID, CENTS = "order-7-1", 1200
# The order's state, the cents that the shop keeps, and whether a transaction is stuck.
Ending = tuple[str, int, bool]
PAID: Ending = ("paid", CENTS, False)
CANCELLED: Ending = ("cancelled", 0, False)


class Checkout:
    """One order in the example's shop."""

    def __init__(self, account: Stripe, env: SyncEnvironment, http: TestClient) -> None:
        self.stripe = account
        self.env = env
        self.http = http

    @property
    def session(self) -> Object:
        (session,) = self.stripe.sessions()
        return session

    @property
    def refunds(self) -> list[Object]:
        return self.stripe.refunds(self.session["payment_intent"])

    def request_order(self) -> httpx.Response:
        return self.http.put("/orders/1", json={"item": "tea"})

    def place(self) -> None:
        assert self.request_order().json() == {"pay_at": self.session["url"]}

    def pay_unnoticed(self, status: str | None = "succeeded") -> None:
        self.place()
        self.stripe.complete(self.session, status)

    def pay(self, status: str | None = "succeeded") -> None:
        self.pay_unnoticed(status)
        self.notify("checkout.session.completed", self.session)

    def end_debit(self, status: str) -> None:
        self.env.advance(hours=72)
        self.stripe.settle(self.session, status)
        outcome = "succeeded" if status == "succeeded" else "failed"
        self.notify(f"checkout.session.async_payment_{outcome}", self.session)

    def withdraw(self) -> None:
        assert self.http.delete("/orders/1").status_code == 204
        self.env.advance(seconds=2)

    def end_refund(self, status: str, index: int = -1) -> None:
        refund = self.refunds[index]
        refund["status"] = status
        self.notify("refund.failed" if status == "failed" else "refund.updated", refund)

    def notify(self, kind: str, subject: Object) -> None:
        body = json.dumps({"object": "event", "type": kind, "data": {"object": subject}})
        headers = {
            "Stripe-Signature": stripe.WebhookSignature.generate_signature_header(body, SECRET)
        }
        assert self.http.post("/webhook", content=body, headers=headers).status_code == 204
        self.env.advance(seconds=2)

    def sql(self, statement: str) -> list[str]:
        with sys.modules["stripe_shop"].engine.begin() as connection:
            result = connection.execute(text(statement))
            return list(result.scalars()) if result.returns_rows else []

    def state(self) -> str:
        (state,) = self.sql("SELECT state FROM orders")
        return state

    def ending(self) -> Ending:
        self.env.advance(minutes=35)
        sessions, unfinished = self.stripe.sessions(), self.env.open_transactions()
        assert all(each["status"] != "open" for each in sessions)
        assert all(each.stuck for each in unfinished)
        kept = sum(self.stripe.kept(each["payment_intent"]) for each in sessions)
        return self.state(), kept, bool(unfinished)


@contextmanager
def checkout_in(folder: Path) -> Iterator[Checkout]:
    """Import the example with a new database and a new account."""
    account = Stripe()
    with serving(account) as url, pytest.MonkeyPatch.context() as patch:
        patch.setenv("STRIPE_URL", url)
        patch.setenv("STRIPE_KEY", KEY)
        patch.setenv("STRIPE_WEBHOOK_SECRET", SECRET)
        patch.setenv("SHOP_DATABASE", f"sqlite:///{mkdtemp(dir=folder)}/shop.db")
        patch.setenv("no_proxy", "127.0.0.1")
        patch.setattr(stripe, "enable_telemetry", False)
        patch.syspath_prepend(EXAMPLE)
        shop, _, routes = map(importlib.import_module, MODULES)
        try:
            with (
                Environment([shop.shop]) as env,
                TestClient(routes.app, headers={"Buyer": "7"}) as http,
            ):
                yield Checkout(account, env, http)
        finally:
            shop.engine.dispose()
            for name in MODULES:
                del sys.modules[name]


ENDINGS: dict[Callable[[Checkout], None], Ending] = {}


def ends(ending: Ending) -> Callable[[Callable[[Checkout], None]], Callable[[Checkout], None]]:
    def register(case: Callable[[Checkout], None]) -> Callable[[Checkout], None]:
        ENDINGS[case] = ending
        return case

    return register


# ---------------------------------------------------------------- payments


@ends(PAID)
def paid(checkout: Checkout) -> None:
    checkout.pay()
    assert checkout.state() == "paid"
    assert checkout.request_order().json() == {"paid": True}


@ends(PAID)
def lost_webhook(checkout: Checkout) -> None:
    checkout.pay_unnoticed()


@ends(PAID)
def lost_fence_row(checkout: Checkout) -> None:
    checkout.stripe.errors[SESSIONS] = 1
    checkout.pay_unnoticed()
    checkout.sql("DELETE FROM trypact_fence WHERE branch_id = 'pay'")


@ends(("cancelled", CENTS, True))
def lost_fence_row_and_withdrawal(checkout: Checkout) -> None:
    lost_fence_row(checkout)
    checkout.withdraw()


@ends(("paid", 0, False))
def free_order(checkout: Checkout) -> None:
    checkout.pay(None)


@ends(CANCELLED)
def never_paid(checkout: Checkout) -> None:
    checkout.place()


@ends(CANCELLED)
def page_that_stripe_has_closed(checkout: Checkout) -> None:
    checkout.place()
    checkout.session["status"] = "expired"
    checkout.notify("checkout.session.expired", checkout.session)
    assert checkout.state() == "cancelled"


@ends(CANCELLED)
def amount_below_the_minimum(checkout: Checkout) -> None:
    vars(sys.modules["stripe_app"])["PRICE_CENTS"] = 10
    assert checkout.request_order().json() == {"detail": "payment_rejected: amount_too_small"}


@ends(PAID)
def errors_at_the_creation(checkout: Checkout) -> None:
    checkout.stripe.errors[SESSIONS] = 2
    checkout.pay()


@ends(CANCELLED)
def errors_for_all_keys(checkout: Checkout) -> None:
    checkout.stripe.errors[SESSIONS] = 100
    assert checkout.request_order().status_code != 200
    assert len(checkout.stripe.exchanges) <= sys.modules["stripe_step"].RATE.requests


@ends(PAID)
def debit_arrives(checkout: Checkout) -> None:
    checkout.pay("processing")
    checkout.end_debit("succeeded")


@ends(PAID)
def voucher_is_paid(checkout: Checkout) -> None:
    checkout.pay("requires_action")
    checkout.end_debit("succeeded")


@ends(CANCELLED)
def debit_fails(checkout: Checkout) -> None:
    checkout.pay("processing")
    checkout.end_debit("requires_payment_method")
    assert checkout.state() == "cancelled"


# ---------------------------------------------------------------- withdrawals


@ends(CANCELLED)
def refunded(checkout: Checkout) -> None:
    checkout.pay_unnoticed()
    checkout.withdraw()


@ends(CANCELLED)
def free_order_withdrawn(checkout: Checkout) -> None:
    checkout.pay_unnoticed(None)
    checkout.withdraw()


@ends(CANCELLED)
def debit_arrives_after_the_withdrawal(checkout: Checkout) -> None:
    checkout.pay("processing")
    checkout.withdraw()
    checkout.end_debit("succeeded")


@ends(CANCELLED)
def debit_fails_after_the_withdrawal(checkout: Checkout) -> None:
    checkout.pay("processing")
    checkout.withdraw()
    checkout.end_debit("requires_payment_method")


@ends(CANCELLED)
def error_at_the_refund(checkout: Checkout) -> None:
    checkout.stripe.errors[REFUNDS] = 1
    refunded(checkout)


@ends(CANCELLED)
def pending_refund(checkout: Checkout) -> None:
    checkout.stripe.refund_status = "pending"
    refunded(checkout)
    assert checkout.env.open_transactions()
    checkout.end_refund("succeeded")
    assert not checkout.env.open_transactions()


def refund_by_the_staff(checkout: Checkout, cents: int) -> None:
    checkout.pay_unnoticed()
    checkout.stripe.refund(checkout.session["payment_intent"], cents)
    checkout.withdraw()


@ends(CANCELLED)
def staff_has_refunded_all(checkout: Checkout) -> None:
    refund_by_the_staff(checkout, CENTS)


@ends(CANCELLED)
def staff_has_refunded_a_part(checkout: Checkout) -> None:
    refund_by_the_staff(checkout, 200)


# ---------------------------------------------------------------- failed refunds


@ends(CANCELLED)
def refund_fails_while_pending(checkout: Checkout) -> None:
    checkout.stripe.refund_status = "pending"
    refunded(checkout)
    checkout.stripe.refund_status = "succeeded"
    checkout.end_refund("failed")


@ends(CANCELLED)
def refund_fails_after_a_month(checkout: Checkout) -> None:
    refunded(checkout)
    checkout.env.advance(hours=30 * 24)
    checkout.end_refund("failed")
    checkout.end_refund("failed", index=0)  # a duplicate of its webhook
    assert [each["status"] for each in checkout.refunds] == ["failed", "succeeded"]


@ends(("cancelled", CENTS, True))
def second_refund_fails_too(checkout: Checkout) -> None:
    refunded(checkout)
    checkout.end_refund("failed")
    checkout.end_refund("failed")


@ends(CANCELLED)
def staff_refunds_after_two_failures(checkout: Checkout) -> None:
    second_refund_fails_too(checkout)
    checkout.stripe.refund(checkout.session["payment_intent"], CENTS)


@ends(("cancelled", CENTS, True))
def staff_cancels_the_refund(checkout: Checkout) -> None:
    refunded(checkout)
    checkout.end_refund("canceled")


@ends(("cancelled", CENTS, True))
def buyer_disputes_a_pending_refund(checkout: Checkout) -> None:
    checkout.stripe.refund_status = "pending"
    refunded(checkout)
    checkout.refunds[0]["failure_reason"] = "charge_for_pending_refund_disputed"
    checkout.end_refund("failed")


@ends(("cancelled", CENTS, True))
def refund_of_the_staff_fails(checkout: Checkout) -> None:
    refund_by_the_staff(checkout, CENTS)
    checkout.end_refund("failed")


@ends(("paid", CENTS, True))
def partial_refund_of_a_paid_order_fails(checkout: Checkout) -> None:
    checkout.pay()
    checkout.stripe.refund(checkout.session["payment_intent"], 200, xid=XID)
    checkout.end_refund("failed")


@ends(PAID)
def events_of_other_programs(checkout: Checkout) -> None:
    checkout.pay()
    for metadata in (None, {}, {"xid": "order-8-1"}, {"xid": "no xid!"}, {"xid": "x" * 500}):
        checkout.notify("checkout.session.completed", checkout.session | {"metadata": metadata})


# ---------------------------------------------------------------- the tests


@pytest.mark.one_case
@pytest.mark.parametrize("case", ENDINGS, ids=lambda case: case.__name__)
def test_stripe_example_ends_the_order(case: Callable[[Checkout], None], tmp_path: Path) -> None:
    with checkout_in(tmp_path) as checkout:
        case(checkout)

        assert checkout.ending() == ENDINGS[case]


def test_stripe_example_rejects_an_event_without_its_signature(tmp_path: Path) -> None:
    refund = {"object": "refund", "id": "re_1", "status": "failed"}
    body = json.dumps({"object": "event", "type": "refund.failed", "data": {"object": refund}})
    sign = stripe.WebhookSignature.generate_signature_header
    forgeries = [
        (body, ""),
        (body, "t=x"),
        (body, b"t=1,v1=\xff"),
        (body, sign(body, "whsec_2")),
        (body, sign(body, SECRET, timestamp=1)),
        (b"\xff", sign(body, SECRET)),
    ]
    with checkout_in(tmp_path) as checkout:
        for content, signature in forgeries:
            headers = {"Stripe-Signature": signature}
            response = checkout.http.post("/webhook", content=content, headers=headers)
            assert response.is_client_error

        assert not checkout.env.transactions()


@pytest.mark.reads_repository
def test_payment_page_quotes_the_stripe_example() -> None:
    code = " ".join(word for file in EXAMPLE.glob("*.py") for word in file.read_text().split())
    blocks = sections("docs/how-to/payment-providers.md")["Stripe Checkout"]
    quoted = [" ".join(block.text.split()) for block in blocks if block.language == "python"]

    assert quoted
    assert [each for each in quoted if each not in code] == []


@pytest.fixture
def send_to_stripe_mock() -> Iterator[Callable[[Request], httpx.Response]]:
    address = free_address()
    # By default, it would serve HTTPS on all interfaces.
    addresses = ("-http-addr", address, "-https-addr", free_address())
    mock = ServerProcess([*require("stripe_mock"), *addresses])
    mock.wait_for("Listening for HTTP at")
    headers = {"Authorization": f"Bearer {KEY}", "Content-Type": FORM}
    with httpx.Client(base_url=f"http://{address}", headers=headers, trust_env=False) as http:

        def send(request: Request) -> httpx.Response:
            if request.method == "GET":
                return http.get(request.path, params=request.parameters)
            return http.post(request.path, data=request.parameters)

        yield send
    mock.kill()


@pytest.mark.soak
@pytest.mark.stripe_mock
def test_stripe_mock_accepts_each_request_of_the_example(
    send_to_stripe_mock: Callable[[Request], httpx.Response], tmp_path: Path
) -> None:
    """stripe-mock validates requests with Stripe's OpenAPI description, and returns its fields."""
    exchanges = []
    for case in ENDINGS:
        with checkout_in(tmp_path) as checkout:
            case(checkout)
            checkout.ending()
            exchanges += checkout.stripe.exchanges

    for request, response in exchanges:
        mocked = send_to_stripe_mock(request)
        assert mocked.status_code == 200, (request, mocked.text)
        if response.status == 200:
            # Only a failed refund has a reason.
            assert response.body.keys() - {"failure_reason"} <= mocked.json().keys(), request

    creation, _ = exchanges[0]
    misspelt = creation._replace(parameters=creation.parameters | {"succes_url": "x"})
    assert send_to_stripe_mock(misspelt).status_code == 400
