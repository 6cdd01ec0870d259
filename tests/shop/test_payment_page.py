"""The page that leads a buyer from the shop to a payment gateway."""

import html
import re
from typing import Any

import httpx
import pytest
from trypact_shop.demo.cluster import ShopCluster
from trypact_shop.runtime.web.http_server import BODY_BYTES_MAX
from trypact_shop.sandbox import buyer as browser
from trypact_shop.v1 import payment_pb2

from tests.support.shop.buyer import TIMEOUT, Payer

pytestmark = pytest.mark.processes


@pytest.fixture
def payer(cluster: ShopCluster) -> Payer:
    return Payer(cluster)


def open_page(payer: Payer, order_id: int = 0, **changes: str) -> httpx.Response:
    request = payment_pb2.GetPaymentLinkRequest(order_id=order_id or payer.order_id)
    path = payer.cluster.payment.GetPaymentLink(request, timeout=TIMEOUT).path
    url = httpx.URL(f"http://{payer.cluster.payment_http}{path}")
    return httpx.get(url.copy_merge_params(changes), timeout=TIMEOUT)


def test_payment_page_opens_no_payment_without_the_token_of_the_order(payer: Payer) -> None:
    for page in (
        open_page(payer, token=""),
        open_page(payer, token="茶"),
        open_page(payer, order_id=17, orderSn=str(payer.order_id)),
        # The response is the same for an order that does not exist.
        open_page(payer, orderSn="17"),
    ):
        assert (page.status_code, "The payment link is not valid" in page.text) == (403, True)
    request = payment_pb2.ListPaymentsRequest(order_id=payer.order_id)
    assert not payer.cluster.payment.ListPayments(request, timeout=TIMEOUT).payments


def test_payment_page_posts_signed_fields_to_alipay(payer: Payer) -> None:
    page = open_page(payer)
    assert page.status_code == 200
    assert f'action="http://{payer.cluster.gateway.endpoint}/gateway.do"' in page.text
    assert 'name="sign"' in page.text


def test_payment_page_shows_a_qr_code_for_wechat(payer: Payer) -> None:
    page = open_page(payer, gateway="wechat")
    assert page.status_code == 200
    assert 'src="data:image/svg+xml' in page.text
    assert f"/paid?out_trade_no={payer.order_id}_1" in page.text
    (cashier,) = re.findall(r'href="([^"]*/cashier/[^"]*)"', page.text)
    browser.pay(cashier)
    payer.wait_for_payment(payment_pb2.PAYMENT_STATUS_ACCEPTED)


@pytest.mark.soak
@pytest.mark.parametrize("gateway", ["alipay", "wechat"])
def test_payment_page_has_security_headers(payer: Payer, gateway: str) -> None:
    headers = open_page(payer, gateway=gateway).headers
    policy = headers["Content-Security-Policy"].split("; ")
    assert {"default-src 'none'", "script-src 'self'", "frame-ancestors 'none'"} <= set(policy)
    assert (headers["Cache-Control"], headers["X-Content-Type-Options"]) == ("no-store", "nosniff")


@pytest.mark.soak
def test_payment_page_leads_to_the_order_when_nothing_is_left_to_pay(payer: Payer) -> None:
    payer.cancel()
    for gateway in ("alipay", "wechat"):
        page = open_page(payer, gateway=gateway)
        assert page.status_code == 303
        assert page.headers["location"].endswith(f"/paid?out_trade_no={payer.order_id}")


@pytest.mark.soak
def test_payment_page_of_a_spent_code_leads_to_the_order_and_opens_no_trade(payer: Payer) -> None:
    own = {"gateway": "wechat", "trade": f"{payer.order_id}_1"}
    assert f'data-trade="{own["trade"]}"' in open_page(payer, gateway="wechat").text
    assert open_page(payer, **own).status_code == 200
    payer.pay("amount", "wechat")
    payer.wait_for_payment(payment_pb2.PAYMENT_STATUS_REFUNDED)

    assert open_page(payer, **own).status_code == 303
    assert len(payer.payments()) == 1
    # The buyer can still start another payment, which does not revive the old page.
    assert open_page(payer, gateway="wechat").status_code == 200
    assert open_page(payer, **own).status_code == 303


@pytest.mark.soak
@pytest.mark.parametrize(
    ("changes", "status", "expected"),
    [
        ({"orderSn": "x"}, 400, "OrderSn must be an order number, got 'x'"),
        ({"order_id": 17}, 404, "no order 17"),
        ({"gateway": "cash"}, 400, "Gateway must be one of alipay, wechat, got 'cash'"),
    ],
)
def test_payment_page_explains_wrong_parameters(
    payer: Payer, changes: dict[str, Any], status: int, expected: str
) -> None:
    page = open_page(payer, **changes)
    assert (page.status_code, expected in html.unescape(page.text)) == (status, True)
    assert "Show your orders</a>" in page.text


def test_callback_is_not_read_when_it_exceeds_the_size_limit(cluster: ShopCluster) -> None:
    url, largest = f"http://{cluster.payment_http}/payed/notify", b"x" * BODY_BYTES_MAX
    assert httpx.post(url, content=largest, timeout=TIMEOUT).text == "error"
    # An iterator is sent in chunks, without the header Content-Length.
    assert httpx.post(url, content=iter([largest, b"x"]), timeout=TIMEOUT).status_code == 413
