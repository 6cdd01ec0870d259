"""Sign-in with tokens, once the coordinator requires them."""

import re
from types import SimpleNamespace

import httpx
import pytest
from trypact.v1 import initiator_pb2
from trypact_coordinator.console import sessions
from trypact_coordinator.console.admin_api import AdminApi
from trypact_coordinator.console.app import console
from trypact_coordinator.console.guard import SESSION_COOKIE
from trypact_coordinator.console.sessions import SESSIONS_OF_TOKEN_MAX

from tests.support.console import Browser, form_token_of, sign_in
from tests.support.harness import Harness

HOUR_S = 3_600


async def test_sign_in_returns_to_the_page_and_sign_out_ends_the_session(
    browser: Browser, secrets: dict[str, str]
) -> None:
    assert await sign_in(browser, secrets["viewer"], "/transactions?q=a%2Fb") == (
        "/transactions?q=a%2Fb"
    )
    assert "No transactions found" in await browser.open("/transactions?q=a%2Fb")
    assert secrets["viewer"] not in str(browser.client.cookies)
    session = dict(browser.client.cookies)

    await browser.client.post("/sign-out")

    browser.client.cookies.update(session)
    assert (await browser.client.get("/")).headers["location"] == "/sign-in?next=%2F"


async def test_session_ends_when_its_browser_signs_in_again(
    browser: Browser, secrets: dict[str, str]
) -> None:
    await sign_in(browser, secrets["admin"])
    copied = {"cookie": f"{SESSION_COOKIE}={browser.client.cookies[SESSION_COOKIE]}"}

    await browser.submit("/sign-in", secret=secrets["viewer"])

    assert (await browser.client.get("/", headers=copied)).status_code == 303


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """The time of the sessions, in seconds."""
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr(sessions, "time", clock)
    return clock


async def test_session_ends_after_an_hour_without_requests(
    browser: Browser, secrets: dict[str, str], clock: SimpleNamespace
) -> None:
    await sign_in(browser, secrets["viewer"])

    for pause_s, status in ((HOUR_S - 1, 200), (HOUR_S - 1, 200), (HOUR_S, 303)):
        clock.now += pause_s
        assert (await browser.client.get("/transactions")).status_code == status


async def test_session_ends_after_twelve_hours_despite_requests(
    browser: Browser, secrets: dict[str, str], clock: SimpleNamespace
) -> None:
    await sign_in(browser, secrets["viewer"])

    for clock.now in range(HOUR_S // 2 - 1, 12 * HOUR_S, HOUR_S // 2):
        assert (await browser.client.get("/transactions")).status_code == 200
    clock.now = 12 * HOUR_S

    assert (await browser.client.get("/")).headers["location"] == "/sign-in?next=%2F"


async def test_form_of_another_session_is_rejected_and_keeps_its_reason(
    harness: Harness, browser: Browser
) -> None:
    await harness.begin("x")
    _, secret = await harness.coordinator.tokens.create("ada", ["admin"], "test")
    await sign_in(browser, secret)
    preview = (await browser.client.get("/bulk?command=pause&xid=x")).text
    (job,) = re.findall(r'action="(/bulk/job[^"]+)"', preview)
    await browser.submit("/sign-in", secret=secret)

    for address in (job, "/command/pause?xid=x"):
        form = {"token": form_token_of(preview), "reason": "ticket 17", "rate": "1"}
        response = await browser.client.post(address, data=form)

        assert response.status_code == 403
        assert "Nothing was changed" in response.text
        assert 'value="ticket 17"' in response.text
    assert "Paused" not in await browser.open("/transaction?xid=x")


async def test_foreign_page_cannot_sign_out(browser: Browser, secrets: dict[str, str]) -> None:
    await sign_in(browser, secrets["viewer"])

    response = await browser.client.post("/sign-out", headers={"sec-fetch-site": "cross-site"})

    assert response.status_code == 403
    assert (await browser.client.get("/")).status_code == 200


async def test_console_answers_behind_a_reverse_proxy_and_protects_its_cookie(
    harness: Harness, secrets: dict[str, str]
) -> None:
    api = AdminApi(harness.server.address)
    transport = httpx.ASGITransport(console(api, "ada", "https://console.example"))
    async with httpx.AsyncClient(transport=transport) as client:
        client.base_url = httpx.URL("https://console.example")
        response = await Browser(client).submit("/sign-in", secret=secrets["viewer"])
        foreign = await client.get("https://evil.example/")
    await api.close()

    assert "Secure" in response.headers["set-cookie"]
    assert foreign.status_code == 421


async def test_sign_in_redirects_to_own_pages_only(
    browser: Browser, secrets: dict[str, str]
) -> None:
    for foreign in ("//evil.example", "/%5Cevil.example", "/%09/evil.example", "https://evil"):
        response = await browser.submit(f"/sign-in?next={foreign}", secret=secrets["viewer"])
        assert response.headers["location"] == "/"


async def test_console_never_uses_the_token_of_its_environment(
    browser: Browser, secrets: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TRYPACT_TOKEN", secrets["admin"])

    assert (await browser.client.get("/")).headers["location"] == "/sign-in?next=%2F"


@pytest.mark.parametrize("secret", ["", "wrong", "é\n", "initiator"])
async def test_invalid_token_is_rejected(
    browser: Browser, secrets: dict[str, str], secret: str
) -> None:
    response = await browser.submit("/sign-in", secret=secrets.get(secret, secret))

    assert response.status_code == 403
    assert "set-cookie" not in response.headers
    assert "TRYPACT_TOKEN" not in response.text


async def test_viewer_cannot_run_commands(
    harness: Harness, browser: Browser, secrets: dict[str, str]
) -> None:
    metadata = (("authorization", f"Bearer {secrets['admin']}"),)
    begin = initiator_pb2.BeginRequest(begin=initiator_pb2.Begin(xid="x", name="test"))
    await harness.transactions.Begin(begin, metadata=metadata)

    await sign_in(browser, secrets["viewer"])
    page = await browser.open("/transaction?xid=x")
    assert "Commands They need a token with the scope operator" in page
    assert "Show payloads" not in page
    assert "lacks the scope operator" in await browser.open("/command/cancel?xid=x", 403)
    token = form_token_of((await browser.client.get("/sign-in")).text)
    form = {"token": token, "reason": "r"}
    assert (await browser.client.post("/command/pause?xid=x", data=form)).status_code == 403
    browser.client.cookies.clear()
    await sign_in(browser, secrets["operator"])
    done = await browser.submit("/command/cancel?xid=x", reason="r")

    assert "Cancelled by operator-ada: r" in await browser.open(done.headers["location"])


async def test_pages_follow_the_scopes_of_a_token_and_a_denial_names_its_order(
    harness: Harness, browser: Browser
) -> None:
    await harness.begin("order-17")
    tokens = harness.coordinator.tokens
    await tokens.create("root", ["admin"], "test")
    await sign_in(browser, (await tokens.create("ada", ["viewer"], "test"))[1])
    order, cancel = "/transaction?xid=order-17", "/command/cancel?xid=order-17"

    await tokens.update("ada", ["operator"], [])
    assert cancel in (await browser.client.get(order)).text
    form = await browser.fill(cancel, reason="r")
    await tokens.update("ada", [], ["operator"])
    assert cancel not in (await browser.client.get(order)).text
    assert (await browser.client.post(cancel, data=form)).status_code == 403
    await tokens.update("ada", ["admin"], [])
    await harness.coordinator.audit.close()

    assert "ada Cancel order-17 denied" in await browser.open("/audit?xid=17")
    assert (await browser.open("/audit")).count("sign in") == 1


async def test_session_ends_when_its_token_is_revoked(
    harness: Harness, browser: Browser, secrets: dict[str, str]
) -> None:
    await sign_in(browser, secrets["viewer"])
    await harness.coordinator.tokens.revoke("viewer-ada")

    assert (await browser.client.get("/transactions")).headers["location"].startswith("/sign-in")


async def test_token_has_a_limited_number_of_sessions(
    browser: Browser, secrets: dict[str, str]
) -> None:
    sessions = []
    for scope in ("operator", *["viewer"] * (SESSIONS_OF_TOKEN_MAX + 1)):
        response = await browser.submit("/sign-in", secret=secrets[scope])
        sessions.append(response.cookies[SESSION_COOKIE])
        browser.client.cookies.clear()

    is_open = []
    for session in sessions[:3]:
        browser.client.cookies.clear()
        browser.client.cookies.set(SESSION_COOKIE, session)
        is_open.append((await browser.client.get("/")).status_code == 200)

    assert is_open == [True, False, True]
