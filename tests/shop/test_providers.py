"""The client of the providers of text messages and parcel numbers, and their sandbox."""

import logging

import httpx
import pytest
from starlette.routing import Route
from trypact_shop.contracts.errors import Invalid, NotAnswering, PreconditionFailed
from trypact_shop.runtime.process.endpoints import SMS_VARIABLE
from trypact_shop.runtime.web.providers import (
    ParcelNumber,
    ParcelNumberRequest,
    Provider,
    SentMessage,
    TextMessage,
    open_provider,
)
from trypact_shop.sandbox import providers

from tests.support.shop.payment_sandbox import PaymentSandbox

pytestmark = pytest.mark.long


@pytest.fixture
def http() -> httpx.AsyncClient:
    return PaymentSandbox(httpx.AsyncBaseTransport()).http


@pytest.mark.parametrize(("fault", "sent"), [("lost", "138  paid\n"), ("refused", "")])
async def test_text_message_is_sent_once_when_it_is_repeated(
    http: httpx.AsyncClient, fault: str, sent: str
) -> None:
    sms, message = Provider("sms", "/sms", http), TextMessage("x/sms", "138", "paid")
    await http.post("/faults", data={"providers": fault})
    with pytest.raises(NotAnswering):
        await sms.call(message, SentMessage)
    assert (await http.get("/sms")).text == sent
    await http.post("/faults")
    await sms.call(message, SentMessage)
    assert (await http.get("/sms")).text == "138  paid\n"


async def test_sandbox_keeps_the_newest_text_messages(
    http: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(providers, "MESSAGES_MAX", 2)
    for text in "abc":
        await Provider("sms", "/sms", http).call(TextMessage(text, "138", text), SentMessage)
    assert (await http.get("/sms")).text == "138  b\n138  c\n"


async def test_provider_reports_the_reason_of_a_rejection(http: httpx.AsyncClient) -> None:
    with pytest.raises(PreconditionFailed, match=r"sms rejected the request: .*mobile"):
        await Provider("sms", "/sms", http).call(TextMessage("x", "", "paid"), SentMessage)


@pytest.mark.parametrize("number", [b"", b'"', b"\xff", rb"a\u0000", b"1" * 33])
async def test_provider_rejects_a_malformed_parcel_number(number: bytes) -> None:
    response = httpx.Response(200, content=b'{"parcel_number": "%s"}' % number)
    http = httpx.AsyncClient(transport=httpx.MockTransport(lambda _: response))
    with pytest.raises(NotAnswering, match="express sent no valid response"):
        await Provider("express", "http://express", http).call(
            ParcelNumberRequest("1", "SF"), ParcelNumber
        )


@pytest.mark.parametrize("url", ["127.0.0.1:7071", "http://", "http://host:port"])
async def test_provider_needs_an_http_url(monkeypatch: pytest.MonkeyPatch, url: str) -> None:
    monkeypatch.setenv(SMS_VARIABLE, url)
    with pytest.raises(Invalid, match=r"TRYPACT_SHOP_SMS (is not an HTTP URL|has an invalid)"):
        async with open_provider("sms", SMS_VARIABLE):
            pass


async def test_sandbox_with_users_serves_each_unsigned_route_to_one_user() -> None:
    names = ("operator", "sms", "express")
    users = tuple(f"{name}:{name}-secret" for name in names)
    sandbox = PaymentSandbox(httpx.AsyncBaseTransport(), users=users)
    senders = {("POST", "/sms"): "sms", ("POST", "/express"): "express"}
    signed = ("/gateway.do", "/v3/", f"/{sandbox.gateway.trades.bill_path}")
    routes = [each for each in sandbox.gateway.app.routes if isinstance(each, Route)]
    unsigned = [
        (m, r.path) for r in routes for m in r.methods or () if not r.path.startswith(signed)
    ]
    assert {("GET", "/sms"), ("GET", "/bill.csv"), ("POST", "/faults"), *senders} <= set(unsigned)

    for method, path in unsigned:
        user = senders.get((method, path), "operator")
        attempts = [("", ""), (user, "wrong"), *((name, f"{name}-secret") for name in names)]
        for auth in attempts:
            response = await sandbox.http.request(method, path, auth=auth)
            assert (response.status_code != 401) == (auth == (user, f"{user}-secret")), (path, auth)
        assert (await sandbox.http.request(method, path)).status_code == 401
    assert [await each.bill() for each in sandbox.gateways.values()] == [[], []]


async def test_provider_sends_the_password_of_its_url_without_logging_it(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "httpx")
    http = PaymentSandbox(httpx.AsyncBaseTransport(), users=("sms:secret",)).http
    sms = Provider("sms", "http://sms:secret@gateway/sms", http)

    assert await sms.call(TextMessage("x", "138", "paid"), SentMessage) == SentMessage("x")
    assert ("/sms" in caplog.text, "secret" in caplog.text) == (True, False)
