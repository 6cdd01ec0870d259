"""The console and the command line pause the calls to a participant."""

import re

import pytest
from trypact.v1 import admin_pb2

from tests.support.cli import run
from tests.support.console import Browser, sign_in
from tests.support.harness import Harness

pytestmark = [pytest.mark.long, pytest.mark.long_timeouts]

PAUSE, RESUME = (f"/participants/{name}?participant=inventory" for name in ("pause", "resume"))
STOCK = "Unpaid orders keep their stock until the pause ends"


def rates(harness: Harness) -> dict[str, float]:
    return {each.key: each.per_second for each in harness.coordinator.pacing.statuses()}


async def set_rate(harness: Harness, per_second: float, name: str = "") -> None:
    request = admin_pb2.SetRateLimitRequest(
        participant="inventory", name=name, per_second=per_second
    )
    await harness.admin.SetRateLimit(request)


async def test_participant_without_a_limit_is_paused_and_resumed_with_an_audit_entry(
    harness: Harness, browser: Browser
) -> None:
    assert STOCK in await browser.open(PAUSE)

    paused = await browser.submit(PAUSE, reason="an outage")

    assert "Paused inventory." in await browser.open(paused.headers["location"])
    assert rates(harness) == {"inventory": 0}
    assert "inventory paused" in await browser.open("/")

    await browser.submit(RESUME, reason="it is over")

    assert rates(harness) == {}
    audit = await browser.open("/audit?command=limit")
    assert re.search("ada.*it is over.*reset.*ada.*an outage.*paused", audit), audit


async def test_double_click_shows_the_result_of_the_first_click(
    harness: Harness, browser: Browser
) -> None:
    for address, expected in ((PAUSE, {"inventory": 0}), (RESUME, {})):
        form = await browser.fill(address, reason="clicked")
        responses = [await browser.client.post(address, data=form) for _ in range(2)]

        assert [each.status_code for each in responses] == [303, 303]
        assert rates(harness) == expected
    assert (await browser.open("/audit?command=limit")).count("clicked") == 2


async def test_forms_name_the_rate_that_is_lost_and_the_pause_that_remains(
    harness: Harness, browser: Browser
) -> None:
    await harness.declare_rate_limit("tell", "mail", 8)
    await set_rate(harness, 5, "mail")
    assert "removes the rate of 5 a second" in await browser.open(f"{PAUSE}&limit=mail")

    await set_rate(harness, 0, "mail")
    await set_rate(harness, 0)

    assert "the pause of inventory/mail" in await browser.open(RESUME)
    assert "the pause of inventory " in await browser.open(f"{RESUME}&limit=mail")


async def test_outdated_or_incomplete_form_changes_no_rate(
    harness: Harness, browser: Browser
) -> None:
    await set_rate(harness, 5)

    responses = [
        await browser.submit(RESUME, reason="another operator has resumed it already"),
        await browser.submit(f"{PAUSE}&limit=unknown", reason="r"),
        await browser.submit("/participants/pause?participant=nobody", reason="r"),
        await browser.submit(PAUSE, reason=" "),
        await browser.submit(PAUSE, reason="r", token="of another session"),
    ]

    assert [each.status_code for each in responses] == [409, 409, 409, 400, 403]
    assert rates(harness) == {"inventory": 5}


async def test_viewer_sees_the_rate_but_cannot_pause(
    harness: Harness, browser: Browser, secrets: dict[str, str]
) -> None:
    await harness.coordinator.rates.set("inventory", "", 5)
    await sign_in(browser, secrets["viewer"])

    page = await browser.open("/participants")

    assert "inventory allows 5 requests a second" in page
    assert "Pause" not in page
    assert (await browser.client.get(PAUSE)).status_code == 403
    form = await browser.fill("/sign-in", reason="r")
    assert "Permission denied" in (await browser.client.post(PAUSE, data=form)).text
    assert rates(harness) == {"inventory": 5}


async def test_rate_that_is_set_again_is_reported_as_unchanged(
    harness: Harness, browser: Browser
) -> None:
    unchanged = [
        "Nothing was changed"
        in (await run("participant", "limit", "inventory", rate, server=harness.server.address)).err
        for rate in ("5", "5", "0", "0", "--reset", "--reset")
    ]

    assert unchanged == 3 * [False, True]
    assert (await browser.open("/audit?command=limit")).count("no effect") == 3


async def test_command_line_warns_of_the_stock_only_before_a_pause(harness: Harness) -> None:
    warned = [
        STOCK
        in (await run("participant", "limit", "inventory", rate, server=harness.server.address)).err
        for rate in ("5", "0", "--reset")
    ]

    assert warned == [False, True, False]
