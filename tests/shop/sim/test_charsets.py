"""Each signed message of a gateway is verified over its bytes, whatever their charset."""

import asyncio
import base64
import json
from collections.abc import Callable
from urllib.parse import quote_plus

import httpx
import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from trypact_shop.contracts.errors import NotAnswering
from trypact_shop.participants.payment.gateways import Gateways
from trypact_shop.v1 import order_pb2, payment_pb2, payment_pb2_grpc

from tests.shop.sim.market import Market
from tests.support.shop.payment_sandbox import NOTIFY_URL, PaymentSandbox

pytestmark = pytest.mark.long

# In GBK, the second byte of the last character is a backslash.
SUBJECT = "茶杯 A+B & C 錦"


def signature(content: bytes, key: rsa.RSAPrivateKey) -> str:
    return base64.b64encode(key.sign(content, padding.PKCS1v15(), hashes.SHA256())).decode()


def unescaped(value: bytes) -> bytes:
    """Escape only the separators of a form."""
    return value.replace(b"+", b"%2B").replace(b"&", b"%26")


@pytest.mark.parametrize(
    ("charset", "escape"),
    [("GBK", lambda value: quote_plus(value).encode()), ("GBK", unescaped), ("utf-8", unescaped)],
    ids=["GBK", "unescaped GBK", "unescaped UTF-8"],
)
async def test_alipay_callback_pays_the_order_in_any_charset(
    market: Market, charset: str, escape: Callable[[bytes], bytes]
) -> None:
    purchase = await market.buy()
    payments = market.stub(payment_pb2_grpc.PaymentServiceStub, "payment")
    opened = await payments.OpenPayment(payment_pb2.OpenPaymentRequest(order_id=purchase.order_id))

    async def send(subject: str) -> str:
        form = {
            "app_id": "2021",
            "charset": charset,
            "out_trade_no": opened.payment.out_trade_no,
            "subject": SUBJECT,
            "total_amount": f"{opened.payment.amount_cents / 100:.2f}",
            "trade_no": "2088",
            "trade_status": "TRADE_SUCCESS",
        }
        content = "&".join(f"{name}={value}" for name, value in form.items()).encode(charset)
        form |= {"sign": signature(content, market.sandbox.keys.alipay), "subject": subject}
        fields = (name.encode() + b"=" + escape(form[name].encode(charset)) for name in form)
        return (await market.http.post(NOTIFY_URL, content=b"&".join(fields))).text

    assert await send(SUBJECT.replace("杯", "壶")) == "error"
    assert await send(SUBJECT) == "success"
    await asyncio.sleep(2)
    assert (await purchase.read()).status == order_pb2.ORDER_STATUS_PAID


def alipay_response(sandbox: PaymentSandbox, charset: str) -> tuple[dict[str, str], bytes]:
    trade = {"code": "10000", "out_trade_no": "17", "total_amount": "1.00", "subject": SUBJECT}
    content = json.dumps(trade | {"trade_status": "TRADE_SUCCESS"}, ensure_ascii=False)
    sign = signature(content.encode(charset), sandbox.keys.alipay)
    return {}, f'{{"alipay_trade_query_response":{content},"sign":"{sign}"}}'.encode(charset)


def wechat_response(sandbox: PaymentSandbox, charset: str) -> tuple[dict[str, str], bytes]:
    trade = {"appid": "2021", "mchid": "1900000001", "out_trade_no": "17", "attach": SUBJECT}
    paid = {"trade_state": "SUCCESS", "amount": {"total": 100}}
    body, now = json.dumps(trade | paid, ensure_ascii=False).encode(charset), sandbox.clock.now()
    sign = signature(b"%d\n\n%b\n" % (now, body), sandbox.keys.wechat)
    return {"Wechatpay-Timestamp": str(int(now)), "Wechatpay-Signature": sign}, body


@pytest.mark.one_case
@pytest.mark.parametrize("label", ["", "; charset=GBK", "; charset=utf-8"])
@pytest.mark.parametrize(
    ("gateway", "charset"), [("alipay", "GBK"), ("alipay", "utf-8"), ("wechat", "utf-8")]
)
async def test_gateway_response_is_verified_whatever_charset_its_header_names(
    gateway: str, charset: str, label: str
) -> None:
    sandbox = PaymentSandbox(httpx.AsyncBaseTransport())
    respond = alipay_response if gateway == "alipay" else wechat_response
    headers, body = respond(sandbox, charset)
    headers["Content-Type"] = f"application/json{label}"

    def answering(content: bytes) -> Gateways:
        response = httpx.Response(200, headers=headers, content=content)
        sandbox.http = httpx.AsyncClient(transport=httpx.MockTransport(lambda _: response))
        return sandbox.open_gateways()

    receipt = await answering(body)[gateway].query("17")
    assert receipt is not None
    assert receipt.amount_cents == 100
    altered = body.replace("杯".encode(charset), "壶".encode(charset))
    with pytest.raises(NotAnswering, match="signature"):
        await answering(altered)[gateway].query("17")
