"""Commands in Chromium: double clicks, a second operator, and a phone.

Two coordinators share a journal in PostgreSQL. The console calls the one that does not drive the
transactions.
"""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio
from playwright.async_api import Browser, Locator, Page, ViewportSize, expect
from trypact_coordinator.console.model.times import date_and_time
from trypact_coordinator.journal import open_journal

from tests.support.console import console_of, execute_until_stuck
from tests.support.failing_pivot import Refunds
from tests.support.harness import Harness, run_harness
from tests.support.unpaid_order import HOUR_US, pay, place_unpaid_order
from tests.support.waiting import SECONDS_MAX

pytestmark = [pytest.mark.long, pytest.mark.asyncio(loop_scope="module")]
TIMEOUT_MS = SECONDS_MAX * 1000
SMALL_PHONE = ViewportSize(width=360, height=560)
ORDER = "/transaction?xid=x"


@pytest_asyncio.fixture(loop_scope="module")
async def harness(postgres_url: str) -> AsyncIterator[Harness]:
    async with run_harness(journal=open_journal(postgres_url), name="driver") as driver:
        yield driver


@pytest_asyncio.fixture(loop_scope="module")
async def tabs(
    chromium: Browser, harness: Harness, postgres_url: str, errors: list[str]
) -> AsyncIterator[list[Page]]:
    """The pages of two operators."""
    expect.set_options(timeout=TIMEOUT_MS)
    async with (
        run_harness(journal=open_journal(postgres_url), name="other", registers=False) as other,
        console_of(other) as url,
        await chromium.new_context(base_url=url, viewport=SMALL_PHONE) as context,
    ):
        context.set_default_timeout(TIMEOUT_MS)
        context.on("weberror", lambda failed: errors.append(str(failed.error)))
        # An update could replace a link between two clicks.
        await context.clock.install(time=0)
        await context.clock.pause_at(3_600)
        yield [await context.new_page() for _ in range(2)]


async def open_dialog(page: Page, title: str, path: str = ORDER) -> Locator:
    """Open the dialog of a command with a double click, and enter a reason."""
    await page.goto(path)
    await page.locator("#more").evaluate_all("folds => folds.forEach(fold => fold.open = true)")
    await page.get_by_role("link", name=title, exact=True).dblclick()
    dialog = page.get_by_role("dialog", name=title)
    await dialog.get_by_label("Reason").fill("ticket 7")
    await expect(page.locator("dialog")).to_have_count(1)
    return dialog


async def send(dialog: Locator) -> None:
    """Send the form of a dialog with a double click, and wait for the next page."""
    async with dialog.page.expect_event("load"):
        await dialog.get_by_role("button").dblclick()


async def run_as_two_operators(
    tabs: list[Page], title: str, path: str = ORDER
) -> tuple[Locator, Locator]:
    """Return the report for the first operator, and the page of the second one."""
    first, second = tabs
    dialogs = [await open_dialog(page, title, path) for page in tabs]
    for dialog in dialogs:
        await send(dialog)
    await expect(second.get_by_role("alert")).to_contain_text("Nothing was changed.")
    await expect(second.locator(".notice.good")).to_have_count(0)
    return first.get_by_role("status"), second.locator("main")


@pytest.mark.soak
async def test_paused_order_that_is_cancelled_says_that_it_waits_for_resume(
    harness: Harness, tabs: list[Page]
) -> None:
    await place_unpaid_order(harness)

    report, late = await run_as_two_operators(tabs, "Pause")
    await expect(report).to_contain_text("Paused.")
    await expect(late).to_contain_text("It is paused already.")

    report, late = await run_as_two_operators(tabs, "Cancel")
    await expect(report).to_contain_text("Its Cancels wait until it is resumed")
    await expect(report).to_contain_text("The buyer can still pay")
    await expect(late).to_contain_text("It is cancelled already")
    assert harness.participant.count("pay", "Cancel") == 0

    report, _ = await run_as_two_operators(tabs, "Resume")
    await expect(report).to_contain_text("Resumed.")
    await harness.participant.called("pay", "Cancel")
    await harness.participant.called("stock", "Cancel")


async def test_cancel_says_that_the_buyer_has_paid_meanwhile(
    harness: Harness, tabs: list[Page]
) -> None:
    await place_unpaid_order(harness)
    page, waking = tabs
    cancel = await open_dialog(page, "Cancel")
    await expect(cancel).to_contain_text("If the buyer has paid, that means a refund.")
    await send(await open_dialog(waking, "Wake"))
    await expect(waking.get_by_role("status")).to_contain_text("Woken.")
    await pay(harness)

    await send(cancel)

    await expect(page.locator("main")).to_contain_text("It is confirmed already")
    await expect(page.locator("main")).to_contain_text("the order is paid")


@pytest.mark.soak
async def test_extend_shows_both_expiries_and_reports_only_its_own_effect(
    harness: Harness, tabs: list[Page]
) -> None:
    await place_unpaid_order(harness)
    started = (await harness.coordinator.initiators.get("x")).created_at
    present, new = (date_and_time(started + each) for each in (HOUR_US // 2, HOUR_US))
    first, second = [await open_dialog(page, "Extend") for page in tabs]

    await first.get_by_label("New timeout").fill("30m")
    await expect(first.locator(".expiry")).to_contain_text("For 30m more, enter 1h.")
    for dialog in (first, second):
        await dialog.get_by_label("New timeout").fill("1h")
        await expect(dialog.locator(".expiry dd")).to_have_text([present, new])
    for dialog in (first, second):
        await send(dialog)

    await expect(first.page.get_by_role("status")).to_contain_text(f"It now expires {new}.")
    await expect(second.page.get_by_role("alert")).to_contain_text("Nothing was changed.")
    await expect(second.page.get_by_role("alert")).to_contain_text("is 1h already")


@pytest.mark.soak
async def test_stuck_transaction_is_retried_and_skipped(harness: Harness, tabs: list[Page]) -> None:
    await execute_until_stuck(harness, "x")
    page = tabs[0]

    await send(await open_dialog(page, "Retry now"))
    await expect(page.get_by_role("status")).to_contain_text("Retried.")
    await harness.participant.called("money", "Confirm", times=2)
    await harness.coordinator._driver.wait("x", lambda tx: tx.stuck)
    await harness.coordinator.writer.flush()
    report, late = await run_as_two_operators(tabs, "Skip branch money")

    await expect(report).to_contain_text("The branch was skipped.")
    await expect(late).to_contain_text("The branch was skipped already.")
    assert harness.participant.count("money", "Confirm") == 2


@pytest.mark.soak
async def test_failing_pivot_is_decided(harness: Harness, tabs: list[Page], tmp_path: Path) -> None:
    async with Refunds(harness, tmp_path) as refunds:
        await refunds.start()
        await harness.coordinator.writer.flush()

        report, late = await run_as_two_operators(tabs, "Confirm in place of the pivot")

        await expect(report).to_contain_text("Decided: Confirm.")
        await expect(late).to_contain_text("It is confirmed already")
        await refunds.until(lambda tx: tx.settled)


@pytest.mark.soak
async def test_participant_is_paused_and_resumed(tabs: list[Page]) -> None:
    for title, done, obstacle in (
        ("Pause inventory", "Paused inventory.", "inventory is paused already."),
        ("Resume inventory", "Resumed inventory.", "inventory is not paused."),
    ):
        report, late = await run_as_two_operators(tabs, title, "/participants")

        await expect(report).to_have_text(done)
        await expect(late).to_contain_text(obstacle)


@pytest.mark.soak
async def test_bulk_skip_opens_at_its_warning_on_a_phone_and_runs_once(
    harness: Harness, tabs: list[Page]
) -> None:
    for xid in ("x", "y"):
        await execute_until_stuck(harness, xid)
    page = tabs[0]
    await page.goto("/bulk?command=skip-branch")

    await expect(page.get_by_label("Reason")).not_to_be_focused()
    await expect(page.get_by_role("heading", level=1)).to_be_in_viewport()
    await page.get_by_label("Reason").fill("refunded by hand")
    await send(page.locator("form[method=post]"))

    await page.clock.resume()
    await expect(page.get_by_role("status")).to_have_text(
        "Finished: 2 changed, 0 rejected, 0 remaining."
    )
