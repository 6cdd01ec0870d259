"""Each command reports its own effect, in the console and on the command line."""

import asyncio

import httpx
import pytest
from trypact.v1 import admin_pb2, initiator_pb2
from trypact_coordinator.console.admin_api import AdminApi
from trypact_coordinator.core.events import Aged, Ok, Reported
from trypact_coordinator.core.transaction import Operation, State

from tests.coordinator.console.bulk_forms import result_of, send
from tests.support.cli import run
from tests.support.console import Browser, execute_until_stuck, text_of
from tests.support.harness import MESSAGE, Harness, branch
from tests.support.scripted_participant import pends
from tests.support.unpaid_order import HOUR_US, pay, place_unpaid_order

pytestmark = [pytest.mark.long, pytest.mark.long_timeouts]

REPORTS = {
    "retry": "Retried.",
    "wake": "Woken.",
    "extend": "Extended. It now expires",
    "pause": "Paused.",
    "resume": "Resumed.",
    "cancel": "Decided: Cancel.",
    "skip-branch": "The branch was skipped.",
}
FIELDS = {"reason": "ticket 7", "timeout": "1h"}


def address_of(name: str) -> str:
    return f"/command/{name}?xid=x" + ("&branch=money" if name == "skip-branch" else "")


async def cli(harness: Harness, line: str) -> str:
    result = await run(*line.split(), "--reason", "by bob", server=harness.server.address)
    return " ".join(f"{result.out} {result.err}".split())


async def prepare(harness: Harness, name: str) -> None:
    """Start the transaction x in a state that allows a command."""
    if name in ("retry", "skip-branch"):
        await execute_until_stuck(harness, "x")
        # The next Confirm is held, so that the call of a retry stays in flight.
        harness.participant.hold("money", "Confirm")
        return
    await place_unpaid_order(harness)
    if name == "resume":
        await cli(harness, "tx pause x")


async def page_after(browser: Browser, response: httpx.Response) -> str:
    assert response.status_code == 303, text_of(response.text)
    return await browser.open(response.headers["location"])


@pytest.mark.one_case
@pytest.mark.parametrize("name", REPORTS)
async def test_form_that_is_sent_repeatedly_runs_once_and_reports_its_success(
    harness: Harness, browser: Browser, name: str
) -> None:
    await prepare(harness, name)
    form = await browser.fill(address_of(name), **FIELDS)

    at_once = [browser.client.post(address_of(name), data=form) for _ in range(2)]
    responses = [*await asyncio.gather(*at_once)]
    responses.append(await browser.client.post(address_of(name), data=form))

    for response in responses:
        assert REPORTS[name] in await page_after(browser, response)
    assert (await browser.open("/audit")).count("ticket 7") == 1


@pytest.mark.one_case
@pytest.mark.parametrize("is_simultaneous", [False, True])
@pytest.mark.parametrize("name", ["retry", "extend", "pause", "resume", "cancel"])
async def test_second_operator_reads_that_nothing_was_changed(
    harness: Harness,
    browser: Browser,
    monkeypatch: pytest.MonkeyPatch,
    name: str,
    is_simultaneous: bool,
) -> None:
    await prepare(harness, name)
    form = await browser.fill(address_of(name), **FIELDS)
    line, call = f"tx {name} x" + (" --to 1h" if name == "extend" else ""), AdminApi.call

    async def call_after_other_operator(api: AdminApi, request: object) -> object:
        if not isinstance(request, admin_pb2.ShowTransactionRequest) and hasattr(request, "xid"):
            await cli(harness, line)
        return await call(api, request)

    if is_simultaneous:
        monkeypatch.setattr(AdminApi, "call", call_after_other_operator)
    else:
        await cli(harness, line)
    response = await browser.client.post(address_of(name), data=form)

    assert "Nothing was changed." in text_of(response.text)
    assert "ticket 7" not in await browser.open("/transaction?xid=x")
    assert ("nothing to retry" if name == "retry" else "unchanged") in await cli(harness, line)


@pytest.mark.one_case
@pytest.mark.parametrize("end", ["paid", "cancelled", "expired"])
async def test_each_command_says_how_a_finished_order_has_ended(
    harness: Harness, browser: Browser, end: str
) -> None:
    await place_unpaid_order(harness)
    form = await browser.fill(address_of("cancel"), **FIELDS)
    if end == "paid":
        await pay(harness)
    elif end == "cancelled":
        await cli(harness, "tx cancel x")
    else:
        await harness.coordinator._driver.request("x", Aged(HOUR_US))
    await harness.coordinator._driver.wait("x", lambda tx: tx.settled)
    expected = {
        "paid": "the order is paid",
        "cancelled": "Cancelled by",
        "expired": "the deadline passed; pay was not completed in time",
    }[end]

    for name in REPORTS:
        page = text_of((await browser.client.post(address_of(name), data=form)).text)

        assert "is not possible x Nothing was changed." in page, name
        assert expected in page, name
    assert ("the order is paid" if end == "paid" else "unchanged") in await cli(
        harness, "tx cancel x"
    )


async def test_commands_on_a_paused_order_say_that_its_calls_wait(
    harness: Harness, browser: Browser
) -> None:
    await place_unpaid_order(harness)
    assert "The buyer can still pay" in await browser.open(address_of("pause"))
    await cli(harness, "tx pause x")

    for name in ("retry", "wake"):
        assert "It is paused, so no calls are made." in await browser.open(address_of(name), 409)
        assert "but paused TRYING x: Its calls wait until it is resumed." in await cli(
            harness, f"tx {name} x"
        )
    extended = await browser.submit(address_of("extend"), **FIELDS)
    assert REPORTS["extend"] in await page_after(browser, extended)


@pytest.mark.parametrize(
    ("pause", "resume", "until"),
    [
        ("tx pause x", "tx resume x", "it is resumed"),
        (
            "participant limit inventory 0",
            "participant limit inventory --reset",
            "the pause of inventory ends",
        ),
    ],
)
async def test_cancel_during_a_pause_warns_of_a_payment_and_undoes_it_afterwards(
    harness: Harness, browser: Browser, pause: str, resume: str, until: str
) -> None:
    await place_unpaid_order(harness)
    outdated = await browser.fill(address_of("cancel"), **FIELDS)
    await cli(harness, pause)

    rejected = await browser.client.post(address_of("cancel"), data=outdated)
    page = await page_after(browser, await browser.submit(address_of("cancel"), **FIELDS))

    assert rejected.status_code == 409
    for text in (text_of(rejected.text), page, await cli(harness, "tx cancel x")):
        assert f"Cancels wait until {until}, so their reservations stay held." in text
        assert "The buyer can still pay meanwhile" in text
        assert "are being released" not in text
    await harness.coordinator._driver.request("x", Reported("pay", Operation.TRY, Ok()))
    assert harness.participant.count("pay", "Cancel") == 0
    await cli(harness, resume)
    tx = await harness.coordinator._driver.wait("x", lambda tx: tx.settled)
    assert tx.state is State.CANCELLED
    assert [harness.participant.count(each, "Cancel") for each in ("pay", "stock")] == [1, 1]


async def test_pause_of_a_receiver_of_messages_does_not_delay_a_cancel(
    harness: Harness, browser: Browser
) -> None:
    await harness.register(harness.participant.endpoint, "mail")
    harness.participant.on("pay", "Try", pends(b"page"))
    branches = branch("pay"), branch("paid", MESSAGE, action="mail.tell")
    await harness.execute(*branches, wait_until=initiator_pb2.WAIT_UNTIL_PENDING)
    await cli(harness, "participant limit mail 0")

    assert "wait until" not in await browser.open(address_of("cancel"))


async def test_bulk_cancel_counts_paused_and_already_cancelled_orders(
    harness: Harness, browser: Browser
) -> None:
    for xid in ("paused", "late", "paid"):
        await place_unpaid_order(harness, xid)
    await cli(harness, "tx pause paused")
    preview = await browser.client.get("/bulk?command=cancel&xid=paused&xid=late&xid=paid")
    assert "Its Cancels wait until it is resumed" in preview.text
    await cli(harness, "tx cancel late")
    await pay(harness, "paid")

    page = await result_of(browser, await send(browser, preview.text))

    assert "Finished: 1 changed, 1 needed no change, 1 rejected, 0 remaining." in page
    assert "The calls of 1 transaction wait until a pause ends." in page
    assert "their buyers can still pay" in page
    assert "the order is paid" in page


async def test_extend_on_the_command_line_names_its_option(harness: Harness) -> None:
    await place_unpaid_order(harness)

    for timeout in ("10m", "31d"):
        assert "cause: --to " in await cli(harness, f"tx extend x --to {timeout}")
