"""The propagating clients for httpx and requests, judged by the bank's account."""

import asyncio
import threading
from collections.abc import AsyncIterator, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from contextvars import copy_context
from typing import Any

import flask
import httpx
import pytest
import pytest_asyncio
import requests
import trypact
import trypact.contrib.httpx
import trypact.contrib.requests
from trypact import errors
from trypact._client.propagation import TransactionContext, bind_transaction

from tests.sdk.client.http_seller import serving
from tests.support.waiting import SECONDS_MAX, wait_until
from tests.support.world import World

pytestmark = pytest.mark.long


def pay(client: trypact.SyncClient) -> Any:
    with client.joined(flask.request.headers.items()) as tx:
        tx.try_("bank.freeze", {"amount": 1})
    return "paid"


def pay_with_token(client: trypact.SyncClient) -> Any:
    return pay(client) if "authorization" in flask.request.headers else ("expired", 401)


def pay_and_break_off(client: trypact.SyncClient) -> Any:
    return flask.Response(iter([pay(client)]), headers={"content-length": "100"})


def issue_token(client: trypact.SyncClient) -> Any:
    assert "trypact" not in str(flask.request.headers).lower()
    return "token"


def pay_and_leave(client: trypact.SyncClient) -> Any:
    pay(client)
    return flask.redirect(flask.request.args.get("to", "/token"), 307)


def pay_with_cookie(client: trypact.SyncClient) -> Any:
    if flask.request.cookies:
        return pay(client)
    return "", 307, {"location": flask.request.path, "set-cookie": "visited=1"}


VIEWS: dict[str, Any] = {
    "shop/pay": pay,
    "shop/guarded": pay_with_token,
    "shop/broken": pay_and_break_off,
    "shop/leaving": pay_and_leave,
    "shop/moved": lambda client: flask.redirect("/shop/pay", 307),
    "shop/limited": lambda client: ("slow down", 429),
    "shop/cookie": pay_with_cookie,
    "token": issue_token,
    "down": lambda client: ("unavailable", 503),
    "webhook": lambda client: flask.redirect("/shop/pay", 307),
}


class TokenRefresh(httpx.Auth):
    def auth_flow(self, request: httpx.Request) -> Generator[httpx.Request, httpx.Response]:
        if (yield request).status_code == 401:
            (yield httpx.Request("POST", request.url.join("/token"))).raise_for_status()
            request.headers["authorization"] = "Bearer token"
            yield request


class Buyer:
    """Places orders through one library, and ignores all statuses and broken responses.

    It builds one request for each distinct path, so a repeated path sends the same object again.
    """

    def __init__(self, library: str, url: str, endpoint: str) -> None:
        self._library = library
        self._url = url
        self._endpoint = endpoint
        self._services = [f"{url}/shop"]
        self._httpx_options: dict[str, Any] = {
            "auth": TokenRefresh(),
            "base_url": url,
            "follow_redirects": True,
            "timeout": SECONDS_MAX,
            # Loading the certificate authorities would take longer than the test.
            "verify": False,
        }
        self.statuses: list[int] = []

    async def order(self, *paths: str, optional: str = "") -> None:
        scopes = [(p, trypact.optional if p == optional else nullcontext) for p in paths]
        if self._library == "async httpx":
            await self._order_async(scopes)
        else:
            await asyncio.to_thread(self._order_sync, scopes)

    async def _order_async(self, scopes: list[tuple[str, Any]]) -> None:
        http = httpx.AsyncClient(**self._httpx_options)
        trypact.contrib.httpx.propagate(http, to=self._services)
        built = {path: http.build_request("POST", path) for path, _ in scopes}
        client = trypact.Client(self._endpoint, request_timeout=SECONDS_MAX)
        async with http, client, client.transaction("order", xid="17", requires=["bank"]):
            for path, scope in scopes:
                with scope(), suppress(httpx.TransportError):
                    self.statuses.append((await http.send(built[path])).status_code)

    def _order_sync(self, scopes: list[tuple[str, Any]]) -> None:
        http, built = self._sync_client([path for path, _ in scopes])
        client = trypact.SyncClient(self._endpoint, request_timeout=SECONDS_MAX)
        with http, client, client.transaction("order", xid="17", requires=["bank"]):
            for path, scope in scopes:
                with scope(), suppress(httpx.TransportError, requests.RequestException):
                    response = http.send(built[path])
                    assert response.content
                    self.statuses.append(response.status_code)

    def _sync_client(self, paths: list[str]) -> tuple[Any, dict[str, Any]]:
        if self._library == "httpx":
            http = httpx.Client(**self._httpx_options)
            trypact.contrib.httpx.propagate(http, to=self._services)
            return http, {path: http.build_request("POST", path) for path in paths}
        session = trypact.contrib.requests.propagate(requests.Session(), to=self._services)
        session.stream = self._library == "streaming requests"

        def refresh_token(response: requests.Response, **options: Any) -> requests.Response:
            if response.status_code != 401:
                return response
            response.close()
            session.post(f"{self._url}/token", stream=False).raise_for_status()
            repeated = response.request.copy()
            repeated.headers["authorization"] = "Bearer token"
            return session.send(repeated, **options)

        session.hooks["response"].append(refresh_token)
        unprepared = {path: requests.Request("POST", self._url + path) for path in paths}
        return session, {path: session.prepare_request(unprepared[path]) for path in paths}


@pytest_asyncio.fixture(params=["httpx", "async httpx", "requests", "streaming requests"])
async def buyer(request: pytest.FixtureRequest, world: World) -> AsyncIterator[Buyer]:
    with serving(world, **VIEWS) as url:
        yield Buyer(request.param, url, world.endpoint)


async def test_http_client_pays_once_for_each_call_through_redirects_and_logins(
    world: World, buyer: Buyer
) -> None:
    paying = ["/shop/pay", "/shop/moved", "/shop/guarded", "/shop/leaving"] * 2 + ["/shop/cookie"]

    await buyer.order(*paying, "/token", "/shop/limited", optional="/shop/limited")

    assert buyer.statuses == [200] * (len(paying) + 1) + [429]
    assert world.bank.account == (100 - len(paying), 0)


@pytest.mark.one_case
@pytest.mark.parametrize(
    ("paths", "error", "message"),
    [
        (["/webhook"], errors.ParticipantMissing, "requires the participant 'bank'"),
        (["/shop/pay", "/shop/limited?key=1"], errors.CallNotJoined, "'POST /shop/limited (429)'"),
        (["/shop/broken", "/shop/pay"], errors.TryUnsettled, "'POST /shop/broken'"),
        (["/shop/leaving?to=/down", "/shop/pay"], errors.TryUnsettled, "/shop/leaving (503)"),
    ],
    ids=["redirected by a third party", "rejected", "broken", "redirected to a failure"],
)
async def test_http_client_cancels_an_order_that_lacks_a_call(
    world: World,
    client: trypact.Client,
    buyer: Buyer,
    paths: list[str],
    error: type[Exception],
    message: str,
) -> None:
    with pytest.raises(error) as raised:
        await buyer.order(*paths)

    assert message in str(raised.value)
    assert (await client.wait("17")).cancelled
    assert world.bank.account == (100, 0)


@pytest.mark.parametrize("library", ["httpx", "async httpx", "requests"])
async def test_http_client_pays_twice_when_one_request_object_is_sent_concurrently(world, library):
    both_arrived = threading.Barrier(2, timeout=SECONDS_MAX)

    def pay_together(client):
        both_arrived.wait()
        return pay(client)

    def order_sync(url):
        http, request = client_and_request(library, f"{url}/pay")
        client = trypact.SyncClient(world.endpoint, request_timeout=SECONDS_MAX)
        with (
            http,
            client,
            client.transaction("order", requires=["bank"]),
            ThreadPoolExecutor() as pool,
        ):
            first = pool.submit(copy_context().run, http.send, request)
            wait_until(lambda: both_arrived.n_waiting)
            assert http.send(request).status_code == first.result().status_code == 200

    with serving(world, pay=pay_together) as url:
        if library == "async httpx":
            http, request = client_and_request(library, f"{url}/pay")
            client = trypact.Client(world.endpoint, request_timeout=SECONDS_MAX)
            async with http, client, client.transaction("order", requires=["bank"]):
                await asyncio.gather(http.send(request), http.send(request))
        else:
            await asyncio.to_thread(order_sync, url)

    assert world.bank.account == (98, 0)


@pytest.mark.parametrize("library", ["httpx", "requests"])
@pytest.mark.parametrize(
    ("status", "body", "is_retry"), [(503, b"a", True), (503, b"b", False), (401, b"b", True)]
)
async def test_http_client_retries_a_call_only_with_the_same_body(
    world, library, status, body, is_retry
):
    statuses = iter([status])

    def fail_once(client):
        return next((("", each) for each in statuses), None) or pay(client)

    def order(url):
        http, request = client_and_request(library, f"{url}/pay")
        client = trypact.SyncClient(world.endpoint, request_timeout=SECONDS_MAX)
        with http, client, client.transaction("order", requires=["bank"]):
            http.send(request)
            request.body, request.stream = body, httpx.ByteStream(body)
            http.send(request)

    with (
        serving(world, pay=fail_once) as url,
        nullcontext() if is_retry else pytest.raises(errors.TryUnsettled, match=r"pay \(503\)"),
    ):
        await asyncio.to_thread(order, url)


def client_and_request(library, url):
    if library == "requests":
        session = trypact.contrib.requests.propagate(requests.Session(), to=[url])
        return session, session.prepare_request(requests.Request("POST", url, data=b"a"))
    client_class = httpx.AsyncClient if library == "async httpx" else httpx.Client
    http = client_class(timeout=SECONDS_MAX, verify=False)
    return trypact.contrib.httpx.propagate(http, to=[url]), http.build_request(
        "POST", url, content=b"a"
    )


def offline_client(status: int = 200) -> httpx.Client:
    return httpx.Client(transport=httpx.MockTransport(lambda request: httpx.Response(status)))


@pytest.mark.parametrize(
    ("url", "is_propagated"),
    [
        ("https://gateway/account", True),
        ("https://user@GATEWAY:443/account/debit?cents=5", True),
        ("https://gateway/accounting", False),
        ("https://gateway/account/../token", False),
        ("http://gateway/account", False),
        ("https://gateway:8443/account", False),
        ("https://gateway.example.com/account", False),
        ("https://gateway@example.com/account", False),
    ],
)
def test_http_client_propagates_only_below_a_base_url(url: str, is_propagated: bool) -> None:
    http = trypact.contrib.httpx.propagate(offline_client(), to=["https://Gateway/account/"])

    with bind_transaction(TransactionContext("17")):
        sent = http.post(url, headers={"Trypact-Xid": "copied"}).request.headers

    assert sent.get("trypact-xid") == ("17" if is_propagated else None)


@pytest.mark.parametrize(
    "services",
    [[], "http://account", ["account:8000"], ["http://*.shop"], ["http://a?b"], ["http://a:b"]],
    ids=str,
)
def test_http_client_rejects_services_that_are_no_base_urls(services: Any) -> None:
    with pytest.raises(errors.InvalidRequest, match=r"(`to`|to\[\d\]) must be .* base URL"):
        trypact.contrib.httpx.propagate(offline_client(), to=services)


def test_http_client_takes_no_other_request_for_the_repetition_of_a_failed_call() -> None:
    http = trypact.contrib.httpx.propagate(offline_client(429), to=["http://stock"])

    with bind_transaction(TransactionContext("17")):
        failed = http.post("http://stock/take?line=1").request
        later = [http.post(f"http://stock/take?line={n}", headers=failed.headers) for n in (1, 2)]

    assert [each.request.headers["trypact-call"] for each in later] == ["call", "call-2"]


def test_http_client_rejects_a_second_list_of_services() -> None:
    clients: dict[Any, Any] = {
        trypact.contrib.httpx: offline_client(),
        trypact.contrib.requests: requests.Session(),
    }
    for module, http in clients.items():
        module.propagate(http, to=["http://account"])
        with pytest.raises(errors.InvalidRequest, match="already propagates"):
            module.propagate(http, to=["http://storage"])


def test_http_client_of_the_other_library_is_rejected() -> None:
    clients: dict[Any, Any] = {
        trypact.contrib.httpx: requests.Session(),
        trypact.contrib.requests: offline_client(),
    }
    for module, http in clients.items():
        with pytest.raises(errors.InvalidRequest, match=f"must be .*, got {type(http).__name__}$"):
            module.propagate(http, to=["http://account"])
