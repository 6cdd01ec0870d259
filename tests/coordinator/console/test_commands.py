"""Operator commands from the console, and its protection against foreign pages."""

import re
from urllib.parse import quote

import pytest
from trypact.v1 import admin_pb2, initiator_pb2
from trypact_coordinator.console.model.commands import COMMANDS

from tests.support.console import Browser, text_of
from tests.support.harness import Harness, branch
from tests.support.scripted_participant import ok
from tests.support.unpaid_order import place_unpaid_order

pytestmark = [pytest.mark.long, pytest.mark.long_timeouts]

SKIP = f"/command/skip-branch?xid={quote('a/../b', safe='')}&branch=money"


async def test_skip_branch_settles_a_stuck_transaction(browser: Browser, stuck: str) -> None:
    assert "This cannot be undone." in await browser.open(SKIP)

    response = await browser.submit(SKIP, reason="refunded by hand")

    assert response.status_code == 303
    page = await browser.open(response.headers["location"])
    assert "The branch was skipped." in page
    assert "skipped (branch money) ada: refunded by hand" in page
    assert "is not possible" in await browser.open(SKIP, 409)


async def test_skip_form_offers_the_journal_only_when_the_participant_is_too_old(
    harness: Harness, browser: Browser, stuck: str
) -> None:
    harness.participant.serves_skip = False

    rejected = await browser.submit(SKIP, reason="r")
    done = await browser.submit(SKIP, reason="r", journal_only="1")

    assert "does not serve Skip" in rejected.text
    assert 'name="journal_only"' in rejected.text
    assert "skipped in the journal only" in await browser.open(done.headers["location"])


async def test_link_reports_no_command_that_has_not_run(browser: Browser, stuck: str) -> None:
    for name in ("retry", "wake", "extend", "pause", "resume", "cancel", "skip-branch"):
        page = await browser.client.get(f"/transaction?xid={quote(stuck, safe='')}&done={name}")
        assert page.status_code == 200
        assert "notice good" not in page.text


async def test_every_command_of_an_undecided_transaction_works(
    harness: Harness, browser: Browser
) -> None:
    await harness.begin("x")
    await harness.try_(branch())

    for name in ("pause", "resume", "cancel"):
        response = await browser.submit(f"/command/{name}?xid=x", reason="test")
        assert "(ada: test)." in await browser.open(response.headers["location"])

    await harness.transactions.Wait(initiator_pb2.WaitRequest(xid="x"))
    assert "x Cancelled Cancelled by ada: test" in await browser.open("/transaction?xid=x")


async def test_console_offers_no_confirm_without_a_commit(
    harness: Harness, browser: Browser
) -> None:
    await harness.begin("x")
    await harness.try_(branch("debit"))

    page = (await browser.client.get("/transaction?xid=x")).text

    assert re.findall(r'href="/command/(\w+)', page) == ["extend", "cancel", "pause"]
    assert "no such command" in await browser.open("/command/confirm?xid=x", 404)


async def test_command_requires_a_reason(browser: Browser, stuck: str) -> None:
    response = await browser.submit(SKIP, reason=" ")

    assert response.status_code == 400
    assert "Enter a reason." in text_of(response.text)


async def test_irreversible_command_is_rejected_when_its_effect_changed(
    harness: Harness, browser: Browser
) -> None:
    await harness.begin("x")
    await harness.try_(branch())

    response = await browser.submit("/command/cancel?xid=x", reason="why", effect="another one")

    assert response.status_code == 409
    assert "The effect of this command has changed." in text_of(response.text)
    assert 'value="why"' in response.text


@pytest.mark.parametrize(
    "headers",
    [{"sec-fetch-site": "cross-site"}, {"sec-fetch-site": "same-site"}, {"origin": "http://x"}],
)
async def test_form_of_a_foreign_page_is_rejected(
    browser: Browser, stuck: str, headers: dict[str, str]
) -> None:
    browser.client.headers.update(headers)

    assert (await browser.submit(SKIP, reason="r")).status_code == 403
    assert "Stuck" in await browser.open(f"/transaction?xid={quote(stuck)}")


async def test_form_without_token_is_rejected(browser: Browser, stuck: str) -> None:
    assert (await browser.submit(SKIP, reason="r", token="é")).status_code == 403
    assert (await browser.client.post(SKIP, content=b"x" * 70_000)).status_code == 413


async def test_foreign_host_name_is_rejected(browser: Browser) -> None:
    for host in ("evil.example", "127.0.0.1.evil.example:7090", "", "[::1"):
        response = await browser.client.get("/", headers={"host": host})
        assert response.status_code == 421, host
    for host in ("localhost:7090", "127.0.0.1", "[::1]:7090"):
        assert (await browser.client.get("/", headers={"host": host})).status_code == 200, host


async def test_responses_have_security_headers(browser: Browser) -> None:
    for address in ("/", "/static/console.css", "/none"):
        headers = (await browser.client.get(address)).headers
        assert "frame-ancestors 'none'" in headers["content-security-policy"]
        assert "unsafe" not in headers["content-security-policy"]
        assert headers["x-content-type-options"] == "nosniff"


async def test_wake_confirms_a_paid_order(harness: Harness, browser: Browser) -> None:
    await place_unpaid_order(harness)
    harness.participant.on("pay", "Try", ok())

    response = await browser.submit("/command/wake?xid=x", reason="paid at noon")
    await harness.transactions.Wait(initiator_pb2.WaitRequest(xid="x"))

    page = await browser.open(response.headers["location"])
    assert "Woken. Recorded" in page
    assert "x Confirmed" in page
    assert "is not possible" in await browser.open("/command/wake?xid=x", 409)


@pytest.mark.one_case
@pytest.mark.parametrize(
    ("timeout", "error"),
    [
        ("3d", "The timeout can be at most 2h"),
        ("10m", "is 30m already. For 10m more, enter 40m."),
        ("30m", "is 30m already. For 30m more, enter 1h."),
        ("0s", "is 30m already."),
        ("30", "such as 45m or 3d"),
        ("9" * 30 + "d", "such as 45m or 3d"),
    ],
)
async def test_extend_form_explains_a_rejected_timeout(
    harness: Harness, browser: Browser, timeout: str, error: str
) -> None:
    await place_unpaid_order(harness)

    response = await browser.submit("/command/extend?xid=x", reason="a transfer", timeout=timeout)

    assert response.status_code == 400
    assert "timeout_ms" not in response.text
    assert error in text_of(response.text)
    assert "The timeout is 30m, and can be at most 2h" in text_of(response.text)
    assert f'value="{timeout}"' in response.text


async def test_extend_is_no_bulk_command(harness: Harness, browser: Browser) -> None:
    await place_unpaid_order(harness)

    assert (await browser.client.get("/bulk?command=extend&xid=x")).status_code == 404
    assert "Polls now" in await browser.open("/bulk?command=wake&xid=x")


async def test_console_omits_a_command_of_a_newer_coordinator(
    harness: Harness, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    await harness.begin("x")
    monkeypatch.delitem(COMMANDS, admin_pb2.COMMAND_KIND_EXTEND)

    assert "Extend" not in await browser.open("/transaction?xid=x")
    assert "The decision is Cancel" in await browser.open("/command/cancel?xid=x")
