"""The page of the audit log, and reads of results on the page of a transaction."""

import csv
import io
import re
from typing import Any, cast

import pytest
from trypact.v1 import admin_pb2
from trypact_coordinator.console.admin_api import AdminApi
from trypact_coordinator.console.app import console

from tests.support.cli import run
from tests.support.console import Browser, execute_until_stuck, sign_in, text_of
from tests.support.harness import Harness, branch
from tests.support.scripted_participant import ok

pytestmark = [pytest.mark.long, pytest.mark.long_timeouts]


async def pause(harness: Harness, xid: str, actor: str, reason: str) -> None:
    await harness.begin(xid)
    request = admin_pb2.PauseTransactionRequest(xid=xid, actor=actor, reason=reason)
    await harness.admin.PauseTransaction(request)


async def test_audit_page_links_commands_to_their_transactions(
    harness: Harness, browser: Browser
) -> None:
    await pause(harness, "a/../b", "ada", "<script>alert(1)</script>")
    await pause(harness, "c", "bob", "stocktaking")

    page = await browser.open("/audit")

    assert "Hashes verified up to row 1.2, " in page
    rows = "bob Pause c stocktaking done", "ada Pause a/../b <script>alert(1)</script>"
    assert page.index(rows[0]) < page.index(rows[1])
    html = (await browser.client.get("/audit")).text
    assert 'href="/transaction?xid=a%2F..%2Fb"' in html
    assert "<script>alert" not in html
    for query, expected in (
        ("actor=ada", "a/../b"),
        ("xid=c", "bob"),
        ("command=skip-branch", "No rows found"),
        ("day=2020-02-29", "No rows found"),
        ("day=9999-99-99", "bob Pause c"),
    ):
        assert expected in await browser.open(f"/audit?{query}")


async def test_audit_filters_find_parts_in_any_letter_case_unless_they_are_exact(
    harness: Harness, browser: Browser
) -> None:
    await pause(harness, "order-17", "Ada", "r")
    await pause(harness, "order-170", "bob", "r")

    for query, expected in (
        ("actor=aDA", ["order-17"]),
        ("xid=ORDER-17", ["order-170", "order-17"]),
        ("xid=70", ["order-170"]),
        ("xid=order-17&exact=1", ["order-17"]),
    ):
        assert re.findall(r"order-\d+", await browser.open(f"/audit?{query}")) == expected, query
    for options, rows in (((), 1), (("--partial",), 2)):
        words = ("audit", "list", "--xid", "order-17", *options)
        assert (await run(*words, server=harness.server.address)).out.count("order-") == rows


async def test_audit_page_has_further_pages_and_a_file(harness: Harness, browser: Browser) -> None:
    for number in range(51):
        await pause(harness, f"x{number}", "ada", "=1+1")

    assert (await browser.open("/audit?actor=ada")).endswith("Older (1 more)")
    html = (await browser.client.get("/audit?actor=ada")).text
    older = html.rpartition('<a class="button" href="')[2].partition('"')[0].replace("&amp;", "&")
    assert "ada Pause x0 =1+1" in await browser.open(older)
    file = await browser.client.get("/audit.csv?actor=ada")
    rows = list(csv.DictReader(io.StringIO(file.text)))
    assert [len(rows), rows[0]["target"], rows[0]["reason"]] == [51, "x50", "'=1+1"]
    assert file.headers["content-disposition"] == 'attachment; filename="audit.csv"'


async def test_audit_page_needs_an_administrator(
    harness: Harness, browser: Browser, secrets: dict[str, str]
) -> None:
    await sign_in(browser, secrets["operator"])
    assert 'href="/audit"' not in (await browser.client.get("/")).text
    for path in ("/audit", "/audit.csv"):
        assert "lacks the scope admin" in await browser.open(path, 403)
    browser.client.cookies.clear()

    await sign_in(browser, secrets["admin"])
    page = await browser.open("/audit")

    assert "admin-ada sign in" in page


@pytest.mark.parametrize("scope", ["", "viewer", "payloads", "admin"])
async def test_link_to_the_console_writes_no_audit_row(
    harness: Harness, browser: Browser, scope: str
) -> None:
    await harness.execute(branch(), xid="x")
    await harness.coordinator.tokens.create("root", ["admin"], "test")
    if scope:
        await sign_in(browser, (await harness.coordinator.tokens.create("ada", [scope], "test"))[1])
    audit = harness.coordinator.audit
    before = (await audit.verify()).rows
    routes: list[Any] = console(cast("AdminApi", None), "ada").routes

    for route in routes:
        address = f"{route.path.replace('{name}', 'pause')}?xid=x&results=1"
        await browser.client.get(address, follow_redirects=True)
        await browser.client.post(address, headers={"sec-fetch-site": "cross-site"})
    await audit.close()

    assert (await audit.verify()).rows == before


async def test_payloads_and_results_are_shown_on_request_and_not_updated(
    harness: Harness, browser: Browser
) -> None:
    harness.participant.on("b", "Try", ok(b'"card 4711"'))
    await harness.execute(branch(payload=b'{"guest":"<b>","password":"open"}'), xid="x")

    page = await browser.open("/transaction?xid=x")
    assert "card 4711" not in page
    assert "guest" not in page
    html = (await browser.submit("/transaction?xid=x")).text
    shown = 'Payload of b {"guest": "<b>", "password": "***"} Result of b "card 4711"'
    assert shown in text_of(html)
    assert "data-live" not in html
    assert "read payloads x done" in await browser.open("/audit")


@pytest.mark.parametrize("scope", ["viewer", "operator"])
async def test_results_need_the_scope_payloads(
    harness: Harness, browser: Browser, scope: str
) -> None:
    harness.participant.on("b", "Try", ok(b"card 4711"))
    await harness.execute(branch(), xid="x")
    await harness.coordinator.tokens.create("root", ["admin"], "test")
    _, secret = await harness.coordinator.tokens.create("ada", [scope], "test")
    await sign_in(browser, secret)

    assert "inventory.reserve" in await browser.open("/transaction?xid=x")
    denied = await browser.submit("/transaction?xid=x")

    assert denied.status_code == 403
    assert "card 4711" not in denied.text


async def test_audit_filter_takes_a_command_as_its_button_spells_it(
    harness: Harness, browser: Browser, stuck: str
) -> None:
    # Another transaction, because a skip is rejected while the retry's call is in flight.
    other = await execute_until_stuck(harness, "other")
    await browser.submit(f"/command/retry?xid={stuck}", reason="r")
    await browser.submit(f"/command/skip-branch?branch=money&xid={other}", reason="r")

    for typed, title in (
        *((typed, "Retry now") for typed in ("Retry now", "RETRY")),
        *((typed, "Skip branch") for typed in ("Skip branch", "skip_branch", "skip-branch")),
    ):
        page = await browser.open(f"/audit?command={typed}")
        assert re.findall("Retry now|Skip branch", page) == [title], typed
    options = ("--command", "Skip branch")
    assert (
        "skip-branch" in (await run("audit", "list", *options, server=harness.server.address)).out
    )
