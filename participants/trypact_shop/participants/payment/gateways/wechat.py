"""WeChat Pay as a payment gateway: payments by QR code with the API v3."""

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

import httpx
from cryptography.hazmat.primitives.asymmetric import rsa
from starlette.responses import JSONResponse, Response

from trypact_shop.contracts import wechat_signing
from trypact_shop.contracts.alipay_signing import printable, received_text
from trypact_shop.contracts.errors import Invalid, NotAnswering, PreconditionFailed
from trypact_shop.participants.payment.gateways import (
    EXPIRES_AFTER_S,
    TIMEOUT_S,
    BillRow,
    Page,
    Receipt,
    RefundPending,
    RefundRefused,
    read_bill,
)

NAME = "wechat"
_TRANSACTIONS = "/v3/pay/transactions"
_REFUNDS = "/v3/refund/domestic/refunds"
# A trade with a refund stays paid.
_PAID = ("SUCCESS", "REFUND")
# The merchant completes an ABNORMAL refund by hand.
_PENDING = ("PROCESSING", "ABNORMAL")
_NO_TRADE = "ORDER_NOT_EXIST"
# The statuses and error codes of a refund that is not paid. After any other error, an earlier
# request with the same number may have been paid.
_NOT_REFUNDED = (
    "CLOSED",
    "INVALID_REQUEST",
    "NOT_ENOUGH",
    "RESOURCE_NOT_EXISTS",
    "USER_ACCOUNT_ABNORMAL",
    _NO_TRADE,
)
_CLOSED = ("ORDER_CLOSED", _NO_TRADE)
# The same request can succeed after a wrong signature (a setting) and too many requests.
_TEMPORARY = (401, 429)


@dataclass(frozen=True, slots=True)
class Account:
    """The merchant's account.

    `url` is the gateway's API, without a path, and `notify_url` receives the callbacks. `serial_no`
    is the number of the merchant's certificate, and `secret` the API key that encrypts callbacks.
    `gateway_key_id` is the id of `gateway_key`, with which each request selects the key that signs
    its response.
    """

    url: str
    notify_url: str
    app_id: str
    merchant_id: str
    serial_no: str
    key: rsa.RSAPrivateKey
    gateway_key: rsa.RSAPublicKey
    gateway_key_id: str
    secret: bytes


class _Rejected(Exception):
    """The gateway rejected a request; `code` is its reason."""

    def __init__(self, code: str, message: str) -> None:
        self.code = code
        super().__init__(f"{code}: {message}")


class WeChatPay:
    """Implements the port `Gateway`.

    Args:
        account: the merchant's.
        http: calls the gateway.
        now: returns seconds since 1970. Older messages are rejected.
    """

    def __init__(self, account: Account, http: httpx.AsyncClient, now: Callable[[], float]) -> None:
        self._account = account
        self._http = http
        self._now = now

    async def page(self, out_trade_no: str, amount_cents: int, subject: str) -> Page:
        """Open a trade, and return the text of its QR code."""
        expire_time = datetime.fromtimestamp(int(self._now()) + EXPIRES_AFTER_S, UTC)
        content = {
            "appid": self._account.app_id,
            "mchid": self._account.merchant_id,
            "description": subject,
            "out_trade_no": out_trade_no,
            "time_expire": expire_time.isoformat(),
            "notify_url": self._account.notify_url,
            "amount": {"total": amount_cents, "currency": "CNY"},
        }
        try:
            response = await self._call("POST", f"{_TRANSACTIONS}/native", content)
        except _Rejected as error:
            raise PreconditionFailed(f"trade {out_trade_no} cannot be paid: {error}") from None
        return Page(str(response.get("code_url")))

    def read_callback(self, headers: Mapping[str, str], body: str) -> Receipt | None:
        """Read a signed message with an encrypted transaction."""
        wechat_signing.check_message(headers, body, self._account.gateway_key, self._now())
        message = json.loads(printable(body))
        if message.get("event_type") != "TRANSACTION.SUCCESS":
            return None
        return self._receipt(wechat_signing.decrypt(message["resource"], self._account.secret))

    def answer(self, error: str) -> Response:
        """Return 204; errors let WeChat Pay retry the callback."""
        if error:
            return JSONResponse({"code": "FAIL", "message": error}, 400)
        return Response(status_code=204)

    async def query(self, out_trade_no: str) -> Receipt | None:
        """Query a transaction by the merchant's number."""
        path = f"{_TRANSACTIONS}/out-trade-no/{out_trade_no}?mchid={self._account.merchant_id}"
        try:
            return self._receipt(await self._call("GET", path))
        except _Rejected as error:
            if error.code == _NO_TRADE:
                return None
            raise NotAnswering(f"trade {out_trade_no}: {error}") from None
        except Invalid as error:
            raise NotAnswering(f"trade {out_trade_no}: {error}") from None

    async def close(self, out_trade_no: str) -> Receipt | None:
        """Close a transaction by the merchant's number."""
        path = f"{_TRANSACTIONS}/out-trade-no/{out_trade_no}/close"
        try:
            await self._call("POST", path, {"mchid": self._account.merchant_id})
        except _Rejected as error:
            if error.code in _CLOSED:
                return None
            receipt = await self.query(out_trade_no)
            if receipt is None:
                raise NotAnswering(f"trade {out_trade_no} was not closed: {error}") from None
            return receipt
        return None

    async def refund(
        self, out_trade_no: str, out_request_no: str, amount_cents: int, paid_cents: int
    ) -> None:
        """Request a refund, and query its result. A refund to a bank card can take days."""
        amount = {"refund": amount_cents, "total": paid_cents, "currency": "CNY"}
        content = {"out_trade_no": out_trade_no, "out_refund_no": out_request_no, "amount": amount}
        try:
            response = await self._call("POST", _REFUNDS, content)
            result = str(response.get("status"))
        except _Rejected as error:
            result = error.code
        if result == "PROCESSING":
            # The result is queried, because the gateway has only accepted the refund, and can still
            # close it.
            try:
                result = str(
                    (await self._call("GET", f"{_REFUNDS}/{out_request_no}")).get("status")
                )
            except _Rejected as error:
                raise NotAnswering(f"refund {out_request_no}: {error}") from None
        if result in _NOT_REFUNDED:
            raise RefundRefused(result)
        if result in _PENDING:
            raise RefundPending(f"refund {out_request_no} is {result}")
        if result != "SUCCESS":
            raise NotAnswering(f"refund {out_request_no}: {result}")

    async def bill(self) -> list[BillRow]:
        """Request the address of the bill, and download it."""
        day = datetime.fromtimestamp(self._now(), UTC).date()
        try:
            response = await self._call("GET", f"/v3/bill/tradebill?bill_date={day}")
            url = httpx.URL(response["download_url"])
            headers = self._headers("GET", url.raw_path.decode(), "")
            download = await self._http.get(url, headers=headers, timeout=TIMEOUT_S)
            download.raise_for_status()
            return read_bill(download.text)
        except (_Rejected, httpx.HTTPError, KeyError, ValueError) as error:
            raise NotAnswering(f"cannot read the bill: {type(error).__name__}: {error}") from None

    def _headers(self, method: str, path: str, body: str) -> dict[str, str]:
        merchant = {"mchid": self._account.merchant_id, "serial_no": self._account.serial_no}
        key, now = self._account.key, int(self._now())
        return {
            "Accept": "application/json",
            "Authorization": wechat_signing.authorization(method, path, body, merchant, key, now),
            "Content-Type": "application/json",
            "Wechatpay-Serial": self._account.gateway_key_id,
        }

    async def _call(
        self, method: str, path: str, content: Mapping[str, Any] | None = None
    ) -> dict[str, Any]:
        """Return a response whose signature is valid. Raises NotAnswering or _Rejected."""
        body = "" if content is None else json.dumps(content, ensure_ascii=False)
        headers = self._headers(method, path, body)
        try:
            response = await self._http.request(
                method, self._account.url + path, content=body, headers=headers, timeout=TIMEOUT_S
            )
            if response.is_server_error or response.status_code in _TEMPORARY:
                response.raise_for_status()
            text = received_text(response.content)
            if response.is_success:
                key = self._account.gateway_key
                wechat_signing.check_message(response.headers, text, key, self._now())
            found = dict(json.loads(printable(text))) if text else {}
        except (httpx.HTTPError, ValueError) as error:
            raise NotAnswering(f"{path}: {type(error).__name__}: {error}") from None
        if response.is_success:
            return found
        raise _Rejected(str(found.get("code")), str(found.get("message")))

    def _receipt(self, transaction: Mapping[str, Any]) -> Receipt | None:
        """Return the payment of a transaction; None if it is not paid. Raises Invalid."""
        if transaction.get("trade_state") not in _PAID:
            return None
        for name, own in (("appid", self._account.app_id), ("mchid", self._account.merchant_id)):
            if transaction.get(name) != own:
                raise Invalid(name, f"must be {own}, got {transaction.get(name)!r}")
        number, amount = transaction.get("out_trade_no"), transaction.get("amount") or {}
        total = amount.get("total")
        if not isinstance(number, str) or type(total) is not int or total < 1:
            raise Invalid(
                "amount.total",
                f"must be a positive number of whole cents, got {total!r} for trade {number!r}",
            )
        discount_cents = total - int(amount.get("payer_total", total))
        trade_no = str(transaction.get("transaction_id", ""))
        return Receipt(NAME, number, trade_no, total, discount_cents)
