"""The pages of the console without a browser."""

import asyncio
import re
from urllib.parse import quote

import grpc
import pytest
from msgspec.structs import replace
from trypact.v1 import registry_pb2
from trypact_coordinator.audit import AuditEntry
from trypact_coordinator.console import admin_api
from trypact_coordinator.console.pages import history, overview, transactions
from trypact_coordinator.core.dependencies import new_branches
from trypact_coordinator.core.events import Inspected, Recovered
from trypact_coordinator.core.step import lost_transaction
from trypact_coordinator.core.transaction import BranchSpec, FenceStatus, Kind

from tests.support.cli import run
from tests.support.console import Browser, execute_until_stuck, text_of
from tests.support.harness import TCC, Harness, branch
from tests.support.scripted_participant import aborts, refuses
from tests.support.unpaid_order import place_unpaid_order

ADDRESS = f"/transaction?xid={quote('a/../b', safe='')}"


async def test_overview_shows_causes_of_stuck_transactions_first(
    browser: Browser, stuck: str
) -> None:
    page = await browser.open("/")

    assert page.startswith("1 transaction is stuck")
    assert "inventory refuses Confirm : card 4711 has expired for" in page
    assert "An operator is needed." in page
    assert stuck in page
    assert "Open 1 Confirmed 0" in page
    assert "inventory 1 instance" in page


async def test_overview_lists_failing_transactions_and_not_waiting_ones(
    harness: Harness, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(overview, "DELAYED", "waiting=false")
    await harness.begin("waits")
    await harness.try_(branch(), xid="waits")
    harness.participant.on("b", "Try", aborts(grpc.StatusCode.INTERNAL, "a bug"))
    failing = asyncio.create_task(harness.execute(branch(), xid="fails", timeout_ms=60_000))
    await harness.participant.called("b", "Try", 3)

    page = await browser.open("/")
    failing.cancel()

    assert "Retrying fails test Try fails at inventory: INTERNAL: a bug" in page
    assert "waits" not in page


async def test_overview_without_transactions_shows_no_problem(browser: Browser) -> None:
    page = await browser.open("/")

    assert page.startswith("No problem found No transaction is stuck")


@pytest.mark.parametrize("query", ["a/../b", "order 17", 'order:"order 17"'])
async def test_search_finds_a_transaction_by_id_and_label(
    browser: Browser, stuck: str, query: str
) -> None:
    response = await browser.client.get("/transactions", params={"q": query})

    page = text_of(response.text) if response.status_code == 200 else ""
    assert response.headers.get("location", "").startswith(ADDRESS) or f"Stuck {stuck} test" in page


async def test_search_finds_a_label_by_key_and_value_without_equals_sign(
    harness: Harness, browser: Browser
) -> None:
    await harness.execute(branch(), xid="x", labels={"order": "18"})

    response = await browser.client.get("/transactions", params={"q": "order 18"})

    assert response.headers["location"] == "/transaction?xid=x&q=order+18"


async def test_list_shows_views_pages_and_errors(harness: Harness, browser: Browser) -> None:
    harness.participant.on("no", "Try", refuses("sold_out"))
    for number in range(26):
        await harness.execute(branch("no"), xid=f"x{number}")

    page = await browser.open("/transactions?view=cancelled")
    assert "Cancelled x25 test inventory refused: sold_out" in page
    assert page.endswith("Older When this page was loaded, 1 more matched.")
    assert "No transactions found" in await browser.open("/transactions?view=stuck")
    assert "CANCELLED, got 'red'" in await browser.open("/transactions?q=state=red")


async def test_views_count_the_matches_of_the_search(harness: Harness, browser: Browser) -> None:
    for xid, order in (("a", "17"), ("b", "17"), ("c", "18")):
        await execute_until_stuck(harness, xid, labels={"order": order})

    page = await browser.open("/transactions?view=cancelled&q=order+17")

    assert "All Stuck 2 Open 2 Waiting Scheduled Paused" in page


async def test_waiting_orders_are_counted_and_are_not_delayed(
    harness: Harness, browser: Browser
) -> None:
    for xid in ("a", "b"):
        await place_unpaid_order(harness, xid)
    await execute_until_stuck(harness, "stuck")

    assert "Waiting 2 Scheduled" in await browser.open("/transactions")
    assert "Waiting 1 Scheduled" in await browser.open("/transactions?view=all&q=a")
    assert "waits for its payment or its initiator is not delayed" in await browser.open("/")


async def test_count_of_waiting_orders_is_an_upper_bound_beyond_the_first_page(
    harness: Harness, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transactions, "PAGE_SIZE", 1)
    for xid in ("a", "b"):
        await place_unpaid_order(harness, xid)

    page = await browser.open("/transactions?view=waiting")

    assert "Waiting up to 2 Scheduled" in page
    assert "1 more were waiting or had a failing Try" in page


async def test_transaction_page_explains_it(browser: Browser, stuck: str) -> None:
    page = await browser.open(ADDRESS)

    assert page.startswith(f"{stuck} Stuck An operator is needed. What failed Confirm of branch")
    assert "Error inventory refused: card 4711 has expired Since" in page
    assert "Other commands and background: skip branch, pause" in page
    assert "Skip branch money inventory is not called again for Confirm of money" in page
    assert "Confirm refused (branch money)" in page
    assert "An operator is needed." in await browser.open("/transactions?view=stuck")
    assert page.count("card 4711 has expired") == 2


async def test_history_shows_a_label_oldest_first_and_names_what_is_missing(
    harness: Harness, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness.participant.on("no", "Try", refuses("sold_out"))
    await execute_until_stuck(harness, "first", labels={"order": "17"})
    await harness.execute(branch("no"), xid="second", labels={"order": "17"})
    await harness.execute(branch(), xid="other", labels={"order": "18"})
    await harness.coordinator.writer.flush()

    address = (await browser.client.get("/transactions?q=17")).headers["location"]
    page = await browser.open(address)
    assert page.startswith("Transactions History of order 17 first is stuck")
    assert page.index("card 4711 has expired") < page.index("inventory refused: sold_out")
    assert "other" not in page
    listing = ("tx", "list", "--label", "order=17", "--oldest-first", "-o", "ids")
    assert (await run(*listing, server=harness.server.address)).out == "first\nsecond\n"

    monkeypatch.setattr(history, "PAGE_SIZE", 1)
    page = await browser.open(address)
    assert "first is stuck. This page has only 1 transaction." in page
    assert "Show the older ones (1 more)" in page


@pytest.mark.long
async def test_waterfall_counts_the_failures_of_each_operation(
    harness: Harness, browser: Browser
) -> None:
    harness.participant.on("b", "Try", aborts(grpc.StatusCode.INTERNAL, "a bug"))
    failing = branch()
    failing.attempts_max = 2
    await harness.execute(failing, xid="x")

    assert "Try failed ×2 Cancel" in await browser.open("/transaction?xid=x")
    shown = (await run("tx", "show", "x", server=harness.server.address)).out
    assert shown.count("Try failed") == 1
    assert "a bug (2 times, last at +" in " ".join(shown.split())


async def test_contradicted_transaction_shows_both_sides(
    harness: Harness, browser: Browser
) -> None:
    await harness.execute(branch("money"), xid="x")
    await harness.coordinator._driver.request("x", Inspected((("money", FenceStatus.CANCELLED),)))

    page = await browser.open("/transaction?xid=x")

    assert page.startswith("x Stuck")
    assert "money is CONFIRMED in the journal and CANCELLED at inventory" in page
    assert "All its branches are done" not in page
    assert 'class="row stuck"' in (await browser.client.get("/transaction?xid=x")).text


async def test_transaction_in_doubt_shows_both_sides(harness: Harness, browser: Browser) -> None:
    await harness.begin("x")
    await harness.try_(branch("money"), xid="x")
    driver = harness.coordinator._driver
    driver.start_term(driver.epoch, lost_epoch=driver.epoch)
    await driver.request("x", Recovered(driver.epoch))
    await driver.request("x", Inspected(()))

    page = await browser.open("/transaction?xid=x")

    assert page.startswith("x Stuck")
    assert "money is TRIED in the journal and not known at inventory" in page
    assert "The deadline still applies" not in page


async def test_lost_transaction_shows_only_what_its_fences_have(
    harness: Harness, browser: Browser
) -> None:
    coordinator, driver = harness.coordinator, harness.coordinator._driver
    (money,) = new_branches([BranchSpec("money", Kind.TCC, "inventory.reserve")])
    found, now = [replace(money, fence=FenceStatus.CONFIRMED)], coordinator.clock.now()
    audit = AuditEntry(now, "ada", "reconcile", "x")
    driver.open("x", lost_transaction("x", found, now, driver.epoch, coordinator.policy, audit))
    await driver.wait("x", lambda tx: tx.stuck)

    page = await browser.open("/transaction?xid=x")
    shown = await run("tx", "show", "x", server=harness.server.address)

    assert "with its payloads" in page
    assert "It was found in the fences" in page
    assert "money inventory.reserve tcc CONFIRMED" in page
    assert "Payloads and results The journal has lost them." in page
    assert "money tcc inventory.reserve CONFIRMED" in " ".join(shown.out.split())
    for text in (page, shown.out):
        assert not re.search("Try|started|[Dd]eadline|recovered|one-shot", text)


async def test_unknown_transaction_returns_404(browser: Browser) -> None:
    assert "Transaction none was not found" in await browser.open("/transaction?xid=none", 404)


@pytest.mark.parametrize("address", ["/transactoins", "/static/none.css"])
async def test_unknown_address_returns_404_with_a_link(browser: Browser, address: str) -> None:
    page = await browser.open(address, 404)

    assert page == "Not found The console has no page at this address. Overview"


async def test_participants_page_shows_actions_and_instances(browser: Browser) -> None:
    page = await browser.open("/participants")

    assert page.startswith("Participants inventory available")
    assert "reserve tcc, saga , tell message, notice" in page
    assert "inventory-1 at 127.0.0.1:" in page


async def test_participants_page_shows_a_url_without_its_secret(
    harness: Harness, browser: Browser
) -> None:
    request = registry_pb2.AddParticipantRequest(participant="web", url="http://127.0.0.1:1/calls")
    request.actions.add(verb="use", kinds=[TCC])
    added = await harness.registry.AddParticipant(request)

    page = await browser.open("/participants")

    assert "web available" in page
    assert "Instances http://127.0.0.1:1/calls called over HTTP" in page
    assert added.secret not in page


async def test_pages_escape_text_of_participants_and_initiators(
    harness: Harness, browser: Browser
) -> None:
    script = "<script>alert(1)</script>"
    harness.participant.on("no", "Try", refuses(script))
    await harness.execute(branch("no"), xid=script, name=script, labels={"<i>": script})

    for address in ("/", "/transactions", f"/transaction?xid={quote(script)}"):
        assert script not in (await browser.client.get(address)).text
    assert script in await browser.open("/transactions")


async def test_page_returns_304_when_nothing_changed(browser: Browser) -> None:
    first = await browser.client.get("/transactions")
    headers = {"if-none-match": first.headers["etag"]}

    assert (await browser.client.get("/transactions", headers=headers)).status_code == 304


async def test_live_updates_share_a_response_and_other_requests_do_not(
    harness: Harness, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admin_api, "_LIVE_UPDATE_MAX_AGE_S", 1e9)

    async def update() -> str:
        response = await browser.client.get("/transactions", headers={"if-none-match": "other"})
        return text_of(response.text)

    await update()
    await harness.execute(branch(), xid="new")

    assert "new test" not in await update()
    assert "new test" in await browser.open("/transactions")


async def test_theme_redirects_to_own_pages_only(browser: Browser) -> None:
    async def back_to(address: str) -> str:
        response = await browser.client.get("/theme", params={"to": "dark", "back": address})
        return str(response.headers["location"])

    assert await back_to("/transactions?q=a%2Fb") == "/transactions?q=a%2Fb"
    for foreign in ("//evil.example", "/\\evil.example", "https://evil.example/", "evil"):
        assert await back_to(foreign) == "/"
    assert '<html lang="en" data-theme="dark">' in (await browser.client.get("/")).text


async def test_unreachable_coordinator_returns_503(harness: Harness, browser: Browser) -> None:
    await harness.server.stop(0)

    assert "UNAVAILABLE" in await browser.open("/", 503)


async def test_unpaid_order_needs_nothing_and_is_listed_with_its_expiry(
    harness: Harness, browser: Browser, stuck: str
) -> None:
    await place_unpaid_order(harness, "unpaid")
    await harness.coordinator.writer.flush()

    page = await browser.open("/transaction?xid=unpaid")
    waiting = await browser.open("/transactions?view=waiting")
    listed = await run("tx", "list", "--waiting", server=harness.server.address)

    assert (
        "What to do No action is needed. It waits for its payment. Without it, it expires" in page
    )
    assert "completer" not in page
    assert re.search(r"Expires Waiting unpaid .* \d\d:\d\d:\d\d UTC$", waiting)
    for text in (page, waiting, " ".join(listed.out.split())):
        assert re.search("Waiting for its payment at inventory; expires in (29|30) minutes", text)
        assert stuck not in text


async def test_backticks_of_reasons_and_ids_are_kept(harness: Harness, browser: Browser) -> None:
    harness.participant.on("no", "Try", refuses("no `stock` in `products`"))
    await harness.execute(branch("no"), xid="refused")
    await harness.begin("`x`")
    address = "/transaction?xid=%60x%60"

    assert "trypact tx cancel '`x`' --reason ... cancels it" in await browser.open(address)
    await browser.submit("/command/cancel?xid=%60x%60", reason="ran `trypact reconcile`")

    assert "cancelled it: “ran `trypact reconcile`”" in await browser.open(address)
    assert "refused: “no `stock` in `products`”" in await browser.open("/transaction?xid=refused")
