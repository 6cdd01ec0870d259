"""The contract of the port `Gateway`, for each payment gateway and its sandbox."""

from collections.abc import AsyncIterator

import httpx
import pytest
from trypact_shop.contracts import alipay_signing as signing
from trypact_shop.contracts import wechat_signing
from trypact_shop.contracts.errors import Conflict, Invalid, NotAnswering
from trypact_shop.participants.payment.gateways import (
    EXPIRES_AFTER_S,
    BillRow,
    Gateway,
    Receipt,
    RefundPending,
    RefundRefused,
)

from tests.support.shop.payment_sandbox import PaymentSandbox

pytestmark = pytest.mark.long

NUMBER = "17_1"
CENTS = 11_200


class Merchant(PaymentSandbox):
    """A merchant with one gateway, which records the callbacks and what it has read in them."""

    def __init__(self, name: str) -> None:
        super().__init__(httpx.MockTransport(self._receive))
        self.name = name
        self.port: Gateway = self.gateways[name]
        self.callbacks: list[httpx.Request] = []
        self.receipts: list[Receipt | str | None] = []

    async def _receive(self, request: httpx.Request) -> httpx.Response:
        self.callbacks.append(request)
        error = ""
        try:
            self.receipts.append(self.read(self.port))
        except Invalid as invalid:
            error = invalid.field
            self.receipts.append(error)
        answer = self.port.answer(error)
        return httpx.Response(answer.status_code, content=bytes(answer.body))

    def read(self, port: Gateway) -> Receipt | None:
        """Read the last callback."""
        request = self.callbacks[-1]
        return port.read_callback(request.headers, request.content.decode())

    async def buy(self, **form: str) -> None:
        await self.pay(self.name, NUMBER, CENTS, **form)

    async def set_faults(self, **faults: str) -> None:
        (await self.http.post("/faults", data=faults)).raise_for_status()

    async def refund(self, number: str, cents: int) -> None:
        await self.port.refund(NUMBER, number, cents, CENTS)

    def refunds(self) -> dict[str, int]:
        return self.gateway.trades.get(NUMBER, self.clock.now()).refunds


@pytest.fixture(params=["alipay", "wechat"])
async def shop(request: pytest.FixtureRequest) -> AsyncIterator[Merchant]:
    made = Merchant(request.param)
    yield made
    await made.gateway.callbacks.close()


def receipt_of(shop: Merchant, discount_cents: int = 0) -> Receipt:
    trade_no = shop.gateway.trades.get(NUMBER, shop.clock.now()).trade_no
    return Receipt(shop.name, NUMBER, trade_no, CENTS, discount_cents)


async def test_callback_reports_a_payment_with_its_discount(shop: Merchant) -> None:
    await shop.buy(discount="2.00")
    assert shop.receipts == [receipt_of(shop, discount_cents=200)]


async def test_forged_callback_is_rejected_and_repeated(shop: Merchant) -> None:
    await shop.buy(callback="forged")
    signature = {"alipay": "sign", "wechat": "Wechatpay-Signature"}[shop.name]
    assert shop.receipts == [signature, receipt_of(shop)]


async def test_callback_for_another_application_is_rejected(shop: Merchant) -> None:
    await shop.buy()
    with pytest.raises(Invalid, match=r"app_?id must be 2022, got '2021'"):
        shop.read(shop.open_gateways(app_id="2022")[shop.name])


async def test_query_returns_a_payment_even_after_a_partial_refund(shop: Merchant) -> None:
    assert await shop.port.query(NUMBER) is None
    await shop.open(shop.name, NUMBER, CENTS)
    assert await shop.port.query(NUMBER) is None
    await shop.buy(discount="2.00")
    await shop.refund("r1", 1)
    assert await shop.port.query(NUMBER) == receipt_of(shop, discount_cents=200)


async def test_closed_trade_cannot_be_paid(shop: Merchant) -> None:
    await shop.open(shop.name, NUMBER, CENTS)
    assert [await shop.port.close(NUMBER) for _ in range(2)] == [None, None]
    with pytest.raises(Conflict, match="closed"):
        shop.gateway.trades.pay(NUMBER, shop.clock.now())


async def test_trade_that_does_not_exist_counts_as_closed(shop: Merchant) -> None:
    assert await shop.port.close(NUMBER) is None


async def test_close_returns_the_payment_of_a_paid_trade(shop: Merchant) -> None:
    await shop.buy(callback="lost")
    assert await shop.port.close(NUMBER) == receipt_of(shop)


async def test_refunds_add_up_to_the_payment(shop: Merchant) -> None:
    await shop.buy()
    await shop.refund("r1", 1_200)
    await shop.refund("r1", 1_200)
    await shop.refund("r2", 1_200)
    for number, cents in (("r1", 1_300), ("r3", CENTS - 2_399)):
        with pytest.raises(RefundRefused):
            await shop.refund(number, cents)
    await shop.refund("r3", CENTS - 2_400)
    assert shop.refunds() == {"r1": 1_200, "r2": 1_200, "r3": CENTS - 2_400}
    await shop.refund("r1", 1_200)


async def test_bill_has_the_movements_of_its_gateway(shop: Merchant) -> None:
    await shop.buy()
    await shop.refund("r1", 1_200)
    for other in {*shop.gateways} - {shop.name}:
        await shop.pay(other, "18_1", CENTS, callback="lost")
    trade_no = receipt_of(shop).trade_no
    assert await shop.port.bill() == [
        BillRow(trade_no, NUMBER, "", CENTS),
        BillRow(trade_no, NUMBER, "r1", -1_200),
    ]


async def test_request_can_be_repeated_after_a_lost_response(shop: Merchant) -> None:
    await shop.buy()
    await shop.set_faults(responses="lost")
    with pytest.raises(NotAnswering):
        await shop.refund("r1", 1_200)
    assert shop.refunds() == {"r1": 1_200}
    await shop.set_faults()
    await shop.refund("r1", 1_200)
    assert shop.refunds() == {"r1": 1_200}


async def test_temporary_error_of_the_gateway_has_no_effect(shop: Merchant) -> None:
    await shop.buy()
    await shop.set_faults(responses="refused")
    for request in (shop.port.query(NUMBER), shop.port.close(NUMBER), shop.refund("r1", 1)):
        with pytest.raises(NotAnswering):
            await request
    with pytest.raises(NotAnswering):
        await shop.port.bill()
    assert shop.refunds() == {}


async def test_response_with_an_invalid_signature_is_not_trusted(shop: Merchant) -> None:
    await shop.buy()
    port = shop.open_gateways(trusted=shop.keys.shop)[shop.name]
    with pytest.raises(NotAnswering, match="signature"):
        await port.query(NUMBER)


def alipay_error(code: str, sub_code: str) -> httpx.Response:
    fields = {"code": code, "sub_code": sub_code}
    body = signing.response_body("alipay.trade.refund", fields, PaymentSandbox.keys.alipay)
    return httpx.Response(200, text=body)


@pytest.mark.parametrize(
    ("name", "response"),
    [
        ("alipay", alipay_error("20000", "aop.unknow-error")),
        ("alipay", alipay_error("40002", "isv.invalid-signature")),
        ("alipay", alipay_error("40004", "aop.ACQ.SYSTEM_ERROR")),
        ("wechat", httpx.Response(403, json={"code": "NO_AUTH"})),
        # The response of a proxy.
        ("wechat", httpx.Response(404)),
    ],
)
async def test_refund_is_not_refused_by_an_error_about_another_subject(
    name: str, response: httpx.Response
) -> None:
    shop = Merchant(name)
    shop.http = httpx.AsyncClient(transport=httpx.MockTransport(lambda request: response))
    with pytest.raises(NotAnswering):
        await shop.open_gateways()[name].refund(NUMBER, "r1", 1_200, CENTS)


@pytest.mark.parametrize(
    ("status", "error"), [("ABNORMAL", RefundPending), ("CLOSED", RefundRefused)]
)
async def test_wechat_refund_is_refused_only_in_a_final_status(
    status: str, error: type[Exception]
) -> None:
    shop, body = Merchant("wechat"), f'{{"status": "{status}"}}'
    headers = wechat_signing.sign_message(body, shop.keys.wechat, "1", int(shop.clock.now()))
    response = httpx.Response(200, headers=headers, text=body)
    shop.http = httpx.AsyncClient(transport=httpx.MockTransport(lambda request: response))
    with pytest.raises(error, match=status):
        await shop.open_gateways()["wechat"].refund(NUMBER, "r1", 1_200, CENTS)


async def test_expired_trade_counts_as_closed(shop: Merchant) -> None:
    await shop.open(shop.name, NUMBER, CENTS)
    await shop.clock.sleep(EXPIRES_AFTER_S + 1)
    assert await shop.port.close(NUMBER) is None


async def test_refund_is_not_confirmed_until_its_money_has_moved(shop: Merchant) -> None:
    await shop.buy()
    await shop.set_faults(refunds="pending")
    for _ in range(2):
        with pytest.raises(RefundPending):
            await shop.refund("r1", 1_200)
    assert shop.refunds() == {}
    await shop.set_faults()
    await shop.refund("r1", 1_200)
    assert shop.refunds() == {"r1": 1_200}


async def test_refund_is_not_confirmed_when_it_fails_after_its_acceptance(shop: Merchant) -> None:
    await shop.buy()
    await shop.set_faults(refunds="failed")
    # Only WeChat Pay reports a final failure.
    with pytest.raises({"alipay": RefundPending, "wechat": RefundRefused}[shop.name]):
        await shop.refund("r1", 1_200)
    assert shop.refunds() == {}
