"""The console in Chromium: keyboard, dialogs, updates, foreign pages and accessibility."""

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any
from urllib.parse import quote

import pytest
import pytest_asyncio
from axe_playwright_python.async_playwright import Axe
from playwright.async_api import (
    Browser,
    BrowserContext,
    Error,
    Locator,
    Page,
    ViewportSize,
    expect,
)
from trypact.v1 import initiator_pb2, transaction_pb2
from trypact_coordinator.console.model.charts import RANGES
from trypact_coordinator.core.policy import Policy
from trypact_coordinator.runtime.settings import RuntimeSettings

from tests.support.cli import run
from tests.support.console import console_at, console_of, execute_until_stuck
from tests.support.harness import MESSAGE, Harness, branch, run_harness
from tests.support.scripted_participant import ok, refuses, says
from tests.support.servers.process import free_port
from tests.support.servers.proxy import Proxy
from tests.support.waiting import SECONDS_MAX, until

# One coordinator and one browser serve all tests.
pytestmark = [pytest.mark.long, pytest.mark.asyncio(loop_scope="module")]
SCRIPT = "<script>alert(1)</script>"
UPDATE_INTERVAL_MS = 2_000
TIMEOUT_MS = SECONDS_MAX * 1000
UPDATE_INTERVAL_AFTER_FAILURES_MS = 5_000
VIEWS: dict[str, dict[str, Any]] = {
    "wide": {"viewport": {"width": 1280, "height": 800}, "color_scheme": "light"},
    "narrow": {"viewport": {"width": 400, "height": 800}, "color_scheme": "dark"},
}
DESK = ViewportSize(width=1366, height=768)
PHONE = ViewportSize(width=390, height=844)
# These two find and measure their elements in one step, because an update could replace them.
BOTTOM = "selector => document.querySelector(selector).getBoundingClientRect().bottom"
LEFT_EDGES_OF_CELLS = """selector => [...document.querySelectorAll(selector)]
    .map(row => [...row.children].map(cell => cell.offsetLeft))"""
# Returns the visible labels of axes that overlap an earlier label.
OVERLAPPING = """labels => {
    const boxes = labels.map(label => label.getBoundingClientRect());
    const overlap = (a, b) =>
        a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;
    return labels
        .filter((_, n) => boxes.slice(0, n).some(earlier => overlap(earlier, boxes[n])))
        .map(label => label.textContent);
}"""
# Returns the words that are on more than one line, apart from those too long for a phone.
BROKEN_WORDS = r"""main => {
    const texts = document.createTreeWalker(main, NodeFilter.SHOW_TEXT);
    const broken = [];
    while (texts.nextNode()) {
        if (texts.currentNode.parentElement.closest(".hidden")) continue;
        for (const word of texts.currentNode.data.matchAll(/\b\w{2,20}\b/g)) {
            const range = new Range();
            range.setStart(texts.currentNode, word.index);
            range.setEnd(texts.currentNode, word.index + word[0].length);
            const lines = new Set([...range.getClientRects()].map(box => box.top));
            if (lines.size > 1) broken.push(texts.currentNode.data.trim());
        }
    }
    return broken;
}"""
SCROLLS_SIDEWAYS = "document.documentElement.scrollWidth > document.documentElement.clientWidth"
Open = Callable[..., Awaitable[Page]]


async def update_until(page: Page, shown: Locator) -> None:
    """Let the page's timer fire until an element appears."""

    async def has_appeared() -> bool:
        # The page may load itself again meanwhile.
        with suppress(Error):
            await page.clock.run_for(UPDATE_INTERVAL_MS)
            return await shown.is_visible()
        return False

    await until(has_appeared)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def coordinator() -> AsyncIterator[Harness]:
    async with run_harness() as started:
        await started.execute(branch(), xid="order-17", labels={"order": "17", "<i>": SCRIPT})
        yield started


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def address(coordinator: Harness) -> AsyncIterator[str]:
    """The URL of the console."""
    async with console_of(coordinator) as url:
        yield url


@pytest_asyncio.fixture(loop_scope="module")
async def open_page(chromium: Browser, address: str, errors: list[str]) -> AsyncIterator[Open]:
    """Opens pages, each in a session of its own."""
    contexts: list[BrowserContext] = []

    async def opens(path: str, **options: Any) -> Page:
        context = await chromium.new_context(base_url=address, **(VIEWS["wide"] | options))
        contexts.append(context)
        context.set_default_timeout(TIMEOUT_MS)
        context.on("console", lambda said: errors.append(said.text) if said.type == "error" else 0)
        context.on("weberror", lambda failed: errors.append(str(failed.error)))
        context.on("dialog", lambda dialog: errors.append(dialog.message))
        page = await context.new_page()
        await page.clock.install()
        await page.goto(path)
        return page

    yield opens
    for context in contexts:
        await context.close()


@pytest.mark.soak
async def test_search_by_keyboard_finds_an_order(open_page: Open) -> None:
    page = await open_page("/")

    await page.keyboard.press("/")
    await page.keyboard.type("Order #17")
    await page.keyboard.press("Enter")

    await expect(page.get_by_role("heading", name="order-17")).to_contain_text("Confirmed")


async def test_stuck_transaction_is_settled_in_a_dialog(
    coordinator: Harness, open_page: Open
) -> None:
    await execute_until_stuck(coordinator, "dialog")
    page = await open_page("/")

    await page.keyboard.press("j")
    await page.keyboard.press("Enter")
    # The link opens a dialog only after the page's script has loaded.
    await page.wait_for_url(lambda url: "/transaction?" in url, wait_until="load")
    await page.get_by_text("commands and background").click()
    await page.get_by_role("link", name="Skip branch money").click()
    dialog = page.get_by_role("dialog", name="Skip branch money")
    await expect(dialog.get_by_label("Reason")).to_be_focused()
    await page.keyboard.press("Escape")
    await expect(page.get_by_role("link", name="Skip branch money")).to_be_focused()
    await page.keyboard.press("Enter")
    await expect(dialog.get_by_label("Reason")).to_be_focused()
    await page.keyboard.type("refunded by hand")
    await page.keyboard.press("Enter")

    await expect(page.get_by_role("status")).to_contain_text("The branch was skipped.")
    await expect(page.locator(".timeline")).to_contain_text("ada: refunded by hand")


@pytest.mark.soak
async def test_rate_limit_is_paused_and_resumed_in_a_dialog(open_page: Open) -> None:
    settings = RuntimeSettings(heartbeat_timeout_ms=900_000)
    async with run_harness(settings=settings) as harness, console_of(harness) as url:
        await harness.declare_rate_limit("tell", "mail", 2)
        page = await open_page(f"{url}/participants")
        card = page.locator("#inventory")
        await expect(card).to_contain_text("inventory/mail allows 2 requests a second")

        await page.get_by_role("link", name="Pause inventory/mail").click()
        dialog = page.get_by_role("dialog", name="Pause inventory/mail")
        await expect(dialog).to_contain_text("Unpaid orders keep their stock until the pause ends")
        await dialog.get_by_label("Reason").fill(f"maintenance {SCRIPT}")
        await page.keyboard.press("Enter")
        await expect(card).to_contain_text("inventory/mail is paused")
        await page.wait_for_load_state()

        await harness.execute(branch("note", MESSAGE), xid="held")
        await update_until(page, card.get_by_text("now of at least 1 call"))
        await page.get_by_role("link", name="Resume inventory/mail").click()
        await page.get_by_role("dialog").get_by_label("Reason").fill("it is over")
        await page.keyboard.press("Enter")
        await expect(card).to_contain_text("inventory/mail allows 2 requests a second")
        await harness.coordinator._driver.wait("held", lambda tx: not tx.is_open)

        await page.goto(f"{url}/audit?command=limit")
        rows = page.locator("tbody tr")
        await expect(rows).to_contain_text(["it is over", f"maintenance {SCRIPT}"])
        await expect(rows).to_contain_text(["mail: reset", "mail: paused"])
        await page.close()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def incident() -> AsyncIterator[tuple[Harness, str]]:
    """A coordinator with the stuck transactions "refused" and "bug", and its console's URL."""
    error = transaction_pb2.Answer.Error(
        failure=transaction_pb2.FAILURE_HANDLER_FAILED,
        message="inventory.reserve confirm: the handler raised KeyError",
        exception=transaction_pb2.HandlerException(
            type="KeyError", file="stock.py", line=31, function="confirm", message="'bob'"
        ),
    )
    # The participant sends no heartbeats, and no retry may change a page during a test.
    settings = RuntimeSettings(heartbeat_timeout_ms=900_000)
    policy = Policy(attempts_until_stuck=2, stuck_retry_interval_ms=900_000)
    async with run_harness(policy=policy, settings=settings) as harness, console_of(harness) as url:
        await execute_until_stuck(harness, "refused")
        harness.participant.on("goods", "Confirm", says(transaction_pb2.Answer(error=error)))
        branches = map(branch, ("order", "coupon", "goods"))
        await harness.execute(*branches, xid="bug", wait_until=initiator_pb2.WAIT_UNTIL_DECIDED)
        await harness.coordinator._driver.wait("bug", lambda tx: tx.stuck)
        await harness.coordinator.writer.flush()
        yield harness, url


@pytest.mark.soak
async def test_first_screen_of_a_stuck_transaction_has_facts_one_action_and_the_chart(
    incident: tuple[Harness, str], open_page: Open
) -> None:
    harness, url = incident
    page = await open_page(f"{url}/transaction?xid=bug")
    labels = ["What failed", "Error", "Place", "Instance", "Since", "Next attempt", "What to do"]

    await expect(page.locator(".explain :is(dt, h2)")).to_have_text(labels)
    await expect(page.locator(".explain")).to_contain_text("stock.py:31 in confirm")
    await expect(page.locator("main .button:visible")).to_have_text(["Retry now"])
    await expect(page.locator(".timeline")).to_be_hidden()
    for screen in (DESK, PHONE):
        await page.set_viewport_size(screen)
        bottom = await page.evaluate(BOTTOM, ".waterfall")
        assert bottom <= screen["height"]
    printed = (await run("tx", "explain", "bug", server=harness.server.address)).out
    assert re.findall(r"(?m)^(\w[\w ]*):", printed)[: len(labels)] == labels


@pytest.mark.soak
async def test_message_of_an_exception_is_shown_only_on_request(
    incident: tuple[Harness, str], open_page: Open
) -> None:
    harness, url = incident
    explain = partial(run, "tx", "explain", "bug", server=harness.server.address)
    page = await open_page(f"{url}/transaction?xid=bug")
    assert "'bob'" not in await page.content() + (await explain()).out

    await page.get_by_role("button", name="Show the exception's message").click()

    await expect(page.get_by_label("Explanation")).to_contain_text("'bob'")
    assert "Message:      'bob'" in (await explain("--payloads")).out


@pytest.mark.soak
async def test_columns_of_the_causes_line_up(
    incident: tuple[Harness, str], open_page: Open
) -> None:
    page = await open_page(incident[1], viewport=DESK)

    first, second = await page.evaluate(LEFT_EDGES_OF_CELLS, ".causes li")

    assert first == second
    assert len(set(first)) == 3


@pytest.mark.soak
async def test_fold_stays_open_and_focused_while_the_page_updates(
    coordinator: Harness, open_page: Open
) -> None:
    await coordinator.begin("fold")
    page = await open_page("/transaction?xid=fold")
    summary = page.get_by_text("Commands and background")
    await summary.click()

    await coordinator.try_(branch("added"), xid="fold")
    await page.clock.run_for(UPDATE_INTERVAL_MS)

    await expect(page.locator("#branch-added")).to_be_visible()
    await expect(page.get_by_role("link", name="Pause")).to_be_visible()
    await expect(summary).to_be_focused()


@pytest.mark.soak
async def test_commands_work_without_javascript(coordinator: Harness, open_page: Open) -> None:
    await coordinator.begin("plain")
    page = await open_page("/transaction?xid=plain", java_script_enabled=False)

    await page.get_by_text("Commands and background").click()
    await page.get_by_role("link", name="Cancel").click()
    await page.get_by_label("Reason").fill("the customer called")
    await page.get_by_role("button", name="Cancel").click()

    await expect(page.get_by_role("heading", name="plain")).to_contain_text("Cancelled")


@pytest.mark.soak
async def test_page_updates_itself_and_reports_when_it_cannot(
    coordinator: Harness, open_page: Open, errors: list[str]
) -> None:
    page = await open_page("/transactions")
    await coordinator.execute(branch(), xid="new")
    await page.clock.run_for(UPDATE_INTERVAL_MS)
    await expect(page.get_by_role("link", name="new", exact=True)).to_be_visible()

    note = page.get_by_text("This page is not up to date.")
    await page.route("**/transactions", lambda route: route.fulfill(status=503))
    for _ in range(2):
        async with page.expect_response("**/transactions"):
            await page.clock.run_for(UPDATE_INTERVAL_MS)
    await expect(note).to_be_visible()

    await page.unroute("**/transactions")
    await page.clock.run_for(UPDATE_INTERVAL_AFTER_FAILURES_MS)
    await expect(note).to_be_hidden()
    assert all("503" in error for error in errors)
    errors.clear()


@pytest.mark.soak
async def test_focus_stays_on_a_transaction_while_the_page_updates(
    coordinator: Harness, open_page: Open
) -> None:
    page = await open_page("/transactions")
    await page.keyboard.press("j")
    focused = page.locator("a:focus")
    xid = await focused.inner_text()

    await coordinator.execute(branch(), xid="later")
    await update_until(page, page.get_by_role("link", name="later", exact=True))

    await expect(focused).to_have_text(xid)


@pytest.mark.soak
async def test_page_keeps_updating_after_back_in_a_dialog(
    coordinator: Harness, open_page: Open
) -> None:
    await execute_until_stuck(coordinator, "back")
    page = await open_page("/transaction?xid=back")
    await page.get_by_role("link", name="Retry now").click()
    await page.get_by_role("link", name="Back", exact=True).click()

    coordinator.participant.on("money", "Confirm", ok())
    await run("tx", "retry", "back", "--reason", "r", server=coordinator.server.address)

    await update_until(page, page.get_by_role("heading", name="back Confirmed"))


@pytest.mark.soak
async def test_page_says_that_it_is_not_updated_while_a_row_or_text_is_selected(
    coordinator: Harness, open_page: Open
) -> None:
    page = await open_page("/transactions")
    row, note = page.get_by_role("checkbox").first, page.get_by_text("This page is not updated")
    await row.check()
    await coordinator.execute(branch(), xid="selected")

    await update_until(page, note)
    await expect(row).to_be_checked()
    await row.uncheck()
    await update_until(page, page.get_by_role("link", name="selected", exact=True))
    await expect(note).to_be_hidden()

    await page.locator(".headline").first.select_text()
    await coordinator.execute(branch(), xid="copied")
    await update_until(page, note)


@pytest.mark.soak
async def test_empty_search_shows_its_order_when_that_arrives(
    coordinator: Harness, open_page: Open
) -> None:
    page = await open_page("/transactions?q=4711")
    await expect(page.get_by_text("No transactions found")).to_be_visible()

    await coordinator.execute(branch(), xid="order-4711")

    await update_until(page, page.get_by_role("link", name="order-4711", exact=True))


@pytest.mark.soak
async def test_page_of_a_missing_transaction_is_replaced_when_that_arrives(
    coordinator: Harness, open_page: Open, errors: list[str]
) -> None:
    page = await open_page("/transaction?xid=delayed")
    await expect(page.get_by_text("was not found")).to_be_visible()

    await coordinator.execute(branch(), xid="delayed")

    await update_until(page, page.get_by_role("heading", name="delayed Confirmed"))
    assert all("404" in error for error in errors)
    errors.clear()


@pytest.mark.soak
async def test_error_page_is_replaced_when_the_coordinator_returns(
    coordinator: Harness, open_page: Open, errors: list[str]
) -> None:
    headings = {"/participants": "Participants", "/transaction?xid=order-17#payloads": "order-17"}
    proxy = Proxy(int(coordinator.server.address.rpartition(":")[2]), own_port=free_port())
    async with console_at(f"127.0.0.1:{proxy.port}") as url:
        pages = {heading: await open_page(url + path) for path, heading in headings.items()}
        for page in pages.values():
            await expect(page.get_by_text("This page loads by itself")).to_be_visible()

        async with proxy:
            for heading, page in pages.items():
                await update_until(page, page.get_by_role("heading", name=heading))
                await page.close()
    assert all("503" in error for error in errors)
    errors.clear()


@pytest.mark.soak
async def test_reason_field_counts_bytes_and_cuts_nothing(
    coordinator: Harness, open_page: Open
) -> None:
    await coordinator.begin("bytes")
    page = await open_page("/transaction?xid=bytes")
    await page.get_by_text("Commands and background").click()
    await page.get_by_role("link", name="Pause").click()
    reason = page.get_by_label("Reason")

    await reason.fill("é" * 513)
    assert "from 1026 to 1024 bytes" in await reason.evaluate("field => field.validationMessage")
    await reason.fill("é" * 512)
    await reason.press("Enter")

    await expect(page.get_by_role("status")).to_contain_text("Paused.")


@pytest.mark.soak
async def test_tab_from_before_the_latest_sign_in_signs_out(chromium: Browser) -> None:
    async with run_harness() as secured, console_of(secured) as url:
        _, secret = await secured.coordinator.tokens.create("ada", ["admin"], "test")
        context = await chromium.new_context(base_url=url)
        old, new = await context.new_page(), await context.new_page()
        for page in (old, new):
            await page.goto("/sign-in?next=/audit")
            await page.get_by_label("Token").fill(secret)
            await page.keyboard.press("Enter")
            await expect(page.get_by_role("heading", name="Audit")).to_be_visible()

        await old.locator(".user summary").click()
        await old.get_by_role("button", name="Sign out").click()

        await expect(old.get_by_label("Token")).to_be_visible()
        await new.reload()
        await expect(new.get_by_label("Token")).to_be_visible()
        await context.close()


@pytest.mark.soak
async def test_long_label_fits_a_phone(coordinator: Harness, open_page: Open) -> None:
    key, value = "k" * 64, "v" * 256
    for xid in ("wide-a", "wide-b"):
        await coordinator.execute(branch(), xid=xid, labels={key: value})
    page = await open_page("/", viewport=PHONE)

    for path in (
        "/transaction?xid=wide-a",
        f"/transactions?q={key}%3D{value}",
        f"/transactions?q={value}w",
        f"/history?label={key}&value={value}",
        f"/bulk?command=pause&filter=label.{key}%3D{value}",
    ):
        await page.goto(path)
        assert not await page.evaluate(SCROLLS_SIDEWAYS), path


@pytest.mark.soak
async def test_page_leads_to_sign_in_when_its_token_is_revoked(chromium: Browser) -> None:
    async with run_harness() as secured, console_of(secured) as url:
        tokens = secured.coordinator.tokens
        _, secret = await tokens.create("ada", ["admin"], "test")
        page = await chromium.new_page(base_url=url)
        await page.clock.install()
        await page.goto("/transactions")
        await page.get_by_label("Token").fill(secret)
        await page.keyboard.press("Enter")
        await expect(page.get_by_role("heading", name="Transactions", exact=True)).to_be_visible()
        # The heading appears before the script has set its timer.
        await page.wait_for_load_state()

        await tokens.revoke("ada")
        await page.clock.run_for(UPDATE_INTERVAL_MS)

        await expect(page.get_by_label("Token")).to_be_visible()
        await page.close()


async def test_foreign_page_can_neither_send_forms_nor_embed_the_console(
    coordinator: Harness, chromium: Browser, address: str
) -> None:
    await coordinator.begin("target")
    page = await chromium.new_page()
    target = f"{address}/command/cancel?xid=target"
    await page.set_content(
        f'<form method="post" action="{target}"><input name="reason" value="r"><button>Go</button>'
        f'</form><iframe src="{address}/"></iframe>'
    )
    assert await page.frames[1].locator("main").count() == 0

    async with page.expect_response(target) as sent:
        await page.get_by_role("button").click()

    assert (await sent.value).status == 403
    await page.close()


@pytest.mark.soak
@pytest.mark.parametrize("view", VIEWS)
async def test_long_branch_name_stays_in_its_column(
    coordinator: Harness, open_page: Open, view: str
) -> None:
    name = "ledger" * 8
    await coordinator.register(coordinator.participant.endpoint, name)
    await coordinator.execute(branch(name, action=f"{name}.reserve"), xid=f"long-{view}")
    page = await open_page(f"/transaction?xid=long-{view}", **VIEWS[view])

    overflows = "cell => cell.scrollWidth > cell.clientWidth"
    assert not await page.locator(".row .branch").evaluate(overflows)


@pytest.mark.soak
@pytest.mark.parametrize("view", VIEWS)
async def test_dotted_name_is_not_broken_within_a_word(
    coordinator: Harness, open_page: Open, view: str
) -> None:
    name = "order.return_timer.sent_back"
    xid = f"order.return-2612310000001001-sent_back-{view}"
    await coordinator.execute(branch(), xid=xid, name=name, labels={"return": view})
    page = await open_page("/", **VIEWS[view])

    broken = {}
    history = f"/history?label=return&value={view}"
    for path in ("/", "/transactions", f"/transaction?xid={xid}", history):
        await page.goto(path)
        broken[path] = await page.locator("main").evaluate(BROKEN_WORDS)

    assert {path: words for path, words in broken.items() if words} == {}


@pytest.mark.soak
@pytest.mark.parametrize("view", VIEWS)
async def test_pages_are_accessible_and_fit_the_window(
    coordinator: Harness, open_page: Open, view: str
) -> None:
    stuck = await execute_until_stuck(
        coordinator,
        f"{view}{SCRIPT}/../{'x' * 60}",
        labels={"note": "a long value " * 9, "id": "y" * 90},
    )
    xid = quote(stuck, safe="")
    page = await open_page("/", **VIEWS[view])
    for path in (
        "/",
        "/transactions",
        "/transactions?q=state%3Dred",
        "/transaction?xid=order-17",
        f"/transaction?xid={xid}",
        f"/command/skip-branch?branch=money&xid={xid}",
        f"/transaction?xid={xid}#payloads",
        f"/bulk?command=skip-branch&xid={xid}",
        "/transactions?view=waiting",
        "/history?label=order&value=17",
        "/participants",
        "/participants/pause?participant=inventory",
        "/coordinators",
        "/audit",
        "/sign-in",
    ):
        await page.goto(path)
        if path.endswith("#payloads"):
            await page.locator("#records").evaluate("fold => fold.open = true")
            await page.get_by_role("button", name="Show payloads and results").click()
            await page.locator("dl.results").wait_for()
            await page.get_by_text("commands and background").click()
        assert (await Axe().run(page)).generate_snapshot() == "", path
        assert not await page.evaluate(SCROLLS_SIDEWAYS), path


@pytest.mark.soak
@pytest.mark.parametrize("view", VIEWS)
async def test_labels_of_axes_do_not_overlap(
    coordinator: Harness, open_page: Open, view: str
) -> None:
    xid = f"axis-{view}"
    await coordinator.execute(*(branch(f"b{n}") for n in range(12)), xid=xid)
    page = await open_page("/", **VIEWS[view])

    for path in (f"/transaction?xid={xid}", *(f"/?range={each}" for each in RANGES)):
        await page.goto(path)
        labels = page.locator("svg text")

        assert await labels.count() > 1, path
        assert await labels.evaluate_all(OVERLAPPING) == [], path


async def refuse_confirms(harness: Harness, name: str, error: str, count: int) -> None:
    """Start transactions whose Confirm is refused, 50 at a time, and wait until all are stuck."""

    async def execute(xid: str) -> None:
        await harness.execute(branch(name), xid=xid, wait_until=initiator_pb2.WAIT_UNTIL_DECIDED)
        await harness.coordinator._driver.wait(xid, lambda tx: tx.stuck)

    harness.participant.on(name, "Confirm", refuses(error))
    for first in range(0, count, 50):
        await asyncio.gather(*(execute(f"{name}-{n}") for n in range(first, first + 50)))
    await harness.coordinator.writer.flush()


@pytest.mark.soak
@pytest.mark.timeout(900)
async def test_incident_of_10000_transactions_with_two_causes_is_repaired_from_the_overview(
    chromium: Browser,
) -> None:
    # The participant sends no heartbeats, and only the operator may retry its calls.
    settings = RuntimeSettings(heartbeat_timeout_ms=900_000)
    policy = Policy(stuck_retry_interval_ms=900_000)
    async with run_harness(policy=policy, settings=settings) as harness, console_of(harness) as url:
        await refuse_confirms(harness, "mail", "the mailbox is full", 1_000)
        await refuse_confirms(harness, "money", "the bank is closed", 9_000)
        harness.participant.on("money", "Confirm", ok())
        page = await chromium.new_page(base_url=url)
        causes = page.locator(".causes li")

        await page.goto("/")
        await expect(causes).to_contain_text(["all 9000", "all 1000"])
        bank = causes.filter(has_text="the bank is closed")
        await bank.get_by_role("button", name="Retry").click(timeout=60_000)
        await page.get_by_label("Reason").fill("the bank is open again")
        await page.get_by_label("per second").fill("1000")
        await page.get_by_role("button", name="9000 transactions").click()

        await expect(page.locator("main")).to_contain_text("9000 succeeded", timeout=600_000)
        await page.goto("/")
        await expect(causes).to_contain_text(["the mailbox is full"])
        await expect(page.locator("#stuck")).to_contain_text("1000 transactions are stuck")
        await page.close()
