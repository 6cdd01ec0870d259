"""The sandbox's cashier page, its callbacks and its faults, in process and on virtual time."""

from collections.abc import AsyncIterator
from urllib.parse import parse_qsl

import httpx
import pytest
from trypact_shop.contracts import alipay_signing as signing
from trypact_shop.contracts.errors import NotAnswering
from trypact_shop.sandbox.alipay import Alipay
from trypact_shop.sandbox.callbacks import LATE_S
from trypact_shop.sandbox.wechat import WeChatPay

from tests.support.shop.payment_sandbox import PaymentSandbox

pytestmark = pytest.mark.long

BROWSER = {"accept": "text/html"}


class Merchant(PaymentSandbox):
    """Records the callbacks and rejects the first ones."""

    def __init__(self) -> None:
        super().__init__(httpx.MockTransport(self._receive))
        self.callbacks: list[httpx.Request] = []
        self.rejects = 0

    def _receive(self, request: httpx.Request) -> httpx.Response:
        self.callbacks.append(request)
        if len(self.callbacks) <= self.rejects:
            return httpx.Response(500, text="error")
        return httpx.Response(200, text="success")


@pytest.fixture
async def merchant() -> AsyncIterator[Merchant]:
    made = Merchant()
    yield made
    await made.gateway.callbacks.close()


@pytest.mark.parametrize("api", [Alipay, WeChatPay])
async def test_callback_is_repeated_until_it_is_accepted(
    merchant: Merchant, api: type[Alipay | WeChatPay]
) -> None:
    merchant.rejects = 2
    await merchant.pay(api.name, "17_1", 11_200)
    assert len(merchant.callbacks) == 3
    assert merchant.clock.sleeps == list(api.retry_after_s[:2])


async def test_callback_ends_after_its_last_repetition(merchant: Merchant) -> None:
    merchant.rejects = 100
    await merchant.pay("alipay", "17_1", 11_200)
    assert len(merchant.callbacks) == 1 + len(Alipay.retry_after_s)


@pytest.mark.parametrize(
    ("fault", "callbacks", "sleeps"),
    [("late", 1, [LATE_S]), ("twice", 2, []), ("lost", 0, [])],
)
async def test_callback_fault_is_injected(
    merchant: Merchant, fault: str, callbacks: int, sleeps: list[float]
) -> None:
    await merchant.pay("alipay", "17_1", 11_200, callback=fault)
    assert len(merchant.callbacks) == callbacks
    assert merchant.clock.sleeps == sleeps


async def test_callback_has_another_amount_when_set(merchant: Merchant) -> None:
    await merchant.pay("alipay", "17_1", 11_200, callback="amount")
    (request,) = merchant.callbacks
    form = dict(parse_qsl(request.content.decode(), keep_blank_values=True))
    key = merchant.keys.alipay.public_key()
    assert signing.is_signed(signing.callback_content(form), form["sign"], key)
    assert form["total_amount"] == "112.01"


async def test_callback_can_be_sent_again_by_hand(merchant: Merchant) -> None:
    await merchant.pay("alipay", "17_1", 11_200, callback="lost")
    response = await merchant.http.post("/cashier/17_1/callback")
    assert response.text == "success"
    assert len(merchant.callbacks) == 1


@pytest.mark.parametrize("gateway", ["alipay", "wechat"])
async def test_cashier_page_shows_the_trade(merchant: Merchant, gateway: str) -> None:
    page = await merchant.gateways[gateway].page("17_1", 11_200, "<tea>")
    shown = await merchant.http.get(page.address, follow_redirects=True)
    assert "112.00" in shown.text
    assert "&lt;tea&gt;" in shown.text


async def test_cashier_page_of_a_closed_trade_leads_back_to_the_shop(merchant: Merchant) -> None:
    cashier = await merchant.open("alipay", "17_1", 11_200)
    await merchant.gateways["alipay"].close("17_1")
    page = await merchant.http.post(cashier, headers=BROWSER, follow_redirects=True)
    assert "This payment is closed" in page.text
    assert 'href="http://shop/paid?out_trade_no=17_1"' in page.text


@pytest.mark.parametrize("is_paid", [True, False])
async def test_cashier_page_of_wechat_announces_only_a_payment_that_was_made(
    merchant: Merchant, is_paid: bool
) -> None:
    cashier = await merchant.open("wechat", "17_1", 11_200)
    await (merchant.http.post(cashier) if is_paid else merchant.gateways["wechat"].close("17_1"))
    page = (await merchant.http.get(cashier)).text
    assert ("The shop shows the payment" in page, "Nothing was paid" in page) == (
        is_paid,
        not is_paid,
    )


@pytest.mark.parametrize(
    ("path", "discount", "expected"),
    [
        ("/cashier/17_1", "1,5", "Discount must be an amount such as 12 or 12.50"),
        ("/cashier/17_1", " ￥112", "Discount must be less than 112.00"),
        ("/cashier/17_1/callback", "", "Trade 17_1 is not paid."),
        ("/cashier/18_1", "", "There is no trade 18_1."),
    ],
)
async def test_cashier_shows_an_error_to_a_browser_on_a_page(
    merchant: Merchant, path: str, discount: str, expected: str
) -> None:
    await merchant.open("alipay", "17_1", 11_200)
    page = await merchant.http.post(path, data={"discount": discount}, headers=BROWSER)
    assert page.is_client_error
    assert f'<p role="alert">{expected}' in page.text
    # The buyer can correct a discount.
    assert (f'name="discount" value="{discount}"' in page.text) == bool(discount)


async def test_cashier_leads_each_click_of_a_double_click_to_the_shop(merchant: Merchant) -> None:
    cashier = await merchant.open("alipay", "17_1", 11_200)
    for _ in range(2):
        response = await merchant.http.post(cashier, headers=BROWSER)
        assert response.headers["location"] == "http://shop/paid?out_trade_no=17_1"
    page = await merchant.http.post(f"{cashier}/callback", headers=BROWSER)
    assert 'role="status">The answer of the shop: success' in page.text


async def test_gateway_rejects_requests_with_an_invalid_signature(merchant: Merchant) -> None:
    page = await merchant.gateways["alipay"].page("17_1", 11_200, "tea")
    response = await merchant.http.post(page.url, data={**page.fields, "app_id": "2022"})
    assert (response.status_code, response.text[:11]) == (400, "sign is not")
    response = await merchant.http.get("/v3/pay/transactions/out-trade-no/17_1")
    assert (response.status_code, response.json()["code"]) == (401, "SIGN_ERROR")


async def call_alipay(merchant: Merchant, **changed: str) -> httpx.Response:
    """Send the request of a payment page with other parameters, and with a valid signature."""
    page = await merchant.gateways["alipay"].page("17_1", 11_200, "tea")
    fields = {**page.fields, **changed}
    fields["sign"] = signing.sign(signing.request_content(fields), merchant.shop_key)
    return await merchant.http.post(page.url, data=fields)


@pytest.mark.parametrize(
    ("name", "value"),
    [("timestamp", ""), ("timestamp", "1800000000"), ("charset", ""), ("version", "")],
)
async def test_alipay_rejects_a_request_without_a_common_parameter(
    merchant: Merchant, name: str, value: str
) -> None:
    response = await call_alipay(merchant, **{name: value})
    assert (response.status_code, response.text.split()[0]) == (400, name)


async def test_alipay_refuses_to_close_a_closed_trade(merchant: Merchant) -> None:
    await merchant.open("alipay", "17_1", 11_200)
    responses = [await call_alipay(merchant, method="alipay.trade.close") for _ in range(2)]
    codes = [each.json()["alipay_trade_close_response"].get("sub_code") for each in responses]
    assert codes == [None, "ACQ.TRADE_STATUS_ERROR"]


async def test_wechat_rejects_a_request_without_the_id_of_its_key(merchant: Merchant) -> None:
    async def remove_id(request: httpx.Request) -> None:
        del request.headers["Wechatpay-Serial"]

    merchant.http.event_hooks["request"].append(remove_id)
    with pytest.raises(NotAnswering, match="Wechatpay-Serial must be"):
        await merchant.gateways["wechat"].query("17_1")


@pytest.mark.parametrize(
    ("path", "data", "status", "expected"),
    [
        ("/cashier/18_1", {}, 404, "there is no trade 18_1"),
        ("/cashier/17_1", {}, 409, "trade 17_1 is paid"),
        ("/cashier/17_1", {"callback": "never"}, 400, "callback must be one of none, late"),
        (
            "/cashier/17_1",
            {"discount": "-1"},
            400,
            "discount must be an amount such as 12 or 12.50, got '-1'",
        ),
        (
            "/faults",
            {"responses": "odd"},
            400,
            "responses must be one of none, lost, slow, refused, got 'odd'",
        ),
        ("/faults", {"trades": "never"}, 400, "trades must be always or paid, got 'never'"),
    ],
)
async def test_gateway_explains_rejected_forms(
    merchant: Merchant, path: str, data: dict[str, str], status: int, expected: str
) -> None:
    await merchant.pay("alipay", "17_1", 11_200)
    response = await merchant.http.post(path, data=data)
    assert response.status_code == status
    assert response.text.startswith(expected)
